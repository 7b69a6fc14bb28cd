//! What callers and hosts of keyed actors send each other. All but [`Answer`] go to the number of a
//! host.

use std::collections::BTreeMap;
use std::sync::Arc;

use actix::{Message, MessageResponse};
use actix_memberlist::{Lane, PeerMessage, from_bytes, to_bytes};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::placement::{HostId, Slot};

/// A request for the actor of a key. It has the KIND of the program's message.
#[derive(Serialize, Deserialize)]
pub(super) struct Deliver<M> {
    pub(super) key: Arc<str>,
    /// The number under which the caller waits for an [`Answer`].
    pub(super) ticket: u64,
    pub(super) body: Bytes,
    /// Always `None`. It has links compare the type of `body` with the one that is served.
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

/// The outcome of a request whose [`Reply`] has not waited for it.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "services.answer/1")]
pub(super) struct Answer {
    pub(super) ticket: u64,
    pub(super) outcome: Outcome,
}

/// What has become of a request at a host.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Outcome {
    /// The result of the actor.
    Done(Bytes),
    /// The actor has begun the request, and ended without a result.
    Interrupted,
    /// The result cannot be sent, with the reason.
    Unsendable(String),
    /// No actor has begun the request.
    Refused(Refusal),
}

/// The reason why a host has not given a request to an actor.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Refusal {
    /// The slot is that of another host, or of none.
    Elsewhere(Option<HostId>),
    /// The slot waits for its former owners.
    Moving,
    NoLease(String),
    OutOfTouch,
    Busy,
    Starting,
    Start(String),
    Undecodable,
}

/// The request of the new owner of slots to a host that may have had them.
#[derive(Clone, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Releases")]
#[peer_message(kind = "services.release/1")]
pub(super) struct Release {
    pub(super) from: HostId,
    /// The register's number by which it owns them; 0 by view.
    pub(super) number: u64,
    pub(super) slots: Vec<Slot>,
    /// The most bytes of states that the response may have.
    pub(super) room: usize,
}

/// Those of the requested slots in which nothing runs any more. [`HostUpdate`] says when there are more.
#[derive(Default, MessageResponse, Serialize, Deserialize)]
pub(super) struct Releases(pub(super) Vec<Released>);

/// A [`Release`] whose response describes the types of its states. Hosts of release 0.1.2 have no handler for it.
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

/// Tells the sender of states how many of them the receiver cannot read. It precedes their acknowledgement.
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
    /// The host to which it has just given the slot, and which the caller may not know.
    pub(super) given_to: Option<HostId>,
}

/// What the last owner of a slot passes on.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct HandoffState {
    /// Grows with each owner that opens the slot: of several hand-offs the highest is the last.
    pub(super) generation: u64,
    /// Whether it has been given to nobody else yet.
    pub(super) is_fresh: bool,
    /// Whether any actor has run in the slot.
    pub(super) is_used: bool,
    /// The states of its actors, by key.
    pub(super) states: BTreeMap<Arc<str>, HandedState>,
}

/// The state of an actor on its way to the next one of its key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct HandedState {
    pub(super) kind: Arc<str>,
    pub(super) bytes: Bytes,
    /// The fields of its type. Empty if it came from release 0.1.2. [`TypedReleases`] sends each description once.
    #[serde(skip)]
    pub(super) description: Bytes,
}

impl HandedState {
    /// The bytes that it takes in a response, at most.
    pub(super) fn size(&self, key: &str) -> usize {
        key.len() + self.kind.len() + self.bytes.len() + 16
    }
}

/// A notification that something has changed: the receiver reads the register if it lacks that number,
/// and asks the sender again for the slots that it waits for.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "services.news/1")]
pub(super) struct HostUpdate {
    pub(super) from: HostId,
    pub(super) number: u64,
    /// By view: slots of the receiver that the sender has had, and whose hand-offs it still has.
    pub(super) unclaimed: Vec<Slot>,
    /// The slots and generations of the hand-offs that the sender has got from the receiver.
    pub(super) acknowledged: Vec<(Slot, u64)>,
}

/// A value that is no message, for the functions that encode messages.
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
