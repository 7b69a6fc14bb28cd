//! A middleware that moves keep-alive clients to other replicas during a graceful shutdown.

use std::rc::Rc;

use actix_memberlist::GracefulShutdown;
use actix_web::Error;
use actix_web::body::MessageBody;
use actix_web::dev::{Service, ServiceRequest, ServiceResponse, Transform};
use actix_web::http::ConnectionType;
use actix_web::middleware::{Next, from_fn};

/// Returns a middleware that adds `Connection: close` to responses once a graceful shutdown has begun.
/// `GracefulShutdown::serve_actix` does this too, so only a server that you pass to `run` needs the middleware.
///
/// A load balancer that forwards TCP connections, such as a Kubernetes Service, leaves existing connections
/// open when a replica stops being ready. The server closes them when it stops, and a request that is sent at
/// that moment fails. With this middleware, active clients reconnect to another replica during the drain
/// delay instead. WebSocket handshakes are not changed.
///
/// ```
/// # use actix_memberlist::GracefulShutdown;
/// # use actix_memberlist_admin::drain_connections;
/// # use actix_web::App;
/// # fn example(shutdown: &GracefulShutdown) {
/// let app = App::new().wrap(drain_connections(shutdown));
/// # }
/// ```
#[doc(alias = "keep-alive")]
pub fn drain_connections<S, B>(
    shutdown: &GracefulShutdown,
) -> impl Transform<S, ServiceRequest, Response = ServiceResponse<B>, Error = Error, InitError = ()> + use<S, B>
where
    S: Service<ServiceRequest, Response = ServiceResponse<B>, Error = Error> + 'static,
    B: MessageBody + 'static,
{
    // Cloning the shutdown handle for each request would update counters that all workers share.
    let shutdown = Rc::new(shutdown.clone());

    from_fn(move |request: ServiceRequest, next: Next<B>| {
        let shutdown = shutdown.clone();
        async move {
            let mut response = next.call(request).await?;
            let head = response.response_mut().head_mut();
            if shutdown.has_begun() && !head.upgrade() {
                head.set_connection_type(ConnectionType::Close);
            }
            Ok(response)
        }
    })
}
