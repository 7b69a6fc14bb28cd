//! A channel whose sending end is a [`Recipient`], so that an application can receive messages without an actor.
//!
//! actix offers a `Recipient` only for the mailbox of an actor, and wraps each message in an opaque envelope. So the
//! channel is the mailbox of a placeholder actor, [`MessageSlot`]. Delivering an envelope to that actor only moves the
//! message into the slot, from which the receiver takes it.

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
use tracing::Span;

use crate::messaging::handlers::{Deadline, without_arbiter};
use crate::public_types::handler_span::HandlerSpan;

/// The capacity of a channel, in messages. It equals the default capacity of an actix mailbox.
pub(super) const CAPACITY: usize = 16;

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
/// Use a channel to receive messages in your own loop, and [`handler_fn`](crate::handler_fn) otherwise. Drop a
/// [`Receiver`] that you no longer read, because a [leave](crate::Cluster::leave) waits for its messages. Those
/// messages are then lost. To lose none, keep reading until the channel ends, or until the node has left.
pub fn channel<M: Message<Result: Send> + Send + 'static>() -> (Recipient<M>, Receiver<M>) {
    let (sender, mailbox) = actix::dev::channel::channel(CAPACITY);
    (Addr::new(sender).recipient(), Receiver { mailbox })
}

/// The receiving end of a [`channel`], which is also a `Stream` of messages. Dropping the receiver has the
/// same effect as stopping an actor.
pub struct Receiver<M: Message<Result: Send> + Send + 'static> {
    pub(super) mailbox: AddressReceiver<MessageSlot<PendingMessage<M>>>,
}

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
pub(super) fn poll_message<E: 'static>(
    mailbox: &mut AddressReceiver<MessageSlot<E>>,
    cx: &mut Context<'_>,
) -> Poll<Option<E>> {
    let mut slot = MessageSlot { entry: None };
    if let Some(mut envelope) = ready!(poll_envelope(mailbox, cx)) {
        envelope.handle(&mut slot, &mut NoContext);
    }
    Poll::Ready(slot.entry)
}

/// Returns the next envelope of a mailbox, or `None` once the mailbox is empty and has no senders.
pub(super) fn poll_envelope<A: Actor>(
    mailbox: &mut AddressReceiver<A>,
    cx: &mut Context<'_>,
) -> Poll<Option<Envelope<A>>> {
    match Pin::new(&mut *mailbox).poll_next(cx) {
        Poll::Ready(envelope) => Poll::Ready(envelope),
        Poll::Pending if mailbox.connected() => Poll::Pending,
        Poll::Pending if mailbox.is_empty() => Poll::Ready(None),
        // The last sender has sent a message after the poll, and was then dropped.
        Poll::Pending => poll_envelope(mailbox, cx),
    }
}

impl<M: Message<Result: Send> + Send + 'static> Stream for Receiver<M> {
    type Item = (M, Responder<M::Result>);

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            // `without_arbiter` keeps the task that feeds this channel from moving to the caller's thread.
            let polled = without_arbiter(|| poll_message(&mut self.mailbox, cx));
            let Some(pending) = ready!(polled) else { return Poll::Ready(None) };
            if pending.is_abandoned() {
                without_arbiter(|| drop(pending));
                continue;
            }

            let responder = Responder { sender: pending.responder, span: pending.span };
            return Poll::Ready(Some((pending.message, responder)));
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
/// The message counts as [unfinished](crate::Cluster::serve) until the responder is used or dropped.
/// Events are delivered one at a time.
///
/// If the responder is dropped, the requesting peer receives
/// [`AskError::HandlerGone`](crate::AskError::HandlerGone). If the result type is `()`, dropping the
/// responder sends a successful response instead.
pub struct Responder<R: 'static> {
    /// `None` if no caller waits for the response, or if it has been sent.
    sender: Option<oneshot::Sender<R>>,
    span: HandlerSpan,
}

impl<R> Responder<R> {
    /// Returns the tracing span that the [`TraceHook`](crate::TraceHook) created for the message, or a
    /// disabled span if there is none. A channel cannot enter the span for you, so pass the span to
    /// `tracing::Instrument::instrument`.
    pub fn span(&self) -> Span {
        self.span.to_span()
    }

    /// Sends the response. Does nothing if no caller is waiting for it.
    pub fn send(mut self, result: R) {
        without_arbiter(|| match self.sender.take() {
            Some(sender) => {
                let _ = sender.send(result);
            }
            None => drop(result),
        });
    }
}

impl<R> Drop for Responder<R> {
    fn drop(&mut self) {
        without_arbiter(|| {
            let mut sender = self.sender.take();

            // The downcast succeeds only if the result type is `()`.
            let any_sender: &mut dyn Any = &mut sender;
            let unit_sender = any_sender.downcast_mut::<Option<oneshot::Sender<()>>>();
            // During a panic, the message has not been handled, so its sender must not see a success.
            if let Some(unit_sender) = unit_sender.and_then(Option::take)
                && !std::thread::panicking()
            {
                let _ = unit_sender.send(());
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
    pub(super) message: M,
    pub(super) responder: Option<oneshot::Sender<M::Result>>,
    deadline: Option<Deadline>,
    pub(super) span: HandlerSpan,
    /// A value that is created on the sender's thread when the message is sent.
    pub(super) stamp: S,
}

impl<M: Message, S> PendingMessage<M, S> {
    /// Returns whether the sender has stopped waiting for the response, or the request's deadline has passed.
    /// actix itself does not check the deadline.
    pub(super) fn is_abandoned(&self) -> bool {
        self.responder.as_ref().is_some_and(oneshot::Sender::is_closed)
            || self.deadline.is_some_and(Deadline::has_passed)
    }
}

/// The form in which a mailbox without an actor stores a message of type `M`.
pub(super) trait MailboxEntry<M: Message> {
    /// Runs on the sender's thread.
    fn new(message: M, responder: Option<oneshot::Sender<M::Result>>) -> Self;
}

impl<M: Message, S: Default> MailboxEntry<M> for PendingMessage<M, S> {
    fn new(message: M, responder: Option<oneshot::Sender<M::Result>>) -> Self {
        // The sending code passes the deadline and the span in thread-local variables.
        let deadline = Deadline::take();
        Self { message, responder, deadline, span: HandlerSpan::offered(), stamp: S::default() }
    }
}

/// A placeholder actor that is used only to extract a [`MailboxEntry`] from an actix envelope. The type implements
/// `Actor` because a `Recipient` can be created only from an actor's address. The actor is never started.
pub(super) struct MessageSlot<E> {
    entry: Option<E>,
}

impl<E> Unpin for MessageSlot<E> {}

impl<E: 'static> Actor for MessageSlot<E> {
    type Context = NoContext;
}

impl<E: 'static> EnvelopeProxy<Self> for MessageSlot<E> {
    fn handle(&mut self, slot: &mut Self, _: &mut NoContext) {
        slot.entry = self.entry.take();
    }
}

impl<M: Message, E: 'static> Handler<M> for MessageSlot<E> {
    type Result = NoContext;

    fn handle(&mut self, _: M, _: &mut NoContext) -> NoContext {
        NoContext
    }
}

/// A placeholder for the context type and the response type of a [`MessageSlot`]. actix requires both types,
/// but they are never used.
pub(super) struct NoContext;

impl<M: Message, E: MailboxEntry<M> + Send + 'static> ToEnvelope<MessageSlot<E>, M> for NoContext {
    fn pack(message: M, responder: Option<oneshot::Sender<M::Result>>) -> Envelope<MessageSlot<E>> {
        let slot = MessageSlot { entry: Some(E::new(message, responder)) };
        Envelope::with_proxy(Box::new(slot))
    }
}

impl<M: Message, E: 'static> MessageResponse<MessageSlot<E>, M> for NoContext {
    fn handle(self, _: &mut Self, _: Option<oneshot::Sender<M::Result>>) {}
}

impl ActorContext for NoContext {
    fn stop(&mut self) {}

    fn terminate(&mut self) {}

    fn state(&self) -> ActorState {
        ActorState::Running
    }
}
