//! Compares the loss counters and the leave reports with the ledger.

use std::collections::BTreeSet;

use memberlist_tests::campaign::Findings;

use super::states::{Excuse, LostKeys};
use super::{Check, Evidence};
use crate::state_faults::ledger::{Leave, Losses, Request};
use crate::state_faults::plan::Fault;

/// The reasons whose counts are upper bounds.
const UNCERTAIN: [&str; 2] = ["unconfirmed", "unsaved"];

impl Evidence<'_> {
    pub(super) fn check_reports(&self, lost: &LostKeys, findings: &mut Findings) {
        let lost_keys: BTreeSet<_> = lost.values().flatten().copied().collect();
        findings.count("lost carts", lost_keys.len());
        findings.count("counted losses", self.episode.counted.values().sum());

        self.check_losses_are_counted(lost, findings);
        self.check_counts_have_causes(&lost_keys, findings);
        for Leave { node, report, counted } in &self.episode.leaves {
            let reported = (report.lost_states as usize, report.uncertain_states as usize);
            if reported != (counted.values().sum(), sum(counted, &UNCERTAIN)) {
                findings.fail(Check::LeaveReports, || {
                    format!("{node} counts {counted:?}, but returns {report:?}")
                });
            }
        }
    }

    fn check_losses_are_counted(&self, lost: &LostKeys, findings: &mut Findings) {
        let counted = &self.episode.counted;
        for (excuse, keys) in lost {
            let reported = match excuse {
                Excuse::OwnerFailed => continue,
                Excuse::BothCopiesCrashed if self.episode.lost_slots == 0 => 0,
                Excuse::BothCopiesCrashed => keys.intersection(&self.episode.maybe_lost).count(),
                // The counters of a crashed replica are gone, and another excuse may apply as well.
                Excuse::ActorFailed if !self.episode.faulty.is_empty() && !self.is_outage() => continue,
                Excuse::ActorFailed => counted.values().sum(),
                Excuse::Leave => {
                    self.episode.leaves.iter().map(|leave| leave.report.lost_states as usize).sum()
                }
                Excuse::Conflict => sum(counted, &["conflict"]),
            };
            if reported < keys.len() {
                let text = format!("{reported} losses by {excuse:?} are reported for {keys:?}: {counted:?}");
                findings.fail(Check::LossesCounted, || text);
            }
        }
    }

    fn check_counts_have_causes(&self, lost_keys: &BTreeSet<usize>, findings: &mut Findings) {
        let is_disturbed = !self.episode.faulty.is_empty() || self.has_hurried_leave();
        let may_leave_alone = self.fault == Fault::StopAll || self.has_hurried_leave();
        let may_end_unsaved = (0..self.plan.carts).any(|key| self.may_end_unsaved(key));
        let possible =
            (0..self.plan.carts).filter(|key| lost_keys.contains(key) || self.may_hide_loss(*key)).count();

        for (reason, count) in &self.episode.counted {
            let is_justified = match reason.as_str() {
                "unconfirmed" => may_leave_alone,
                "unsaved" => may_end_unsaved || is_disturbed && self.plan.backup_interval.is_some(),
                "no_successor" => may_leave_alone && *count <= possible,
                "conflict" => is_disturbed && *count <= possible,
                _ => false,
            };
            if !is_justified {
                let text = format!("{count} losses are counted as {reason}, and at most {possible} happened");
                findings.fail(Check::NoFalseAlarm, || text);
            }
        }

        let may_miss_both_copies = self.episode.faulty.len() > 1 || may_leave_alone || self.may_diverge();
        if self.episode.lost_slots > 0 && !may_miss_both_copies {
            findings.fail(Check::NoFalseAlarm, || {
                format!("{} slots are counted as lost", self.episode.lost_slots)
            });
        }
    }

    /// Returns whether the key may have lost a change without any response showing that.
    fn may_hide_loss(&self, key: usize) -> bool {
        let history = &self.histories[key];
        let hides = |request: &&Request| {
            let is_unconfirmed = request.action.adds() && !request.is_acknowledged();
            request.may_have_run() && (is_unconfirmed || request.action.deletes())
        };
        history.iter().any(hides)
            || self.has_fired(key)
            || self.may_have_expired(history[0], history[history.len() - 1])
    }
}

fn sum(losses: &Losses, reasons: &[&str]) -> usize {
    reasons.iter().filter_map(|reason| losses.get(*reason)).sum()
}
