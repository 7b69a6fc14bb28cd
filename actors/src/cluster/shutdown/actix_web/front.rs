//! A wrapper around an actix-web application. It responds to `/livez` and `/readyz`, and closes keep-alive connections
//! once a shutdown has begun.
//!
//! This is not a middleware, because the type of a wrapped `App` has no name that a signature could return.

use std::future::{Ready, ready};
use std::marker::PhantomData;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use actix_http::{ConnectionType, Request, Response, StatusCode};
use actix_service::{Service, ServiceFactory};
use actix_web::body::EitherBody;
use actix_web::http::header::ContentType;
use actix_web::{Error, HttpResponse};
use futures_util::future::{Either, LocalBoxFuture};

use crate::cluster::Cluster;
use crate::cluster::probes::{self, ProbeResponse};
use crate::cluster::shutdown::has_begun;

/// Wraps the factory of an application, and then the service that the factory creates. `B` is the response body.
pub struct Front<S, B> {
    /// Each request clones the `Rc`, because cloning the `Cluster` would update a counter that all workers share.
    cluster: Rc<Cluster>,
    app: S,
    body: PhantomData<B>,
}

pin_project_lite::pin_project! {
    /// The application's response to one request.
    pub struct Responding<F, B> {
        cluster: Rc<Cluster>,
        #[pin]
        response: F,
        body: PhantomData<B>,
    }
}

impl<S, B> Front<S, B> {
    pub(super) fn new(cluster: Cluster, app: S) -> Self {
        Self { cluster: Rc::new(cluster), app, body: PhantomData }
    }
}

impl<S, B> ServiceFactory<Request> for Front<S, B>
where
    S: ServiceFactory<Request, Error = Error, Response: Into<Response<B>>> + 'static,
{
    type Response = Response<EitherBody<B>>;
    type Error = Error;
    type Config = S::Config;
    type Service = Front<S::Service, B>;
    type InitError = S::InitError;
    type Future = LocalBoxFuture<'static, Result<Self::Service, Self::InitError>>;

    fn new_service(&self, config: Self::Config) -> Self::Future {
        let cluster = Cluster::clone(&self.cluster);
        let new_app = self.app.new_service(config);
        Box::pin(async move {
            let app = new_app.await?;
            Ok(Front::new(cluster, app))
        })
    }
}

impl<S, B> Service<Request> for Front<S, B>
where
    S: Service<Request, Error = Error, Response: Into<Response<B>>>,
{
    type Response = Response<EitherBody<B>>;
    type Error = Error;
    /// The left side is the immediate response to a probe, and the right side is the application's response.
    type Future = Either<Ready<Result<Self::Response, Error>>, Responding<S::Future, B>>;

    actix_service::forward_ready!(app);

    fn call(&self, request: Request) -> Self::Future {
        let Some(ProbeResponse { passes, body }) = probes::respond(&self.cluster, request.path()) else {
            let response = self.app.call(request);
            return Either::Right(Responding { cluster: self.cluster.clone(), response, body: PhantomData });
        };

        let status = if passes { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        let response = HttpResponse::build(status).content_type(ContentType::plaintext()).body(body);
        let mut response: Self::Response = response.map_into_right_body().into();
        close_connection_during_shutdown(&self.cluster, &mut response);
        Either::Left(ready(Ok(response)))
    }
}

impl<F, R, B> Future for Responding<F, B>
where
    F: Future<Output = Result<R, Error>>,
    R: Into<Response<B>>,
{
    type Output = Result<Response<EitherBody<B>>, Error>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        let result = std::task::ready!(this.response.poll(cx));
        let mut response = match result {
            Ok(response) => response.into().map_body(|_, body| EitherBody::left(body)),
            // The server would send the same response, but would keep the connection open.
            Err(error) => error.error_response().map_into_right_body().into(),
        };
        close_connection_during_shutdown(this.cluster, &mut response);
        Poll::Ready(Ok(response))
    }
}

/// Makes the client open its next connection to another replica. An upgrade, such as a WebSocket, is not affected.
fn close_connection_during_shutdown<B>(cluster: &Cluster, response: &mut Response<B>) {
    if has_begun(cluster) && !response.upgrade() {
        response.head_mut().set_connection_type(ConnectionType::Close);
    }
}
