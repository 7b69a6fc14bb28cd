//! The replication messages of version 0.1.2. That version does not support TTLs, and does not track which
//! members have a map open. The layout of these messages must not change.

use actix::Message;
use memberlist_protocol::sync::lww_map::{Digest, Page, Write};
use serde::{Deserialize, Serialize};

use crate::public_types::peer_message::{Lane, PeerMessage};

/// A broadcast of one node's writes to shared maps. This message is used to reach nodes that run version
/// 0.1.2. It is also used for maps that many members have open.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "()")]
pub(crate) struct Changes(pub(super) Vec<MapChanges>);

impl PeerMessage for Changes {
    const KIND: &'static str = "memberlist.writes/1";
}

#[derive(Serialize, Deserialize)]
pub(super) struct MapChanges {
    pub(super) name: String,
    /// The fingerprint of the map's key and value types on the writing node.
    pub(super) fingerprint: u32,
    pub(super) writes: Vec<Write>,
}

/// Requests one page of the writes that differ between two copies of a map: the requester's copy and the
/// responder's copy.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "Pulled")]
pub(crate) struct Pull {
    pub(super) name: String,
    /// The requester's key and value types, as an encoded `Schema`.
    pub(super) types: Vec<u8>,
    /// A summary of the requester's copy, from which the responder determines the writes that differ.
    pub(super) digest: Digest,
    /// The key after which the page starts, or `None` for the first page.
    pub(super) after: Option<Vec<u8>>,
}

impl PeerMessage for Pull {
    const KIND: &'static str = "memberlist.pull/1";
    const LANE: Lane = Lane::Bulk;
}

/// The response to a [`Pull`]. The `u32` in a variant is the fingerprint of the responder's key and value
/// types.
#[derive(Serialize, Deserialize)]
pub(crate) enum Pulled {
    Page(u32, Page),
    /// The responder does not have the map open, or is still opening it.
    Unknown,
    /// The two nodes have incompatible key or value types. The string describes the difference.
    OtherTypes(u32, String),
}

/// Asks a member to take over the sender's maps. Each map is identified by its name and its checksum.
///
/// The member compares each checksum with the checksum of its own copy, and pulls the maps that differ. The
/// response names the maps that the member now holds in full.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "Vec<String>")]
pub(crate) struct HandOver(pub(super) Vec<(String, u64)>);

impl PeerMessage for HandOver {
    const KIND: &'static str = "memberlist.hand-over/1";
}
