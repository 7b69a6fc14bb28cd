//! The messages between the replicators of two nodes.
//!
//! The [`Cutoffs`] of an evicting copy are the times before which it has dropped entries.
//!
//! Each request identifies its sender, because replication must also work for a member whose address cannot
//! be verified.

use actix::Message;
use actix_memberlist_derive::PeerMessage;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::sync::lww_map::eviction::Cutoffs;
use memberlist_protocol::sync::lww_map::{Digest, Page, Write};
use serde::{Deserialize, Serialize};

use super::history::{Gap, History};
use crate::public_types::MissingReason;

/// A [`NodeId`] on the wire.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Instance {
    name: String,
    run: u64,
}

impl From<&NodeId> for Instance {
    fn from(id: &NodeId) -> Self {
        Self { name: id.name().to_owned(), run: id.run() }
    }
}

impl Instance {
    pub(super) fn id(&self) -> NodeId {
        NodeId::new(self.name.as_str(), self.run)
    }
}

/// A node's description of its copy of a map. Durations are in microseconds, and timestamps are microseconds
/// since 1970.
#[derive(Serialize, Deserialize)]
pub(super) struct Profile {
    /// The id of the copy. It changes when the node closes and reopens the map.
    pub(super) opening: u64,
    /// The map's key and value types, as an encoded `Description`.
    pub(super) types: Vec<u8>,
    /// A hash of `types`.
    pub(super) fingerprint: u32,
    pub(super) ttl: Option<u64>,
    /// The node's maximum message size, in bytes.
    pub(super) max_message: u64,
    /// The node's wall-clock time.
    pub(super) clock: u64,
    /// The expiry cutoff. The copy has dropped all writes with an earlier timestamp.
    pub(super) expired_before: u64,
    pub(super) history: History,
    /// Whether the node has finished opening the map.
    pub(super) is_open: bool,
    /// Whether the copy has all entries. A flush on the receiver waits for the copy only if this is true, and the
    /// sender greets the receiver again when the value changes.
    pub(super) is_synced: bool,
}

/// Notifies a member that the sender has the map open. The response is `None` if the member does not have the
/// map open.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Option<Greeting>")]
#[peer_message(library, kind = "memberlist.map.greet/1", lane = Bulk)]
pub(crate) struct Greet {
    pub(super) name: String,
    pub(super) from: Instance,
    pub(super) profile: Profile,
    /// Whether the response should list the other holders.
    pub(super) wants_holders: bool,
}

/// The response to [`Greet`].
#[derive(Serialize, Deserialize)]
pub(crate) struct Greeting {
    pub(super) profile: Profile,
    /// The checksum of the responder's copy of the map. It covers only writes that have not expired on
    /// either node.
    pub(super) checksum: u64,
    pub(super) holders: Vec<Instance>,
}

/// A broadcast that announces that the sender has opened a map. It is used when the cluster is too large to
/// send `Greet` to every member.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(library, kind = "memberlist.map.announce/1")]
pub(crate) struct Announce {
    pub(super) name: String,
    /// The id of the sender's copy, as in [`Profile::opening`].
    pub(super) opening: u64,
}

/// Requests one page of the writes that differ between two copies of a map: the requester's copy and the
/// responder's copy.
///
/// The responder has previously described its copy in the `Profile` of its `Greeting`. If the copy no longer
/// matches that description, the response is `None`.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Option<Fetched>")]
#[peer_message(library, kind = "memberlist.map.fetch/1", lane = Bulk)]
pub(crate) struct Fetch {
    pub(super) name: String,
    /// The id of the responder's copy of the map, as reported in `Profile::opening`.
    pub(super) opening: u64,
    /// Writes with a timestamp earlier than this time are omitted from the response.
    pub(super) since: u64,
    /// The period during which the responder's copy of the map was offline (`History::gap`). The requester
    /// learned this period from the responder.
    pub(super) gap: Option<Gap>,
    /// A summary of the requester's copy, from which the responder determines the writes that differ.
    pub(super) digest: Digest,
    /// The key after which the page starts, or `None` for the first page.
    pub(super) after: Option<Vec<u8>>,
    /// The requester's maximum message size, in bytes.
    pub(super) max_message: u64,
}

/// The response to [`Fetch`] and [`FetchKept`].
#[derive(Serialize, Deserialize)]
pub(crate) struct Fetched {
    pub(super) page: Page,
    /// The number of writes that were omitted because they exceed the requester's `max_message`.
    pub(super) oversized: u16,
}

/// A batch of the sender's writes.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Receipt")]
#[peer_message(library, kind = "memberlist.map.push/1")]
pub(crate) struct Push {
    pub(super) name: String,
    pub(super) from: Instance,
    pub(super) fingerprint: u32,
    pub(super) writes: Vec<Write>,
}

/// A broadcast of the sender's writes to the maps that have too many holders for a [`Push`] to each.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(library, kind = "memberlist.writes/1")]
pub(crate) struct Changes(pub(super) Vec<MapChanges>);

#[derive(Serialize, Deserialize)]
pub(super) struct MapChanges {
    pub(super) name: String,
    /// The fingerprint of the map's key and value types on the writing node.
    pub(super) fingerprint: u32,
    pub(super) writes: Vec<Write>,
}

/// Asks a peer to fetch every write that it lacks from the sender's copy of the map.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Receipt")]
#[peer_message(library, kind = "memberlist.map.confirm/1")]
pub(crate) struct Confirm {
    pub(super) name: String,
    pub(super) from: Instance,
}

/// Asks which writes the responder's copy of the map accepts. The response is `None` unless the member has a
/// synced copy.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Option<Limits>")]
#[peer_message(library, kind = "memberlist.map.limits/1")]
pub(crate) struct GetLimits {
    pub(super) name: String,
}

/// The response to [`GetLimits`].
#[derive(Serialize, Deserialize)]
pub(crate) struct Limits {
    /// The size in bytes up to which the copy accepts writes from peers.
    pub(super) max_bytes: u64,
    pub(super) max_message: u64,
    pub(super) clock: u64,
}

/// How much a copy of an evicting map keeps.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Capacity {
    /// The memory budget, in bytes.
    pub(super) budget: u64,
    pub(super) cutoffs: Cutoffs,
}

/// Compares two copies of an evicting map, after a greeting. The response is `None` unless the member has an
/// evicting copy.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Option<Compared>")]
#[peer_message(library, kind = "memberlist.map.compare/1", lane = Bulk)]
pub(crate) struct Compare {
    pub(super) name: String,
    pub(super) from: Instance,
    /// Writes with an earlier timestamp are left out.
    pub(super) since: u64,
    pub(super) capacity: Capacity,
}

/// The response to [`Compare`].
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Compared {
    pub(super) capacity: Capacity,
    /// The higher cutoffs of the two copies.
    pub(super) cutoffs: Cutoffs,
    /// The checksum of the responder's writes after `cutoffs`.
    pub(super) checksum: u64,
}

/// A [`Fetch`] that also omits the writes before the cutoffs.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Option<Fetched>")]
#[peer_message(library, kind = "memberlist.map.fetch_kept/1", lane = Bulk)]
pub(crate) struct FetchKept(pub(super) Fetch, pub(super) Cutoffs);

/// Asks for the latest writes to a few keys that the sender may have evicted. The response is `None` unless the
/// member has a synced copy.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Option<Vec<Write>>")]
#[peer_message(library, kind = "memberlist.map.look_up/1")]
pub(crate) struct LookUp {
    pub(super) name: String,
    pub(super) keys: Vec<Vec<u8>>,
}

/// The response to [`Push`] and [`Confirm`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Receipt {
    /// The responder has merged the writes: the batch in the `Push`, or all of the sender's writes in the
    /// case of `Confirm`.
    Merged,
    /// The responder has all of the sender's writes. However, the responder is leaving the cluster or closing
    /// the map, so the writes may still be lost.
    MergedButLeaving,
    Refused(MissingReason),
    NotOpen,
}

/// The name and the checksum of each open map, which nodes exchange in every push/pull.
pub(crate) type Checksums = Vec<(String, u64)>;
