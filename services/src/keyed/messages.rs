//! The messages between callers and hosts of keyed actors. All messages except [`Answer`] are addressed to a
//! host number.

use std::collections::BTreeMap;
use std::sync::Arc;

use actix::{Message, MessageResponse};
use actix_memberlist::{Lane, PeerMessage, from_bytes, to_bytes};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::placement::{HostId, Slot};

/// A request for the actor of a key. It has the same KIND as the application's message.
#[derive(Serialize, Deserialize)]
pub(super) struct Deliver<M> {
    pub(super) key: Arc<str>,
    /// The ID that matches an [`Answer`] to this request.
    pub(super) ticket: u64,
    pub(super) body: Bytes,
    /// Always `None`. The field puts `M` into the schema, so that links check the type of `body` against the
    /// handler's type.
    pub(super) of: Option<M>,
}

impl<M: PeerMessage> Message for Deliver<M> {
    type Result = Reply<M::Result>;
}

impl<M: PeerMessage> PeerMessage for Deliver<M> {
    const KIND: &'static str = M::KIND;
    const LANE: Lane = M::LANE;
    const IS_ENVELOPE: bool = true;
}

/// The response to [`Deliver`].
#[derive(Serialize, Deserialize)]
pub(super) struct Reply<R> {
    /// `None` if an [`Answer`] follows.
    pub(super) outcome: Option<Outcome>,
    /// Always `None`, as in [`Deliver`].
    pub(super) of: Option<R>,
}

/// The outcome of a request, sent separately if the [`Reply`] did not include it.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "services.answer/1")]
pub(super) struct Answer {
    pub(super) ticket: u64,
    pub(super) outcome: Outcome,
}

/// The outcome of a request on a host.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Outcome {
    /// The actor's encoded result.
    Done(Bytes),
    /// The actor began the request, but ended without a result.
    Interrupted,
    /// The result cannot be sent, for the given reason.
    Unsendable(String),
    /// No actor began the request.
    Refused(Refusal),
}

/// The reason why a host did not pass a request to an actor.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Refusal {
    /// The slot belongs to another host, or has no owner.
    Elsewhere(Option<HostId>),
    /// The slot is waiting for its previous owners.
    Moving,
    NoLease(String),
    OutOfTouch,
    Busy,
    Starting,
    Start(String),
    Undecodable,
}

/// A request from the new owner of some slots to a possible previous owner, to release them.
#[derive(Clone, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Releases")]
#[peer_message(kind = "services.release/1")]
pub(super) struct Release {
    pub(super) from: HostId,
    /// The register number under which the sender owns the slots, or 0 in best-effort placement.
    pub(super) number: u64,
    pub(super) slots: Vec<Slot>,
    /// The maximum total size of the states in the response, in bytes.
    #[serde(rename = "room")]
    pub(super) max_bytes: usize,
}

/// The requested slots in which no actor is running. A [`HostUpdate`] announces when more slots can be
/// released.
#[derive(Default, MessageResponse, Serialize, Deserialize)]
pub(super) struct Releases(pub(super) Vec<Released>);

/// A [`Release`] whose response includes the schemas of the states. Version 0.1.2 has no handler for it.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "TypedReleases")]
#[peer_message(kind = "services.release/2")]
pub(super) struct TypedRelease(pub(super) Release);

#[derive(MessageResponse, Serialize, Deserialize)]
pub(super) struct TypedReleases {
    releases: Releases,
    descriptions: Vec<Bytes>,
    /// For each state, in order, its index in `descriptions`.
    types: Vec<usize>,
}

impl From<Releases> for TypedReleases {
    fn from(releases: Releases) -> Self {
        let (mut descriptions, mut types) = (Vec::new(), Vec::new());
        for state in releases.0.iter().flat_map(|released| released.handoff.states.values()) {
            let known = descriptions.iter().position(|known| *known == state.description);
            types.push(known.unwrap_or(descriptions.len()));
            descriptions.extend(known.is_none().then(|| state.description.clone()));
        }
        Self { releases, descriptions, types }
    }
}

impl From<TypedReleases> for Releases {
    fn from(TypedReleases { mut releases, descriptions, types }: TypedReleases) -> Self {
        let states = releases.0.iter_mut().flat_map(|released| released.handoff.states.values_mut());
        for (state, index) in states.zip(types) {
            state.description = descriptions.get(index).cloned().unwrap_or_default();
        }
        releases
    }
}

/// Reports how many handed-off states the new owner cannot read. This message precedes the acknowledgement.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "services.states-refused/1")]
pub(super) struct StatesRefused {
    pub(super) from: HostId,
    pub(super) count: u32,
}

/// A host's confirmation that it neither owns a slot nor runs an actor in it.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Released {
    pub(super) slot: Slot,
    #[serde(rename = "baton")]
    pub(super) handoff: HandoffState,
    /// The host to which the slot was just handed off. The requester may not know that host yet.
    pub(super) given_to: Option<HostId>,
}

/// The data that the previous owner of a slot hands off.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct HandoffState {
    /// Increases with each owner that opens the slot, so the latest handoff has the highest generation.
    pub(super) generation: u64,
    /// Whether this handoff transfers custody. If not, it is a copy of a handoff to another host.
    pub(super) is_fresh: bool,
    /// Whether any actor has run in the slot.
    pub(super) is_used: bool,
    /// The states of the slot's actors, by key.
    pub(super) states: BTreeMap<Arc<str>, HandedState>,
}

/// The encoded state of an actor, in transit to its successor.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct HandedState {
    pub(super) kind: Arc<str>,
    pub(super) bytes: Bytes,
    /// The schema of the state's type. Empty if the state came from version 0.1.2. [`TypedReleases`] sends
    /// each schema once.
    #[serde(skip)]
    pub(super) description: Bytes,
}

impl HandedState {
    /// Returns an upper bound on the encoded size in a response, in bytes.
    pub(super) fn size(&self, key: &str) -> usize {
        key.len() + self.kind.len() + self.bytes.len() + 16
    }
}

/// A change notification between hosts. The receiver reads the register if it is behind `number`, and asks
/// the sender again for any slots that it is waiting for.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "services.news/1")]
pub(super) struct HostUpdate {
    pub(super) from: HostId,
    pub(super) number: u64,
    /// Best-effort placement: the receiver's slots that the sender used to own and has not yet handed off.
    pub(super) unclaimed: Vec<Slot>,
    /// The slots and generations of the handoffs that the sender has received from the receiver.
    pub(super) acknowledged: Vec<(Slot, u64)>,
}

/// Wraps any value, so that the message codec can encode it.
#[derive(Serialize, Deserialize)]
struct Value<T>(T);

impl<T> Message for Value<T> {
    type Result = ();
}

impl<T: Serialize + DeserializeOwned + Send + 'static> PeerMessage for Value<T> {
    const KIND: &'static str = "services.value/1";
}

pub(super) fn encode<T: Serialize + DeserializeOwned + Send + 'static>(value: T) -> Result<Bytes, String> {
    to_bytes(&Value(value)).map_err(|error| error.to_string())
}

pub(super) fn decode<T: Serialize + DeserializeOwned + Send + 'static>(bytes: &[u8]) -> Result<T, String> {
    from_bytes(bytes).map(|Value(value)| value)
}
