//! How a slot's new owner finds the slot's latest states. The same steps follow a handoff, a crash and a
//! partition.
//!
//! - **A new owner claims the slot** from every store, with a higher epoch. A store that has answered refuses
//!   older epochs, and an owner that is refused stops serving. The new owner takes the latest copy as a
//!   whole. Copies are merged only if neither history covers the other.
//! - **Other copies are retired** once the new backup is complete. A store remembers the history that
//!   replaced its copy. A later owner can therefore tell that a copy is outdated, even if the newer copies
//!   are gone.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::copy::SlotCopy;
use super::history::{Epoch, History};
use super::messages::{Claimed, Report, SlotClaim};
use super::store::Store;
use crate::placement::hashing::{HostId, Slot};

/// How long a recovery waits for all stores, if the store that wrote the latest copy has responded.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a recovery waits for a store that may exist, but that is not in the local registry yet.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Replaces `DISCOVERY_TIMEOUT` if no known store has a copy. A silent member can hold up the registry for 5 s.
const EMPTY_DISCOVERY_TIMEOUT: Duration = Duration::from_secs(12);

/// The host's knowledge of the other nodes.
pub(crate) struct Surroundings<'h> {
    /// The writer ID of the local store.
    pub(crate) me: u32,
    /// The stores on other nodes, each with its writer ID.
    pub(crate) stores: &'h [(HostId, u32)],
    /// Whether the local registry may lack the entries of some members.
    pub(crate) may_miss_stores: bool,
}

pub(crate) enum Progress {
    /// The recovery needs a response to these claims, or waits for a timeout if there are none.
    Needs(Vec<(HostId, SlotClaim)>),
    /// The local store owns the slot.
    Done {
        /// The number of states that lost a conflict.
        conflicts: usize,
        /// Whether any copy was found.
        has_copy: bool,
        /// Whether the slot's latest copies are gone.
        is_lost: bool,
    },
}

pub(crate) struct Recovery {
    slot: Slot,
    epoch: Epoch,
    began: Instant,
    /// The history of the latest copy, once the recovery has given up on that copy.
    lost: History,
    reports: BTreeMap<HostId, (Report, Option<SlotCopy>)>,
}

/// A copy, and the store that has it. `None` stands for the local store.
type Candidate<'r> = (Option<&'r HostId>, &'r Report);

/// Returns the copies that together have every change on which a caller may rely, latest first. There is more
/// than one only after a partition.
fn needed_copies<'r>(reports: impl Iterator<Item = Candidate<'r>>) -> Vec<Candidate<'r>> {
    let mut copies: Vec<_> = reports.filter(|(_, report)| !report.history.is_empty()).collect();
    copies.sort_by_key(|(store, report)| (std::cmp::Reverse(report.history.last()), *store));
    let mut needed: Vec<Candidate<'_>> = Vec::new();
    for (store, report) in copies {
        if !needed.iter().any(|(_, other)| other.history.covers(&report.confirmed)) {
            needed.retain(|(_, other)| !report.history.covers(&other.confirmed));
            needed.push((store, report));
        }
    }
    needed
}

impl Recovery {
    pub(crate) fn new(slot: Slot, me: u32, store: &Store, now: Instant) -> Self {
        let epoch = store.promised(slot).next(me);
        Self { slot, epoch, began: now, lost: History::default(), reports: BTreeMap::new() }
    }

    fn claim(&self, wants_states: bool) -> SlotClaim {
        SlotClaim { slot: self.slot, epoch: self.epoch, lost: self.lost.clone(), wants_states }
    }

    /// Passes a store's response to the recoveries that have asked for it.
    pub(crate) fn receive(
        all: &mut BTreeMap<Slot, Self>,
        (from, claimed): (&HostId, Claimed),
        store: &mut Store,
        now: Instant,
    ) {
        let formats = store.intern_all(claimed.formats);
        for (slot, report, copy) in claimed.slots {
            // A lower promise belongs to an earlier claim.
            if let Some(recovery) = all.get_mut(&slot).filter(|recovery| report.promised >= recovery.epoch) {
                let copy = copy.map(|copy| formats.unpack_copy(copy, now));
                recovery.reports.insert(from.clone(), (report, copy));
            }
        }
    }

    /// Forgets the stores that are gone, and starts again with a higher epoch if another owner has claimed the slot.
    fn drop_outdated_reports(&mut self, store: &Store, around: &Surroundings<'_>) {
        self.reports.retain(|host, _| around.stores.iter().any(|(known, _)| known == host));
        let promises = self.reports.values().map(|(report, _)| report.promised);
        let highest = promises.fold(store.promised(self.slot), Epoch::max);
        if highest > self.epoch {
            self.epoch = highest.next(around.me);
            self.reports.clear();
        }
    }

    /// Takes the slot over if all is known. `is_handed_off` means that the previous owner has released the slot.
    pub(crate) fn advance(
        &mut self,
        store: &mut Store,
        around: &Surroundings<'_>,
        is_handed_off: bool,
        now: Instant,
    ) -> Progress {
        self.drop_outdated_reports(store, around);
        let own = store.report(&self.claim(false));
        let reports =
            || self.reports.iter().map(|(host, (report, _))| (Some(host), report)).chain([(None, &own)]);
        let needed = needed_copies(reports());
        let latest = needed.first().map(|(_, report)| report.history.last()).unwrap_or_default();
        let retired = reports().map(|(_, report)| &report.retired).max_by_key(|history| history.last());
        let missing = retired.filter(|history| {
            history.last() > latest && !needed.iter().any(|(_, report)| report.history.covers(history))
        });

        // Every acknowledged change is on its writer's store, so a silent store can then hold nothing newer.
        let is_writer =
            |(host, id): &(HostId, u32)| *id == latest.epoch.writer && self.reports.contains_key(host);
        let has_writer = latest.epoch.writer == around.me || around.stores.iter().any(is_writer);
        let is_certain = has_writer && missing.is_none();
        let waited = now.saturating_duration_since(self.began);
        let silent =
            around.stores.iter().map(|(host, _)| host).filter(|host| !self.reports.contains_key(host));
        let mut claims: Vec<_> = silent.map(|host| (host.clone(), self.claim(false))).collect();
        let may_appear = !is_certain && around.may_miss_stores || missing.is_some() && !is_handed_off;
        let has_enough = claims.is_empty() || is_certain && waited >= SILENCE_TIMEOUT;
        let may_miss_all_copies = needed.is_empty() && around.may_miss_stores;
        let timeout = if may_miss_all_copies { EMPTY_DISCOVERY_TIMEOUT } else { DISCOVERY_TIMEOUT };
        if !has_enough || may_appear && waited < timeout {
            return Progress::Needs(claims);
        }

        if let Some(lost) =
            missing.filter(|lost| needed.iter().any(|(_, report)| report.is_outdated_by(lost)))
        {
            // An outdated copy must never come back, so the stores drop it.
            self.lost = lost.clone();
            self.reports.clear();
            return self.advance(store, around, is_handed_off, now);
        }
        let holders: Vec<_> = needed.iter().filter_map(|(host, _)| host.cloned()).collect();
        let unfetched = holders.iter().filter(|host| self.reports[*host].1.is_none());
        claims = unfetched.map(|host| (host.clone(), self.claim(true))).collect();
        if !claims.is_empty() {
            return Progress::Needs(claims);
        }
        let keeps_own = holders.len() < needed.len();
        let has_copy = !needed.is_empty();
        let is_lost = missing.is_some() && !is_handed_off;
        let copies = holders.iter().filter_map(|host| self.reports.remove(host)?.1).collect();
        let conflicts = store.take_over(self.slot, self.epoch, keeps_own, copies, is_lost, now);
        Progress::Done { conflicts, has_copy, is_lost }
    }
}
