//! The properties that the ledger of a finished run must have.

use memberlist_tests::campaign::Findings;

use super::ledger::Ledger;
use super::plan::Plan;

mod delivery;
mod leaves;
mod order;
mod timing;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Check {
    AtMostOnce,
    /// Each message and each response arrives with exactly the bytes that were sent.
    Contents,
    /// The result of each call agrees with what the actor has handled.
    Outcome,
    OrderWithinType,
    /// The messages of a task keep their order, whatever their types, their sizes and the calls that send them.
    OrderAcrossTypes,
    /// Each call ends by its deadline, and no handler starts later.
    Deadline,
    /// The senders that wait for one handler are served in the order of their calls.
    Fairness,
    /// No sender waits for long while the network and the actors are fast.
    Progress,
    /// A fast actor responds promptly, even beside slow actors or after a middlebox has forgotten the connection.
    Latency,
    /// The same for requests on the bulk connection.
    BulkLatency,
    LeaveFinishesWork,
    LeaveRefusesWork,
    FindAvoidsLeavingNodes,
    /// `LeaveReport` and the loss counters agree with the ledger.
    Reports,
    QueueLimits,
    /// After the faults, all calls end, all queues empty, and all paths work.
    Recovery,
}

pub fn audit(ledger: &mut Ledger, plan: &Plan, recovery: Result<(), String>) -> Findings {
    let mut findings = std::mem::take(&mut ledger.findings);
    for outcome in ledger.entries.iter().filter_map(|entry| entry.outcome) {
        findings.count(format_args!("{outcome:?}"), 1);
    }

    // Without a recovery, a message that seems lost may still be queued.
    match recovery {
        Ok(()) => delivery::check_loss_counters(ledger, &mut findings),
        Err(why) => findings.fail(Check::Recovery, || why),
    }
    delivery::check(ledger, &mut findings);
    order::check(ledger, &mut findings);
    timing::check(ledger, plan, &mut findings);
    leaves::check(ledger, plan, &mut findings);
    findings
}
