//! Jobs and singletons whose futures are large, as those of database clients are. Each layer around such a future
//! can double its size, and an unoptimized build then overflows the stack.

use std::hint::black_box;
use std::time::Duration;

use actix_memberlist::prelude::*;
use actix_memberlist_services::prelude::*;
use memberlist_tests::cluster_test;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::{sleep, timeout};

const PERIOD: Duration = Duration::from_secs(10);

async fn work_with_buffer(finished: UnboundedSender<()>) {
    let buffer = [0_u8; 64 << 10];
    sleep(Duration::from_millis(1)).await;
    black_box(&buffer);
    finished.send(()).unwrap();
}

async fn assert_finishes(cluster: TestCluster, start: impl AsyncFnOnce(&Services, UnboundedSender<()>)) {
    cluster.start(1, async |node| Services::start(&node).await.unwrap()).await;
    let (sender, mut finished) = unbounded_channel();

    start(&cluster.app(0), sender).await;
    assert_eq!(timeout(6 * PERIOD, finished.recv()).await, Ok(Some(())));
}

#[cluster_test]
async fn large_job_runs(cluster: TestCluster) {
    assert_finishes(cluster, async |services, finished| {
        let job = services.schedule("job", Schedule::every(PERIOD));
        job.start_on_thread(move |_| work_with_buffer(finished.clone())).await.unwrap().detach();
    })
    .await;
}

#[cluster_test]
async fn large_fenced_job_runs(cluster: TestCluster) {
    assert_finishes(cluster, async |services, finished| {
        let fenced = |services: &Services| services.fenced(MemoryLeaseStore::default());
        let work = move |_, _| work_with_buffer(finished.clone());
        let job = services.schedule("job", Schedule::every(PERIOD));
        job.start_fenced_on_thread(fenced, work).await.unwrap().detach();
    })
    .await;
}

#[cluster_test]
async fn large_singleton_runs(cluster: TestCluster) {
    assert_finishes(cluster, async |services, finished| {
        services.while_claimed("job", || work_with_buffer(finished.clone())).await.unwrap();
    })
    .await;
}

#[cluster_test]
async fn large_fenced_singleton_runs(cluster: TestCluster) {
    assert_finishes(cluster, async |services, finished| {
        let fenced = services.fenced(MemoryLeaseStore::default());
        fenced.while_claimed("job", |_| work_with_buffer(finished.clone())).await.unwrap();
    })
    .await;
}
