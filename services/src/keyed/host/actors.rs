//! Starts the actor of a key, and handles its end.

use std::sync::Arc;

use actix::prelude::*;
use actix_memberlist::internal::lock;

use super::{Host, Source};
use crate::keyed::activation::runner::EndReport;
use crate::keyed::activation::unloading::Unloading;
use crate::keyed::activation::{Activation, Ending};
use crate::keyed::backups::copy::Activity;
use crate::keyed::backups::deletion::delete_if_requested;
use crate::keyed::backups::store::Copies;
use crate::keyed::backups::store::limits::Rejection;
use crate::keyed::clock;
use crate::keyed::handoff::slot::Phase;
use crate::keyed::key::{ActorKey, StateOrigin, StopReason};
use crate::keyed::routing::messages::Refusal;
use crate::keyed::routing::queue::Queue;
use crate::keyed::saved_state::HandedState;
use crate::placement::hashing::Slot;
use crate::placement::offers::Hosting;

/// The maximum length, in characters, of the error message that a caller receives when an actor fails to
/// start.
const MAX_REASON: usize = 1000;

/// Notifies the host that the task of one of its actors has finished.
#[derive(Message)]
#[rtype(result = "()")]
struct ActivationEnded {
    slot: Slot,
    key: Arc<str>,
    ending: Ending,
}

impl Host {
    /// Starts the actor for a key that has queued requests. Does nothing if the key already has an actor, or
    /// if its slot is not open.
    pub(super) fn start_if_wanted(&mut self, slot: Slot, key: &Arc<str>, ctx: &mut Context<Self>) {
        let is_job = self.settings.hosting == Hosting::Job;
        if self.keys.get(slot, key).is_some_and(|entry| is_job || !entry.queue.is_empty()) {
            self.start_actor(slot, key, false, ctx);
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
        if self.keys.get(slot, key).is_some_and(|entry| !entry.has_capacity()) {
            return None;
        }
        self.keys.get_or_add(slot, key);
        let activation = self.start_actor(slot, key, true, ctx);
        self.keys.remove_if_unused(slot, key);
        activation
    }

    /// Takes the saved state for an actor that is about to start. Fails if the key is new, and the host is full.
    fn take_state(
        &mut self,
        slot: Slot,
        key: &Arc<str>,
        is_resumed: bool,
    ) -> Result<(Option<HandedState>, StateOrigin), Rejection> {
        if let Some(copies) = &self.keys.shared.copies {
            self.drop_if_untouched_and_unreadable(copies, slot, key);
            let store = &mut copies.lock();
            if !store.contains(slot, key) {
                let is_busy =
                    |slot, key: &Arc<str>| self.busy_keys.host_of(slot, key, &self.slots.me).is_some();
                let reserved = store.reserve(slot, key, |slot, key| {
                    !is_busy(slot, key) && self.keys.unload_if_quiet(slot, key)
                });
                reserved.inspect_err(|_| copies.wake_host(store))?;
            }
            let state = store.attach(slot, key, !is_resumed, clock::now());
            copies.wake_host(store);
            self.slots.at(slot).started(key);
            return Ok(state);
        }
        let running = self.keys.shared.running.load();
        let max = self.settings.max_keys;
        // The published number is an upper bound that saves the exact count.
        let may_be_full = running + self.reporter.borrow().stats.states >= max;
        if may_be_full
            && !self.slots.at(slot).states().contains_key(key)
            && running + self.slots.held_states() >= max
        {
            return Err(Rejection::TooManyKeys(max));
        }
        let state = self.slots.at(slot).started(key);
        let origin = if state.is_some() { StateOrigin::Restored } else { StateOrigin::New };
        Ok((state, origin))
    }

    /// Keeps a mere read on a release with another state type from blocking its key.
    fn drop_if_untouched_and_unreadable(&self, copies: &Copies, slot: Slot, key: &Arc<str>) {
        let state = copies.lock().untouched_state(slot, key);
        if state.is_some_and(|state| self.settings.state_types.check(&state).is_err()) {
            copies.lock().remove_untouched(slot, key);
        }
    }

    fn start_actor(
        &mut self,
        slot: Slot,
        key: &Arc<str>,
        is_resumed: bool,
        ctx: &mut Context<Self>,
    ) -> Option<Arc<Activation>> {
        let may_start =
            self.slots.phase(slot) == Phase::Open && !self.is_suspended() && self.permit.may_begin();
        let queue =
            self.keys.get(slot, key).filter(|entry| may_start && entry.activation.is_none())?.queue.clone();
        if let Some(host) = self.busy_keys.host_of(slot, key, &self.slots.me) {
            queue.refuse_all(&Refusal::Elsewhere(Some(host.clone())));
            return None;
        }
        if self.copies().is_some_and(|copies| delete_if_requested(copies, slot, key, &queue))
            && queue.is_empty()
        {
            return None;
        }

        let token = match &mut self.source {
            Source::View(_) => None,
            Source::Lease(by_lease) => {
                let Some(token) = by_lease.next_token() else {
                    // All fencing tokens for this lease store version are used up. More become available with
                    // the next version.
                    queue.refuse_all(&Refusal::Busy);
                    return None;
                };
                Some(token)
            }
        };
        let (state, origin) =
            self.take_state(slot, key, is_resumed).inspect_err(|why| self.refuse_key(&queue, why)).ok()?;
        let actor_key = ActorKey::new(key.clone(), origin);
        let shared = self.keys.shared.clone();
        let activation =
            Arc::new(Activation::new((slot, actor_key), token, queue, self.permit.clone(), shared));
        activation.set_has_state(state.is_some() && self.copies().is_none());
        *lock(&activation.state) = state.map(Box::new);
        activation.is_resumed.store(is_resumed);
        activation
            .starts_untouched
            .store(self.copies().is_some_and(|copies| !copies.lock().has_changed(slot, key)));
        if self.copies().is_some() && !self.settings.resumes_after_move {
            activation.unloading.store(Unloading::Allowed);
        }
        self.keys.shared.running.fetch_add(1);
        self.reporter.borrow_mut().stats.started += 1;
        let host = ctx.address();
        let ended = key.clone();
        let report = EndReport::new(move |ending| host.do_send(ActivationEnded { slot, key: ended, ending }));
        let task = self.settings.runner.start(activation.clone(), report);
        let entry = self.keys.get_or_add(slot, key);
        (entry.activation, entry.task) = (Some(activation.clone()), task);
        Some(activation)
    }

    /// Counts and logs the end of an actor. A failed start is also reported to the waiting callers.
    fn report_ending(&self, activation: &Activation, ending: Ending) {
        match ending {
            Ending::Stopped => {}
            Ending::Failed(why) => {
                let refusal = Refusal::Start(why.chars().take(MAX_REASON).collect());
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
            Ending::Unsaved(why) => {
                self.reporter.borrow_mut().stats.failed_saves += 1;
                self.warn("a keyed actor cannot be saved; it continues from its last saved state", &why);
            }
            Ending::Late => {
                self.reporter.borrow_mut().stats.stopped_late += 1;
                self.warn("a keyed actor was dropped", &"it did not stop in time");
            }
        }
        let reason = activation.key.stop_reason();
        self.reporter.borrow_mut().stats.moved += u64::from(reason == Some(StopReason::Moved));
        self.reporter.borrow_mut().stats.replaced += u64::from(reason == Some(StopReason::Replaced));
    }

    fn refuse_key(&self, queue: &Queue, why: &Rejection) {
        if matches!(why, Rejection::Crowded) {
            return queue.refuse_all(&Refusal::Busy);
        }
        queue.refuse_all(&Refusal::Start(why.to_string()));
        self.reporter.borrow_mut().stats.refused_keys += 1;
        self.warn("a new key was refused", why);
    }
}

impl Handler<ActivationEnded> for Host {
    type Result = ();

    fn handle(&mut self, ActivationEnded { slot, key, ending }: ActivationEnded, ctx: &mut Context<Self>) {
        let Some(entry) = self.keys.get(slot, &key) else { return };
        let Some(activation) = entry.activation.take() else { return };
        entry.task = None;
        self.keys.shared.running.fetch_sub(1);
        let state = activation.take_state(&ending).unwrap_or_else(|(loss, details)| {
            self.reporter.borrow_mut().count_lost(loss, 1, || details);
            None
        });
        let is_straggler = activation.late.get().is_some();
        if is_straggler {
            self.straggler_ended(&(slot, key.clone()), state);
        } else if let Some(copies) = self.copies() {
            let has_finished = matches!(ending, Ending::Stopped)
                && matches!(activation.key.stop_reason(), None | Some(StopReason::Idle));
            let activity = if has_finished { Activity::Resting } else { Activity::Dormant };
            if copies.detach(slot, &key, activity) && !has_finished {
                self.resume_later();
            }
        } else if let Some(state) = state {
            self.slots.at(slot).keep_state(key.clone(), state);
            self.slots.at(slot).reset_age(clock::now());
            self.resume_later();
        }
        if self.slots.phase(slot) == Phase::Elsewhere {
            activation.queue.refuse_all(&Refusal::Elsewhere(self.slots.owner(slot).cloned()));
        }
        self.report_ending(&activation, ending);
        if !is_straggler && self.slots.at(slot).ended() {
            self.slots.at(slot).reset_age(clock::now());
            self.handoffs.has_more();
            self.advance_soon();
        }
        self.start_if_wanted(slot, &key, ctx);
    }
}
