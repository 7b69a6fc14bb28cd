//! Saves the state of a running actor for `keep_state`, and holds its responses back until the state is safe.
//!
//! A save encodes the actor as a JSON text, and commits that text to the node's store of kept states. The store keeps
//! the responses that must wait for a backup.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::internal::UnknownFields;
use bytes::Bytes;

use super::Activation;
use crate::keyed::backups::store::limits::Rejection;
use crate::keyed::backups::store::writes::{Change, State};
use crate::keyed::backups::store::{Responses, SharedStore};
use crate::keyed::handoff::busy_keys::late_state::LateState;
use crate::keyed::reporting::notices::Notice;
use crate::keyed::routing::messages::Outcome;
use crate::keyed::saved_state::{Format, SavedState};
use crate::keyed::state_types::StateTypes;

/// One in this many saves is encoded twice. That detects a text that changes although the actor does not.
const CHECK_INTERVAL: u32 = 1024;

/// The number of first saves that are all checked, so that even a short test reveals such a type.
const FIRST_CHECKS: u32 = 16;

/// Encodes an actor's state, and passes the bytes to a callback.
pub(crate) type Encode<A> = Box<dyn Fn(&A, &mut dyn FnMut(&[u8])) -> Result<(), String>>;

/// The differences between the stored state and the actor that has started from it. They are kept only while they matter.
pub(super) struct Baseline {
    /// The actor's text just after its start or restore, while that differs from the stored text, and until the actor
    /// changes. A save with the same text does not count as a change.
    text: Option<Box<[u8]>>,
    is_untouched: bool,
    /// The stored fields that this release does not know, which each save writes back.
    unknown_fields: Option<UnknownFields>,
}

/// Saves the actors of one thread.
pub(crate) struct Saver<A> {
    encode: Encode<A>,
    format: Arc<Format>,
    /// If set, the state is saved at this interval, and responses do not wait for it.
    pub(crate) interval: Option<Duration>,
    save_count: Cell<u32>,
}

impl<A> Saver<A> {
    pub(crate) fn new(encode: Encode<A>, format: Format, interval: Option<Duration>) -> Self {
        Self { encode, format: Arc::new(format), interval, save_count: Cell::new(0) }
    }

    /// Returns the baseline of an actor that was restored from `stored`. If `stored` is `None`, the actor's state
    /// is untouched. Returns `None` if the actor's text equals the stored text, which then serves as the baseline.
    pub(super) fn baseline(
        &self,
        actor: &A,
        stored: Option<&SavedState>,
        types: &StateTypes,
    ) -> Option<Box<Baseline>> {
        let mut baseline = None;
        // If the actor still cannot be encoded when it is saved, that save reports the error.
        let _ = (self.encode)(actor, &mut |text| {
            let unknown_fields = match stored {
                Some(stored) if stored.bytes == text => return,
                Some(stored) => types.unknown_fields(&stored.bytes),
                None => None,
            };
            let is_untouched = stored.is_none();
            baseline = Some(Box::new(Baseline { text: Some(text.into()), is_untouched, unknown_fields }));
        });
        baseline
    }

    /// Saves the actor's state, and sends the `responses` as soon as it is safe. After an error, the actor has
    /// changes that will never be saved, so it must not run again.
    pub(super) fn save(
        &self,
        actor: &A,
        has_work: bool,
        activation: &Activation,
        types: &StateTypes,
        baseline: &mut Option<Box<Baseline>>,
        responses: &mut Responses,
    ) -> Result<(), String> {
        let earlier_saves = self.save_count.get();
        self.save_count.set(earlier_saves.wrapping_add(1));
        let is_check_due = earlier_saves < FIRST_CHECKS || earlier_saves.is_multiple_of(CHECK_INTERVAL);

        // The text exists only during the callback, so the callback commits it.
        let mut committed = Ok(());
        let encoded = (self.encode)(actor, &mut |text| {
            if is_check_due {
                self.report_unstable_text(actor, text, activation);
            }

            let last_request = activation.has_begun_request.load().then(|| activation.last_active.load());
            let state =
                State { format: &self.format, bytes: text, is_initial: false, last_request, has_work };
            committed = match baseline {
                None => check_and_commit(state, activation, types, responses),
                Some(baseline) => baseline.commit(state, activation, types, responses),
            };
        });

        let saved = encoded.and(committed);
        send_responses(&saved, responses);
        saved?;

        activation.set_has_unsaved_changes(false);
        baseline.take_if(|baseline| baseline.text.is_none() && baseline.unknown_fields.is_none());
        Ok(())
    }

    /// Encodes the actor a second time, and lets the host warn if the result differs from `text`.
    fn report_unstable_text(&self, actor: &A, text: &[u8], activation: &Activation) {
        let _ = (self.encode)(actor, &mut |second_text| {
            if second_text != text {
                let advice = "build only sorted maps and sets in `save`, and read no clock";
                activation.host.notices.add(Notice::UnstableText, advice);
            }
        });
    }
}

impl Baseline {
    /// Commits a state with the stored fields that it lacks. Drops the initial text once the store has the actor's text.
    fn commit(
        &mut self,
        state: State<'_>,
        activation: &Activation,
        types: &StateTypes,
        responses: &mut Responses,
    ) -> Result<(), String> {
        let is_initial = self.text.as_deref() == Some(state.bytes);
        // An unchanged text reaches the store only if the state is untouched, and its slot has not been released.
        if !is_initial || (self.is_untouched && !activation.is_straggler()) {
            self.text = None;
        }

        let Some(unknown_fields) = self.unknown_fields.as_mut().filter(|_| !is_initial) else {
            return check_and_commit(State { is_initial, ..state }, activation, types, responses);
        };
        let report = |why: &String| activation.host.notices.add(Notice::ErasedFields, why);
        let bytes = &unknown_fields.add_to(state.bytes).inspect_err(report)?;
        check_and_commit(State { bytes, ..state }, activation, types, responses)
    }
}

/// Commits a state, unless it is new to the store and cannot be read.
#[inline]
fn check_and_commit(
    state: State<'_>,
    activation: &Activation,
    types: &StateTypes,
    responses: &mut Responses,
) -> Result<(), String> {
    // Whether a text can be read depends on its values, and only this caller can be told.
    let store = activation.host.store.as_ref();
    if !store.is_some_and(|store| store.lock().has_saved(activation.slot, activation.key.text(), &state)) {
        types.read_back(state.bytes)?;
    }
    commit(activation, Change::Ran(state), responses).map_err(|why| why.to_string())
}

fn to_saved_state(state: State<'_>) -> SavedState {
    SavedState {
        kind: state.format.kind.clone(),
        bytes: Bytes::copy_from_slice(state.bytes),
        description: state.format.description.clone(),
        last_request: state.last_request,
    }
}

/// Applies a change to the key's kept state. Takes those of the `responses` that must wait for a backup.
pub(super) fn commit(
    activation: &Activation,
    change: Change<'_>,
    responses: &mut Responses,
) -> Result<(), Rejection> {
    let Some(shared_store) = &activation.host.store else { return Ok(()) };
    // The lock orders this change with the release of the slot.
    let mut store = shared_store.lock();

    if let Some(late_state) = activation.late_state.get() {
        commit_after_release(late_state, change, responses, shared_store);
        return Ok(());
    }

    let changed_slots_before = store.changed.len();
    let now = activation.poll_start.load();
    store.commit(activation.slot, activation.key.text(), change, responses, now)?;
    // If the slot was already marked as changed, the host has been woken before.
    if store.changed.len() > changed_slots_before {
        shared_store.has_work.notify_one();
    }
    Ok(())
}

/// Records the change of an actor whose slot has already been released. The slot's new owner collects the change
/// from `late_state`.
fn commit_after_release(
    late_state: &LateState,
    change: Change<'_>,
    responses: &mut Responses,
    shared_store: &SharedStore,
) {
    let mut changes = late_state.lock();
    let new_state = match change {
        // The actor has not changed, so only the time of its last request is new.
        Change::Ran(State { is_initial: true, last_request, .. }) => {
            changes.original.clone().map(|original| SavedState { last_request, ..original })
        }
        Change::Ran(state) => Some(to_saved_state(state)),
        Change::Deleted | Change::Expired => None,
        Change::None => {
            changes.hold(responses);
            return;
        }
    };

    changes.commit(new_state, responses);
    shared_store.has_work.notify_one();
}

/// Sends the responses that need not wait for a backup. After a failed save, sends the error instead.
pub(super) fn send_responses(saved: &Result<(), String>, responses: &mut Responses) {
    for (caller, outcome) in responses.drain(..) {
        match saved {
            Ok(()) => caller.send(outcome),
            Err(why) => caller.send(Outcome::Unsendable(format!("the actor's state cannot be saved: {why}"))),
        }
    }
}
