//! Messages for relayed broadcasts. As in Plumtree, nodes push payloads eagerly, push IDs lazily, and request
//! the broadcasts that they are missing.

use crate::gossip::ring::Segment;
use crate::membership::NodeId;
use crate::wire::message::UserBroadcast;

/// The ID of a broadcast: its origin and sequence number.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BroadcastId {
    /// The originating node.
    pub origin: NodeId,
    /// The broadcast's sequence number at the originating node.
    pub number: u64,
}

impl BroadcastId {
    /// Returns the ID of `broadcast`.
    pub fn of(broadcast: &UserBroadcast) -> Self {
        Self { origin: broadcast.origin.clone(), number: broadcast.id }
    }
}

/// A message of the broadcast relay protocol.
#[derive(Clone, Debug, PartialEq)]
pub enum RelayMessage {
    /// A broadcast for the receiver to forward.
    Relay(Relay),
    /// The IDs of broadcasts that the sender has (IHAVE).
    IHave(BroadcastIds),
    /// A request for broadcasts that the sender is missing (GRAFT).
    Graft(BroadcastIds),
}

/// A broadcast, together with the members to which the receiver must forward it. All members are arranged in
/// a ring, and the forwarding targets are a contiguous segment of that ring.
#[derive(Clone, Debug, PartialEq)]
pub struct Relay {
    /// The sequence number that the receiver's [`Ack`](crate::wire::message::Ack) echoes, or 0 if no ack is
    /// needed.
    pub seq: u32,
    /// The members to which the receiver must forward the broadcast.
    pub segment: Segment,
    /// The broadcast.
    pub broadcast: UserBroadcast,
}

/// A list of broadcast IDs.
#[derive(Clone, Debug, PartialEq)]
pub struct BroadcastIds {
    /// The sender.
    pub from: NodeId,
    /// The IDs, at most [`BroadcastIds::MAX`].
    pub ids: Vec<BroadcastId>,
}

impl BroadcastIds {
    /// Maximum number of IDs in one message.
    pub const MAX: usize = 512;
}
