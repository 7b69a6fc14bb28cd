//! The probes and the connection draining, in front of an actix-web application.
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
    /// Cloning the node's handle for each request would update a counter that all workers share.
    node: Rc<Cluster>,
    app: S,
    body: PhantomData<B>,
}

pin_project_lite::pin_project! {
    /// The application's response to one request.
    pub struct Responding<F, B> {
        node: Rc<Cluster>,
        #[pin]
        response: F,
        body: PhantomData<B>,
    }
}

impl<S, B> Front<S, B> {
    pub(super) fn new(node: Cluster, app: S) -> Self {
        Self { node: Rc::new(node), app, body: PhantomData }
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
        let node = Cluster::clone(&self.node);
        let app = self.app.new_service(config);
        Box::pin(async move { Ok(Front::new(node, app.await?)) })
    }
}

impl<S, B> Service<Request> for Front<S, B>
where
    S: Service<Request, Error = Error, Response: Into<Response<B>>>,
{
    type Response = Response<EitherBody<B>>;
    type Error = Error;
    type Future = Either<Ready<Result<Self::Response, Error>>, Responding<S::Future, B>>;

    actix_service::forward_ready!(app);

    fn call(&self, request: Request) -> Self::Future {
        let Some(ProbeResponse { passes, body }) = probes::respond(&self.node, request.path()) else {
            let response = self.app.call(request);
            return Either::Right(Responding { node: self.node.clone(), response, body: PhantomData });
        };

        let status = if passes { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        let response = HttpResponse::build(status).content_type(ContentType::plaintext()).body(body);
        Either::Left(ready(Ok(drain(&self.node, response.map_into_right_body().into()))))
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
        let response = match std::task::ready!(this.response.poll(cx)) {
            Ok(response) => response.into().map_body(|_, body| EitherBody::left(body)),
            // The server would send the same response, but would keep the connection open.
            Err(error) => error.error_response().map_into_right_body().into(),
        };
        Poll::Ready(Ok(drain(this.node, response)))
    }
}

fn drain<B>(node: &Cluster, mut response: Response<B>) -> Response<B> {
    if has_begun(node) && !response.upgrade() {
        response.head_mut().set_connection_type(ConnectionType::Close);
    }
    response
}
