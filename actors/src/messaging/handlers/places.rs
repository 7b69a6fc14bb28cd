//! The places of a [window](super::window). Each place tracks one message that is in flight to an actor, until the
//! message has a result or expires.
//!
//! A window can have thousands of places, in groups of 64. A wakeup or an expiry visits only the groups that it
//! concerns.
//!
//! actix skips a message if nobody awaits its result. So when a request reaches its deadline, this module
//! cancels the request by dropping its future. A handler that gets [batches of calls](super::calls) instead of
//! requests checks their deadlines itself.
//!
//! If the handler has already started the request, the handler keeps running, and its completion cannot be
//! observed. Its place is freed nevertheless, because a few calls that hang would otherwise fill the window.

use std::pin::Pin;
use std::sync::atomic::Ordering::{AcqRel, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use actix::Recipient;
use actix::dev::RecipientRequest;
use memberlist_protocol::internal::lock;
use tokio::sync::Notify;
use tokio::time::timeout_at;

use super::calls::{CallId, CallResults};
use super::context::{MessageContext, drop_all};
use super::deadline::{self, TIMER_RESOLUTION, is_late};
use super::woken::{GROUP_SIZE, PlaceWaker, WokenPlaces, set_bits};
use crate::messaging::responses::Handled;
use crate::runtime::now;

/// The number of groups that an idle window keeps. A busy handler has two batches in flight.
const RETAINED_GROUPS: usize = 2;

/// The reason why a message has no result.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Failure {
    /// The handler has skipped the message, panicked or stopped, or the window was cancelled.
    Dropped,
    /// The request has reached its deadline. If a later message has already succeeded, the request `was_passed`.
    Expired { was_passed: bool },
}

/// The future of a request, which is `None` once it has been cancelled.
type RequestFuture<T> = Pin<Box<Option<RecipientRequest<T>>>>;

/// The places, as a window shares them with its queue, its batches and the task that cancels expired requests.
pub(super) struct SharedPlaces<T: Handled> {
    places: Mutex<Places<T>>,
    pub(super) woken: Arc<WokenPlaces>,
    /// Notified when the task that cancels expired requests must run earlier than scheduled.
    rescheduled: Notify,
    is_cancelled: AtomicBool,
}

impl<T: Handled> SharedPlaces<T> {
    /// Creates places that wake `task` when a message ends.
    pub(super) fn new(task: Waker) -> Self {
        let places = Places {
            groups: Vec::new(),
            first_with_room: 0,
            last_number: 0,
            latest_success: 0,
            next_check: None,
        };
        Self {
            places: Mutex::new(places),
            woken: Arc::new(WokenPlaces::new(task)),
            rescheduled: Notify::new(),
            is_cancelled: AtomicBool::new(false),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Places<T>> {
        lock(&self.places)
    }

    /// Sends a request to an actor, which will not start it after `start_by`. `places` is the result of
    /// [`lock`](Self::lock).
    #[inline(always)]
    pub(super) fn send(
        &self,
        places: &mut Places<T>,
        recipient: &Recipient<T>,
        (msg, start_by): (T, Option<Instant>),
        context: MessageContext,
    ) {
        // While these guards exist, thread-locals pass the span and the deadline to the message's envelope.
        let _span_guard = context.span.offer();
        let _deadline_guard = start_by.map(deadline::announce);

        let (index, place, group_bits) = self.occupy(places, context);
        let request = place.request.get_or_insert_with(|| {
            let waker = PlaceWaker { window: self.woken.clone(), group_bits: group_bits.clone(), index };
            ActorRequest {
                recipient: recipient.clone(),
                future: Box::pin(None),
                waker: Arc::new(waker).into(),
            }
        });
        request.future.set(Some(request.recipient.send(msg)));

        // If the mailbox is full, actix queues the request only on its first poll, so a later request could otherwise
        // pass it. The result is ready if the actor has stopped, or runs on another thread and has already responded.
        if let Some(result) = request.poll() {
            place.state = PlaceState::Ended(result);
            self.woken.wake(group_bits, index);
        }
    }

    /// Reserves a place for a call in a batch.
    #[inline(always)]
    pub(super) fn begin_call(&self, places: &mut Places<T>, context: MessageContext) -> CallId {
        let (index, place, _) = self.occupy(places, context);
        CallId { place: index, number: place.number }
    }

    /// Stores a message's context, and ensures that the message expires at its deadline. Returns the index of its
    /// place, the place, and the woken bits of its group.
    ///
    /// The first free place is chosen, so that the last groups become idle after a burst.
    #[inline(always)]
    fn occupy<'a>(
        &self,
        places: &'a mut Places<T>,
        context: MessageContext,
    ) -> (usize, &'a mut Place<T>, &'a Arc<AtomicU64>) {
        while places.groups.get(places.first_with_room).is_some_and(|group| group.busy_bits == u64::MAX) {
            places.first_with_room += 1;
        }
        if places.first_with_room == places.groups.len() {
            let woken_bits = Arc::default();
            places.groups.push(Group { places: Vec::new(), busy_bits: 0, woken_bits, next_deadline: None });
        }
        let group = &mut places.groups[places.first_with_room];

        if let Some(deadline) = context.deadline
            && group.next_deadline.is_none_or(|next_deadline| deadline < next_deadline)
        {
            group.next_deadline = Some(deadline);
            if places.next_check.is_none_or(|next_check| deadline < next_check) {
                places.next_check = Some(deadline);
                self.rescheduled.notify_one();
            }
        }

        let index = group.busy_bits.trailing_ones() as usize;
        group.busy_bits |= 1 << index;
        if index == group.places.len() {
            group.places.push(Place { state: PlaceState::Free, number: 0, request: None, context: None });
        }

        places.last_number += 1;
        let place = &mut group.places[index];
        place.state = PlaceState::Pending;
        place.number = places.last_number;
        place.context = Some(context);
        (places.first_with_room * GROUP_SIZE + index, place, &group.woken_bits)
    }

    /// Cancels each request when it expires. Never completes.
    pub(super) async fn run_expiry(self: Arc<Self>) {
        loop {
            let rescheduled = self.rescheduled.notified();
            match self.cancel_expired() {
                Some(next_check) => {
                    let _ = timeout_at(next_check.into(), rescheduled).await;
                }
                None => rescheduled.await,
            }
        }
    }

    /// Cancels the requests that have expired, and schedules the next check. Returns the time of that check.
    fn cancel_expired(&self) -> Option<Instant> {
        let now = now();
        let is_due = |deadline: Option<Instant>| deadline.is_some_and(|deadline| is_late(deadline, now));
        let mut places = self.lock();
        let latest_success = places.latest_success;

        let mut futures = Vec::new();
        for (group_index, group) in places.groups.iter_mut().enumerate() {
            if is_due(group.next_deadline) {
                self.end_pending(group_index, group, &mut futures, |place| {
                    let was_passed = place.number < latest_success;
                    is_due(place.pending_deadline()).then_some(Err(Failure::Expired { was_passed }))
                });
                group.next_deadline = group.places.iter().filter_map(Place::pending_deadline).min();
            }
        }

        // The timer may fire up to `TIMER_RESOLUTION` late, so it is set that much before the deadline. From that time
        // on, `is_late` counts the request as expired.
        let next_deadline = places.groups.iter().filter_map(|group| group.next_deadline).min();
        let next_check = next_deadline.map(|deadline| deadline - TIMER_RESOLUTION);
        places.next_check = next_check;
        drop(places);

        drop_all(futures.into_iter());
        next_check
    }

    /// Ends all messages, so that the handler skips those that it has not started. A finished message keeps its result.
    pub(super) fn cancel(&self) {
        self.is_cancelled.store(true, Relaxed);

        let mut futures = Vec::new();
        for (group_index, group) in self.lock().groups.iter_mut().enumerate() {
            self.end_pending(group_index, group, &mut futures, |place| {
                let result = place.request.as_mut().and_then(ActorRequest::poll);
                Some(result.unwrap_or(Err(Failure::Dropped)))
            });
        }
        drop_all(futures.into_iter());
    }

    /// Ends the pending messages of a group for which `decide` returns a result.
    ///
    /// Dropping a future cancels its request, but may also drop a result, which runs application code. So the futures
    /// move to `futures`, which the caller must drop after releasing the lock.
    fn end_pending(
        &self,
        group_index: usize,
        group: &mut Group<T>,
        futures: &mut Vec<RequestFuture<T>>,
        mut decide: impl FnMut(&mut Place<T>) -> Option<Result<T::Result, Failure>>,
    ) {
        for (index, place) in group.places.iter_mut().enumerate() {
            if matches!(place.state, PlaceState::Pending)
                && let Some(result) = decide(place)
            {
                place.state = PlaceState::Ended(result);
                if let Some(request) = &mut place.request {
                    futures.push(std::mem::replace(&mut request.future, Box::pin(None)));
                }
                self.woken.wake(&group.woken_bits, group_index * GROUP_SIZE + index);
            }
        }
    }

    /// Drops the contents of all places, because a batch may outlive the window, and must not be left with results
    /// whose `Drop` may panic.
    pub(super) fn clear(&self) {
        self.is_cancelled.store(true, Relaxed);
        let groups = std::mem::take(&mut self.lock().groups);
        for group in groups {
            drop_all(group.places.into_iter());
        }
    }
}

impl<T: Handled> CallResults<T::Result> for SharedPlaces<T> {
    fn end(&self, id: CallId, result: Option<T::Result>) {
        let mut places = self.lock();
        let Some(group) = places.groups.get_mut(id.place / GROUP_SIZE) else { return };
        let Some(place) = group.places.get_mut(id.place % GROUP_SIZE) else { return };
        // If the call has expired, its place may already belong to a later call.
        let is_awaited = matches!(place.state, PlaceState::Pending) && place.number == id.number;
        if !is_awaited {
            return;
        }
        place.state = PlaceState::Ended(result.ok_or(Failure::Dropped));
        self.woken.observe_actor();
        self.woken.wake(&group.woken_bits, id.place);
    }

    #[inline]
    fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Relaxed)
    }
}

/// The places of one window. Each place is created on its first use.
pub(super) struct Places<T: Handled> {
    groups: Vec<Group<T>>,
    /// No group before this index has a free place.
    first_with_room: usize,
    /// The number of the latest message. Numbers begin at 1.
    last_number: u64,
    /// The highest number of a message that has succeeded.
    latest_success: u64,
    /// The time of the next check for expired requests.
    next_check: Option<Instant>,
}

impl<T: Handled> Places<T> {
    /// Frees the places whose messages have ended, and passes the context and the result of each to `visit`. `summary`
    /// comes from [`WokenPlaces::take_summary`].
    #[inline(always)]
    pub(super) fn free_ended(
        &mut self,
        summary: u64,
        mut visit: impl FnMut(&mut Option<MessageContext>, Result<T::Result, Failure>),
    ) {
        for first_index in set_bits(summary) {
            for (group_index, group) in
                self.groups.iter_mut().enumerate().skip(first_index).step_by(GROUP_SIZE)
            {
                self.first_with_room = self.first_with_room.min(group_index);

                // Only the places that are in use and have been woken can have a result.
                for index in set_bits(group.woken_bits.swap(0, AcqRel) & group.busy_bits) {
                    let place = &mut group.places[index];
                    let Some(result) = place.poll() else { continue };
                    group.busy_bits &= !(1 << index);
                    if result.is_ok() {
                        self.latest_success = self.latest_success.max(place.number);
                    }
                    visit(&mut place.context, result);
                }
            }
        }
    }

    /// Returns the number of messages that have ended, and that the window has not collected yet.
    pub(super) fn uncollected_count(&self) -> u32 {
        self.groups.iter().map(|group| group.woken_bits.load(Relaxed).count_ones()).sum()
    }

    pub(super) fn is_any_in_use(&self) -> bool {
        self.groups.iter().any(|group| group.busy_bits != 0)
    }

    /// Frees the idle groups at the end, while at least three quarters of the places are idle.
    pub(super) fn shrink(&mut self, in_flight: usize) {
        let needed_groups = RETAINED_GROUPS.max(4 * in_flight / GROUP_SIZE);
        while self.groups.len() > needed_groups
            && self.groups.last().is_some_and(|group| group.busy_bits == 0)
        {
            self.groups.pop();
        }
    }
}

struct Group<T: Handled> {
    places: Vec<Place<T>>,
    /// One bit for each place that is in use.
    busy_bits: u64,
    woken_bits: Arc<AtomicU64>,
    /// No pending request of this group expires before this time.
    next_deadline: Option<Instant>,
}

/// Storage for one message in flight. It is reused after the message has ended.
struct Place<T: Handled> {
    state: PlaceState<T::Result>,
    /// The message's position among all messages of the window.
    number: u64,
    /// `None` if the handler takes batches.
    request: Option<ActorRequest<T>>,
    /// The message's deadline and response handle. A free place may still hold the context of its last message.
    context: Option<MessageContext>,
}

enum PlaceState<R> {
    Free,
    Pending,
    /// The call has ended or the request was cancelled, and the window has not collected the result yet.
    Ended(Result<R, Failure>),
}

impl<T: Handled> Place<T> {
    /// Returns the result and frees the place, if the message has completed or has been cancelled.
    #[inline(always)]
    fn poll(&mut self) -> Option<Result<T::Result, Failure>> {
        if matches!(self.state, PlaceState::Pending) {
            let result = self.request.as_mut()?.poll()?;
            self.state = PlaceState::Free;
            return Some(result);
        }

        match std::mem::replace(&mut self.state, PlaceState::Free) {
            PlaceState::Ended(result) => Some(result),
            PlaceState::Free | PlaceState::Pending => None,
        }
    }

    /// Returns the deadline of the place's request, if that request is still pending.
    fn pending_deadline(&self) -> Option<Instant> {
        match self.state {
            PlaceState::Pending => self.context.as_ref()?.deadline,
            PlaceState::Free | PlaceState::Ended(_) => None,
        }
    }
}

/// The part of a place that sends actix requests, one after another.
struct ActorRequest<T: Handled> {
    /// A clone of the actor's `Recipient`, used only by this place. A full actix mailbox still accepts one
    /// message from a `Recipient`, provided that this `Recipient` has no message queued. If the places shared
    /// one `Recipient`, most messages would need a new clone.
    recipient: Recipient<T>,
    future: RequestFuture<T>,
    waker: Waker,
}

impl<T: Handled> ActorRequest<T> {
    /// A finished future stays there, because it owns nothing and the next request overwrites it.
    #[inline(always)]
    fn poll(&mut self) -> Option<Result<T::Result, Failure>> {
        let future = self.future.as_mut().as_pin_mut()?;
        match future.poll(&mut Context::from_waker(&self.waker)) {
            Poll::Ready(result) => Some(result.map_err(|_closed| Failure::Dropped)),
            Poll::Pending => None,
        }
    }
}
