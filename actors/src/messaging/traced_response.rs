//! Instruments the future returned by an actor's handler with the tracing span of the message being handled.

use std::any::Any;
use std::future::pending;
use std::pin::Pin;
use std::task::{Context, Poll};

use actix::fut::wrap_future;
use actix::{Actor, ActorFuture, Handler, Message, ResponseActFuture, ResponseFuture};
use tracing::{Instrument, Span};

/// Wraps a `ResponseFuture` or a `ResponseActFuture` so that `span` is the current span whenever the future
/// is polled. Other response types are left unchanged, because actix does not expose their futures.
pub fn instrument_response<A, M>(response: &mut A::Result, span: &Span)
where
    A: Handler<M>,
    M: Message + 'static,
{
    if span.is_disabled() {
        return;
    }

    // To move the future out of `response`, a placeholder that never completes takes its place for a moment.
    let response: &mut dyn Any = response;
    if let Some(response) = response.downcast_mut::<ResponseFuture<M::Result>>() {
        let future = std::mem::replace(response, Box::pin(pending()));
        *response = Box::pin(future.instrument(span.clone()));
    } else if let Some(response) = response.downcast_mut::<ResponseActFuture<A, M::Result>>() {
        let placeholder = Box::pin(wrap_future(pending()));
        let future = std::mem::replace(response, placeholder);
        *response = Box::pin(InSpan { future, span: span.clone() });
    }
}

/// An actor's future that is polled inside a span.
struct InSpan<A: Actor, T> {
    future: ResponseActFuture<A, T>,
    span: Span,
}

impl<A: Actor, T> ActorFuture<A> for InSpan<A, T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, actor: &mut A, ctx: &mut A::Context, task: &mut Context<'_>) -> Poll<T> {
        let Self { future, span } = self.get_mut();
        span.in_scope(|| future.as_mut().poll(actor, ctx, task))
    }
}
