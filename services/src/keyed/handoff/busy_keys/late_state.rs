//! The state of an actor that is still busy after its slot has been released. The slot's new owner collects the
//! state from here.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use actix::Message;
use actix_memberlist::PeerMessage;
use actix_memberlist::internal::lock;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::keyed::backups::history::Version;
use crate::keyed::backups::store::Responses;
use crate::keyed::clock::before;
use crate::keyed::routing::messages::Outcome;
use crate::keyed::routing::queue::Caller;
use crate::keyed::saved_state::HandedState;

/// Asks the host of some busy keys for their states. The response has one item for each key.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Vec<Collected>")]
#[peer_message(kind = "services.collect/1")]
pub(crate) struct Collect(pub(crate) Vec<(Arc<str>, Receipt)>);

/// What the new owner has done with a key's last change.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Receipt {
    Nothing,
    /// The change with this number is safe.
    Stored(u64),
    /// The change can never be stored, so the actor must stop.
    Rejected,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Collected {
    /// The actor has stopped, and the new owner may start the next one.
    Gone,
    Busy,
    Changed(LateChange),
}

#[derive(Serialize, Deserialize)]
pub(crate) struct LateChange {
    pub(crate) number: u64,
    /// The version that the state had in the store when the slot was released.
    pub(crate) base: Option<Version>,
    /// The state, its description and the time since its last request. `None` removes the state.
    state: Option<(HandedState, Bytes, Duration)>,
}

impl LateChange {
    pub(crate) fn new(number: u64, base: Option<Version>, state: Option<HandedState>, now: Instant) -> Self {
        let state = state.map(|state| (state.clone(), state.description.clone(), state.idle_time(now)));
        Self { number, base, state }
    }

    pub(crate) fn into_state(self, now: Instant) -> Option<HandedState> {
        let (state, description, idle) = self.state?;
        Some(HandedState { description, last_request: Some(before(now, idle)), ..state })
    }
}

/// Shared between the host and the actor.
pub(crate) struct LateState(Mutex<Changes>);

pub(crate) struct Changes {
    /// The number of the latest change, and of the latest change that the new owner has stored.
    latest: u64,
    stored: u64,
    /// `None` before the first change. `Some(None)` if the actor has discarded its state.
    state: Option<Option<HandedState>>,
    /// The state that the store had when the slot was released.
    pub(crate) original: Option<HandedState>,
    held: Vec<(u64, Caller, Outcome)>,
}

impl LateState {
    /// `first` must be higher than the numbers of all earlier changes to the same key.
    pub(crate) fn new(first: u64, original: Option<HandedState>) -> Self {
        Self(Mutex::new(Changes { latest: first, stored: first, state: None, original, held: Vec::new() }))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Changes> {
        lock(&self.0)
    }
}

impl Changes {
    /// Records the actor's state. Takes the `responses` if they must wait for the new owner.
    pub(crate) fn commit(&mut self, state: Option<HandedState>, responses: &mut Responses) {
        let content = |state: &Option<HandedState>| {
            state.as_ref().map(|state| (state.bytes.clone(), state.last_request))
        };
        if self.state.as_ref().is_none_or(|old| content(old) != content(&state)) {
            (self.latest, self.state) = (self.latest + 1, Some(state));
        }
        self.hold(responses);
    }

    pub(crate) fn hold(&mut self, responses: &mut Responses) {
        if self.stored < self.latest {
            self.held.extend(responses.drain(..).map(|(caller, outcome)| (self.latest, caller, outcome)));
        }
    }

    /// Returns the change that the new owner does not have yet, with its number.
    pub(crate) fn unstored(&self) -> Option<(u64, &Option<HandedState>)> {
        self.state.as_ref().filter(|_| self.stored < self.latest).map(|state| (self.latest, state))
    }

    /// Records that the new owner has stored a change, and returns the responses that have waited for it.
    pub(crate) fn stored(&mut self, number: u64) -> Responses {
        self.stored = self.stored.max(number.min(self.latest));
        let safe = self.held.drain(..self.held.partition_point(|(held, ..)| *held <= self.stored));
        safe.map(|(_, caller, outcome)| (caller, outcome)).collect()
    }
}
