//! Releases a slot although some of its actors are still busy.
//!
//! The previous owner lists the busy keys in its release, and keeps running their actors, which are then called
//! stragglers. The new owner serves the slot's other keys. It collects the stragglers' states, and serves each of
//! the busy keys when the previous owner no longer lists it. The list moves with the slot.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::{AskError, Cluster};

use super::handoff::{NO_HANDLER, RELEASE_TIMEOUT, TRANSFER_TIMEOUT};
use super::{Host, Source};
use crate::keyed::activation::Activation;
use crate::keyed::backups::history::Version;
use crate::keyed::backups::store::Responses;
use crate::keyed::clock::{self, TICK_INTERVAL};
use crate::keyed::handoff::late_state::{Collect, Collected, LateChange, LateState, Receipt};
use crate::keyed::handoff::slot::{Phase, STATE_RETENTION};
use crate::keyed::key::StopReason;
use crate::keyed::reporting::loss::Loss;
use crate::keyed::saved_state::{HandedState, MAX_SLOT_STATES};
use crate::placement::hashing::{HostId, Slot, slot_of};
use crate::placement::offers::peer_of;

/// How long a slot waits for its actors before it is released without the busy ones.
pub(super) const DRAIN_TIME: Duration = Duration::from_millis(50);

type SlotKey = (Slot, Arc<str>);

/// A local actor whose slot has been released.
struct Straggler {
    late: Arc<LateState>,
    /// The version of the actor's state in the store, when the slot was released.
    base: Option<Version>,
    ended: Option<Instant>,
}

/// A key whose actor still runs on an earlier owner of its slot.
struct Awaited {
    host: HostId,
    /// In fenced placement, the actor has certainly stopped when this lease store version is in full effect.
    until: u64,
    receipt: Receipt,
    /// The number of a collected change that is waiting for its backup, and its version in the store.
    unacknowledged: Option<(u64, Version)>,
    /// The version of the first collected change, which stands in for the base of a key that had no state yet.
    first: Option<Version>,
}

/// The requests to one host that has stragglers.
#[derive(Default)]
struct Collection {
    is_in_flight: bool,
    next: Option<Instant>,
    last_response: Option<Instant>,
}

#[derive(Default)]
pub(super) struct BusyKeys {
    stragglers: BTreeMap<SlotKey, Straggler>,
    straggler_count: u64,
    awaited: BTreeMap<SlotKey, Awaited>,
    collections: BTreeMap<HostId, Collection>,
}

fn of_slot<T>(all: &BTreeMap<SlotKey, T>, slot: Slot) -> impl Iterator<Item = (&Arc<str>, &T)> {
    let from_slot = all.range((slot, Arc::default())..);
    from_slot.take_while(move |((own, _), _)| *own == slot).map(|((_, key), value)| (key, value))
}

impl BusyKeys {
    fn is_empty(&self) -> bool {
        self.stragglers.is_empty() && self.awaited.is_empty() && self.collections.is_empty()
    }

    pub(super) fn has_stragglers(&self) -> bool {
        !self.stragglers.is_empty()
    }

    /// Returns the number of stragglers that have stopped, and whose states the new owner lacks.
    pub(super) fn uncollected(&self) -> usize {
        self.stragglers.values().filter(|straggler| straggler.ended.is_some()).count()
    }

    pub(super) fn awaits_backup(&self) -> bool {
        self.awaited.values().any(|awaited| awaited.unacknowledged.is_some())
    }

    /// Returns the host on which a key is still busy.
    pub(super) fn host_of<'h>(&'h self, slot: Slot, key: &Arc<str>, me: &'h HostId) -> Option<&'h HostId> {
        if self.stragglers.is_empty() && self.awaited.is_empty() {
            return None;
        }
        let key = (slot, key.clone());
        self.stragglers.get(&key).map(|_| me).or_else(|| self.awaited.get(&key).map(|awaited| &awaited.host))
    }

    pub(super) fn has_any_in(&self, slot: Slot) -> bool {
        let is_empty = self.stragglers.is_empty() && self.awaited.is_empty();
        !is_empty
            && (of_slot(&self.awaited, slot).next().is_some()
                || of_slot(&self.stragglers, slot).next().is_some())
    }

    /// Returns the busy keys of a slot, each with the host of its actor.
    pub(super) fn of_slot(&self, slot: Slot, me: &HostId) -> impl Iterator<Item = (Arc<str>, HostId)> {
        let awaited = of_slot(&self.awaited, slot).map(|(key, awaited)| (key.clone(), awaited.host.clone()));
        awaited.chain(of_slot(&self.stragglers, slot).map(|(key, _)| (key.clone(), me.clone())))
    }

    pub(super) fn wait_for(&mut self, key: SlotKey, host: HostId, until: u64) {
        if self.awaited.get(&key).is_none_or(|known| known.host != host) {
            self.ask_again(&host);
            self.awaited.insert(
                key,
                Awaited { host, until, receipt: Receipt::Nothing, unacknowledged: None, first: None },
            );
        }
    }

    pub(super) fn ask_again(&mut self, host: &HostId) {
        self.collections.get_mut(host).into_iter().for_each(|collection| collection.next = None);
    }
}

/// Methods of the host on which the stragglers run.
impl Host {
    /// Turns the remaining actors of a draining slot into stragglers, if they have had time to stop.
    pub(super) fn leave_busy_keys_behind(&mut self, slot: Slot, now: Instant) {
        let is_busy = |actor: &Arc<Activation>| actor.has_seen_stop.load() && actor.is_moving();
        if !self.slots.at(slot).has_drained_for(DRAIN_TIME, now)
            || !self.keys.activations_in(slot).all(is_busy)
        {
            return;
        }
        for activation in self.keys.activations_in(slot).filter(|actor| actor.late.get().is_none()) {
            self.busy_keys.straggler_count += 1;
            let first = self.busy_keys.straggler_count << 32;
            let late = activation.late.get_or_init(|| Arc::new(LateState::new(first))).clone();
            let base = self.copies().and_then(|copies| copies.lock().detach(slot, &activation.key));
            let key = (slot, activation.key.text().clone());
            self.busy_keys.stragglers.insert(key, Straggler { late, base, ended: None });
        }
        self.slots.at(slot).forget_actors();
    }

    /// Records the end of a straggler, with the state that it has saved for `hand_over`.
    pub(super) fn straggler_ended(&mut self, key: &SlotKey, state: Option<HandedState>) {
        let Some(straggler) = self.busy_keys.stragglers.get_mut(key) else { return };
        straggler.ended = Some(clock::now());
        if state.is_some() {
            straggler.late.lock().commit(state, &mut Responses::new());
        }
        if straggler.late.lock().unstored().is_none() {
            self.busy_keys.stragglers.remove(key);
        }
        self.handoffs.notify(self.slots.owner(key.0).cloned());
        self.handoffs.has_more();
        self.advance_soon();
    }

    /// Asks the new owners to collect the changes of the stragglers.
    pub(super) fn announce_late_states(&mut self) {
        let changed =
            self.busy_keys.stragglers.iter().filter(|(_, busy)| busy.late.lock().unstored().is_some());
        let owners: Vec<_> = changed.filter_map(|((slot, _), _)| self.slots.owner(*slot).cloned()).collect();
        if !owners.is_empty() {
            self.handoffs.notify(owners);
            self.advance_soon();
        }
    }

    /// Gives up on the stragglers that ended before `limit` and were not collected.
    pub(super) fn abandon_stragglers(&mut self, limit: Instant, loss: Loss) {
        let before = self.busy_keys.stragglers.len();
        self.busy_keys.stragglers.retain(|_, straggler| straggler.ended.is_none_or(|ended| limit < ended));
        // With a store, the new owner has every change that was acknowledged.
        if self.copies().is_none() {
            self.reporter.borrow_mut().count_lost(
                loss,
                before - self.busy_keys.stragglers.len(),
                String::new,
            );
        }
    }

    fn collect(&mut self, key: Arc<str>, receipt: Receipt, room: &mut usize, now: Instant) -> Collected {
        let key = (slot_of(&key), key);
        let Some(straggler) = self.busy_keys.stragglers.get(&key) else { return Collected::Gone };
        if let Receipt::Stored(number) = receipt {
            let responses = straggler.late.lock().stored(number);
            responses.into_iter().for_each(|(caller, outcome)| caller.send(outcome));
        }
        let unstored = straggler.late.lock().unstored().map(|(number, state)| (number, state.clone()));
        let is_rejected = receipt == Receipt::Rejected;
        if straggler.ended.is_some() && (unstored.is_none() || is_rejected) {
            self.busy_keys.stragglers.remove(&key);
            self.handoffs.has_more();
            return Collected::Gone;
        }
        if is_rejected {
            self.keys.activation(key.0, &key.1).into_iter().for_each(|actor| actor.stop(StopReason::Lost));
        }
        let Some((number, state)) = unstored.filter(|_| *room > 0 && !is_rejected) else {
            return Collected::Busy;
        };
        *room = room
            .saturating_sub(state.as_ref().map_or(0, |state| state.size(&key.1) + state.description.len()));
        Collected::Changed(LateChange::new(number, straggler.base, state, now))
    }
}

impl Handler<Collect> for Host {
    type Result = MessageResult<Collect>;

    fn handle(&mut self, Collect(keys): Collect, _: &mut Context<Self>) -> Self::Result {
        let (mut room, now) = (MAX_SLOT_STATES / 4, clock::now());
        let collected = keys.into_iter().map(|(key, receipt)| self.collect(key, receipt, &mut room, now));
        let collected = collected.collect();
        self.advance_soon();
        MessageResult(collected)
    }
}

/// Methods of the host that waits for the busy keys.
impl Host {
    pub(super) fn follow_busy_keys(&mut self, node: &Cluster, now: Instant, ctx: &mut Context<Self>) {
        if self.busy_keys.is_empty() {
            return;
        }

        self.abandon_stragglers(clock::before(now, STATE_RETENTION), Loss::NoSuccessor);
        let returned =
            self.busy_keys.stragglers.keys().filter(|(slot, _)| self.slots.phase(*slot) != Phase::Elsewhere);
        for key in returned.cloned().collect::<Vec<_>>() {
            self.busy_keys.wait_for(key, self.slots.me.clone(), u64::MAX);
        }
        let mut wanted = BTreeMap::<_, Vec<_>>::new();
        for ((slot, key), awaited) in &mut self.busy_keys.awaited {
            let is_safe = |(_, version): &mut (u64, Version)| {
                self.keys
                    .shared
                    .copies
                    .as_ref()
                    .is_some_and(|copies| copies.lock().is_acknowledged(*slot, *version))
            };
            let collection = self.busy_keys.collections.entry(awaited.host.clone()).or_default();
            if let Some((number, _)) = awaited.unacknowledged.take_if(is_safe) {
                (awaited.receipt, collection.next) = (Receipt::Stored(number), None);
            }
            wanted.entry(awaited.host.clone()).or_default().push((key.clone(), awaited.receipt));
        }
        self.busy_keys
            .collections
            .retain(|host, collection| collection.is_in_flight || wanted.contains_key(host));
        for (host, keys) in wanted {
            self.forget_stopped_keys(node, &host, now, ctx);
            let collection = self.busy_keys.collections.entry(host.clone()).or_default();
            let is_due = !collection.is_in_flight && collection.next.is_none_or(|at| at <= now);
            let Some(peer) = peer_of(node, &host).filter(|_| is_due) else { continue };
            (collection.is_in_flight, collection.next) = (true, Some(now + TICK_INTERVAL));
            let request = Collect(keys);
            let response = async move { (peer.ask(&request, RELEASE_TIMEOUT).await, request) };
            ctx.spawn(response.into_actor(self).map(move |(response, request), this, ctx| {
                this.handle_collected(&host, request, response, ctx);
                this.advance_soon();
            }));
        }
    }

    /// Stops waiting for the keys whose actors `host` can no longer be running.
    fn forget_stopped_keys(&mut self, node: &Cluster, host: &HostId, now: Instant, ctx: &mut Context<Self>) {
        let last_response =
            self.busy_keys.collections.get(host).and_then(|collection| collection.last_response);
        let passed = match &mut self.source {
            Source::View(_) if peer_of(node, host).is_none() => u64::MAX,
            Source::Lease(_) if last_response.is_some_and(|at| now < at + TRANSFER_TIMEOUT) => return,
            Source::Lease(by_lease) => by_lease.lease.oldest(now),
            Source::View(_) => return,
        };
        let stopped =
            self.busy_keys.awaited.iter().filter(|(_, key)| key.host == *host && key.until <= passed);
        for key in stopped.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.stop_waiting_for(&key, ctx);
        }
    }

    fn stop_waiting_for(&mut self, key: &SlotKey, ctx: &mut Context<Self>) {
        self.busy_keys.awaited.remove(key);
        self.handoffs.has_more();
        self.start_if_wanted(key.0, &key.1, ctx);
        self.resume_key(key.0, key.1.clone(), ctx);
    }

    fn handle_collected(
        &mut self,
        host: &HostId,
        Collect(keys): Collect,
        response: Result<Vec<Collected>, AskError>,
        ctx: &mut Context<Self>,
    ) {
        let collection = self.busy_keys.collections.entry(host.clone()).or_default();
        collection.is_in_flight = false;
        let collected = match response {
            Ok(collected) => collected,
            // The node is running, but the host and all its actors have stopped.
            Err(NO_HANDLER) => keys.iter().map(|_| Collected::Gone).collect(),
            Err(error) => {
                return tracing::debug!(?host, %error, "previous owner did not report its busy keys");
            }
        };
        collection.last_response = Some(clock::now());
        for ((key, _), collected) in keys.into_iter().zip(collected) {
            let key = (slot_of(&key), key);
            match collected {
                _ if self.busy_keys.awaited.get(&key).is_none_or(|awaited| awaited.host != *host) => {}
                Collected::Gone => self.stop_waiting_for(&key, ctx),
                Collected::Busy => {}
                Collected::Changed(change) => self.apply_late_change(&key, change),
            }
        }
    }

    fn apply_late_change(&mut self, key: &SlotKey, change: LateChange) {
        let (Some(awaited), now) = (self.busy_keys.awaited.get_mut(key), clock::now()) else { return };
        let (slot, number, base, state) = (key.0, change.number, change.base, change.into_state(now));
        if awaited.receipt == Receipt::Stored(number) {
            return;
        }
        if let Some(copies) = &self.keys.shared.copies {
            let mut store = copies.lock();
            match store
                .owns(slot)
                .then(|| store.write_late((slot, &key.1), base.or(awaited.first), state, now))
            {
                Some(Ok(version)) => {
                    awaited.first.get_or_insert(version);
                    return awaited.unacknowledged = Some((number, version));
                }
                Some(Err(_)) => awaited.receipt = Receipt::Rejected,
                None => return,
            }
        } else if self.slots.phase(slot) == Phase::Open || self.slots.has_custody(slot) {
            awaited.receipt = Receipt::Stored(number);
            let Some(state) = state else { return };
            let mut reporter = self.reporter.borrow_mut();
            match self.settings.state_types.check(&state) {
                _ if self.keys.activation(slot, &key.1).is_some() => {
                    reporter.count_lost(Loss::Conflict, 1, String::new)
                }
                Ok(()) => self.slots.at(slot).keep_state(key.1.clone(), state),
                Err(why) => reporter.count_lost(Loss::Incompatible, 1, || why),
            }
        } else {
            return;
        }
        let host = awaited.host.clone();
        self.busy_keys.ask_again(&host);
    }
}
