//! A window tracks and limits the messages that are in flight to one handler. A message is in flight from the time that
//! it is sent to the actor's mailbox until its result has been collected.
//!
//! Each such message occupies one of 64 [slots](super::slots). Even a one-way message is sent as an actix request,
//! because its result shows that the handler has finished.

use std::sync::Arc;
use std::task::Waker;
use std::time::Instant;
use std::vec::Drain;

use actix::{MailboxError, Message};

use super::calls::{BatchBuilder, Target};
use super::context::MessageContext;
use super::slots::{ActorRequest, ActorThread, SharedSlots, SlotState, Slots, WokenSlots};
use crate::messaging::answers::Handled;

/// The requests that are in flight to one actor. Each request is stored with its context, which is returned when
/// the request completes.
pub(super) struct RequestWindow<T: Handled> {
    shared: Arc<SharedSlots<T>>,
    /// The calls that wait for the next [`flush`](Self::flush), if the handler takes batches.
    next_batch: BatchBuilder<T>,
    /// One bit for each slot that is in use.
    busy_bits: u64,
    woken: Arc<WokenSlots>,
    /// A reusable buffer for completed requests.
    ended: Vec<EndedRequest<T>>,
    /// Whether any request so far has had a deadline.
    has_deadlines: bool,
}

/// A completed request with its result. A cancelled request has the result [`MailboxError::Timeout`].
pub(super) type EndedRequest<T> = (MessageContext, Result<<T as Message>::Result, MailboxError>);

impl<T: Handled> RequestWindow<T> {
    /// Creates a window that wakes `task` when a request completes.
    pub(super) fn new(task: Waker) -> Self {
        let woken = Arc::new(WokenSlots::new(task));
        Self {
            shared: Arc::new(SharedSlots::new(woken.clone())),
            next_batch: BatchBuilder::new(),
            busy_bits: 0,
            woken,
            ended: Vec::new(),
            has_deadlines: false,
        }
    }

    /// Returns the window's slots. Lock them to obtain the `slots` argument for [`push`](Self::push).
    pub(super) fn shared_slots(&self) -> Arc<SharedSlots<T>> {
        self.shared.clone()
    }

    pub(super) fn woken_slots(&self) -> &Arc<WokenSlots> {
        &self.woken
    }

    /// Returns how many more requests can be sent before the in-flight limit is reached.
    pub(super) fn free_slots(&self) -> usize {
        self.busy_bits.count_zeros() as usize
    }

    /// Returns the number of requests in flight.
    pub(super) fn in_flight(&self) -> usize {
        self.busy_bits.count_ones() as usize
    }

    /// Returns whether any request so far has had a deadline. If so, the owner of this window must poll the
    /// [task](Self::expiry_task) that cancels expired requests.
    pub(super) fn has_deadlines(&self) -> bool {
        self.has_deadlines
    }

    pub(super) fn actor_thread(&self) -> Option<&ActorThread> {
        self.woken.actor_thread()
    }

    /// Sends a request to the actor, which will not start it after `start_by`. The window must have a free slot.
    /// `slots` must be this window's slots, which the caller locks once per batch. Call [`flush`](Self::flush) after
    /// the batch.
    ///
    /// Returns the request if it has ended already.
    #[inline]
    pub(super) fn push(
        &mut self,
        slots: &mut Slots<T>,
        target: &Target<T>,
        msg: T,
        start_by: Option<Instant>,
        context: MessageContext,
    ) -> Option<EndedRequest<T>> {
        // The lowest bit that is clear belongs to the first free slot. The caller ensures that there is one.
        let index = self.busy_bits.trailing_ones() as usize;
        let slot = slots.get_or_create(index)?;
        let deadline = context.deadline;
        self.has_deadlines |= deadline.is_some();

        match target {
            Target::Requests(recipient) => {
                let request =
                    slot.request.get_or_insert_with(|| ActorRequest::new(recipient, &self.woken, index));
                if let Some(result) = request.send(msg, start_by, &context.span) {
                    return Some((context, result));
                }
                slot.state = SlotState::Requested;
            }
            Target::Batches(_) => {
                let call_number = self.next_batch.push(index, msg, start_by, context.span.clone());
                slot.state = SlotState::Called(call_number);
            }
        }
        slot.context = Some(context);
        self.busy_bits |= 1 << index;

        if let Some(deadline) = deadline {
            self.shared.schedule_check(slots, deadline);
        }
        None
    }

    /// Sends the calls that have been pushed, if `target` takes batches. The slots must not be locked.
    #[inline]
    pub(super) fn flush(&mut self, target: &Target<T>) {
        if let Target::Batches(recipient) = target
            && !self.next_batch.is_empty()
        {
            let batch = self.next_batch.take(self.shared.clone());
            recipient.do_send(batch);
        }
    }

    /// Frees the slots of the requests that have completed since the last call. Passes each such request to `select`,
    /// and returns the requests for which `select` is true.
    ///
    /// `select` runs under a lock. It must be true if the request's context owns anything, because the context of an
    /// unselected request stays in its slot until the slot is reused.
    pub(super) fn take_ended(
        &mut self,
        mut select: impl FnMut(&MessageContext, &Result<T::Result, MailboxError>) -> bool,
    ) -> Drain<'_, EndedRequest<T>> {
        // Only the slots that are in use and have been woken can have a result.
        let mut woken_bits = self.woken.take_bits() & self.busy_bits;
        if woken_bits == 0 {
            return self.ended.drain(..);
        }

        let mut slots = self.shared.lock();
        while woken_bits != 0 {
            // Take the lowest bit that is set.
            let index = woken_bits.trailing_zeros() as usize;
            woken_bits &= woken_bits - 1;

            let Some(slot) = slots.get_mut(index) else { continue };
            let Some(result) = slot.poll() else { continue };
            self.busy_bits &= !(1 << index);
            if let Some(context) = slot.context.take_if(|context| select(context, &result)) {
                self.ended.push((context, result));
            }
        }
        drop(slots);

        self.ended.drain(..)
    }

    /// Returns a function with which another thread can check whether requests are in flight.
    pub(super) fn busy_check(&self) -> impl Fn() -> bool + Send + use<T> {
        let shared = self.shared.clone();
        move || shared.lock().is_any_in_use()
    }

    /// Returns the task that cancels expired requests. The task may run on any thread, and never completes.
    pub(super) fn expiry_task(&self) -> impl Future<Output = ()> + use<T> {
        self.shared.clone().run_expiry()
    }
}

impl<T: Handled> Drop for RequestWindow<T> {
    fn drop(&mut self) {
        self.shared.abandon();
    }
}
