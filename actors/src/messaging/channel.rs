//! Adapters that turn async functions and channels into a [`Recipient`], so that an application can use them
//! in place of actors.

use std::any::Any;
use std::fmt;
use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use actix::dev::channel::AddressReceiver;
use actix::dev::{Envelope, EnvelopeProxy, MessageResponse, ToEnvelope};
use actix::{Actor, ActorContext, ActorState, Addr, Handler, Message, Recipient};
use futures_core::Stream;
use futures_util::FutureExt;
use tokio::sync::oneshot;
use tokio::task::coop::consume_budget;
use tokio::task::{JoinSet, yield_now};
use tracing::{Instrument, Span};

use crate::messaging::handlers::{Deadline, without_arbiter};
use crate::public_types::handler_span::HandlerSpan;
use crate::runtime::now;
use crate::runtime::tasks::SendTask;
use crate::test_hooks::replica_scope;

/// The time after which a [`handler_fn`] lets other tasks run, although more messages are waiting.
const TIME_SLICE: Duration = Duration::from_millis(1);

/// The capacity of a channel, in messages. It equals the default capacity of an actix mailbox.
pub(super) const CAPACITY: usize = 16;

/// Turns an async function into a [`Recipient`], for [`serve`](crate::Cluster::serve),
/// [`subscribe`](crate::Cluster::subscribe) and any other method that accepts an actor. The function's return
/// value is the response.
///
/// Messages are handled one at a time, in a task on the caller's runtime. The closure is cloned for each
/// call, so keep shared state in an `Arc`. If the function panics, only the current message is lost. If the
/// node created a [tracing span](crate::TraceHook) for a peer's message, the function runs inside that span.
///
/// ```
/// # use actix_memberlist::{Cluster, PeerMessage, Stopped, handler_fn};
/// # use serde::{Deserialize, Serialize};
/// # use std::sync::{Arc, Mutex};
/// #[derive(actix::Message, PeerMessage, Serialize, Deserialize)]
/// #[rtype(result = "u64")]
/// struct Add(u64);
///
/// # fn example(node: &Cluster) -> Result<(), Stopped> {
/// let total = Arc::new(Mutex::new(0));
///
/// // Write `async move |..|` to capture a variable. The form `move |..| async move` does not compile here.
/// let add = handler_fn(async move |Add(amount)| {
///     let mut total = total.lock().unwrap();
///     *total += amount;
///     *total
/// });
/// node.serve(add)?.detach();
/// # Ok(())
/// # }
/// ```
///
/// A closure that mutates a captured variable does not compile, because the change would be lost with the
/// clone:
///
/// ```compile_fail,E0594
/// # use actix_memberlist::{MemberEvent, handler_fn};
/// let mut events = 0;
/// let _ = handler_fn(async move |_: MemberEvent| events += 1);
/// ```
///
/// # Panics
/// Panics if called outside a tokio or actix runtime.
pub fn handler_fn<M, F, Fut>(handler: F) -> Recipient<M>
where
    M: Message<Result: Send> + Send + 'static,
    F: AsyncFn(M) -> M::Result + FnOnce(M) -> Fut + Clone + Send + 'static,
    Fut: Future<Output = M::Result> + Send,
{
    let (recipient, mut receiver) = channel();
    spawn_handler(Box::pin(async move {
        let mut yielded = now();
        while let Some(pending) = poll_fn(|cx| poll_message(&mut receiver.0, cx)).await {
            let _ = AssertUnwindSafe(pending.handle(handler.clone())).catch_unwind().await;
            // The mailbox never makes this task yield, and responses are only sent when it does.
            if now() >= yielded + TIME_SLICE {
                yield_now().await;
                yielded = now();
            }
            consume_budget().await;
        }
    }));
    recipient
}

/// Turns an async function into a [`Recipient`] that handles up to `limit` messages concurrently, in no
/// particular order.
///
/// Prefer this to [`handler_fn`] if the handler waits for a database or for other nodes. A node passes at
/// most 64 messages at a time to a handler. A limit of 0 is treated as 1.
///
/// # Panics
/// Panics if called outside a tokio or actix runtime.
pub fn concurrent_handler_fn<M, F, Fut>(limit: usize, handler: F) -> Recipient<M>
where
    M: Message<Result: Send> + Send + 'static,
    F: AsyncFn(M) -> M::Result + FnOnce(M) -> Fut + Clone + Send + 'static,
    Fut: Future<Output = M::Result> + Send,
{
    let (recipient, mut receiver) = channel();
    spawn_handler(Box::pin(async move {
        let mut calls = JoinSet::new();
        while let Some(pending) = poll_fn(|cx| poll_message(&mut receiver.0, cx)).await {
            let handler = handler.clone();
            let call = async move { pending.handle(handler).await };
            if replica_scope::is_entered() {
                calls.spawn_local(call);
            } else {
                calls.spawn(call);
            }

            while calls.try_join_next().is_some() {}
            while calls.len() >= limit.max(1) {
                calls.join_next().await;
            }
        }
        calls.detach_all();
    }));
    recipient
}

#[expect(clippy::disallowed_methods, reason = "the task survives the panic of a call, and the node logs it")]
fn spawn_handler(task: SendTask) {
    if replica_scope::is_entered() {
        tokio::task::spawn_local(task);
    } else {
        tokio::spawn(task);
    }
}

/// Creates a channel whose sending end is a [`Recipient`], for [`serve`](crate::Cluster::serve),
/// [`subscribe`](crate::Cluster::subscribe) and any other method that accepts an actor. The channel does not
/// require a runtime.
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
///
/// Use a channel to receive messages in your own loop, and [`handler_fn`] otherwise. Drop a [`Receiver`] that
/// you no longer read, because a [leave](crate::Cluster::leave) waits for its messages. Those messages are then
/// lost. To lose none, keep reading until the channel ends, or until the node has left.
pub fn channel<M: Message<Result: Send> + Send + 'static>() -> (Recipient<M>, Receiver<M>) {
    let (sender, receiver) = actix::dev::channel::channel(CAPACITY);
    (Addr::new(sender).recipient(), Receiver(receiver))
}

/// The receiving end of a [`channel`], which is also a `Stream` of messages. Dropping the receiver has the
/// same effect as stopping an actor.
pub struct Receiver<M: Message<Result: Send> + Send + 'static>(AddressReceiver<MessageSlot<M>>);

impl<M: Message<Result: Send> + Send + 'static> Receiver<M> {
    /// Receives the next message and its [`Responder`].
    ///
    /// Returns `None` once all recipients have been dropped, for example because the node has stopped.
    /// Requests whose deadline has passed are skipped. This method is cancel safe.
    pub async fn recv(&mut self) -> Option<(M, Responder<M::Result>)> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }
}

/// Returns the next message of a mailbox, or `None` once the mailbox is empty and has no senders.
pub(super) fn poll_message<M: Message + 'static, S: 'static>(
    mailbox: &mut AddressReceiver<MessageSlot<M, S>>,
    cx: &mut Context<'_>,
) -> Poll<Option<PendingMessage<M, S>>> {
    let mut slot = MessageSlot(None);
    if let Some(mut envelope) = ready!(poll_envelope(mailbox, cx)) {
        envelope.handle(&mut slot, &mut NoContext);
    }
    Poll::Ready(slot.0)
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
            match ready!(without_arbiter(|| poll_message(&mut self.0, cx))) {
                Some(pending) if pending.is_abandoned() => without_arbiter(|| drop(pending)),
                pending => {
                    return Poll::Ready(
                        pending.map(|pending| (pending.msg, Responder(pending.answer, pending.span))),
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

/// Sends the response to one message from a [`channel`]. A responder can be used from any thread.
///
/// The message remains in flight until the responder is used or dropped. The node pauses the delivery of
/// messages while 64 messages are in flight. Events are delivered one at a time.
///
/// If the responder is dropped, the requesting peer receives
/// [`AskError::HandlerGone`](crate::AskError::HandlerGone). If the result type is `()`, dropping the
/// responder sends a successful response instead.
pub struct Responder<R: 'static>(Option<oneshot::Sender<R>>, HandlerSpan);

impl<R> Responder<R> {
    /// Returns the tracing span that the [`TraceHook`](crate::TraceHook) created for the message, or a
    /// disabled span if there is none. A channel cannot enter the span for you, so pass the span to
    /// `tracing::Instrument::instrument`.
    pub fn span(&self) -> Span {
        self.1.to_span()
    }

    /// Sends the response. Does nothing if no caller is waiting for it.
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

/// A message, with a response channel if the sender waits for the result.
pub(super) struct PendingMessage<M: Message, S = ()> {
    pub(super) msg: M,
    pub(super) answer: Option<oneshot::Sender<M::Result>>,
    deadline: Option<Deadline>,
    span: HandlerSpan,
    /// A value that is created on the sender's thread when the message is sent.
    pub(super) stamp: S,
}

impl<M: Message, S> PendingMessage<M, S> {
    /// Returns whether the sender has stopped waiting for the response, or the request's deadline has passed.
    /// actix itself does not check the deadline.
    pub(super) fn is_abandoned(&self) -> bool {
        self.answer.as_ref().is_some_and(oneshot::Sender::is_closed)
            || self.deadline.is_some_and(Deadline::has_passed)
    }

    /// Calls `handler` in the message's span, and sends the response. Skips an abandoned message.
    ///
    /// The handler is an `FnOnce`, because the compiler cannot prove that an `AsyncFn` call is `Send`.
    async fn handle<Fut: Future<Output = M::Result>>(self, handler: impl FnOnce(M) -> Fut) {
        if self.is_abandoned() {
            return;
        }
        let Self { msg, answer, span, .. } = self;
        let span = span.to_span();
        let result = span.in_scope(|| handler(msg)).instrument(span).await;
        answer.map(|answer| answer.send(result));
    }
}

/// A placeholder actor that is used only to extract the message from an actix envelope. The type implements
/// `Actor` because a `Recipient` can be created only from an actor's address. The actor is never started.
pub(super) struct MessageSlot<M: Message, S = ()>(Option<PendingMessage<M, S>>);

impl<M: Message, S> Unpin for MessageSlot<M, S> {}

impl<M: Message + 'static, S: 'static> Actor for MessageSlot<M, S> {
    type Context = NoContext;
}

impl<M: Message + 'static, S: 'static> EnvelopeProxy<Self> for MessageSlot<M, S> {
    fn handle(&mut self, slot: &mut Self, _: &mut NoContext) {
        slot.0 = self.0.take();
    }
}

impl<M: Message + 'static, S: 'static> Handler<M> for MessageSlot<M, S> {
    type Result = NoContext;

    fn handle(&mut self, _: M, _: &mut NoContext) -> NoContext {
        NoContext
    }
}

/// A placeholder for the context type and the response type of a [`MessageSlot`]. actix requires both types,
/// but they are never used.
pub(super) struct NoContext;

impl<M: Message<Result: Send> + Send + 'static, S: Default + Send + 'static> ToEnvelope<MessageSlot<M, S>, M>
    for NoContext
{
    fn pack(msg: M, answer: Option<oneshot::Sender<M::Result>>) -> Envelope<MessageSlot<M, S>> {
        let pending = PendingMessage {
            msg,
            answer,
            deadline: Deadline::take(),
            span: HandlerSpan::offered(),
            stamp: S::default(),
        };
        Envelope::with_proxy(Box::new(MessageSlot(Some(pending))))
    }
}

impl<M: Message + 'static, S: 'static> MessageResponse<MessageSlot<M, S>, M> for NoContext {
    fn handle(self, _: &mut Self, _: Option<oneshot::Sender<M::Result>>) {}
}

impl ActorContext for NoContext {
    fn stop(&mut self) {}

    fn terminate(&mut self) {}

    fn state(&self) -> ActorState {
        ActorState::Running
    }
}
