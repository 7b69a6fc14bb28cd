//! Checks that each actor has handled the messages of each sender in the order of sending.

use std::collections::BTreeMap;
use std::time::Duration;

use actix_memberlist::Config;
use actix_memberlist::peer_messages::Lane;
use memberlist_tests::campaign::Findings;
use memberlist_tests::ms;

use super::Check;
use crate::link_faults::faults::Fault;
use crate::link_faults::ledger::{Entry, HandlerKey, Ledger, Outcome};
use crate::link_faults::messages::{GUARANTEED_BYTES, Kind};
use crate::link_faults::plan::Route;
use crate::link_faults::recovery::RECONNECT_TIMEOUT;

/// Number of unfinished one-way messages at which a type is paused. No load has enough requests for a pause.
const PAUSE_DEPTH: usize = 1024;

pub fn check(ledger: &Ledger, config: &Config, findings: &mut Findings) {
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
        let is_large_request = entry.kind.is_request() && lane == Lane::Bulk;
        let stream = (entry.from, relay, entry.route, actor, entry.kind, is_large_request);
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
        if !may_have_been_paused(ledger, config, of_type, entry, later)
            && !may_have_followed_large(ledger, of_type, entry)
            && !may_have_waited(ledger, config, entry, later)
        {
            findings.fail(Check::OrderAcrossTypes, || format!("{later:?} overtook {entry:?}"));
        }
    }
}

/// Returns whether the type of `overtaken` can have been paused before `later` was handled.
///
/// An application cannot observe a handler's load, so this counts every message that can have been part of it.
fn may_have_been_paused(
    ledger: &Ledger,
    config: &Config,
    of_type: &[&Entry],
    overtaken: &Entry,
    later: &Entry,
) -> bool {
    let sent = overtaken.queued.map_or(overtaken.called, |(_, time)| time);
    let until = later.delivery.map_or(sent, |delivery| delivery.started);
    let candidates = &of_type[..of_type.partition_point(|entry| entry.called <= until)];
    let is_behind = |entry: &Entry| {
        entry.task == overtaken.task
            && entry.queued > overtaken.queued
            && entry.kind.lane(entry.size) == Lane::Ordered
    };

    let since = sent.saturating_sub(feedback_delay(ledger, sent));
    let unfinished =
        candidates.iter().rev().filter(|entry| released(entry) >= Some(since) && !is_behind(entry));

    // A pause lasts until half is free. With a small budget, another handler can leave only the guaranteed bytes.
    let max_count = if overtaken.kind.is_request() { usize::MAX } else { PAUSE_DEPTH / 2 };
    let pause_bytes = GUARANTEED_BYTES + config.total_queue_bytes / 8;
    reaches_limit(unfinished.copied(), max_count, pause_bytes / 2)
}

/// Returns whether `overtaken` can have waited for the acknowledgement of a large one-way message of its type.
fn may_have_followed_large(ledger: &Ledger, of_type: &[&Entry], overtaken: &Entry) -> bool {
    let sent = overtaken.queued.map_or(overtaken.called, |(_, time)| time);
    let since = sent.saturating_sub(feedback_delay(ledger, sent));
    let is_ahead = |entry: &Entry| match entry.outcome {
        _ if entry.from != overtaken.from || entry.kind.lane(entry.size) != Lane::Bulk => false,
        // A `Recipient` reports no acknowledgement, and queues its messages later than they were sent.
        Some(Outcome::Unreported) => entry.delivery.is_none_or(|delivery| delivery.started >= since),
        _ => entry.ended >= sent,
    };

    let until = overtaken.delivery.map_or(sent, |delivery| delivery.started);
    !overtaken.kind.is_request() && of_type.iter().any(|entry| entry.called <= until && is_ahead(entry))
}

/// Returns whether the `Recipient` of a name can have reached the limit of pending requests before `later` was handled.
fn may_have_waited(ledger: &Ledger, config: &Config, overtaken: &Entry, later: &Entry) -> bool {
    if overtaken.route != Route::NameRecipient || !overtaken.kind.is_request() {
        return false;
    }
    let since = overtaken.called.saturating_sub(feedback_delay(ledger, overtaken.called));
    let until = later.delivery.map_or(later.called, |delivery| delivery.started);
    let candidates = &ledger.entries[..ledger.entries.partition_point(|entry| entry.called <= until)];
    let may_be_queued = |entry: &&Entry| match entry.outcome {
        _ if entry.from != overtaken.from || !entry.kind.is_request() => false,
        Some(Outcome::Rejected) => false,
        Some(Outcome::Unreported | Outcome::Unanswered) => {
            entry.ended >= since || !entry.is_finished_by(since)
        }
        _ => entry.ended >= since,
    };

    // A sender that waits fills only half of a queue.
    candidates.iter().filter(may_be_queued).count() >= config.peer_queue_depth / 2
}

/// Returns whether the messages reach either limit. The overtaken message does not count towards `max_count`.
fn reaches_limit<'a>(messages: impl Iterator<Item = &'a Entry>, max_count: usize, max_bytes: usize) -> bool {
    let mut bytes = 0;
    messages.enumerate().any(|(count, entry)| {
        bytes += entry.kind.encoded_size(entry.size);
        count >= max_count || bytes >= max_bytes
    })
}

/// Returns the longest time until a sender receives an acknowledgement or the end of a pause.
fn feedback_delay(ledger: &Ledger, time: Duration) -> Duration {
    if ledger.is_calm(time..time, &[Fault::SlowWorker]) { ms(200) } else { RECONNECT_TIMEOUT }
}

/// Returns the latest time at which a message can have been unfinished.
fn released(entry: &Entry) -> Option<Duration> {
    let finished = entry.delivery.map(|delivery| delivery.finished);
    if !entry.kind.is_request() || entry.is_done() || entry.is_reported_unexecuted() {
        return finished;
    }
    let expired = entry.deadline.unwrap_or(entry.ended);
    finished.max(Some(expired))
}
