//! A window tracks the messages that are in flight to one handler. A message is in flight from the time that it is sent
//! to the actor's mailbox until its result has been collected.
//!
//! Each such message occupies a [place](super::places). Even a one-way message is sent as an actix request, because its
//! result shows that the handler has finished.

use std::sync::Arc;
use std::time::Instant;
use std::vec::Drain;

use actix::Message;

use super::calls::BatchBuilder;
use super::context::MessageContext;
use super::places::{Failure, Places, SharedPlaces};
use super::target::Target;
use super::woken::GROUP_SIZE;
use crate::messaging::responses::Handled;

/// The requests that are in flight to one actor. Each request is stored with its context, which is returned when
/// the request completes.
pub(super) struct RequestWindow<T: Handled> {
    shared: Arc<SharedPlaces<T>>,
    /// The calls that wait for the next [`flush`](Self::flush), if the handler takes batches.
    next_batch: BatchBuilder<T>,
    in_flight: usize,
    /// A reusable buffer for completed requests.
    ended: Vec<EndedRequest<T>>,
    /// Whether any request so far has had a deadline.
    has_deadlines: bool,
}

/// A completed request with its result.
pub(super) type EndedRequest<T> = (MessageContext, Result<<T as Message>::Result, Failure>);

impl<T: Handled> RequestWindow<T> {
    pub(super) fn new(shared: Arc<SharedPlaces<T>>) -> Self {
        Self {
            shared,
            next_batch: BatchBuilder::new(),
            in_flight: 0,
            ended: Vec::new(),
            has_deadlines: false,
        }
    }

    pub(super) fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Returns whether any request so far has had a deadline. If so, the owner of this window must poll the
    /// [task](SharedPlaces::run_expiry) that cancels expired requests.
    pub(super) fn has_deadlines(&self) -> bool {
        self.has_deadlines
    }

    /// Sends a request to the actor, which will not start it after `start_by`. `places` must be this window's places,
    /// which the caller locks once per batch. Call [`flush`](Self::flush) after the batch.
    #[inline]
    pub(super) fn push(
        &mut self,
        places: &mut Places<T>,
        target: &Target<T>,
        msg: T,
        start_by: Option<Instant>,
        context: MessageContext,
    ) {
        self.in_flight += 1;
        self.has_deadlines |= context.deadline.is_some();

        match target {
            Target::Requests(recipient) => self.shared.send(places, recipient, (msg, start_by), context),
            Target::Batches(_) => {
                let span = context.span.clone();
                let id = self.shared.begin_call(places, context);
                self.next_batch.push(id, msg, start_by, span);
            }
        }
    }

    /// Sends the calls that have been pushed, if `target` takes batches. The places must not be locked.
    #[inline]
    pub(super) fn flush(&mut self, target: &Target<T>) {
        if let Target::Batches(recipient) = target
            && !self.next_batch.is_empty()
        {
            let batch = self.next_batch.take(self.shared.clone());
            recipient.do_send(batch);
        }
    }

    /// Frees the places of the requests that have completed since the last call. Passes each such request to `select`,
    /// and returns the requests for which `select` is true.
    ///
    /// `select` runs under a lock. It must be true if the request's context owns anything, because the context of an
    /// unselected request stays in its place until the place is reused.
    pub(super) fn take_ended(
        &mut self,
        mut select: impl FnMut(&MessageContext, &Result<T::Result, Failure>) -> bool,
    ) -> Drain<'_, EndedRequest<T>> {
        let summary = self.shared.woken.take_summary();
        if summary != 0 {
            // The buffer must not keep the memory of the largest burst.
            self.ended.shrink_to(4 * GROUP_SIZE);
            let mut places = self.shared.lock();
            places.free_ended(summary, |context, result| {
                self.in_flight -= 1;
                if let Some(context) = context.take_if(|context| select(context, &result)) {
                    self.ended.push((context, result));
                }
            });
            places.shrink(self.in_flight);
        }
        self.ended.drain(..)
    }
}

impl<T: Handled> Drop for RequestWindow<T> {
    fn drop(&mut self) {
        self.shared.clear();
    }
}
