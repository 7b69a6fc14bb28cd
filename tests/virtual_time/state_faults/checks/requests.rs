//! Which requests must succeed.

use std::collections::BTreeSet;

use actix_memberlist::{AskError, Cause, NotSent, SendError};
use actix_memberlist_services::{KeyedError, NotHandled};
use memberlist_tests::campaign::Findings;
use memberlist_tests::ms;

use super::{Check, Evidence};
use crate::state_faults::cart::Action;
use crate::state_faults::clients::REQUEST_TIMEOUT;
use crate::state_faults::ledger::Request;
use crate::state_faults::plan::Fault;

impl Evidence<'_> {
    pub(super) fn check_requests(&self, findings: &mut Findings) {
        for request in self.histories.iter().flatten() {
            findings.count("responses", request.is_acknowledged().into());
            findings.count("refusals", request.is_refused().into());
            findings.count(
                "unknown outcomes",
                matches!(request.result, Some(Err(KeyedError::Unknown(_)))).into(),
            );

            if request.executions.len() > usize::from(!request.is_refused()) {
                let runs = request.executions.len();
                findings
                    .fail(Check::AtMostOnce, || format!("{request} ran {runs} times: {:?}", request.result));
            }
            match &request.result {
                Some(Ok(items)) if !self.are_valid(request.key, items) => {
                    findings.fail(Check::AtMostOnce, || format!("{request} shows {items:?}"));
                }
                Some(Err(error)) if request.is_audit => {
                    findings.fail(Check::Recovers, || format!("{request}: {error}"));
                }
                Some(Err(error)) if !self.may_fail(request, error) => {
                    findings.fail(Check::RequestsSucceed, || format!("{request}: {error}"));
                }
                _ => {}
            }
        }
    }

    /// Returns whether the items are distinct, and were all added to this key.
    fn are_valid(&self, key: usize, items: &[usize]) -> bool {
        let own: BTreeSet<_> = items.iter().filter(|item| self.requests[**item].key == key).collect();
        own.len() == items.len()
    }

    fn may_fail(&self, request: &Request, error: &KeyedError) -> bool {
        let faulty = &self.episode.faulty;
        let left: Vec<_> = self.episode.leaves.iter().map(|leave| leave.node.clone()).collect();
        if faulty.contains(&request.caller) || left.contains(&request.caller) && is_caller_stopping(error) {
            return true;
        }
        let is_flapping = matches!(self.fault, Fault::Slow(_)) && !faulty.is_empty();
        if faulty.len() > 1 || is_flapping || self.is_evenly_split() || self.fault == Fault::StopAll {
            return true;
        }

        // The timeout of a post is shorter than a failover, and than the wait for an actor that has stopped itself.
        let is_delayed = !faulty.is_empty() || self.has_hurried_leave() || self.has_slow_links();
        if request.action == Action::Post && (is_delayed || self.may_wait_for_stop(request)) {
            return true;
        }

        // A replica that runs out of time for its leave is killed.
        let was_at_failed_host =
            request.may_have_reached(faulty) || self.has_hurried_leave() && request.may_have_reached(&left);
        let has_long_lease = self.plan.lease.is_some_and(|lease| lease >= REQUEST_TIMEOUT / 2);
        let waits_for_lease = has_long_lease && (!faulty.is_empty() || self.has_hurried_leave());
        match error {
            KeyedError::Never(NotHandled::Start(_)) => matches!(self.fault, Fault::FailingStarts(_)),
            // A blocked replica holds the requests that it has received until it continues.
            KeyedError::Never(_) if matches!(self.fault, Fault::Block(_)) && was_at_failed_host => true,
            KeyedError::Never(_) => waits_for_lease,
            // The request may have been redirected to the faulty replica.
            KeyedError::Unknown(AskError::NotSent(NotSent::Unknown(Cause::PeerDead)))
                if !faulty.is_empty() =>
            {
                true
            }
            KeyedError::Unknown(AskError::NotSent(NotSent::Unknown(Cause::PeerLeft))) => {
                self.has_hurried_leave()
            }
            KeyedError::Unknown(AskError::Timeout) if waits_for_lease => true,
            KeyedError::Unknown(AskError::HandlerGone) if self.overlaps_conflicting_merge(request) => true,
            KeyedError::Unknown(_) => was_at_failed_host || self.may_be_interrupted(request),
        }
    }

    fn has_slow_links(&self) -> bool {
        matches!(self.fault, Fault::Slow(round_trip) | Fault::ScaleDown { round_trip } if round_trip >= ms(200))
    }

    /// Returns whether the request may have waited for a long poll whose actor was already stopping by itself.
    fn may_wait_for_stop(&self, request: &Request) -> bool {
        self.histories[request.key].iter().any(|poll| {
            let overlaps = poll.began <= request.ended && request.began <= poll.finished();
            matches!(poll.action, Action::Poll(_)) && overlaps && self.may_be_interrupted(poll)
        })
    }

    /// Returns whether the request was in flight while the sides of a partition merged conflicting changes.
    fn overlaps_conflicting_merge(&self, request: &Request) -> bool {
        let Some(recovery) = &self.episode.recovery else { return false };
        let has_conflict = self.may_diverge() && self.episode.counted.contains_key("conflict");
        has_conflict && request.began < recovery.end && recovery.start <= request.ended
    }

    /// Returns whether the request's actor may have ended before it could respond.
    fn may_be_interrupted(&self, request: &Request) -> bool {
        let interrupts = |other: &&Request| {
            let delay = match other.action {
                Action::Overgrow => self.plan.backup_interval.unwrap_or_default(),
                Action::Panic => ms(0),
                _ if other.number == request.number => return false,
                _ => ms(2),
            };
            other.action.ends_actor() && other.began <= request.ended && request.began <= other.ended + delay
        };
        self.histories[request.key].iter().any(interrupts)
    }
}

fn is_caller_stopping(error: &KeyedError) -> bool {
    let (KeyedError::Unknown(error) | KeyedError::Never(NotHandled::Link(error))) = error else {
        return false;
    };
    matches!(
        error,
        AskError::Send(SendError::Leaving | SendError::Stopped)
            | AskError::NotSent(NotSent::Never(Cause::Stopped) | NotSent::Unknown(Cause::Stopped))
    )
}
