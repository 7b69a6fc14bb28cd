//! The state of an actor that is still busy after its slot has been released. The slot's new owner collects the
//! state from here.
//!
//! Each change of the state has a number. The actor's responses wait until the new owner has sent a [`Receipt`] for
//! the changes that they could reveal.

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
use crate::keyed::saved_state::SavedState;

/// Asks the host of some busy keys for their states. The response has one item for each key.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Vec<Collected>")]
#[peer_message(library, kind = "services.collect/1")]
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

/// The report of a busy key's host about its actor.
#[derive(Serialize, Deserialize)]
pub(crate) enum Collected {
    /// The actor has stopped, and the new owner may start the next one.
    Gone,
    /// The key is still busy, and this response has no change for it.
    Busy,
    Changed(LateChange),
}

#[derive(Serialize, Deserialize)]
pub(crate) struct LateChange {
    pub(crate) number: u64,
    /// The version that the state had in the store when the slot was released.
    pub(crate) base: Option<Version>,
    /// The state, its description and the time since its last request. `None` removes the state.
    state: Option<(SavedState, Bytes, Duration)>,
}

impl LateChange {
    pub(crate) fn new(number: u64, base: Option<Version>, state: Option<SavedState>, now: Instant) -> Self {
        // `SavedState` serializes neither its description nor the time of its last request.
        let state = state.map(|state| {
            let description = state.description.clone();
            let idle_time = state.idle_time(now);
            (state, description, idle_time)
        });
        Self { number, base, state }
    }

    pub(crate) fn into_state(self, now: Instant) -> Option<SavedState> {
        let (state, description, idle_time) = self.state?;
        Some(SavedState { description, last_request: Some(before(now, idle_time)), ..state })
    }
}

/// The changes of one busy actor, shared between the host and the actor.
pub(crate) struct LateState(Mutex<Changes>);

pub(crate) struct Changes {
    /// The number of the latest change.
    latest_number: u64,
    /// The number of the latest change that the new owner has stored.
    stored_number: u64,
    /// `None` before the first change. `Some(None)` if the actor has discarded its state.
    state: Option<Option<SavedState>>,
    /// The state that the store had when the slot was released.
    pub(crate) original: Option<SavedState>,
    /// The responses that wait for a receipt, oldest first.
    held: Vec<LateResponse>,
}

struct LateResponse {
    /// The latest change that the response could reveal.
    number: u64,
    caller: Caller,
    outcome: Outcome,
}

impl LateState {
    /// `first_number` must be higher than the numbers of all earlier changes to the same key.
    pub(crate) fn new(first_number: u64, original: Option<SavedState>) -> Self {
        Self(Mutex::new(Changes {
            latest_number: first_number,
            stored_number: first_number,
            state: None,
            original,
            held: Vec::new(),
        }))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Changes> {
        lock(&self.0)
    }
}

impl Changes {
    /// Records the actor's state. Takes the `responses` if they must wait for the new owner.
    pub(crate) fn commit(&mut self, state: Option<SavedState>, responses: &mut Responses) {
        if !self.is_latest(state.as_ref()) {
            self.latest_number += 1;
            self.state = Some(state);
        }
        self.hold(responses);
    }

    /// Returns whether `state` equals the result of the latest change.
    fn is_latest(&self, state: Option<&SavedState>) -> bool {
        let Some(latest) = &self.state else { return false };
        match (latest, state) {
            (Some(latest), Some(state)) => {
                latest.bytes == state.bytes && latest.last_request == state.last_request
            }
            (None, None) => true,
            _ => false,
        }
    }

    fn has_unstored(&self) -> bool {
        self.stored_number < self.latest_number
    }

    /// Takes the `responses` if the new owner has not stored the latest change.
    pub(crate) fn hold(&mut self, responses: &mut Responses) {
        if !self.has_unstored() {
            return;
        }
        for (caller, outcome) in responses.drain(..) {
            self.held.push(LateResponse { number: self.latest_number, caller, outcome });
        }
    }

    /// Returns the change that the new owner does not have yet, with its number.
    pub(crate) fn unstored(&self) -> Option<(u64, &Option<SavedState>)> {
        if !self.has_unstored() {
            return None;
        }
        let state = self.state.as_ref()?;
        Some((self.latest_number, state))
    }

    /// Records that the new owner has stored a change, and returns the responses that have waited for it.
    pub(crate) fn confirm(&mut self, number: u64) -> Responses {
        let number = number.min(self.latest_number);
        self.stored_number = self.stored_number.max(number);

        let safe_count = self.held.partition_point(|response| response.number <= self.stored_number);
        self.held.drain(..safe_count).map(|response| (response.caller, response.outcome)).collect()
    }
}
