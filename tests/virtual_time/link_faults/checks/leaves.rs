//! Checks that a leave finishes accepted work, turns new work away, and reports what it has lost.

use std::time::Duration;

use actix_memberlist::Cause;
use memberlist_tests::campaign::Findings;
use memberlist_tests::secs;

use super::Check;
use super::timing::TIMER_RESOLUTION;
use crate::link_faults::faults::Fault;
use crate::link_faults::ledger::{Entry, Leave, Ledger, Outcome};
use crate::link_faults::messages::Kind;
use crate::link_faults::plan::{Plan, Route};

/// The time in which a healthy cluster learns that a node is leaving.
const NOTICE_TIME: Duration = secs(1);

/// The faults that leave a cluster healthy.
const HEALTHY: [Fault; 3] = [Fault::Deploy, Fault::Rejoin, Fault::SlowWorker];

pub fn check(ledger: &Ledger, plan: &Plan, findings: &mut Findings) {
    for leave in &ledger.leaves {
        if leave.ended > leave.began + leave.drain_delay + leave.timeout + TIMER_RESOLUTION {
            findings.fail(Check::Deadline, || format!("the leave ended late: {leave:?}"));
        }
        check_discarded(ledger, plan, leave, findings);
        check_unhandled(ledger, leave, findings);

        if !ledger.is_calm(leave.began..leave.ended + NOTICE_TIME, &HEALTHY) {
            continue;
        }
        for entry in incoming(ledger, leave) {
            if let Some(check) = violated_check(leave, entry) {
                findings.fail(check, || format!("{leave:?}: {entry:?}"));
            }
        }
    }
}

fn incoming<'a>(ledger: &'a Ledger, leave: &Leave) -> impl Iterator<Item = &'a Entry> {
    ledger.entries.iter().filter(|entry| entry.to == leave.process && entry.called < leave.ended)
}

fn violated_check(leave: &Leave, entry: &Entry) -> Option<Check> {
    let start = leave.began + leave.drain_delay;
    let is_remote = entry.from != leave.process;

    // A remote caller always has an alternative, which is its own worker.
    if is_remote && entry.route == Route::Pool && entry.called > leave.began + NOTICE_TIME {
        return Some(Check::FindAvoidsLeavingNodes);
    }
    if is_remote && entry.called > start + NOTICE_TIME && entry.is_finished_by(leave.ended) {
        return Some(Check::LeaveRefusesWork);
    }

    // The last steps of a leave no longer wait for handlers, but the node still accepts its own one-way messages.
    // `check_unhandled` requires that the report counts such a message.
    let last_steps = start.max(leave.ended.saturating_sub(NOTICE_TIME));
    if !is_remote && !entry.kind.is_request() && entry.called > last_steps {
        return None;
    }

    let end_of_grace = start + leave.timeout / 2;
    let had_time = leave.ended < end_of_grace || entry.is_finished_by(end_of_grace - NOTICE_TIME / 2);
    let is_response_lost = entry.kind.is_request()
        && entry.delivery.is_some()
        && entry.deadline.is_none_or(|deadline| entry.ended + TIMER_RESOLUTION < deadline)
        && matches!(entry.outcome, Some(Outcome::Unknown(cause)) if cause != Cause::Stopped || !is_remote)
        && (leave.began..leave.ended + NOTICE_TIME).contains(&entry.ended);
    (had_time && (is_response_lost || is_left_unhandled(leave, entry))).then_some(Check::LeaveFinishesWork)
}

fn is_left_unhandled(leave: &Leave, entry: &Entry) -> bool {
    entry.is_done() && entry.ended <= leave.ended && !entry.is_finished_by(leave.ended)
}

fn check_unhandled(ledger: &Ledger, leave: &Leave, findings: &mut Findings) {
    // The messages of a stopped worker were lost before the leave.
    let has_same_worker = ledger.faults.iter().all(|(fault, _)| *fault != Fault::StopWorker);
    let remained =
        |entry: &&Entry| is_left_unhandled(leave, entry) && (has_same_worker || entry.delivery.is_some());
    let min = incoming(ledger, leave).filter(remained).count();

    let may_have_remained = |entry: &&Entry| {
        // Untyped bytes also go to a replaced worker that has not stopped yet.
        let has_second_copy = entry.kind == Kind::Untyped && !has_same_worker;
        let is_finished = entry.is_finished_by(leave.ended.saturating_sub(TIMER_RESOLUTION));
        !entry.is_reported_unexecuted() && (has_second_copy || !is_finished)
    };
    // A message that the node sends to itself in the last instant of the leave can precede the report.
    let is_simultaneous = |entry: &&Entry| {
        entry.from == leave.process && entry.to == leave.process && entry.called == leave.ended
    };
    let candidates = incoming(ledger, leave).chain(ledger.entries.iter().filter(is_simultaneous));
    let max = candidates.filter(may_have_remained).count() + ledger.empty.sent;
    if !(min..=max).contains(&(leave.report.unhandled as usize)) {
        findings.fail(Check::Reports, || format!("{min} to {max} messages were unhandled: {leave:?}"));
    }
}

fn check_discarded(ledger: &Ledger, plan: &Plan, leave: &Leave, findings: &mut Findings) {
    let outgoing = || ledger.entries.iter().filter(|entry| entry.from == leave.process);
    let is_abandoned = |entry: &&Entry| {
        let was_in_queue = match entry.outcome {
            Some(Outcome::Never(Cause::Stopped)) => true,
            // A request may have left the queue, and be waiting for its response.
            Some(Outcome::Unknown(Cause::Stopped)) => !entry.kind.is_request(),
            _ => false,
        };
        was_in_queue && entry.to != leave.process && (leave.began..=leave.ended).contains(&entry.ended)
    };
    let min = outgoing().filter(is_abandoned).count();

    // The messages of the registry, and the requests for addresses, are not in the ledger.
    let unconfirmed = outgoing().filter(|entry| entry.called <= leave.ended && !entry.is_done()).count();
    let max = if plan.uses_services() || plan.uses_addresses() {
        usize::MAX
    } else {
        unconfirmed + ledger.empty.sent - ledger.empty.acknowledged
    };
    if !(min..=max).contains(&(leave.report.discarded as usize)) {
        findings.fail(Check::Reports, || format!("{min} to {max} messages were discarded: {leave:?}"));
    }
}
