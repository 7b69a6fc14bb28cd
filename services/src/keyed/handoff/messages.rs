//! The messages with which hosts hand slots off. Each is addressed to one host, by its registration number.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::{Message, MessageResponse};
use actix_memberlist::PeerMessage;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::keyed::clock::before;
use crate::keyed::saved_state::SavedState;
use crate::placement::hashing::{HostId, Slot};

/// The slots that an [`EarlyRelease`] asks for. As a message of its own, it names no slots and serves as a ping.
#[derive(Clone, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Releases")]
#[peer_message(library, kind = "services.release/1")]
pub(crate) struct Release {
    pub(crate) from: HostId,
    /// The lease store version that assigned the slots to the sender, or 0 in best-effort placement.
    pub(crate) number: u64,
    pub(crate) slots: Vec<Slot>,
    /// The maximum total size of the states in the response, in bytes.
    #[serde(rename = "room")]
    pub(crate) max_bytes: usize,
}

/// The slots that a host has released in response to a request. A slot that cannot be released yet
/// is omitted, and a later [`HostUpdate`] tells the requester to ask again.
#[derive(MessageResponse, Serialize, Deserialize)]
pub(crate) struct Releases(pub(crate) Vec<Released>);

impl Releases {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the actor states of all slots, in the order to which the lists in the response refer.
    pub(crate) fn states(&self) -> impl Iterator<Item = &SavedState> {
        self.0.iter().flat_map(|released| released.handoff.states.values())
    }

    fn states_mut(&mut self) -> impl Iterator<Item = &mut SavedState> {
        self.0.iter_mut().flat_map(|released| released.handoff.states.values_mut())
    }
}

/// [`Releases`] with the schemas of its states.
#[derive(Serialize, Deserialize)]
struct TypedReleases {
    releases: Releases,
    descriptions: Vec<Bytes>,
    /// For each state in `releases`, in order, the index of its schema in `descriptions`.
    types: Vec<usize>,
}

/// Asks a host to release some slots, even if some of their actors are still busy. The slots' new owner sends this
/// request to each host that may have owned them before.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "EarlyReleases")]
#[peer_message(library, kind = "services.release/3")]
pub(crate) struct EarlyRelease {
    pub(crate) release: Release,
    /// Always `true`. A host of 0.1.7 would otherwise move its kept states from its store into the response.
    pub(crate) has_store: bool,
}

/// The keys whose actors are still running, each with the host of its actor.
pub(crate) type BusyList = Vec<(Arc<str>, HostId)>;

#[derive(MessageResponse, Serialize, Deserialize)]
pub(crate) struct EarlyReleases {
    releases: TypedReleases,
    /// For each actor state, in order, the time since its last request.
    idle_times: Vec<Duration>,
    busy: BusyList,
}

impl EarlyReleases {
    pub(crate) fn new(releases: Releases, busy: BusyList, now: Instant) -> Self {
        let idle_times = releases.states().map(|state| state.idle_time(now)).collect();
        let descriptions: Vec<_> = releases.states().map(|state| state.description.clone()).collect();
        let releases = TypedReleases { releases, types: (0..descriptions.len()).collect(), descriptions };
        Self { releases, idle_times, busy }
    }

    pub(crate) fn unpack(self, now: Instant) -> (Releases, BusyList) {
        let TypedReleases { mut releases, descriptions, types } = self.releases;
        for ((state, idle_time), index) in releases.states_mut().zip(self.idle_times).zip(types) {
            state.description = descriptions.get(index).cloned().unwrap_or_default();
            state.last_request = Some(before(now, idle_time));
        }
        (releases, self.busy)
    }
}

/// A host's confirmation that it has released a slot: the host does not own the slot and runs no actors in
/// it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Released {
    pub(crate) slot: Slot,
    #[serde(rename = "baton")]
    pub(crate) handoff: HandoffState,
    /// The host that recently received this slot from the responding host, if any. The requesting host may
    /// not know about that host yet.
    pub(crate) given_to: Option<HostId>,
}

/// The data that the previous owner of a slot hands off.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct HandoffState {
    /// A counter that increases each time a new owner opens the slot. The most recent handoff therefore has
    /// the highest generation.
    pub(crate) generation: u64,
    /// Whether the receiver gets the slot's custody. If `false`, this is only a copy of a handoff to another host.
    pub(crate) is_fresh: bool,
    /// Whether any actor has run in the slot.
    pub(crate) is_used: bool,
    /// A placeholder for each key whose actor is to be restarted. Only `hand_over` of 0.1.7 sends real states.
    pub(crate) states: BTreeMap<Arc<str>, SavedState>,
}

/// Notifies another host that the sender's placement or slots have changed. The receiver repeats any pending
/// release request to the sender. If `number` is newer than the receiver's last known lease store version,
/// the receiver also reads the lease store.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(library, kind = "services.news/1")]
pub(crate) struct HostUpdate {
    pub(crate) from: HostId,
    /// The latest lease store version that the sender has read, or 0 in best-effort placement.
    pub(crate) number: u64,
    /// The slots that have moved from the sender to the receiver but have not been handed off yet. Used only
    /// in best-effort placement.
    pub(crate) unclaimed: Vec<Slot>,
    /// The handoffs that this update acknowledges, as pairs of slot and generation.
    pub(crate) acknowledged: Vec<(Slot, u64)>,
}
