//! Async functions and channels in the place of actors: each is a [`Recipient`].

use std::any::Any;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use actix::dev::channel::AddressReceiver;
use actix::dev::{Envelope, EnvelopeProxy, MessageResponse, ToEnvelope};
use actix::{Actor, ActorContext, ActorState, Addr, Handler, Message, Recipient};
use futures_core::Stream;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tracing::{Instrument, Span};

use crate::handlers::{Deadline, without_arbiter};
use crate::public_types::handler_span::HandlerSpan;

/// The capacity of a channel: that of an actor's mailbox.
pub(super) const CAPACITY: usize = 16;

/// An async function as a [`Recipient`], for [`serve`](crate::Cluster::serve),
/// [`subscribe`](crate::Cluster::subscribe) and all else that takes an actor. Its result is the answer.
///
/// It gets one message after the other, in a task of the caller's runtime. What it captures is cloned for
/// each call, so share state through an `Arc`. A panic costs only that message. If a message from a peer has a
/// [span](crate::TraceHook), the call runs inside that span.
///
/// ```
/// # use actix_memberlist::{Cluster, PeerMessage, Stopped, handler_fn};
/// # use serde::{Deserialize, Serialize};
/// #[derive(actix::Message, PeerMessage, Serialize, Deserialize)]
/// #[rtype(result = "u64")]
/// struct Add(u64, u64);
///
/// # fn example(node: &Cluster) -> Result<(), Stopped> {
/// node.serve(handler_fn(async |Add(a, b)| a + b))?.detach();
/// # Ok(())
/// # }
/// ```
///
/// A change of a captured variable would be lost with its clone, so it does not compile:
///
/// ```compile_fail,E0594
/// # use actix_memberlist::{MemberEvent, handler_fn};
/// let mut events = 0;
/// let _ = handler_fn(async move |_: MemberEvent| events += 1);
/// ```
///
/// # Panics
/// Outside of a runtime of tokio or actix.
pub fn handler_fn<M, F, Fut>(handler: F) -> Recipient<M>
where
    M: Message<Result: Send> + Send + 'static,
    F: AsyncFn(M) -> M::Result + FnOnce(M) -> Fut + Clone + Send + 'static,
    Fut: Future<Output = M::Result> + Send,
{
    concurrent_handler_fn(1, handler)
}

/// [`handler_fn`] with up to `limit` calls at once, in no order: for handlers that wait for a database or
/// for other nodes. A node gives one handler at most 64 messages at a time. A limit of 0 counts as 1.
///
/// # Panics
/// Outside of a runtime of tokio or actix.
pub fn concurrent_handler_fn<M, F, Fut>(limit: usize, handler: F) -> Recipient<M>
where
    M: Message<Result: Send> + Send + 'static,
    F: AsyncFn(M) -> M::Result + FnOnce(M) -> Fut + Clone + Send + 'static,
    Fut: Future<Output = M::Result> + Send,
{
    let (recipient, mut receiver) = channel();
    #[expect(
        clippy::disallowed_methods,
        reason = "each call has a task of its own, whose panic the node logs"
    )]
    tokio::spawn(async move {
        let mut calls = JoinSet::new();
        while let Some(letter) = poll_fn(|cx| receiver.poll_letter(cx)).await {
            let handler = handler.clone();
            calls.spawn(async move {
                if letter.is_abandoned() {
                    return;
                }
                let Letter { msg, answer, span, .. } = letter;
                let span = span.to_span();
                let result = span.in_scope(|| call(handler, msg)).instrument(span).await;
                answer.map(|answer| answer.send(result));
            });
            while calls.try_join_next().is_some() {}
            while calls.len() >= limit.max(1) {
                calls.join_next().await;
            }
        }
        calls.detach_all();
    });
    recipient
}

/// Calls a handler by value: only that future is known to be `Send`.
fn call<M, Fut>(handler: impl FnOnce(M) -> Fut, msg: M) -> Fut {
    handler(msg)
}

/// A channel whose sending end is a [`Recipient`], for [`serve`](crate::Cluster::serve),
/// [`subscribe`](crate::Cluster::subscribe) and all else that takes an actor. It needs no runtime.
///
/// ```
/// # use actix_memberlist::{Cluster, PeerMessage, Stopped};
/// # use serde::{Deserialize, Serialize};
/// #[derive(actix::Message, PeerMessage, Serialize, Deserialize)]
/// #[rtype(result = "u64")]
/// struct Add(u64);
///
/// # async fn example(node: &Cluster) -> Result<(), Stopped> {
/// let (recipient, mut requests) = actix_memberlist::channel();
/// let _serving = node.serve(recipient)?;
/// let mut sum = 0;
/// while let Some((Add(number), responder)) = requests.recv().await {
///     sum += number;
///     responder.send(sum);
/// }
/// # Ok(())
/// # }
/// ```
pub fn channel<M: Message<Result: Send> + Send + 'static>() -> (Recipient<M>, Receiver<M>) {
    let (sender, receiver) = actix::dev::channel::channel(CAPACITY);
    (Addr::new(sender).recipient(), Receiver(receiver))
}

/// The receiving end of a [`channel`], and a `Stream` of its messages. Dropping it is like the stop of an actor.
pub struct Receiver<M: Message<Result: Send> + Send + 'static>(AddressReceiver<Tray<M>>);

impl<M: Message<Result: Send> + Send + 'static> Receiver<M> {
    /// The next message with the means to answer it, or `None` once all recipients are dropped, as when the
    /// node has stopped. Requests whose deadline has passed are skipped. It is safe to cancel.
    pub async fn recv(&mut self) -> Option<(M, Responder<M::Result>)> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }

    fn poll_letter(&mut self, cx: &mut Context<'_>) -> Poll<Option<Letter<M>>> {
        let mut tray = Tray(None);
        if let Some(mut envelope) = ready!(poll_envelope(&mut self.0, cx)) {
            envelope.handle(&mut tray, &mut NoContext);
        }
        Poll::Ready(tray.0)
    }
}

/// Returns the next envelope of a mailbox, or `None` once the mailbox is empty and has no senders.
pub(super) fn poll_envelope<A: Actor>(
    mailbox: &mut AddressReceiver<A>,
    cx: &mut Context<'_>,
) -> Poll<Option<Envelope<A>>> {
    match Pin::new(&mut *mailbox).poll_next(cx) {
        Poll::Ready(envelope) => Poll::Ready(envelope),
        Poll::Pending if mailbox.connected() => Poll::Pending,
        // The last sender may have sent a message before it was dropped.
        Poll::Pending if mailbox.is_empty() => Poll::Ready(None),
        Poll::Pending => poll_envelope(mailbox, cx),
    }
}

impl<M: Message<Result: Send> + Send + 'static> Stream for Receiver<M> {
    type Item = (M, Responder<M::Result>);

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            match ready!(without_arbiter(|| self.poll_letter(cx))) {
                Some(letter) if letter.is_abandoned() => without_arbiter(|| drop(letter)),
                letter => {
                    return Poll::Ready(
                        letter.map(|letter| (letter.msg, Responder(letter.answer, letter.span))),
                    );
                }
            }
        }
    }
}

impl<M: Message<Result: Send> + Send + 'static> fmt::Debug for Receiver<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Receiver").finish_non_exhaustive()
    }
}

/// The means to answer one message of a [`channel`], from any thread.
///
/// The message is under way until this is used or dropped: a node sends no more while 64 messages or one event are.
/// If it is dropped, a peer that has asked gets [`AskError::HandlerGone`](crate::AskError::HandlerGone); for a message
/// whose result is `()` dropping it is the answer.
pub struct Responder<R: 'static>(Option<oneshot::Sender<R>>, HandlerSpan);

impl<R> Responder<R> {
    /// Returns the span that the [`TraceHook`](crate::TraceHook) created for the message, or a disabled span. A channel
    /// cannot enter the span for you: pass it to `tracing::Instrument::instrument`.
    pub fn span(&self) -> Span {
        self.1.to_span()
    }

    /// Answers. Nothing happens if nobody waits for that.
    pub fn send(mut self, result: R) {
        without_arbiter(|| drop(self.0.take().map(|answer| answer.send(result))));
    }
}

impl<R> Drop for Responder<R> {
    fn drop(&mut self) {
        without_arbiter(|| {
            let mut answer = self.0.take();
            let unit = (&mut answer as &mut dyn Any).downcast_mut::<Option<oneshot::Sender<()>>>();
            if let Some(unit) = unit.and_then(Option::take).filter(|_| !std::thread::panicking()) {
                let _ = unit.send(());
            }
        });
    }
}

impl<R> fmt::Debug for Responder<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Responder").finish_non_exhaustive()
    }
}

/// A message, and the way back for its result if somebody has asked for that.
struct Letter<M: Message> {
    msg: M,
    answer: Option<oneshot::Sender<M::Result>>,
    deadline: Option<Deadline>,
    span: HandlerSpan,
}

impl<M: Message> Letter<M> {
    /// Whether its sender has given up, or its deadline has passed. Actors skip only the former.
    fn is_abandoned(&self) -> bool {
        self.answer.as_ref().is_some_and(oneshot::Sender::is_closed)
            || self.deadline.is_some_and(Deadline::has_passed)
    }
}

/// The place into which an envelope is emptied. Only the address of an actor makes a `Recipient`, so this
/// poses as one; it never runs.
struct Tray<M: Message>(Option<Letter<M>>);

impl<M: Message> Unpin for Tray<M> {}

impl<M: Message + 'static> Actor for Tray<M> {
    type Context = NoContext;
}

impl<M: Message + 'static> EnvelopeProxy<Self> for Tray<M> {
    fn handle(&mut self, tray: &mut Self, _: &mut NoContext) {
        tray.0 = self.0.take();
    }
}

impl<M: Message + 'static> Handler<M> for Tray<M> {
    type Result = NoContext;

    fn handle(&mut self, _: M, _: &mut NoContext) -> NoContext {
        NoContext
    }
}

/// The context and the response of a [`Tray`], which actix asks for and nothing uses.
pub(super) struct NoContext;

impl<M: Message<Result: Send> + Send + 'static> ToEnvelope<Tray<M>, M> for NoContext {
    fn pack(msg: M, answer: Option<oneshot::Sender<M::Result>>) -> Envelope<Tray<M>> {
        let letter = Letter { msg, answer, deadline: Deadline::take(), span: HandlerSpan::offered() };
        Envelope::with_proxy(Box::new(Tray(Some(letter))))
    }
}

impl<M: Message + 'static> MessageResponse<Tray<M>, M> for NoContext {
    fn handle(self, _: &mut Self, _: Option<oneshot::Sender<M::Result>>) {}
}

impl ActorContext for NoContext {
    fn stop(&mut self) {}

    fn terminate(&mut self) {}

    fn state(&self) -> ActorState {
        ActorState::Running
    }
}
