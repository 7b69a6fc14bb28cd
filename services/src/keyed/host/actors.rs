//! Starts the actor of a key, and handles its end.

use std::sync::Arc;

use actix::prelude::*;
use actix_memberlist::internal::lock;

use super::{Host, PlacementSource};
use crate::keyed::activation::runner::EndReport;
use crate::keyed::activation::{Activation, Ending};
use crate::keyed::backups::copy::Activity;
use crate::keyed::backups::deletion::delete_if_requested;
use crate::keyed::backups::store::SharedStore;
use crate::keyed::backups::store::limits::Rejection;
use crate::keyed::clock;
use crate::keyed::handoff::slot::Phase;
use crate::keyed::key::{ActorKey, StateOrigin, StopReason};
use crate::keyed::reporting::loss::Loss;
use crate::keyed::routing::messages::Refusal;
use crate::keyed::routing::queue::Queue;
use crate::keyed::saved_state::SavedState;
use crate::placement::hashing::Slot;
use crate::placement::offers::Hosting;

/// The maximum length, in characters, of the error message that a caller receives when an actor fails to
/// start.
const MAX_REASON_CHARS: usize = 1000;

/// Why an actor is started.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StartCause {
    Request,
    /// The key has moved to this host, or its actor has failed, and the actor must run without a request.
    Move,
}

/// The state of a starting actor, if it has one, and where that state comes from.
type InitialState = (Option<SavedState>, StateOrigin);

/// Notifies the host that the task of one of its actors has finished.
#[derive(Message)]
#[rtype(result = "()")]
struct ActivationEnded {
    slot: Slot,
    key: Arc<str>,
    ending: Ending,
}

/// Starting actors.
impl Host {
    /// Starts the actor for a key that has queued requests, or for a singleton. Does nothing if the key already
    /// has an actor, or if its slot is not open. Forgets a key that is left with neither an actor nor requests.
    pub(super) fn start_if_wanted(&mut self, slot: Slot, key: &Arc<str>, ctx: &mut Context<Self>) {
        let is_singleton = self.settings.hosting == Hosting::Singleton;
        let is_wanted =
            self.keys.get_mut(slot, key).is_some_and(|entry| is_singleton || !entry.queue.is_empty());
        if is_wanted {
            self.start_actor(slot, key, StartCause::Request, ctx);
        }
        self.keys.remove_if_unused(slot, key);
    }

    /// Starts the actor for a key that has moved to this host, without waiting for a request.
    pub(super) fn start_without_request(
        &mut self,
        slot: Slot,
        key: &Arc<str>,
        ctx: &mut Context<Self>,
    ) -> Option<Arc<Activation>> {
        if self.keys.get_mut(slot, key).is_some_and(|entry| !entry.has_capacity()) {
            return None;
        }

        self.keys.get_or_add(slot, key);
        let activation = self.start_actor(slot, key, StartCause::Move, ctx);
        self.keys.remove_if_unused(slot, key);
        activation
    }

    /// Executes the queued deletions of the key's state, and then starts the key's actor.
    ///
    /// Returns `None` if no actor was started. The queued requests keep waiting if the key already has an actor, or if
    /// the host may start no actor in the slot now. They are refused if the key's previous actor is still running, if
    /// no fencing token is left, or if the host is full.
    fn start_actor(
        &mut self,
        slot: Slot,
        key: &Arc<str>,
        cause: StartCause,
        ctx: &mut Context<Self>,
    ) -> Option<Arc<Activation>> {
        let may_start =
            self.slots.phase(slot) == Phase::Open && !self.is_suspended() && self.permit.may_begin();
        let entry = self.keys.get_mut(slot, key)?;
        if !may_start || entry.activation.is_some() {
            return None;
        }
        let queue = entry.queue.clone();

        // The key's previous actor is still running, although the slot has moved.
        if let Some(host) = self.busy_keys.host_of(slot, key, &self.slots.local_host) {
            queue.refuse_all(&Refusal::Elsewhere(Some(host.clone())));
            return None;
        }

        if let Some(shared_store) = self.shared_store() {
            let had_deletions = delete_if_requested(shared_store, slot, key, &queue);
            if had_deletions && queue.is_empty() {
                return None;
            }
        }

        let mut token = None;
        if let PlacementSource::Lease(by_lease) = &mut self.source {
            token = by_lease.next_token();
            if token.is_none() {
                // All fencing tokens for this lease store version are used up. The next version has new ones.
                queue.refuse_all(&Refusal::Busy);
                return None;
            }
        }

        let (state, origin) = match self.take_initial_state(slot, key, cause) {
            Ok(initial_state) => initial_state,
            Err(rejection) => {
                self.refuse_new_key(&queue, &rejection);
                return None;
            }
        };

        let actor_key = ActorKey::new(key.clone(), origin);
        let permit = self.permit.clone();
        let shared = self.keys.shared.clone();
        let activation = Arc::new(Activation::new(slot, actor_key, token, queue, permit, shared));
        activation.is_resumed.store(cause == StartCause::Move);
        if let Some(shared_store) = self.shared_store() {
            activation.starts_untouched.store(!shared_store.lock().has_changed(slot, key));
        }
        *lock(&activation.state) = state.map(Box::new);

        self.slots.state_mut(slot).record_actor_start();
        self.spawn_actor(&activation, slot, ctx);
        Some(activation)
    }

    /// Takes the saved state for an actor that is about to start. Fails if the key is new, and the host is full.
    fn take_initial_state(
        &mut self,
        slot: Slot,
        key: &Arc<str>,
        cause: StartCause,
    ) -> Result<InitialState, Rejection> {
        let Some(shared_store) = self.keys.shared.store.as_ref() else {
            return self.admit_without_state(slot, key);
        };

        // From now on, the store decides whether the actor is restarted.
        self.slots.state_mut(slot).resumable.remove(key);
        self.evict_if_untouched_and_unreadable(shared_store, slot, key);
        self.attach_kept_state(shared_store, slot, key, cause)
    }

    fn admit_without_state(&mut self, slot: Slot, key: &str) -> Result<InitialState, Rejection> {
        let last_request = self.slots.state_mut(slot).resumable.get(key).copied();
        let max_keys = self.settings.max_keys;
        if last_request.is_none() && self.keys.shared.running_actors.load() >= max_keys {
            return Err(Rejection::TooManyKeys(max_keys));
        }
        Ok((last_request.map(SavedState::placeholder), StateOrigin::New))
    }

    /// Drops a kept state that has never changed, if this release cannot read it. A release with another state type
    /// may have saved it for a mere read, which must not block the key.
    fn evict_if_untouched_and_unreadable(&self, shared_store: &SharedStore, slot: Slot, key: &Arc<str>) {
        let Some(state) = shared_store.lock().untouched_state(slot, key) else { return };
        if self.settings.state_types.check(&state).is_err() {
            shared_store.lock().remove_untouched(slot, key);
        }
    }

    /// Gets the key's state from the store. For a new key, first reserves capacity, which may evict other states.
    fn attach_kept_state(
        &self,
        shared_store: &SharedStore,
        slot: Slot,
        key: &Arc<str>,
        cause: StartCause,
    ) -> Result<InitialState, Rejection> {
        let mut store = shared_store.lock();
        if !store.contains(slot, key) {
            let reserved = store.reserve(slot, key, |slot, key| self.unload_for_eviction(slot, key));
            if let Err(rejection) = reserved {
                shared_store.wake_host(&store);
                return Err(rejection);
            }
        }

        let has_request = cause == StartCause::Request;
        let initial_state = store.attach(slot, key, has_request, clock::now());
        shared_store.wake_host(&store);
        Ok(initial_state)
    }

    /// Stops the actor of a state that is to be evicted. Returns `false` instead if the key is in use.
    fn unload_for_eviction(&self, slot: Slot, key: &str) -> bool {
        let is_busy = self.busy_keys.host_of(slot, key, &self.slots.local_host).is_some();
        !is_busy && self.keys.unload_if_quiet(slot, key)
    }

    fn refuse_new_key(&self, queue: &Queue, rejection: &Rejection) {
        // The states that could be evicted are only in use for the moment, so the callers should retry.
        if matches!(rejection, Rejection::Crowded) {
            queue.refuse_all(&Refusal::Busy);
            return;
        }

        queue.refuse_all(&Refusal::Start(rejection.to_string()));
        self.reporter.borrow_mut().stats.refused_keys += 1;
        self.warn("a new key was refused", rejection);
    }

    /// Starts the actor's task, which sends [`ActivationEnded`] when it finishes.
    fn spawn_actor(&mut self, activation: &Arc<Activation>, slot: Slot, ctx: &mut Context<Self>) {
        self.keys.shared.running_actors.fetch_add(1);
        self.reporter.borrow_mut().stats.started += 1;

        let host = ctx.address();
        let key = activation.key.text().clone();
        let report = EndReport::new(move |ending| host.do_send(ActivationEnded { slot, key, ending }));
        let task = self.settings.runner.start(activation.clone(), report);

        let entry = self.keys.get_or_add(slot, activation.key.text());
        entry.activation = Some(activation.clone());
        entry.task = task;
    }
}

/// Handling the end of an actor.
impl Host {
    /// Counts the unsaved changes of an actor that has ended, and decides whether the actor is restarted.
    fn settle_state(&mut self, slot: Slot, key: &Arc<str>, activation: &Activation, ending: &Ending) {
        if activation.set_has_unsaved_changes(false) {
            self.reporter.borrow_mut().count_lost(Loss::Unsaved, 1, String::new);
        }
        if activation.is_straggler() {
            return self.record_straggler_end(slot, key);
        }

        let is_self_stop_or_idle = matches!(activation.key.stop_reason(), None | Some(StopReason::Idle));
        let has_finished = matches!(ending, Ending::Stopped) && is_self_stop_or_idle;
        if let Some(shared_store) = self.shared_store() {
            let activity = if has_finished { Activity::Resting } else { Activity::Dormant };
            shared_store.detach(slot, key, activity);
        } else if has_finished {
            self.slots.state_mut(slot).resumable.remove(key);
        } else if self.settings.resumes_after_move && !matches!(ending, Ending::FailedStart(_)) {
            self.slots.state_mut(slot).resumable.insert(key.clone(), activation.last_active.load());
        }

        if self.is_resumable(slot, key) {
            self.resuming.retry_later(clock::now());
        }
    }

    /// Counts and logs the end of an actor. A failed start is also reported to the waiting callers.
    fn report_ending(&self, activation: &Activation, ending: Ending) {
        match ending {
            Ending::Stopped => {}
            Ending::FailedStart(why) => {
                let refusal = Refusal::Start(why.chars().take(MAX_REASON_CHARS).collect());
                for envelope in activation.queue.take_if(|envelope| !envelope.is_deletion()) {
                    envelope.caller.refuse(refusal.clone());
                }
                self.reporter.borrow_mut().stats.failed_starts += 1;
                self.warn("a keyed actor could not be started", &why);
            }
            Ending::Panicked(why) => {
                self.reporter.borrow_mut().stats.panics += 1;
                self.warn("a keyed actor panicked; its next message starts a new actor", &why);
            }
            Ending::FailedSave(why) => {
                self.reporter.borrow_mut().stats.failed_saves += 1;
                self.warn("a keyed actor cannot be saved; it continues from its last saved state", &why);
            }
            Ending::StopTimedOut => {
                self.reporter.borrow_mut().stats.stopped_late += 1;
                self.warn("a keyed actor was dropped", &"it did not stop in time");
            }
        }

        match activation.key.stop_reason() {
            Some(StopReason::Moved) => self.reporter.borrow_mut().stats.moved += 1,
            Some(StopReason::Replaced) => self.reporter.borrow_mut().stats.replaced += 1,
            _ => {}
        }
    }

    /// Removes an actor from its slot's count. If the slot was waiting only for that actor, notifies the hosts that
    /// have asked for slots.
    fn record_end_in_slot(&mut self, slot: Slot) {
        let is_drained = self.slots.state_mut(slot).record_actor_end(clock::now());
        if is_drained {
            self.handoffs.notify_waiting_hosts();
            self.timer.advance_soon();
        }
    }
}

impl Handler<ActivationEnded> for Host {
    type Result = ();

    fn handle(&mut self, ActivationEnded { slot, key, ending }: ActivationEnded, ctx: &mut Context<Self>) {
        let Some(entry) = self.keys.get_mut(slot, &key) else { return };
        let Some(activation) = entry.activation.take() else { return };
        entry.task = None;
        self.keys.shared.running_actors.fetch_sub(1);

        self.settle_state(slot, &key, &activation, &ending);
        if self.slots.phase(slot) == Phase::Elsewhere {
            let new_owner = self.slots.owner(slot).cloned();
            activation.queue.refuse_all(&Refusal::Elsewhere(new_owner));
        }
        self.report_ending(&activation, ending);
        // A slot stops counting its stragglers when it is released.
        if !activation.is_straggler() {
            self.record_end_in_slot(slot);
        }

        // The requests that are still queued need a new actor.
        self.start_if_wanted(slot, &key, ctx);
    }
}
