//! The replication messages of version 0.1.2, which does not track the members that have a map open and does
//! not support TTLs. The layout of these messages must not change.

use actix::Message;
use memberlist_protocol::sync::lww_map::{Digest, Page, Write};
use serde::{Deserialize, Serialize};

use crate::public_types::peer_message::{Lane, PeerMessage};

/// A broadcast of one node's writes to shared maps. Besides reaching nodes that run version 0.1.2, it is used
/// for maps that many members have open.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "()")]
pub(crate) struct Changes(pub(super) Vec<MapChanges>);

impl PeerMessage for Changes {
    const KIND: &'static str = "memberlist.writes/1";
}

#[derive(Serialize, Deserialize)]
pub(super) struct MapChanges {
    pub(super) name: String,
    /// The fingerprint of the writer's types.
    pub(super) fingerprint: u32,
    pub(super) writes: Vec<Write>,
}

/// Requests one page of the writes in which the responder's copy of a map differs from the requester's copy.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "Pulled")]
pub(crate) struct Pull {
    pub(super) name: String,
    /// The requester's types, as an encoded `Schema`.
    pub(super) types: Vec<u8>,
    pub(super) digest: Digest,
    pub(super) after: Option<Vec<u8>>,
}

impl PeerMessage for Pull {
    const KIND: &'static str = "memberlist.pull/1";
    const LANE: Lane = Lane::Bulk;
}

/// The response to a [`Pull`]. The `u32` is the fingerprint of the responder's types.
#[derive(Serialize, Deserialize)]
pub(crate) enum Pulled {
    Page(u32, Page),
    /// The node has no such map, or is still syncing it.
    Unknown,
    /// The types are incompatible, for the given reason.
    OtherTypes(u32, String),
}

/// Asks a member to take over the sender's maps, given as names with checksums. The member pulls each map
/// whose checksum differs from its own, and responds with the names of the maps that it then has in full.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "Vec<String>")]
pub(crate) struct HandOver(pub(super) Vec<(String, u64)>);

impl PeerMessage for HandOver {
    const KIND: &'static str = "memberlist.hand-over/1";
}
