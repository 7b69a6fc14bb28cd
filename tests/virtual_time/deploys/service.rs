//! Gives an application the startup and the shutdown of a real service.

use std::time::Duration;

use actix_memberlist::{Cluster, GracefulShutdown, ReadinessCheck};
use memberlist_tests::campaign::spawn;
use memberlist_tests::secs;
use tokio::time::sleep;

/// Runs `app` as the startup of a service with a `GracefulShutdown`. The service's server needs `last_request`
/// to stop.
pub async fn serve<T>(node: &Cluster, last_request: Duration, app: impl Future<Output = T>) -> T {
    let shutdown = GracefulShutdown::on_signal(node).unwrap();
    let handles = app.await;
    spawn(async move {
        let server = async {
            shutdown.stop_serving().await;
            sleep(last_request).await;
            Ok(())
        };
        shutdown.run(server).await
    });
    handles
}

pub fn healthy<T, A>(app: A) -> impl AsyncFn(Cluster) -> T + use<T, A>
where
    A: AsyncFn(Cluster) -> T,
{
    async move |node| serve(&node, secs(2), app(node.clone())).await
}

/// Runs `app`, and then exits with an error after `time`.
pub async fn fail_startup<T>(node: &Cluster, time: Duration, app: impl Future<Output = T>) -> Result<T, ()> {
    let _shutdown = GracefulShutdown::on_signal(node).unwrap();
    let _handles = app.await;
    sleep(time).await;
    Err(())
}

pub fn never_ready(node: &Cluster) {
    node.add_readiness_check(ReadinessCheck::new("the database", || false));
}
