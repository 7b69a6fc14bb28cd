//! Compares the timers that have fired with the requests that have set and cancelled them.

use memberlist_tests::campaign::Findings;
use memberlist_tests::secs;

use super::states::LostKeys;
use super::{Check, Evidence};
use crate::state_faults::cart::Action;
use crate::state_faults::ledger::Request;
use crate::state_faults::plan::Fault;

impl Evidence<'_> {
    pub(super) fn check_timers(&self, lost: &LostKeys, findings: &mut Findings) {
        findings.count("timers", self.episode.firings.len());
        for (number, fired) in &self.episode.firings {
            let reminder = &self.requests[*number];
            let has_cancelled = |request: &&Request| {
                request.action == Action::Cancel && request.ended < *fired && shows(request, reminder)
            };
            let was_cancelled = self.histories[reminder.key].iter().any(has_cancelled);
            // A later deletion can hide from the responses that an actor has ended with unsaved changes.
            let may_have_lost_changes =
                lost.values().any(|keys| keys.contains(&reminder.key)) || self.may_end_unsaved(reminder.key);
            if was_cancelled && !may_have_lost_changes && !self.may_diverge() {
                findings.fail(Check::StaysCancelled, || format!("the timer of {reminder} has fired"));
            }
        }

        for request in self.histories.iter().flatten() {
            findings.count("outdated timers", self.has_outdated_timer(request).into());
            if !request.has_sent_mail && self.must_have_sent_mail(request) {
                findings.fail(Check::TimersFire, || format!("{request} has sent no mail"));
            }
        }
    }

    /// Returns whether another replica has cancelled the reminder while its timer was on a paused replica.
    fn has_outdated_timer(&self, reminder: &Request) -> bool {
        let paused = &self.episode.faulty;
        let was_paused = matches!(self.fault, Fault::Pause(..)) && reminder.ran_on(paused);
        let cancels = |request: &&Request| {
            request.action == Action::Cancel && !request.ran_on(paused) && shows(request, reminder)
        };
        let is_reminder = matches!(reminder.action, Action::Remind(_));
        is_reminder && was_paused && self.histories[reminder.key].iter().any(cancels)
    }

    fn must_have_sent_mail(&self, reminder: &Request) -> bool {
        let Action::Remind(delay) = reminder.action else { return false };
        let history = &self.histories[reminder.key];
        let audit = history[history.len() - 1];

        let is_due = reminder.finished() + delay + secs(1) < audit.began;
        let ends_timers =
            |request: &&Request| request.action == Action::Cancel || request.action.ends_actor();
        let is_running = !matches!(self.fault, Fault::FailingStarts(_));
        is_due && is_running && shows(audit, reminder) && !history.iter().any(ends_timers)
    }

    /// Returns whether a timer may have changed the key, which no response shows.
    pub(super) fn has_fired(&self, key: usize) -> bool {
        self.episode.firings.iter().any(|(number, _)| self.requests[*number].key == key)
    }
}

fn shows(request: &Request, addition: &Request) -> bool {
    request.items().is_some_and(|items| items.contains(&addition.number))
}
