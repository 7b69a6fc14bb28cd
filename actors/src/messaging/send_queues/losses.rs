//! Logs the messages that a link refuses or does not deliver. Such a loss is logged if it is due to a limit, or if the
//! sender does not learn of it.

use std::fmt::Display;

use memberlist_protocol::link::Carrier;
use memberlist_protocol::membership::NodeId;

use super::Link;
use super::message::{LostMessage, MessageKind};
use crate::context::delivery::{DeliveryReport, is_refusal};
use crate::metrics::DropReason;
use crate::public_types::{Cause, NotSent, SendError};
use crate::runtime::{Core, LogLine, Subject, log, logs};

/// Logs an undelivered message of `len` bytes.
pub(super) fn log_lost(
    core: &Core,
    link: &Link,
    (lost, len): (&LostMessage, usize),
    report: &DeliveryReport,
) {
    let to = &link.peer;
    let why = lost.why;
    match (lost.what, report) {
        (MessageKind::Tell(name), DeliveryReport::Log) => message(core, to, name.kind, &why),
        (MessageKind::Broadcast, _) if is_refusal(why) => match link.limits() {
            Some(limits) if why == NotSent::Never(Cause::TooLarge) => {
                let max = limits.over(Carrier::Bulk).max(limits.over(Carrier::Main));
                broadcast(core, to, &SendError::TooLarge { len, max });
            }
            _ => broadcast(core, to, &why),
        },
        (MessageKind::Broadcast, _) | (_, DeliveryReport::Unlogged(_)) => {}
        // A type mismatch has its own warning.
        _ if why == NotSent::Never(Cause::Undecodable) => {}
        (what, _) => match (limit(link, lost), report) {
            (Some(limit), _) => undelivered(core, to, what.handler().kind, &limit),
            (None, DeliveryReport::One(sent)) if sent.is_closed() => {
                undelivered(core, to, what.handler().kind, &why)
            }
            (None, _) => {}
        },
    }
}

/// Describes the limit that a message has met on a working link.
fn limit(link: &Link, lost: &LostMessage) -> Option<&'static str> {
    let NotSent::Never(cause) = lost.why else { return None };
    match cause {
        Cause::Busy if lost.was_paused => {
            Some("the handler has finished nothing for link_window, or its node is overloaded or leaving")
        }
        Cause::Expired if link.is_up(Carrier::Main) => {
            Some("the handler or the network is too slow for the request's timeout")
        }
        Cause::TooLarge => Some("it exceeds the peer's max_message_size"),
        _ => None,
    }
}

fn undelivered(core: &Core, to: &NodeId, kind: &'static str, why: &dyn Display) {
    let line = LogLine::MessageLost.of(Subject::Messages(kind, to.shared_name().clone()));
    log!(core, line, warn, kind, peer = %logs::node(to), why = %logs::text(why), "message was not delivered");
}

/// Counts and logs a call that has failed with `error`, if a limit is the cause.
#[cold]
pub(crate) fn report_refused(core: &Core, to: &NodeId, kind: &'static str, error: &SendError) {
    let limit = match error {
        SendError::Full => "peer_queue_depth, peer_queue_bytes or total_queue_bytes",
        SendError::TooLarge { .. } => "max_message_size, or max_ordered_size for the head of an upload",
        _ => return,
    };
    core.counters.drop(DropReason::NotQueued);
    let line = LogLine::NotQueued.of(Subject::Messages(kind, to.shared_name().clone()));
    log!(core, line, warn, kind, peer = %logs::node(to), limit, %error, "message was not queued");
}

/// Handles a broadcast that could not be queued for the member `to`. Counts the failure in the metrics, and
/// returns the delivery outcome that corresponds to `error`.
pub(crate) fn not_queued(core: &Core, to: &NodeId, error: &SendError) -> NotSent {
    core.counters.drop(DropReason::Undelivered);
    let why = NotSent::Never(match error {
        SendError::TooLarge { .. } => Cause::TooLarge,
        SendError::Gone => Cause::PeerDead,
        SendError::Leaving | SendError::Stopped => Cause::Stopped,
        _ => Cause::Busy,
    });
    if is_refusal(why) {
        broadcast(core, to, error);
    }
    why
}

/// Logs that a member has refused a broadcast.
fn broadcast(core: &Core, to: &NodeId, why: &dyn Display) {
    let who = Subject::Messages("broadcasts", to.shared_name().clone());
    let (member, why) = (logs::node(to), logs::text(why));
    log!(core, LogLine::BroadcastRefused.of(who), warn, %member, "broadcast not delivered to a member: {why}");
}

/// Logs the loss of a message that was sent through a peer's `Recipient`.
pub(crate) fn message(core: &Core, to: &NodeId, kind: &'static str, why: &dyn Display) {
    let who = Subject::Messages(kind, to.shared_name().clone());
    let (peer, why) = (logs::node(to), logs::text(why));
    log!(core, LogLine::RecipientLost.of(who), warn, kind, %peer, "message to a remote Recipient was lost: {why}");
}
