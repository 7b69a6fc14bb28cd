//! Checks that each actor has handled the messages of each sender in the order of sending.

use std::collections::BTreeMap;
use std::time::Duration;

use actix_memberlist::Lane;
use memberlist_tests::ms;

use super::{Check, Findings};
use crate::link_faults::faults::Fault;
use crate::link_faults::ledger::{Entry, HandlerKey, Ledger, Outcome};
use crate::link_faults::messages::{Kind, WINDOW_BYTES};
use crate::link_faults::recovery::RECONNECT_TIMEOUT;

/// Maximum number of unfinished messages of one type at an actor.
const WINDOW: usize = 64;

/// Number of queued messages at which a type is paused.
const PAUSE_DEPTH: usize = 1024;

/// The longest time for which an expired request keeps its slot, because one slot is freed every 100 ms.
const RELEASE_TIME: Duration = ms(100 * WINDOW as u64);

/// The longest time until a sender learns that a pause has ended, on a healthy network.
const RESUME_TIME: Duration = ms(200);

pub fn check(ledger: &Ledger, findings: &mut Findings) {
    let mut by_handler = BTreeMap::<HandlerKey, Vec<&Entry>>::new();
    for entry in ledger.entries.iter().filter(|entry| entry.outcome != Some(Outcome::Rejected)) {
        by_handler.entry(entry.handler()).or_default().push(entry);
    }

    let mut last_of_type = BTreeMap::new();
    // For each task and actor, the messages that were sent later than all that were handled before them.
    let mut frontiers = BTreeMap::<_, Vec<&Entry>>::new();
    for entry in ledger.handled.iter().map(|number| &ledger.entries[*number]) {
        let actor = entry.delivery.map(|delivery| delivery.actor);
        let lane = entry.kind.lane(entry.size);

        // The tasks of one process share a queue, unless each task has its own `Recipient`.
        let relay = entry.route.is_recipient().then_some(entry.task);
        let stream = (entry.from, relay, entry.route, actor, entry.kind, lane as u8);
        if let Some(previous) = last_of_type.insert(stream, entry)
            && previous.queued > entry.queued
        {
            findings.fail(Check::OrderWithinType, || format!("{previous:?} overtook {entry:?}"));
        }

        if lane != Lane::Ordered || entry.kind == Kind::Untyped {
            continue;
        }
        let frontier = frontiers.entry((entry.task, actor)).or_default();
        let Some(later) = frontier.get(frontier.partition_point(|other| other.queued < entry.queued)) else {
            frontier.push(entry);
            continue;
        };
        let of_type = by_handler.get(&entry.handler()).map_or(&[][..], Vec::as_slice);
        if !may_have_been_at_limit(ledger, of_type, entry, later) {
            findings.fail(Check::OrderAcrossTypes, || format!("{later:?} overtook {entry:?}"));
        }
    }
}

/// Returns whether the type of `overtaken` can have been at its limit before `later` was handled.
///
/// An application cannot observe the window, so this counts every message that can have been in it.
fn may_have_been_at_limit(ledger: &Ledger, of_type: &[&Entry], overtaken: &Entry, later: &Entry) -> bool {
    let sent = overtaken.queued.map_or(overtaken.called, |(_, time)| time);
    let until = later.delivery.map_or(sent, |delivery| delivery.started);
    let candidates = &of_type[..of_type.partition_point(|entry| entry.called <= until)];
    let is_behind = |entry: &Entry| {
        entry.task == overtaken.task
            && entry.queued > overtaken.queued
            && entry.kind.lane(entry.size) == Lane::Ordered
    };

    let exceeds = |since: Duration, max_count: usize| {
        let unfinished =
            candidates.iter().rev().filter(|entry| released(entry) >= Some(since) && !is_behind(entry));
        let mut bytes = 0;
        unfinished.enumerate().any(|(count, entry)| {
            bytes += entry.kind.encoded_size(entry.size);
            count >= max_count || bytes >= WINDOW_BYTES
        })
    };

    let is_healthy = ledger.is_calm(sent..until, &[Fault::SlowWorker]);
    let resume_time = if is_healthy { RESUME_TIME } else { RECONNECT_TIMEOUT };
    exceeds(sent, WINDOW) || exceeds(sent.saturating_sub(resume_time), PAUSE_DEPTH / 2)
}

/// Returns the latest time at which a message can have occupied a slot.
fn released(entry: &Entry) -> Option<Duration> {
    let finished = entry.delivery.map(|delivery| delivery.finished);
    if !entry.kind.is_request() || entry.is_done() || entry.is_reported_unexecuted() {
        return finished;
    }
    let expired = entry.deadline.unwrap_or(entry.ended);
    finished.max(Some(expired.saturating_add(RELEASE_TIME)))
}
