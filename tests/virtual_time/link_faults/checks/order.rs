//! Checks that each actor has handled the messages of each sender in the order of sending.

use std::collections::BTreeMap;

use actix_memberlist::peer_messages::Lane;
use memberlist_tests::campaign::Findings;

use super::Check;
use crate::link_faults::ledger::Ledger;

pub fn check(ledger: &Ledger, findings: &mut Findings) {
    let mut last_of_type = BTreeMap::new();
    let mut last_of_task = BTreeMap::new();
    for entry in ledger.handled.iter().map(|number| &ledger.entries[*number]) {
        let actor = entry.delivery.map(|delivery| delivery.actor);

        // A `Recipient` gives its message a place before any wait for capacity, and a direct call only afterwards.
        let relay = entry.route.is_recipient().then_some(entry.task);
        if let Some(previous) =
            last_of_type.insert((entry.from, relay, entry.route, actor, entry.kind), entry)
            && previous.queued > entry.queued
        {
            findings.fail(Check::OrderWithinType, || format!("{previous:?} overtook {entry:?}"));
        }

        let explicit_lane = (entry.kind.lane(0) != Lane::Ordered).then_some(entry.kind);
        if let Some(previous) = last_of_task.insert((entry.task, actor, explicit_lane), entry)
            && previous.queued > entry.queued
        {
            findings.fail(Check::OrderAcrossTypes, || format!("{previous:?} overtook {entry:?}"));
        }
    }
}
