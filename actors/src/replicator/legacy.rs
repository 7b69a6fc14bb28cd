//! The messages of version 0.1.2, which has neither holders nor TTLs. Their layout must not change.

use actix::Message;
use memberlist_protocol::sync::lww_map::{Digest, Page, Write};
use serde::{Deserialize, Serialize};

use crate::public_types::peer_message::{Lane, PeerMessage};

/// A broadcast of one node's writes. It is also used for maps with many holders.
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

/// Requests one page of the writes that differ.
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

/// Asks a member to pull each named map whose checksum differs. The response lists the maps for which the
/// member then has all writes.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "Vec<String>")]
pub(crate) struct HandOver(pub(super) Vec<(String, u64)>);

impl PeerMessage for HandOver {
    const KIND: &'static str = "memberlist.hand-over/1";
}
