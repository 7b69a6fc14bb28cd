//! Checks deadlines, latencies, and the turns of waiting senders.

use std::collections::BTreeMap;
use std::time::Duration;

use actix_memberlist::Cause;
use actix_memberlist::peer_messages::Lane;
use memberlist_tests::campaign::Findings;
use memberlist_tests::{ms, secs};

use super::Check;
use crate::link_faults::faults::Fault;
use crate::link_faults::ledger::{Entry, Ledger, Outcome};
use crate::link_faults::messages::Kind;
use crate::link_faults::plan::Plan;

pub const TIMER_RESOLUTION: Duration = ms(1);

/// Maximum latency of a fast actor, including the replacement of a forgotten connection.
pub const MAX_LATENCY: Duration = secs(3);

pub fn check(ledger: &Ledger, plan: &Plan, findings: &mut Findings) {
    for entry in &ledger.entries {
        if let Some(why) = missed_deadline(entry) {
            findings.fail(Check::Deadline, || format!("{why}: {entry:?}"));
        }
        if entry.kind == Kind::Health {
            check_latency(ledger, entry, findings);
        }

        let is_starved = entry.waits && end_of_wait(entry) > entry.called + MAX_LATENCY;
        if is_starved && plan.work_time.is_zero() && ledger.is_calm(entry.called..end_of_wait(entry), &[]) {
            findings.fail(Check::Progress, || format!("{entry:?}"));
        }
    }
    check_turns(ledger, findings);
}

fn end_of_wait(entry: &Entry) -> Duration {
    entry.queued.map_or(entry.ended, |(_, time)| time)
}

fn missed_deadline(entry: &Entry) -> Option<&'static str> {
    let deadline = entry.deadline?;
    if entry.ended > deadline + TIMER_RESOLUTION {
        Some("the call ended late")
    } else if entry.delivery.is_some_and(|delivery| delivery.started > deadline) {
        Some("the handler started late")
    } else if end_of_wait(entry) >= deadline && !entry.is_reported_unexecuted() {
        Some("the call waited until its deadline, but its outcome is unknown")
    } else {
        None
    }
}

fn check_latency(ledger: &Ledger, entry: &Entry, findings: &mut Findings) {
    let was_queue_full = entry.outcome == Some(Outcome::Rejected);
    if was_queue_full || !ledger.is_calm(entry.called..entry.ended, &[Fault::Forget, Fault::SlowWorker]) {
        return;
    }

    // The time starts again if the middlebox also forgets the replacement connection.
    let mut start = entry.called;
    for (fault, effect) in &ledger.faults {
        if *fault == Fault::Forget && (start..start + MAX_LATENCY).contains(&effect.start) {
            start = effect.start;
        }
    }

    let has_failed_early = !entry.is_done() && start == entry.called;
    if has_failed_early || entry.ended > start + MAX_LATENCY {
        let check =
            if entry.kind.lane(entry.size) == Lane::Bulk { Check::BulkLatency } else { Check::Latency };
        findings.fail(check, || format!("{entry:?}"));
    }
}

fn check_turns(ledger: &Ledger, findings: &mut Findings) {
    // For each sending process and handler, the earlier call whose wait ended last.
    let mut last_served = BTreeMap::new();
    for entry in ledger.entries.iter().filter(|entry| entry.waits && entry.outcome != Some(Outcome::Rejected))
    {
        let earlier = last_served.entry((entry.from, entry.handler(), entry.registration)).or_insert(entry);
        if end_of_wait(entry) >= end_of_wait(earlier) {
            *earlier = entry;
        } else if !entry.is_reported_unexecuted() && !is_link_replaced(ledger, earlier, entry) {
            findings.fail(Check::Fairness, || format!("{entry:?} was queued before {earlier:?}"));
        }
    }
}

/// Returns whether the receiver was declared dead between two calls. Its new link then has a new line of senders.
fn is_link_replaced(ledger: &Ledger, earlier: &Entry, later: &Entry) -> bool {
    ledger.entries.iter().any(|entry| {
        matches!(entry.outcome, Some(Outcome::Never(Cause::PeerDead) | Outcome::Unknown(Cause::PeerDead)))
            && (entry.from, entry.to) == (later.from, later.to)
            && (earlier.called..=later.called).contains(&entry.ended)
    })
}
