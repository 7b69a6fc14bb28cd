//! Loads the session when a request begins, in the request's own task. `tower-sessions` would load it at the first
//! access, which can be much later, or in a task that the store cannot connect to the request.
//!
//! A load that must ask the peers runs beside the handler. It holds the session's lock, so only a handler that uses the
//! session waits for it.

use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Either, Inspect};
use tokio::task::unconstrained;
use tower_service::Service;
use tower_sessions_core::Session;

use crate::session::progress::Stage;
use crate::session::request::Request;

/// The service that a [`CompleteSessionLayer`](super::CompleteSessionLayer) puts directly around the application. It
/// loads the session before the handler runs.
#[derive(Clone, Debug)]
pub struct EarlyLoad<S>(pub(super) S);

type Outcome<S, R> = Result<<S as Service<R>>::Response, <S as Service<R>>::Error>;

impl<S, B> Service<http::Request<B>> for EarlyLoad<S>
where
    S: Service<http::Request<B>, Future: Send + 'static>,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Inspect<
        Either<S::Future, BoxFuture<'static, Outcome<S, http::Request<B>>>>,
        fn(&Outcome<S, http::Request<B>>),
    >;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        let load = request.extensions().get().and_then(Load::begin);
        enter(Stage::InHandler);

        let handler = self.0.call(request);
        let response = match load {
            None => Either::Left(handler),
            Some(load) => Either::Right(load.beside(handler).boxed()),
        };
        response.inspect(|_| enter(Stage::AfterHandler))
    }
}

fn enter(stage: Stage) {
    Request::with_any(|request| request.progress.stage = stage);
}

struct Load(BoxFuture<'static, ()>);

impl Load {
    /// Loads the session of the cookie, unless another layer has done that. Returns the load if it has to wait.
    fn begin(session: &Session) -> Option<Self> {
        let session = Request::with_any(|request| {
            let progress = &mut request.progress;
            progress.cookie = Some(progress.cookie.or_else(|| Some(session.id()?.0))?);
            progress.session = Some(session.clone());
            progress.stage = Stage::EarlyLoad;
            request.own.is_none().then(|| session.clone())
        })??;

        // Unlike `Session::load`, a read holds the lock, and keeps the changes of other layers.
        let read = async move { drop(session.get_value("").await) };
        let mut load = Self(unconstrained(read).boxed());
        let has_ended = load.advance(&mut Context::from_waker(Waker::noop()));
        (!has_ended).then_some(load)
    }

    /// Returns whether the load has ended.
    fn advance(&mut self, cx: &mut Context<'_>) -> bool {
        self.0.poll_unpin(cx).is_ready()
            || Request::with_any(|request| request.progress.is_load_abandoned) != Some(false)
    }

    async fn beside<F: Future>(self, handler: F) -> F::Output {
        let mut load = Some(self);
        let mut handler = pin!(handler);
        poll_fn(|cx| {
            load.take_if(|load| load.advance(cx));
            handler.as_mut().poll(cx)
        })
        .await
    }
}
