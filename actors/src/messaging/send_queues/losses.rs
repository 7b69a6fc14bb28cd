//! Logs the messages that a link refuses or does not deliver. Such a loss is logged if it is due to a limit, or if the
//! sender does not learn of it.

use std::fmt::Display;

use memberlist_protocol::link::Carrier;
use memberlist_protocol::membership::NodeId;

use super::Link;
use super::message::{LostMessage, MessageKind};
use crate::messaging::send_queues::delivery::{DeliveryReport, is_refusal};
use crate::metrics::DropReason;
use crate::public_types::{Cause, NotSent, SendError};
use crate::runtime::{Core, LogLine, Subject, log, logs};

/// Logs an undelivered message of `len` bytes.
pub(super) fn log_lost(core: &Core, link: &Link, lost: &LostMessage, len: usize, report: &DeliveryReport) {
    match (lost.kind, report) {
        (MessageKind::Broadcast, _) => log_lost_broadcast(core, link, lost.reason, len),
        (MessageKind::Tell(handler), DeliveryReport::Log) => {
            log_lost_via_recipient(core, &link.peer, handler.kind, describe_loss(link, lost));
        }
        (_, DeliveryReport::Unlogged(_)) => {}
        _ => log_lost_message(core, link, lost, report),
    }
}

/// Logs an undelivered broadcast of `len` bytes, if the peer has refused it.
fn log_lost_broadcast(core: &Core, link: &Link, reason: NotSent, len: usize) {
    if !is_refusal(reason) {
        return;
    }
    match link.limits() {
        Some(limits) if reason == NotSent::Never(Cause::TooLarge) => {
            let max = limits.over(Carrier::Bulk).max(limits.over(Carrier::Main));
            log_refused_broadcast(core, &link.peer, &SendError::TooLarge { len, max });
        }
        _ => log_refused_broadcast(core, &link.peer, &reason),
    }
}

/// Logs an undelivered message or request, if a limit is the cause or if the sender no longer waits for the outcome.
fn log_lost_message(core: &Core, link: &Link, lost: &LostMessage, report: &DeliveryReport) {
    // A type mismatch has its own warning.
    if lost.reason == NotSent::Never(Cause::Undecodable) {
        return;
    }

    let is_due_to_limit = match lost.reason {
        NotSent::Never(Cause::Busy) => link.is_stuck(lost.kind.handler()),
        NotSent::Never(Cause::Expired) => link.is_up(Carrier::Main),
        reason => reason == NotSent::Never(Cause::TooLarge),
    };
    let is_unobserved = matches!(report, DeliveryReport::One(outcome_sender) if outcome_sender.is_closed());
    if is_due_to_limit || is_unobserved {
        log_undelivered(core, &link.peer, lost.kind.handler().kind, describe_loss(link, lost));
    }
}

/// Describes the reason for a loss, which the link may know more exactly than its [`Cause`] can say.
fn describe_loss<'a>(link: &Link, lost: &'a LostMessage) -> &'a dyn Display {
    let NotSent::Never(cause) = lost.reason else { return &lost.reason };
    let handler = lost.kind.handler();
    match cause {
        Cause::Busy if link.is_stuck(handler) => &"the handler has finished nothing for link_window",
        Cause::Busy => &"the peer is leaving, or its handler's queue is full",
        Cause::NoHandler if handler.number > 0 => &"the actor's address or registration has ended",
        Cause::Expired => &"the handler or the network is too slow for the request's timeout",
        Cause::TooLarge => &"it exceeds the peer's max_message_size",
        _ => &lost.reason,
    }
}

fn log_undelivered(core: &Core, peer: &NodeId, kind: &'static str, reason: &dyn Display) {
    let subject = Subject::Messages(kind, peer.shared_name().clone());
    let line = LogLine::MessageLost.of(subject);
    log!(core, line, warn, kind, peer = %logs::node(peer), why = %logs::text(reason), "message was not delivered");
}

/// Counts and logs a call that has failed with `error`, if a limit is the cause.
#[cold]
pub(crate) fn report_refused(core: &Core, peer: &NodeId, kind: &'static str, error: &SendError) {
    if exceeded_limit(error).is_some() {
        report_not_queued(core, peer, kind, error);
    }
}

/// Counts and logs a failed call whose result the application may never look at. It covers the errors that
/// [`report_refused`] leaves to the caller.
#[cold]
pub(crate) fn report_unchecked(core: &Core, peer: &NodeId, kind: &'static str, error: &SendError) {
    if exceeded_limit(error).is_none() {
        report_not_queued(core, peer, kind, error);
    }
}

/// Counts and logs a failed broadcast whose result the application may never look at.
#[cold]
pub(crate) fn report_unchecked_broadcast(core: &Core, kind: &'static str, error: &SendError) {
    core.counters.count_drop(DropReason::NotQueued);

    let line = LogLine::NotQueued.of(Subject::Kind(kind));
    log!(core, line, warn, kind, error = %logs::text(error), "broadcast was not queued");
}

/// Returns the settings that may have caused `error`, or `None` if the cause is not a limit.
fn exceeded_limit(error: &SendError) -> Option<&'static str> {
    match error {
        SendError::Full => Some("peer_queue_depth, peer_queue_bytes or total_queue_bytes"),
        SendError::TooLarge { .. } => Some("max_message_size, or max_ordered_size for the head of an upload"),
        _ => None,
    }
}

fn report_not_queued(core: &Core, peer: &NodeId, kind: &'static str, error: &SendError) {
    core.counters.count_drop(DropReason::NotQueued);

    let subject = Subject::Messages(kind, peer.shared_name().clone());
    let line = LogLine::NotQueued.of(subject);
    let limit = exceeded_limit(error);
    log!(core, line, warn, kind, peer = %logs::node(peer), limit, error = %logs::text(error), "message was not queued");
}

/// Handles a broadcast that could not be queued for `member`. Counts the failure in the metrics, and
/// returns the delivery outcome that corresponds to `error`.
pub(crate) fn not_queued(core: &Core, member: &NodeId, error: &SendError) -> NotSent {
    core.counters.count_drop(DropReason::Undelivered);

    let cause = match error {
        SendError::TooLarge { .. } => Cause::TooLarge,
        SendError::Gone => Cause::PeerDead,
        SendError::Leaving | SendError::Stopped => Cause::Stopped,
        _ => Cause::Busy,
    };
    let outcome = NotSent::Never(cause);
    if is_refusal(outcome) {
        log_refused_broadcast(core, member, error);
    }
    outcome
}

fn log_refused_broadcast(core: &Core, member: &NodeId, reason: &dyn Display) {
    let subject = Subject::Messages("broadcasts", member.shared_name().clone());
    let line = LogLine::BroadcastRefused.of(subject);
    let reason = logs::text(reason);
    log!(core, line, warn, member = %logs::node(member), "broadcast not delivered to a member: {reason}");
}

/// Logs the loss of a message that was sent through a peer's `Recipient`, which cannot return an error.
pub(crate) fn log_lost_via_recipient(core: &Core, peer: &NodeId, kind: &'static str, reason: &dyn Display) {
    let subject = Subject::Messages(kind, peer.shared_name().clone());
    let line = LogLine::RecipientLost.of(subject);
    let reason = logs::text(reason);
    log!(core, line, warn, kind, peer = %logs::node(peer), "message to a remote Recipient was lost: {reason}");
}

/// Logs that more than a whole queue of messages waits in the overflow.
pub(super) fn log_backlog(core: &Core, peer: &NodeId, kind: &'static str, bytes: usize) {
    let line = LogLine::Backlog.of(Subject::Messages(kind, peer.shared_name().clone()));
    let warning = "messages pile up in memory, because they are sent faster than their actor handles them; use send_wait";
    log!(core, line, warn, kind, peer = %logs::node(peer), bytes, "{warning}");
}
