//! Counts and logs failed messages and type mismatches.

use std::time::Duration;

use crate::messaging::send_queues::losses;
use crate::messaging::{handlers, responses};
use crate::metrics::DropReason;
use crate::{Cluster, MessageType, NodeId, Peer, PeerMessage, SendError, Sender};

pub use crate::messaging::type_mismatches::{Direction, TypeMismatch};
pub use crate::runtime::logs::LogCause;
pub use crate::runtime::logs::limiter::LogLimiter;

/// Counts and logs a result that could not be sent to its `caller`.
pub fn report_lost_response(caller: &Peer, reason: &str) {
    responses::report_lost(&caller.node.core, caller.id(), reason);
}

/// Counts and logs a request to `peer` that has finally failed with `error`, if a limit is the cause.
pub fn report_refused(cluster: &Cluster, peer: &NodeId, kind: &'static str, error: &SendError) {
    losses::report_refused(&cluster.node().core, peer, kind, error);
}

/// Counts a message that a `Recipient` has dropped before it reached a link.
pub fn count_undelivered(cluster: &Cluster) {
    cluster.node().core.counters.count_drop(DropReason::Undelivered);
}

/// Records and logs that `peer` could not decode an `M` that this node has sent inside an envelope.
pub fn report_undecodable<M: PeerMessage>(peer: &Peer) {
    peer.node.links.mismatches.report_undecodable(
        &peer.node.core,
        peer.id(),
        M::KIND,
        std::any::type_name::<M>(),
    );
}

/// Counts and logs that the `bytes`, which `from` has sent in pieces, are not a valid `M`.
pub fn report_unreadable<M: PeerMessage>(cluster: &Cluster, from: &NodeId, bytes: &[u8]) {
    let sender = Sender::Member(from.clone());
    handlers::report_unreadable::<M>(&cluster.node().core, &MessageType::of::<M>(), &sender, bytes);
}

/// Records that a request has failed because the keyed actors on `peer` do not handle its `kind`.
pub fn report_unhandled(cluster: &Cluster, peer: &NodeId, kind: &'static str) {
    let mismatches = &cluster.node().messaging.links.mismatches;
    let difference = "the keyed actors have no handler for this KIND";
    mismatches.note_difference(peer, kind, Direction::Outgoing, difference);
    mismatches.note_refusal(peer, kind, Direction::Outgoing);
}

/// Returns the type mismatches with live members that have made a message fail less than `window` ago.
pub fn type_mismatches(cluster: &Cluster, window: Duration) -> Vec<TypeMismatch> {
    let core = &cluster.node().core;
    let mut recent = cluster.node().messaging.links.mismatches.recent(window);
    recent.retain(|mismatch| core.live_member(&mismatch.peer).is_some());
    recent
}
