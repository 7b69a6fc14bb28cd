//! The messages between callers and hosts of keyed actors. All messages except [`Answer`] are addressed to a
//! specific host, identified by its registration number.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::{Message, MessageResponse};
use actix_memberlist::{Lane, PeerMessage, from_bytes, to_bytes};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::clock::before;
use super::placement::{HostId, Slot};

/// A bit in a request's ticket, which is set if a keyed actor has sent the request. Versions up to 0.1.3 treat
/// tickets as opaque.
pub(super) const IS_NESTED: u64 = 1 << 63;

/// A request for the actor of a key. It has the same `KIND` as the application's message.
#[derive(Serialize, Deserialize)]
pub(super) struct Deliver<M> {
    pub(super) key: Arc<str>,
    /// The ID that matches an [`Answer`] to this request.
    pub(super) ticket: u64,
    pub(super) body: Bytes,
    /// Always `None`. The field only adds `M` to the message schema. The link can then check that `body` has
    /// the handler's message type.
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
    /// The outcome of the request, or `None` if it will be sent later in an [`Answer`].
    pub(super) outcome: Option<Outcome>,
    /// Always `None`. As in [`Deliver`], the field exists only to include the result type `R` in the message
    /// schema.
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

/// The outcome of a request to a keyed actor, as reported by the key's host.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Outcome {
    /// The actor's encoded result.
    Done(Bytes),
    /// The actor started handling the request, but the handler did not produce a result.
    Interrupted,
    /// The actor's result cannot be sent to the caller. The string gives the reason.
    Unsendable(String),
    /// The host rejected the request before any actor started handling it.
    Refused(Refusal),
}

/// The reason why a host did not pass a request to an actor.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Refusal {
    /// The key's slot belongs to another host. Contains the ID of that host, or `None` if the responding host
    /// does not know the owner.
    Elsewhere(Option<HostId>),
    /// The key's slot is moving to this host, and its previous owners have not released it yet.
    Moving,
    NoLease(String),
    OutOfTouch,
    Busy,
    Starting,
    Start(String),
    Undecodable,
}

/// Asks a host to release the given slots. The slots' new owner sends this request to each host that may have
/// owned them before.
#[derive(Clone, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Releases")]
#[peer_message(kind = "services.release/1")]
pub(super) struct Release {
    pub(super) from: HostId,
    /// The lease store version that assigned the slots to the sender, or 0 in best-effort placement.
    pub(super) number: u64,
    pub(super) slots: Vec<Slot>,
    /// The maximum total size of the states in the response, in bytes.
    #[serde(rename = "room")]
    pub(super) max_bytes: usize,
}

/// The response to a release request, listing the slots that were released. A slot that still has running
/// actors is omitted, and a later [`HostUpdate`] tells the requester to ask again.
#[derive(Default, MessageResponse, Serialize, Deserialize)]
pub(super) struct Releases(pub(super) Vec<Released>);

/// A variant of [`Release`] whose response also includes the schemas of the actor states. Nodes that run
/// version 0.1.2 do not support this message.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "TypedReleases")]
#[peer_message(kind = "services.release/2")]
pub(super) struct TypedRelease(pub(super) Release);

#[derive(MessageResponse, Serialize, Deserialize)]
pub(super) struct TypedReleases {
    releases: Releases,
    descriptions: Vec<Bytes>,
    /// For each actor state in `releases`, in order, the index of its schema in `descriptions`.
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

/// A variant of [`TypedRelease`] that accepts slots whose actors are still busy. Versions up to 0.1.3 do not
/// support this message.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "EarlyReleases")]
#[peer_message(kind = "services.release/3")]
pub(super) struct EarlyRelease {
    pub(super) release: Release,
    /// Whether the sender recovers kept states from the stores, so that the response need not contain them.
    pub(super) has_store: bool,
}

/// The keys whose actors are still running, each with the host of its actor.
pub(super) type BusyList = Vec<(Arc<str>, HostId)>;

#[derive(MessageResponse, Serialize, Deserialize)]
pub(super) struct EarlyReleases {
    releases: TypedReleases,
    /// For each actor state, in order, the time since its last request.
    idle_times: Vec<Duration>,
    busy: BusyList,
}

impl EarlyReleases {
    pub(super) fn new(releases: Releases, busy: BusyList, now: Instant) -> Self {
        let states = releases.0.iter().flat_map(|released| released.handoff.states.values());
        let idle_times = states.map(|state| state.idle_time(now)).collect();
        Self { releases: releases.into(), idle_times, busy }
    }

    pub(super) fn unpack(self, now: Instant) -> (Releases, BusyList) {
        let mut releases = Releases::from(self.releases);
        let states = releases.0.iter_mut().flat_map(|released| released.handoff.states.values_mut());
        states.zip(self.idle_times).for_each(|(state, idle)| state.last_request = Some(before(now, idle)));
        (releases, self.busy)
    }
}

/// Tells a slot's previous owner how many of the handed-off actor states the new owner could not decode. The
/// new owner sends this message before it acknowledges the handoff.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "services.states-refused/1")]
pub(super) struct StatesRefused {
    pub(super) from: HostId,
    pub(super) count: u32,
}

/// A host's confirmation that it has released a slot: the host does not own the slot and runs no actors in
/// it.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Released {
    pub(super) slot: Slot,
    #[serde(rename = "baton")]
    pub(super) handoff: HandoffState,
    /// The host that recently received this slot from the responding host, if any. The requesting host may
    /// not know about that host yet.
    pub(super) given_to: Option<HostId>,
}

/// The data that the previous owner of a slot hands off.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct HandoffState {
    /// A counter that increases each time a new owner opens the slot. The most recent handoff therefore has
    /// the highest generation.
    pub(super) generation: u64,
    /// Whether the receiver becomes responsible for these actor states. If `false`, the states are only a
    /// copy of what was already handed off to another host.
    pub(super) is_fresh: bool,
    /// Whether any actor has run in the slot.
    pub(super) is_used: bool,
    /// The states of the slot's actors, by key.
    pub(super) states: BTreeMap<Arc<str>, HandedState>,
}

/// The encoded state of an actor, which is handed off to the next actor for the same key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct HandedState {
    pub(super) kind: Arc<str>,
    pub(super) bytes: Bytes,
    /// The schema of the state's type. Empty if the state was sent by version 0.1.2 of this library. The
    /// field is not serialized, because [`TypedReleases`] sends each distinct schema only once.
    #[serde(skip)]
    pub(super) description: Bytes,
    /// When the key had its last request. Only [`EarlyReleases`] sends this time.
    #[serde(skip)]
    pub(super) last_request: Option<Instant>,
}

impl HandedState {
    pub(super) fn idle_time(&self, now: Instant) -> Duration {
        self.last_request.map_or(Duration::ZERO, |at| now.saturating_duration_since(at))
    }

    /// Returns an upper bound on the number of bytes that this actor state occupies in a handoff response.
    pub(super) fn size(&self, key: &str) -> usize {
        key.len() + self.kind.len() + self.bytes.len() + 16
    }
}

/// Notifies another host that the sender's placement or slots have changed. The receiver repeats any pending
/// release request to the sender. If `number` is newer than the receiver's last known lease store version,
/// the receiver also reads the lease store.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "services.news/1")]
pub(super) struct HostUpdate {
    pub(super) from: HostId,
    pub(super) number: u64,
    /// The slots that have moved from the sender to the receiver but have not been handed off yet. Used only
    /// in best-effort placement.
    pub(super) unclaimed: Vec<Slot>,
    /// The handoffs that this update acknowledges, as pairs of slot and generation.
    pub(super) acknowledged: Vec<(Slot, u64)>,
}

/// Wraps any value, so that the message codec can encode it.
#[derive(Serialize, Deserialize)]
pub(super) struct Value<T>(T);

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
