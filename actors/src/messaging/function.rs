//! Turns async functions into a [`Recipient`], so that an application can use them in place of actors.

use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::time::{Duration, Instant};

use actix::{Addr, Message, Recipient};
use futures_util::FutureExt;
use futures_util::future::Either;
use tokio::sync::oneshot;
use tokio::task::coop::consume_budget;
use tokio::task::{JoinSet, yield_now};
use tracing::Instrument;
use tracing::instrument::Instrumented;

use crate::messaging::channel::{CAPACITY, MailboxEntry, MessageSlot, PendingMessage, channel, poll_message};
use crate::messaging::handlers::{Batch, Call, CallResponder, FunctionEntry};
use crate::public_types::handler_span::HandlerSpan;
use crate::runtime::now;
use crate::runtime::tasks::SendTask;
use crate::test_hooks::replica_scope;

/// The time after which a [`handler_fn`] lets other tasks run, although more messages are waiting.
const TIME_SLICE: Duration = Duration::from_millis(1);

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
    let (sender, mut mailbox) = actix::dev::channel::channel::<MessageSlot<Work<M>>>(CAPACITY);
    let address = Addr::new(sender);
    // While this entry exists, the node sends the messages of peers to this mailbox in batches.
    let entry = FunctionEntry::new(&address.clone().recipient::<Batch<M>>(), 1);

    spawn_handler(Box::pin(async move {
        let _entry = entry;
        let mut slice = TimeSlice::begin();
        // Panics are caught for each message, so that the handler continues with the next message.
        while let Some(work) = poll_fn(|cx| poll_message(&mut mailbox, cx)).await {
            match work {
                Work::Message(message) => {
                    let handling = handle_message(message, handler.clone());
                    let _ = AssertUnwindSafe(handling).catch_unwind().await;
                    slice.end_call().await;
                }
                Work::Batch(mut batch) => {
                    while let Some((call, responder)) = batch.next_call() {
                        let handling = handle_call(call, responder, handler.clone());
                        let _ = AssertUnwindSafe(handling).catch_unwind().await;
                        slice.end_call().await;
                    }
                }
            }
        }
    }));
    address.recipient()
}

/// Turns an async function into a [`Recipient`] that handles up to `limit` messages concurrently, in no
/// particular order.
///
/// Prefer this to [`handler_fn`] if the handler waits for a database or for other nodes. With the size of a
/// connection pool as its limit, the handler also keeps responding under overload. A limit of 0 is treated as 1.
///
/// # Panics
/// Panics if called outside a tokio or actix runtime.
pub fn concurrent_handler_fn<M, F, Fut>(limit: usize, handler: F) -> Recipient<M>
where
    M: Message<Result: Send> + Send + 'static,
    F: AsyncFn(M) -> M::Result + FnOnce(M) -> Fut + Clone + Send + 'static,
    Fut: Future<Output = M::Result> + Send,
{
    let limit = limit.max(1);
    let (recipient, mut receiver) = channel();
    let entry = FunctionEntry::new(&recipient, limit);

    spawn_handler(Box::pin(async move {
        let _entry = entry;
        let mut calls = JoinSet::new();
        while let Some(pending) = poll_fn(|cx| poll_message(&mut receiver.mailbox, cx)).await {
            let handler = handler.clone();
            let call = async move { handle_message(pending, handler).await };
            if replica_scope::is_entered() {
                calls.spawn_local(call);
            } else {
                calls.spawn(call);
            }

            // Remove the finished calls, so that only running calls count towards the limit.
            while calls.try_join_next().is_some() {}
            while calls.len() >= limit {
                calls.join_next().await;
            }
        }
        // Dropping the set would abort the calls that are still running.
        calls.detach_all();
    }));
    recipient
}

/// Spawns a task on the caller's runtime. The task of a simulated replica is local, so that it ends with that replica.
#[expect(clippy::disallowed_methods, reason = "the task survives the panic of a call, and the node logs it")]
fn spawn_handler(task: SendTask) {
    if replica_scope::is_entered() {
        tokio::task::spawn_local(task);
    } else {
        tokio::spawn(task);
    }
}

/// An entry in the mailbox of a [`handler_fn`].
enum Work<M: Message> {
    /// A local message, or an event of a subscription.
    Message(PendingMessage<M>),
    /// The messages of peers.
    Batch(Batch<M>),
}

impl<M: Message> MailboxEntry<M> for Work<M> {
    fn new(message: M, responder: Option<oneshot::Sender<M::Result>>) -> Self {
        Self::Message(PendingMessage::new(message, responder))
    }
}

impl<M: Message> MailboxEntry<Batch<M>> for Work<M> {
    fn new(batch: Batch<M>, _: Option<oneshot::Sender<()>>) -> Self {
        Self::Batch(batch)
    }
}

/// Makes a function's task yield. Its mailbox never does so, and responses are only sent when the task yields.
struct TimeSlice {
    end: Instant,
}

impl TimeSlice {
    fn begin() -> Self {
        Self { end: now() + TIME_SLICE }
    }

    /// Yields if the slice is over. Any call may be the first slow one, so each needs a reading of the clock.
    #[inline]
    async fn end_call(&mut self) {
        if now() >= self.end {
            yield_now().await;
            *self = Self::begin();
        }
        consume_budget().await;
    }
}

/// Handles a message from the mailbox, unless it is abandoned.
///
/// The handler is an `FnOnce`, because the compiler cannot prove that an `AsyncFn` call is `Send`.
async fn handle_message<M: Message, Fut: Future<Output = M::Result>>(
    pending: PendingMessage<M>,
    handler: impl FnOnce(M) -> Fut,
) {
    if pending.is_abandoned() {
        return;
    }

    let PendingMessage { message, responder, span, .. } = pending;
    let result = call_in_span(handler, message, &span).await;
    if let Some(responder) = responder {
        let _ = responder.send(result);
    }
}

/// Handles a message from a batch, unless its deadline has passed.
async fn handle_call<M: Message, Fut: Future<Output = M::Result>>(
    call: Call<M>,
    responder: CallResponder<'_, M::Result>,
    handler: impl FnOnce(M) -> Fut,
) {
    if call.is_late(now) {
        return;
    }
    let result = call_in_span(handler, call.msg, &call.span).await;
    responder.send(result);
}

/// Calls the handler. If the message has a span, both the call and the returned future run inside that span.
#[inline]
fn call_in_span<M, Fut>(
    handler: impl FnOnce(M) -> Fut,
    message: M,
    span: &HandlerSpan,
) -> Either<Fut, Instrumented<Fut>> {
    match span.get() {
        None => Either::Left(handler(message)),
        Some(span) => {
            let future = span.in_scope(|| handler(message));
            Either::Right(future.instrument(span.clone()))
        }
    }
}
