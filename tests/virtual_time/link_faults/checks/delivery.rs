//! Compares the results of calls, and the loss counters, with what the actors have handled.

use std::collections::BTreeMap;
use std::time::Duration;

use actix_memberlist::Cause;
use memberlist_tests::campaign::Findings;

use super::Check;
use super::timing::MAX_LATENCY;
use crate::link_faults::faults::Fault;
use crate::link_faults::ledger::{Entry, Ledger, Outcome};
use crate::link_faults::plan::Route;

pub fn check(ledger: &Ledger, findings: &mut Findings) {
    for entry in &ledger.entries {
        if let Some(why) = contradiction(ledger, entry) {
            findings.fail(Check::Outcome, || format!("{why}: {entry:?}"));
        }
    }

    // A `Recipient` does not report that its message could not be decoded.
    for process in 0..ledger.processes.len() {
        if ledger.dropped(process, "undecodable") > 0 {
            findings.fail(Check::Contents, || format!("process {process} could not decode a message"));
        }
    }

    let empty = &ledger.empty;
    if empty.received > empty.sent || (empty.received < empty.acknowledged && ledger.stopped.is_empty()) {
        findings.fail(Check::Outcome, || format!("{empty:?}"));
    }
}

fn contradiction(ledger: &Ledger, entry: &Entry) -> Option<&'static str> {
    let is_link_failure = match entry.outcome? {
        Outcome::Never(cause) | Outcome::Unknown(cause) => !matches!(cause, Cause::Busy | Cause::Expired),
        _ => false,
    };
    if is_link_failure && ledger.is_calm(Duration::ZERO..entry.ended, &[Fault::SlowWorker]) {
        return Some("failed without a fault");
    }

    let is_response_lost = entry.outcome == Some(Outcome::Unanswered)
        && entry.is_finished_by(entry.ended.saturating_sub(MAX_LATENCY))
        && ledger.is_calm(entry.called..entry.ended, &[Fault::SlowWorker]);
    if is_response_lost {
        return Some("handled in time, but not answered");
    }

    match entry.delivery {
        Some(delivery) if delivery.process != entry.to => Some("handled by the wrong process"),
        Some(_) if entry.is_reported_unexecuted() => Some("handled, but reported as not executed"),
        None if entry.is_done() && entry.kind.is_request() => Some("answered, but not handled"),
        None if entry.is_done() && !ledger.stopped.contains(&entry.to) => {
            Some("acknowledged, but not handled")
        }
        _ => None,
    }
}

/// Checks the losses that only a counter reports.
pub fn check_loss_counters(ledger: &Ledger, findings: &mut Findings) {
    let mut losses = BTreeMap::<_, u64>::new();
    for entry in &ledger.entries {
        let is_undelivered = entry.route == Route::PeerRecipient && entry.delivery.is_none();
        if is_undelivered && !ledger.stopped.contains(&entry.to) && ledger.processes[entry.from].is_running()
        {
            *losses.entry((entry.from, "undelivered")).or_default() += 1;
        }
    }

    for ((process, reason), lost) in losses {
        let counted = ledger.dropped(process, reason);
        if counted < lost {
            findings
                .fail(Check::Reports, || format!("process {process} counts {counted} of {lost} as {reason}"));
        }
    }
}
