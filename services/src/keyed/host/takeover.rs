//! Recovers the states of a slot from the stores before the slot opens. Also exchanges states with hosts that
//! have no store, because they use `hand_over` or an earlier version of this library.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::{AskError, Cluster};

use super::Host;
use crate::keyed::backups::history::writer_id;
use crate::keyed::backups::messages::{Claim, Claimed};
use crate::keyed::backups::recovery::{Progress, Recovery, Surroundings};
use crate::keyed::backups::store::Store;
use crate::keyed::clock::{self, TICK_INTERVAL};
use crate::keyed::handoff::slot::{Phase, STATE_RETENTION};
use crate::keyed::reporting::loss::Loss;
use crate::placement::hashing::{HostId, SLOTS, Slot};
use crate::placement::offers::peer_of;

const CLAIM_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Takeovers {
    recoveries: BTreeMap<Slot, Recovery>,
    /// The stores that must not get a claim now. The value is `None` while a claim is in flight, and otherwise
    /// the time of the retry.
    asked: BTreeMap<HostId, Option<Instant>>,
    /// The slots that a host without a store has requested, and whose states this host must recover first.
    exports: BTreeSet<Slot>,
    /// For each local copy whose slot belongs to a host without a store, since when that is so.
    orphans: BTreeMap<Slot, Instant>,
}

impl Takeovers {
    fn are_in_progress(&self) -> bool {
        !self.recoveries.is_empty() || !self.asked.is_empty() || !self.exports.is_empty()
    }
}

impl Host {
    /// Advances the recoveries of the slots that no other host can still own, and opens the recovered slots.
    pub(super) fn recover(&mut self, node: &Cluster, now: Instant, ctx: &mut Context<Self>) {
        let free = self.slots.take_free();
        if free.is_empty() && !self.takeovers.are_in_progress() {
            return;
        }

        let (Some(copies), Some(server)) = (self.copies().cloned(), &self.store) else { return };
        let (slots, takeovers) = (&mut self.slots, &mut self.takeovers);
        takeovers.exports.retain(|slot| slots.phase(*slot) == Phase::Elsewhere && slots.has_custody(*slot));
        let mut wanted: BTreeSet<_> = free.into_iter().chain(takeovers.exports.clone()).collect();
        wanted.retain(|_| self.backups.can_protect());
        takeovers.recoveries.retain(|slot, _| wanted.contains(slot));
        takeovers.asked.retain(|_, retry| retry.is_none_or(|at| now < at));
        if wanted.is_empty() {
            return;
        }
        let others = self.hosts.stores.iter().filter(|(id, _)| !id.is_beside(&slots.me));
        let stores: Vec<_> = others.map(|(id, _)| (id.clone(), writer_id(id))).collect();
        let around = Surroundings {
            me: writer_id(&HostId::new(&slots.me.node(), server.number())),
            stores: &stores,
            may_miss_stores: !*self.inner.complete.borrow()
                || !self.inner.read().registry.unconfirmed().is_empty(),
        };
        let mut claims = BTreeMap::<_, Vec<_>>::new();
        for slot in wanted {
            let store = &mut *copies.lock();
            let new = || Recovery::new(slot, around.me, store, now);
            let recovery = self.takeovers.recoveries.entry(slot).or_insert_with(new);
            // A slot that was only paused is in this host's custody too, but has a copy here.
            let is_handed_off = self.slots.has_custody(slot) && !store.has_copy(slot);
            match recovery.advance(store, &around, is_handed_off, now) {
                Progress::Needs(needed) => {
                    needed.into_iter().for_each(|(id, claim)| claims.entry(id).or_default().push(claim));
                }
                Progress::Done { conflicts, has_copy, is_lost } => {
                    self.report_recovery(conflicts, is_lost);
                    self.finish_recovery(store, slot, has_copy, now);
                }
            }
        }
        claims.into_iter().for_each(|(id, claims)| self.send_claim(node, id, Claim(claims), ctx));
    }

    fn report_recovery(&self, conflicts: usize, is_lost: bool) {
        self.reporter.borrow_mut().count_lost(Loss::Conflict, conflicts, String::new);
        if is_lost {
            self.reporter.borrow_mut().stats.lost_slots += 1;
            let cause = "the owner and the backup of their slot are both gone";
            self.warn("keyed actors start without their states", &cause);
        }
    }

    fn finish_recovery(&mut self, store: &mut Store, slot: Slot, has_copy: bool, now: Instant) {
        self.takeovers.recoveries.remove(&slot);
        if self.takeovers.exports.remove(&slot) {
            return self.handoffs.has_more();
        }
        // States without custody are what an earlier owner had, so a store's copy is newer.
        let are_latest = self.slots.has_custody(slot) || !has_copy;
        self.slots.open(slot, now);
        let states = self.slots.at(slot).take_states();
        if are_latest {
            self.reporter.borrow_mut().count_lost(
                Loss::Conflict,
                store.import(slot, states, now),
                String::new,
            );
        }
    }

    fn send_claim(&mut self, node: &Cluster, id: HostId, claim: Claim, ctx: &mut Context<Self>) {
        let Some(peer) = peer_of(node, &id).filter(|_| !self.takeovers.asked.contains_key(&id)) else {
            return;
        };
        self.takeovers.asked.insert(id.clone(), None);
        let response = async move { peer.ask(&claim, CLAIM_TIMEOUT).await };
        ctx.spawn(response.into_actor(self).map(move |response, host, _| {
            host.handle_claimed(id, response);
            host.advance_soon();
        }));
    }

    fn handle_claimed(&mut self, id: HostId, response: Result<Claimed, AskError>) {
        let (Some(copies), now) = (&self.keys.shared.copies, clock::now()) else { return };
        match response {
            Ok(claimed) => {
                self.takeovers.asked.remove(&id);
                Recovery::receive(&mut self.takeovers.recoveries, (&id, claimed), &mut copies.lock(), now);
            }
            Err(error) => {
                if matches!(error, AskError::Timeout | AskError::Reply(_))
                    && !self.takeovers.recoveries.is_empty()
                {
                    let cause = format_args!("{} does not respond: {error}", id.node());
                    self.warn("keyed actors are waiting for their states", &cause);
                }
                self.takeovers.asked.insert(id, Some(now + TICK_INTERVAL));
            }
        }
    }

    /// Moves the states of a slot from the store into the handoff, for a new owner without a store. Returns
    /// `false` if the slot cannot be released yet.
    pub(super) fn export(&mut self, slot: Slot) -> bool {
        let Some(copies) = self.copies().cloned().filter(|_| self.slots.has_custody(slot)) else {
            return true;
        };
        let mut store = copies.lock();
        if !store.owns(slot) {
            drop(store);
            self.takeovers.exports.insert(slot);
            self.advance_soon();
            return false;
        }
        store
            .export(slot, clock::now())
            .into_iter()
            .for_each(|(key, state)| self.slots.at(slot).keep_state(key, state));
        self.advance_soon();
        true
    }

    pub(super) fn has_owner_without_store(&self, slot: Slot) -> bool {
        self.slots.owner(slot).is_some_and(|owner| self.hosts.without_store.contains(owner))
    }

    /// Drops the copies whose slots a host without a store has served for some time, because they are outdated.
    /// That happens if the slot's previous owner has crashed.
    pub(super) fn discard_orphans(&mut self, now: Instant) {
        let Some(copies) = self.copies().cloned().filter(|_| !self.hosts.without_store.is_empty()) else {
            return self.takeovers.orphans.clear();
        };
        let (mut store, before) = (copies.lock(), std::mem::take(&mut self.takeovers.orphans));
        for slot in 0..SLOTS {
            if !store.has_states(slot) || !self.has_owner_without_store(slot) {
                continue;
            }
            let since = before.get(&slot).copied().unwrap_or(now);
            if now < since + STATE_RETENTION {
                self.takeovers.orphans.insert(slot, since);
            } else {
                let details = || "their new owner does not use `keep_state`".into();
                self.reporter.borrow_mut().count_lost(Loss::NoSuccessor, store.discard(slot), details);
            }
        }
    }
}
