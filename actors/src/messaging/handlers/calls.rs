//! Passes messages from a feed to the task of a [`handler_fn`](crate::handler_fn), in batches.
//!
//! ```text
//!   feed ──► batch ──► mailbox ──► the function's task ──► result ──► the message's place in the window
//! ```
//!
//! A request to a mailbox costs three allocations, which is more than all other work for a short message. The feed
//! must not call the function itself, because the feed may run on the node's thread.

use std::any::Any;
use std::sync::{Arc, Mutex};

use actix::{Message, Recipient, WeakRecipient};
use memberlist_protocol::internal::{SortedMap, lock};

use super::deadline::Deadline;
use super::pumps::ActorId;
use super::queue::drop_all;
use crate::public_types::handler_span::HandlerSpan;

/// The `WeakRecipient<Batch<M>>` of each running function in this process, because a `Recipient` does not reveal what
/// is behind it. An entry keeps its mailbox allocated, so no other actor can get the same ID.
static FUNCTIONS: Mutex<SortedMap<ActorId, Box<dyn Any + Send>>> = Mutex::new(SortedMap::new());

/// Lists a mailbox as one that takes batches, until this value is dropped.
pub(crate) struct FunctionEntry(ActorId);

impl FunctionEntry {
    pub(crate) fn new<M: Message<Result: Send> + Send + 'static>(batches: &Recipient<Batch<M>>) -> Self {
        let id = ActorId::of(batches, None);
        lock(&FUNCTIONS).insert(id, Box::new(batches.downgrade()));
        Self(id)
    }
}

impl Drop for FunctionEntry {
    fn drop(&mut self) {
        lock(&FUNCTIONS).remove(&self.0);
    }
}

/// Returns the same mailbox as a recipient of batches, if it belongs to a running function.
pub(super) fn find_function<M: Message<Result: Send> + Send + 'static>(
    recipient: &Recipient<M>,
) -> Option<Recipient<Batch<M>>> {
    let functions = lock(&FUNCTIONS);
    let entry = functions.get(&ActorId::of(recipient, None))?;
    entry.downcast_ref::<WeakRecipient<Batch<M>>>()?.upgrade()
}

/// Identifies a call within its window. A place is reused once its call is cancelled, even if that call still runs.
#[derive(Clone, Copy)]
pub(super) struct CallId {
    pub(super) place: usize,
    pub(super) number: u64,
}

pub(crate) struct Call<M> {
    pub(crate) msg: M,
    /// The time by which a request must start. A one-way message has none.
    pub(crate) deadline: Option<Deadline>,
    pub(crate) span: HandlerSpan,
    pub(super) id: CallId,
}

/// The window that waits for the results of a batch.
pub(super) trait CallResults<R>: Send + Sync {
    /// Reports that a call has ended. Without a result, the function has skipped the call, panicked or stopped.
    fn end(&self, id: CallId, result: Option<R>);

    /// Returns whether the feed has ended, and has counted its calls as lost.
    fn is_abandoned(&self) -> bool;
}

/// Consecutive calls from one feed. Dropping the batch fails its remaining calls.
pub(crate) struct Batch<M: Message> {
    calls: std::vec::IntoIter<Call<M>>,
    window: Arc<dyn CallResults<M::Result>>,
}

impl<M: Message> Message for Batch<M> {
    type Result = ();
}

impl<M: Message> Batch<M> {
    pub(super) fn new(calls: Vec<Call<M>>, window: Arc<dyn CallResults<M::Result>>) -> Self {
        Self { calls: calls.into_iter(), window }
    }

    /// Takes the next call, unless nobody waits for this batch any more.
    #[inline]
    pub(crate) fn next(&mut self) -> Option<(Call<M>, CallReply<'_, M::Result>)> {
        if self.window.is_abandoned() {
            return None;
        }
        let call = self.calls.next()?;
        let reply = CallReply { window: &*self.window, id: call.id, result: None };
        Some((call, reply))
    }
}

impl<M: Message> Drop for Batch<M> {
    fn drop(&mut self) {
        drop_all(self.calls.by_ref().inspect(|call| self.window.end(call.id, None)));
    }
}

/// Ends a call when it is dropped, so that a panic or a stopping runtime ends the call too.
pub(crate) struct CallReply<'a, R> {
    window: &'a dyn CallResults<R>,
    id: CallId,
    result: Option<R>,
}

impl<R> CallReply<'_, R> {
    #[inline]
    pub(crate) fn send(mut self, result: R) {
        self.result = Some(result);
    }
}

impl<R> Drop for CallReply<'_, R> {
    #[inline]
    fn drop(&mut self) {
        self.window.end(self.id, self.result.take());
    }
}
