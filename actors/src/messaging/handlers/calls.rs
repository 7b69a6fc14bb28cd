//! Passes messages in batches to a handler whose loop belongs to this library: a [`handler_fn`](crate::handler_fn), or
//! a host of keyed actors.
//!
//! ```text
//!   feed ──► batch ──► mailbox ──► the handler's loop ──► result ──► the message's place in the window
//! ```
//!
//! The [feed](super::feed) takes messages from the handler's queue, and its [window](super::window) tracks them until
//! they have a result. A message in a batch is a *call*.
//!
//! A request to a mailbox costs three allocations, which is more than all other work for a short message. The feed
//! must not call the handler itself, because the feed may run on the node's thread.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use actix::Message;
use memberlist_protocol::internal::lock;

use super::deadline::is_late;
use crate::public_types::handler_span::HandlerSpan;
use crate::supervisor::catch;

/// Identifies a call within its window. A place is reused once its call is cancelled, even if that call still runs. The
/// number tells the calls of one place apart.
#[derive(Clone, Copy)]
pub(super) struct CallId {
    pub(super) place: usize,
    pub(super) number: u64,
}

/// One message of a [`Batch`].
pub struct Call<M> {
    /// The decoded message.
    pub msg: M,
    /// The time by which a request must start. A one-way message has none.
    start_by: Option<Instant>,
    pub(crate) span: HandlerSpan,
    id: CallId,
}

impl<M> Call<M> {
    /// Returns whether the handler must skip this call, because its caller has given up or is about to.
    #[inline]
    pub fn is_late(&self, now: impl FnOnce() -> Instant) -> bool {
        self.start_by.is_some_and(|start_by| is_late(start_by, now()))
    }
}

/// The window that waits for the results of a batch.
pub(super) trait CallResults<R>: Send + Sync {
    /// Reports that a call has ended. Without a result, the handler has skipped the call, panicked or stopped.
    fn end(&self, id: CallId, result: Option<R>);

    /// Returns whether the window has been cancelled or dropped, and has counted its calls as lost.
    fn is_cancelled(&self) -> bool;
}

/// Consecutive calls from one feed. Dropping the batch fails its remaining calls.
pub struct Batch<M: Message> {
    calls: VecDeque<Call<M>>,
    window: Arc<dyn CallResults<M::Result>>,
    spare_lists: Arc<SpareLists<M>>,
}

/// The lists of finished batches. Allocating a long list makes glibc merge its short free blocks, which then slows down
/// the decoding of every message.
type SpareLists<M> = Mutex<Vec<VecDeque<Call<M>>>>;

/// A busy window has two batches in flight.
const MAX_SPARE_LISTS: usize = 2;

/// Collects the calls for the next batch of one window.
pub(super) struct BatchBuilder<M> {
    calls: VecDeque<Call<M>>,
    spare_lists: Arc<SpareLists<M>>,
}

impl<M: Message> BatchBuilder<M> {
    pub(super) fn new() -> Self {
        Self { calls: VecDeque::new(), spare_lists: Arc::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    #[inline]
    pub(super) fn push(&mut self, id: CallId, msg: M, start_by: Option<Instant>, span: HandlerSpan) {
        self.calls.push_back(Call { msg, start_by, span, id });
    }

    /// Returns the collected calls as a batch, which reports its results to `window`.
    pub(super) fn take(&mut self, window: Arc<dyn CallResults<M::Result>>) -> Batch<M> {
        let spare = lock(&self.spare_lists).pop().unwrap_or_default();
        let calls = std::mem::replace(&mut self.calls, spare);
        Batch { calls, window, spare_lists: self.spare_lists.clone() }
    }
}

impl<M: Message> Message for Batch<M> {
    type Result = ();
}

impl<M: Message> Batch<M> {
    /// Takes the next call, unless the batch's window has been cancelled.
    #[inline]
    pub fn next_call(&mut self) -> Option<(Call<M>, CallResponder<'_, M::Result>)> {
        if self.window.is_cancelled() {
            return None;
        }
        let call = self.calls.pop_front()?;
        let responder = CallResponder { window: Some(Cow::Borrowed(&self.window)), id: call.id };
        Some((call, responder))
    }
}

impl<M: Message> Drop for Batch<M> {
    fn drop(&mut self) {
        for call in self.calls.drain(..) {
            self.window.end(call.id, None);
            // The message's `Drop` is application code, which may panic.
            let _ = catch(|| drop(call));
        }

        let mut spare_lists = lock(&self.spare_lists);
        if spare_lists.len() < MAX_SPARE_LISTS {
            spare_lists.push(std::mem::take(&mut self.calls));
        }
    }
}

/// Ends a call when it is dropped, so that a panic or a stopping runtime ends the call too.
pub struct CallResponder<'a, R: 'static> {
    /// `None` once the call has ended, or [`into_owned`](Self::into_owned) has moved it to another responder.
    window: Option<Cow<'a, Arc<dyn CallResults<R>>>>,
    id: CallId,
}

impl<R> CallResponder<'_, R> {
    /// Ends the call with its result.
    #[inline]
    pub fn send(mut self, result: R) {
        if let Some(window) = self.window.take() {
            window.end(self.id, Some(result));
        }
    }

    /// Returns a responder that can outlive its batch.
    pub fn into_owned(mut self) -> CallResponder<'static, R> {
        let window = self.window.take().map(|window| Cow::Owned(window.into_owned()));
        CallResponder { window, id: self.id }
    }
}

impl<R> Drop for CallResponder<'_, R> {
    #[inline]
    fn drop(&mut self) {
        if let Some(window) = &self.window {
            window.end(self.id, None);
        }
    }
}
