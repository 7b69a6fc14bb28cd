//! Compares each response with the earlier responses for its key.

use std::collections::{BTreeMap, BTreeSet};

use memberlist_tests::campaign::Findings;
use memberlist_tests::{ms, secs};

use super::{Check, Evidence};
use crate::state_faults::cart::Action;
use crate::state_faults::ledger::Request;
use crate::state_faults::plan::{Fault, LONG_LIFETIME, Victims};

/// Why a change may be lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Excuse {
    BothCopiesCrashed,
    /// With `back_up_every`, the owner failed before the next backup.
    OwnerFailed,
    /// With `back_up_every`, the actor ended before the next backup.
    ActorFailed,
    Leave,
    Conflict,
}

/// The keys that have lost a change.
pub type LostKeys = BTreeMap<Excuse, BTreeSet<usize>>;

impl Evidence<'_> {
    pub(super) fn check_states(&self, findings: &mut Findings) -> LostKeys {
        let mut lost = LostKeys::new();
        for history in &self.histories {
            for later in history.iter().filter(|request| self.must_be_current(request)) {
                for (check, change) in self.missing_changes(later) {
                    match self.excuse(change) {
                        // A change that outranks a deletion loses no state.
                        Some(Excuse::Conflict) if check == Check::StaysDeleted => {}
                        Some(excuse) => _ = lost.entry(excuse).or_default().insert(later.key),
                        None => {
                            findings.fail(check, || format!("{later} lacks the effect of #{}", change.number))
                        }
                    }
                }
            }
        }

        if self.fault == Fault::Quiet && self.plan.lifetime < LONG_LIFETIME {
            for history in &self.histories[self.plan.carts / 2..] {
                let audit = history[history.len() - 1];
                if audit.items().is_some_and(|items| items.iter().any(|item| *item != audit.number)) {
                    findings.fail(Check::Expires, || format!("{audit} shows {:?}", audit.result));
                }
            }
        }
        lost
    }

    fn must_be_current(&self, request: &Request) -> bool {
        request.is_audit || !(self.may_diverge() || request.ran_on(self.episode.bad_canary.as_slice()))
    }

    /// Returns whether the faulty replicas and their peers may both acknowledge changes.
    pub(super) fn may_diverge(&self) -> bool {
        let is_long = matches!(self.fault, Fault::Partition { time, .. } if time > secs(60));
        let is_split = matches!(self.fault, Fault::Partition { .. } | Fault::Slow(_))
            && self.plan.lease.is_none()
            && (self.plan.replicas == 2 || is_long);
        self.is_outage() && (is_split || self.episode.faulty.len() > 1 || self.plan.backup_interval.is_some())
    }

    /// Returns the additions and deletions that a client knew of before `later` began, but that it does not show.
    fn missing_changes(&self, later: &Request) -> Vec<(Check, &Request)> {
        let Some(items) = later.items() else { return Vec::new() };
        let mut missing = Vec::new();
        let mut shown = BTreeMap::new();
        for earlier in self.histories[later.key].iter().filter(|earlier| earlier.ended < later.began) {
            if earlier.action.deletes() && earlier.is_acknowledged() {
                if items.iter().any(|item| self.was_deleted_by(*item, earlier))
                    && !self.may_be_revived(earlier, later)
                {
                    missing.push((Check::StaysDeleted, *earlier));
                }
            } else {
                let absent = earlier.items().into_iter().flatten().filter(|item| !items.contains(item));
                shown.extend(absent.map(|item| (*item, *earlier)));
            }
        }

        for (item, earlier) in shown {
            if !self.may_be_deleted(earlier, later) && !self.may_have_expired(earlier, later) {
                missing.push((Check::NothingLost, &self.requests[item]));
            }
        }
        missing
    }

    fn was_deleted_by(&self, item: usize, deletion: &Request) -> bool {
        let addition = &self.requests[item];
        let was_shown = deletion.items().is_some_and(|items| items.contains(&item));
        // A side of a partition deletes only what it has, which may be nothing.
        was_shown || !self.may_diverge() && addition.is_acknowledged() && addition.ended < deletion.began
    }

    /// Returns whether a read on the other side of a partition may outrank the deletion.
    fn may_be_revived(&self, deletion: &Request, later: &Request) -> bool {
        let history = &self.histories[later.key];
        let faulty = &self.episode.faulty;
        let is_later_read = |read: &&Request| {
            !read.is_audit
                && read.ended > deletion.began
                && read.may_have_run()
                && read.ran_on(faulty) != deletion.ran_on(faulty)
        };
        let may_be_old = history[0].began + self.plan.lifetime <= later.ended;
        self.may_diverge() && may_be_old && history.iter().any(is_later_read)
    }

    fn may_be_deleted(&self, earlier: &Request, later: &Request) -> bool {
        self.histories[later.key].iter().any(|request| {
            // Other deletions can take effect as late as the merge of two copies.
            let was_complete =
                request.is_acknowledged() && !self.may_diverge() && request.ended < earlier.began;
            request.action.deletes()
                && request.may_have_run()
                && request.began <= later.ended
                && !was_complete
        })
    }

    pub(super) fn may_have_expired(&self, earlier: &Request, later: &Request) -> bool {
        // In a partition, a request extends the lifetime only on its own side.
        let faulty = &self.episode.faulty;
        let extends = |request: &Request| {
            request.is_acknowledged()
                && !(self.may_diverge() && request.ran_on(faulty) != earlier.ran_on(faulty))
        };

        let mut expiry = earlier.began + self.plan.lifetime;
        for request in &self.histories[later.key] {
            if extends(request) && request.ended < expiry {
                expiry = expiry.max(request.began + self.plan.lifetime);
            }
        }
        expiry <= later.ended
    }

    fn excuse(&self, change: &Request) -> Option<Excuse> {
        let has_double_crash = matches!(self.fault, Fault::Crash { victims: Victims::Half, .. })
            && self.episode.faulty.len() > 1;
        let excuses = [
            (self.was_unsaved_at_fault(change), Excuse::OwnerFailed),
            (self.may_end_unsaved(change.key), Excuse::ActorFailed),
            (has_double_crash, Excuse::BothCopiesCrashed),
            (self.fault == Fault::StopAll || self.has_hurried_leave(), Excuse::Leave),
            (
                self.may_diverge() && (self.is_contested(change) || self.has_fired(change.key)),
                Excuse::Conflict,
            ),
            (self.may_diverge() && self.may_have_expired_on_majority(change), Excuse::Conflict),
        ];
        excuses.into_iter().find_map(|(applies, excuse)| applies.then_some(excuse))
    }

    fn was_unsaved_at_fault(&self, change: &Request) -> bool {
        let Some(interval) = self.plan.backup_interval else { return false };
        let Some(fault_began) = self.episode.fault_began else { return false };
        // The margin is the time in which a saved state reaches its backup.
        (self.is_evenly_split() || change.may_have_reached(&self.episode.faulty))
            && fault_began <= change.ended + interval + ms(100)
    }

    pub(super) fn may_end_unsaved(&self, key: usize) -> bool {
        let prevents_save = |request: &&Request| {
            matches!(request.action, Action::Panic | Action::Overgrow | Action::StopFromTimer)
                && request.may_have_run()
        };
        self.plan.backup_interval.is_some() && self.histories[key].iter().any(prevents_save)
    }

    /// Returns whether the minority has made the change, in a partition that has outlasted the key's lifetime.
    fn may_have_expired_on_majority(&self, change: &Request) -> bool {
        let faulty = &self.episode.faulty;
        let side = if change.ran_on(faulty) { faulty.len() } else { self.plan.replicas - faulty.len() };
        let expiry = self.histories[change.key][0].began + self.plan.lifetime;
        let has_outlasted = self.episode.recovery.as_ref().is_some_and(|recovery| expiry <= recovery.end);
        side * 2 < self.plan.replicas && has_outlasted
    }

    /// Returns whether both sides of the partition have changed the key, or a side without its state has.
    fn is_contested(&self, change: &Request) -> bool {
        let faulty = &self.episode.faulty;
        let history = &self.histories[change.key];
        let has_lacked_copy = self.episode.maybe_lost.contains(&change.key);
        history.iter().any(|other| {
            let has_expired = history[0].began + self.plan.lifetime <= other.ended
                && other.items() == Some(&[other.number]);
            let is_change = other.action.adds() && other.may_have_run() && !other.is_audit;
            is_change && (has_lacked_copy || has_expired || other.ran_on(faulty) != change.ran_on(faulty))
        })
    }
}
