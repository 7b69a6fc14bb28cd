//! How a slot's new owner finds the slot's latest states. The same steps follow a handoff, a crash and a
//! partition.
//!
//! - **A new owner claims the slot** from every store, with a higher epoch. A store that has responded refuses
//!   older epochs, and an owner that is refused stops serving. The new owner takes the latest copy as a
//!   whole. Copies are merged only if neither history covers the other.
//! - **Other copies are retired** once the new backup is complete. A store remembers the history that
//!   replaced its copy. A later owner can therefore tell that a copy is outdated, even if the newer copies
//!   are gone.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::copy::SlotCopy;
use super::history::{Epoch, History};
use super::messages::{Report, SlotClaim};
use super::store::Store;
use crate::placement::hashing::{HostId, Slot};

/// How long a recovery waits for all stores, if the store that wrote the latest copy has responded.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a recovery waits for a store that may exist, but that is not in the local registry yet.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Replaces `DISCOVERY_TIMEOUT` if no known store has a copy. A silent member can hold up the registry for 5 s.
const EMPTY_DISCOVERY_TIMEOUT: Duration = Duration::from_secs(12);

/// The host's knowledge of the other nodes.
pub(crate) struct KnownStores<'h> {
    /// The writer ID of the local store.
    pub(crate) local_writer: u32,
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
        /// Whether the slot's latest copies are gone.
        is_lost: bool,
    },
}

/// The recovery of one slot.
pub(crate) struct Recovery {
    slot: Slot,
    /// The epoch with which this host claims the slot.
    epoch: Epoch,
    began: Instant,
    /// The history of the latest copy, once the recovery has given up on that copy.
    lost: History,
    responses: BTreeMap<HostId, StoreResponse>,
}

/// A store's response to the claim.
struct StoreResponse {
    report: Report,
    /// Set only if the claim has asked for the states.
    copy: Option<SlotCopy>,
}

impl Recovery {
    pub(crate) fn new(slot: Slot, writer: u32, store: &Store, now: Instant) -> Self {
        let epoch = store.promised(slot).next(writer);
        Self { slot, epoch, began: now, lost: History::default(), responses: BTreeMap::new() }
    }

    /// Returns whether `report` responds to the current claim. A lower promise belongs to an earlier claim.
    pub(super) fn is_answered_by(&self, report: &Report) -> bool {
        report.promised >= self.epoch
    }

    pub(super) fn record_response(&mut self, sender: &HostId, report: Report, copy: Option<SlotCopy>) {
        self.responses.insert(sender.clone(), StoreResponse { report, copy });
    }

    /// Takes the slot over if all is known. `is_handed_off` means that the previous owner has released the slot.
    pub(crate) fn advance(
        &mut self,
        store: &mut Store,
        known_stores: &KnownStores<'_>,
        is_handed_off: bool,
        now: Instant,
    ) -> Progress {
        self.drop_outdated_responses(store, known_stores);
        // The local store gets the claim like any other store.
        let local_report = store.apply_claim(&self.claim());
        let survey = CopySurvey::of(self.candidates(&local_report));

        if self.must_wait(&survey, known_stores, is_handed_off, now) {
            let claims = self.silent_stores(known_stores).map(|id| (id.clone(), self.claim()));
            return Progress::Needs(claims.collect());
        }

        // The latest copy is gone. An outdated copy must never come back, so the next claim makes the stores drop it.
        if let Some(missing) = survey.missing
            && survey.needed.iter().any(|copy| copy.report.is_outdated_by(missing))
        {
            self.lost = missing.clone();
            self.responses.clear();
            return self.advance(store, known_stores, is_handed_off, now);
        }

        // The needed copies on other nodes must be fetched first.
        let holders: Vec<HostId> = survey.needed.iter().filter_map(|copy| copy.store.cloned()).collect();
        let unfetched = holders.iter().filter(|id| self.responses[*id].copy.is_none());
        let claims: Vec<_> = unfetched.map(|id| (id.clone(), self.claim_with_states())).collect();
        if !claims.is_empty() {
            return Progress::Needs(claims);
        }

        let keeps_local_copy = survey.needed.iter().any(|copy| copy.store.is_none());
        let is_lost = survey.missing.is_some() && !is_handed_off;

        let mut copies = Vec::new();
        for id in &holders {
            if let Some(StoreResponse { copy: Some(copy), .. }) = self.responses.remove(id) {
                copies.push(copy);
            }
        }

        let conflicts = store.take_over(self.slot, self.epoch, keeps_local_copy, copies, is_lost, now);
        Progress::Done { conflicts, is_lost }
    }

    /// Forgets the stores that are gone, and starts again with a higher epoch if another owner has claimed the slot.
    fn drop_outdated_responses(&mut self, store: &Store, known_stores: &KnownStores<'_>) {
        self.responses.retain(|sender, _| known_stores.stores.iter().any(|(id, _)| id == sender));

        let remote_promises = self.responses.values().map(|response| response.report.promised);
        let highest_promise = remote_promises.fold(store.promised(self.slot), Epoch::max);
        if highest_promise > self.epoch {
            self.epoch = highest_promise.next(known_stores.local_writer);
            self.responses.clear();
        }
    }

    /// Returns the reports of all stores that have responded, and of the local store.
    fn candidates<'r>(&'r self, local_report: &'r Report) -> impl Iterator<Item = Candidate<'r>> + Clone {
        let remote = self
            .responses
            .iter()
            .map(|(id, response)| Candidate { store: Some(id), report: &response.report });
        remote.chain([Candidate { store: None, report: local_report }])
    }

    /// Returns whether a store that has not responded, or that is not known yet, may have a newer copy.
    fn must_wait(
        &self,
        survey: &CopySurvey<'_>,
        known_stores: &KnownStores<'_>,
        is_handed_off: bool,
        now: Instant,
    ) -> bool {
        let waited = now.saturating_duration_since(self.began);
        // Every acknowledged change is on its writer's store, so a silent store can then hold nothing newer.
        let is_latest_certain =
            self.has_report_from(survey.latest_epoch.writer, known_stores) && survey.missing.is_none();

        let has_silent_stores = self.silent_stores(known_stores).next().is_some();
        let may_skip_silent_stores = is_latest_certain && waited >= SILENCE_TIMEOUT;
        if has_silent_stores && !may_skip_silent_stores {
            return true;
        }

        // A store that is not in the registry yet may have a newer copy. The wait for it is limited by a timeout.
        let may_discover_store = known_stores.may_miss_stores && !is_latest_certain;
        let expects_missing_copy = survey.missing.is_some() && !is_handed_off;
        let may_miss_all_copies = known_stores.may_miss_stores && survey.needed.is_empty();
        let timeout = if may_miss_all_copies { EMPTY_DISCOVERY_TIMEOUT } else { DISCOVERY_TIMEOUT };
        (may_discover_store || expects_missing_copy) && waited < timeout
    }

    /// Returns whether the store with the given `writer` ID is the local store, or has responded.
    fn has_report_from(&self, writer: u32, known_stores: &KnownStores<'_>) -> bool {
        if writer == known_stores.local_writer {
            return true;
        }
        known_stores
            .stores
            .iter()
            .any(|(id, store_writer)| *store_writer == writer && self.responses.contains_key(id))
    }

    /// Returns the stores that have not responded to the current claim.
    fn silent_stores<'s>(&self, known_stores: &KnownStores<'s>) -> impl Iterator<Item = &'s HostId> {
        known_stores.stores.iter().map(|(id, _)| id).filter(|id| !self.responses.contains_key(id))
    }

    fn claim(&self) -> SlotClaim {
        SlotClaim { slot: self.slot, epoch: self.epoch, lost: self.lost.clone(), wants_states: false }
    }

    fn claim_with_states(&self) -> SlotClaim {
        SlotClaim { wants_states: true, ..self.claim() }
    }
}

/// The report on a copy, and the store that has the copy.
#[derive(Clone, Copy)]
struct Candidate<'r> {
    /// `None` stands for the local store.
    store: Option<&'r HostId>,
    report: &'r Report,
}

impl Candidate<'_> {
    /// Returns whether this copy has every change of `other` on which a caller may rely.
    fn supersedes(&self, other: &Self) -> bool {
        self.report.history.covers(&other.report.confirmed)
    }
}

/// The slot's copies according to the reports.
struct CopySurvey<'r> {
    /// The copies that together have every change on which a caller may rely, latest first. There is more than one
    /// only after a partition.
    needed: Vec<Candidate<'r>>,
    /// The last epoch of the latest copy.
    latest_epoch: Epoch,
    /// The history of a later copy that an owner has reported as safe, but that no responding store has.
    missing: Option<&'r History>,
}

impl<'r> CopySurvey<'r> {
    fn of(candidates: impl Iterator<Item = Candidate<'r>> + Clone) -> Self {
        let needed = needed_copies(candidates.clone());
        let latest = needed.first().map_or_default(|copy| copy.report.history.last());

        let latest_retired = candidates.map(|copy| &copy.report.retired).max_by_key(|retired| retired.last());
        let missing = latest_retired.filter(|retired| {
            retired.last() > latest && !needed.iter().any(|copy| copy.report.history.covers(retired))
        });
        Self { needed, latest_epoch: latest.epoch, missing }
    }
}

/// Returns the copies that no other copy supersedes, latest first.
fn needed_copies<'r>(candidates: impl Iterator<Item = Candidate<'r>>) -> Vec<Candidate<'r>> {
    let mut copies: Vec<_> = candidates.filter(|copy| !copy.report.history.is_empty()).collect();
    copies.sort_by_key(|copy| (Reverse(copy.report.history.last()), copy.store));

    let mut needed: Vec<Candidate<'r>> = Vec::new();
    for copy in copies {
        if !needed.iter().any(|other| other.supersedes(&copy)) {
            // A later copy can be superseded too, if it is ahead only by changes that were never confirmed.
            needed.retain(|other| !copy.supersedes(other));
            needed.push(copy);
        }
    }
    needed
}
