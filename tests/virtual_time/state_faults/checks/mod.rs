//! Checks the ledger of one episode.

use memberlist_tests::campaign::Findings;

use super::ledger::{Episode, Ledger, Request};
use super::plan::{FULL_GRACE, Fault, Plan};

mod reports;
mod requests;
mod states;
mod timers;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Check {
    /// An item that a response has shown is in every later response.
    NothingLost,
    /// A request runs at most once, and a refused request never runs.
    AtMostOnce,
    StaysDeleted,
    /// A cart without requests is gone soon after its lifetime.
    Expires,
    /// No timer fires after its cancellation was acknowledged.
    StaysCancelled,
    /// With `resume_after_move`, each reminder that is due has had its effect.
    TimersFire,
    RequestsSucceed,
    /// After the fault, all slots are served, all states have backups, and all keys respond.
    Recovers,
    /// The counters include every loss that a replica can know of.
    LossesCounted,
    /// The exact counters include only real losses, and the upper bounds are zero without a cause.
    NoFalseAlarm,
    /// A `LeaveReport` agrees with the counters of its replica.
    LeaveReports,
}

pub struct Evidence<'a> {
    plan: &'a Plan,
    fault: Fault,
    episode: &'a Episode,
    /// The requests of the whole run, by number.
    requests: &'a [Request],
    /// The episode's requests for each key, oldest first. The first and the last belong to audits.
    histories: Vec<Vec<&'a Request>>,
}

impl<'a> Evidence<'a> {
    pub fn new(plan: &'a Plan, fault: Fault, ledger: &'a Ledger) -> Self {
        let Ledger { requests, episode } = ledger;
        let mut histories = vec![Vec::new(); plan.keys()];
        for request in &requests[episode.first_request..] {
            histories[request.key].push(request);
        }
        Self { plan, fault, episode, requests, histories }
    }

    pub fn check(&self, findings: &mut Findings) {
        self.check_requests(findings);
        let losses = self.check_states(findings);
        self.check_timers(&losses, findings);
        self.check_reports(&losses, findings);
    }

    fn has_hurried_leave(&self) -> bool {
        self.plan.grace < FULL_GRACE && !self.episode.leaves.is_empty()
    }

    /// Returns whether a partition leaves no side with the majority, so that either side may lose its keys.
    fn is_evenly_split(&self) -> bool {
        matches!(self.fault, Fault::Partition { .. } | Fault::Slow(_))
            && self.episode.faulty.len() * 2 == self.plan.replicas
    }

    /// Returns whether the faulty replicas keep their states, and return with them.
    fn is_outage(&self) -> bool {
        matches!(self.fault, Fault::Partition { .. } | Fault::Pause(..) | Fault::Block(_) | Fault::Slow(_))
            && !self.episode.faulty.is_empty()
    }
}
