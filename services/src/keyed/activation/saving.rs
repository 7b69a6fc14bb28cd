//! Saves the state of a running actor for `keep_state`, and holds its responses back until the state is safe.
//!
//! A save encodes the actor as a JSON text, and commits that text to the node's store of kept states. The store keeps
//! the responses that must wait for a backup.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::Activation;
use crate::keyed::backups::store::limits::Rejection;
use crate::keyed::backups::store::writes::{Change, State};
use crate::keyed::backups::store::{Responses, SharedStore};
use crate::keyed::handoff::busy_keys::late_state::LateState;
use crate::keyed::reporting::notices::Notice;
use crate::keyed::routing::messages::Outcome;
use crate::keyed::saved_state::{Format, HandedState};
use crate::keyed::state_types::StateTypes;

/// One in this many saves is encoded twice. That detects a text that changes although the actor does not.
const CHECK_INTERVAL: u32 = 1024;

/// The number of first saves that are all checked, so that even a short test reveals such a type.
const FIRST_CHECKS: u32 = 16;

/// Encodes an actor's state, and passes the bytes to a callback.
pub(crate) type Encode<A> = Box<dyn Fn(&A, &mut dyn FnMut(&[u8])) -> Result<(), String>>;

/// A callback that extracts an actor's state, so that it can be handed to the key's next actor.
pub(crate) type Save<A> = Box<dyn Fn(&mut A) -> Result<HandedState, String>>;

/// When an actor's state is saved.
pub(crate) enum Saving<A> {
    Never,
    /// With `hand_over`.
    AtMove(Save<A>),
    /// With `keep_state`.
    Always(Saver<A>),
}

/// The text of an actor just after its start or restore. A save with the same text does not count as a change.
///
/// A baseline is kept only while it differs from the stored text, and until the actor changes.
pub(super) struct Baseline {
    text: Box<[u8]>,
    is_untouched: bool,
    /// The stored fields that the first change erases.
    dropped_fields: Vec<String>,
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
        stored: Option<&HandedState>,
        types: &StateTypes,
    ) -> Option<Box<Baseline>> {
        let mut baseline = None;
        // If the actor still cannot be encoded when it is saved, that save reports the error.
        let _ = (self.encode)(actor, &mut |text| {
            let dropped_fields = match stored {
                Some(stored) if stored.bytes == text => return,
                Some(stored) => types.dropped_fields(&stored.bytes, text),
                None => Vec::new(),
            };
            let is_untouched = stored.is_none();
            baseline = Some(Box::new(Baseline { text: text.into(), is_untouched, dropped_fields }));
        });
        baseline
    }

    /// Saves the actor's state, and sends the `responses` as soon as it is safe. After an error, the actor has
    /// changes that will never be saved, so it must not run again.
    pub(super) fn save(
        &self,
        actor: &A,
        activation: &Activation,
        types: &StateTypes,
        baseline: &mut Option<Box<Baseline>>,
        responses: &mut Responses,
    ) -> Result<(), String> {
        let earlier_saves = self.save_count.get();
        self.save_count.set(earlier_saves.wrapping_add(1));
        let is_check_due = earlier_saves < FIRST_CHECKS || earlier_saves.is_multiple_of(CHECK_INTERVAL);

        // The text exists only during the callback, so the callback commits it.
        let mut is_initial = false;
        let mut committed = Ok(());
        let encoded = (self.encode)(actor, &mut |text| {
            is_initial = baseline.as_ref().is_some_and(|baseline| *baseline.text == *text);
            let last_request = activation.has_begun_request.load().then(|| activation.last_active.load());
            let state = State { format: &self.format, bytes: text, is_initial, last_request };

            if is_check_due {
                self.report_unstable_text(actor, text, activation);
            }
            // Whether a text can be read depends on its values, and only this caller can be told.
            let store = activation.host.store.as_ref();
            if !store
                .is_some_and(|store| store.lock().has_saved(activation.slot, activation.key.text(), &state))
            {
                committed = types.read_back(text);
            }
            if committed.is_ok() {
                committed = commit(activation, Change::Ran(state), responses).map_err(|why| why.to_string());
            }
        });

        let saved = encoded.and(committed);
        send_responses(&saved, responses);
        saved?;

        // The actor has no unsaved changes that it could lose.
        if activation.has_state() {
            activation.set_has_state(false);
        }
        drop_obsolete_baseline(baseline, is_initial, activation);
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

/// Drops the baseline after a save, if the store now has the actor's text. `is_initial` is whether that text
/// equals the baseline. Lets the host warn if that save has erased stored fields.
#[inline]
fn drop_obsolete_baseline(baseline: &mut Option<Box<Baseline>>, is_initial: bool, activation: &Activation) {
    let Some(current) = baseline else { return };
    // An unchanged text reaches the store only if the state is untouched, and its slot has not been released.
    let is_stored = !is_initial || (current.is_untouched && !activation.is_straggler());
    if !is_stored {
        return;
    }

    if !current.dropped_fields.is_empty() {
        activation.host.notices.add(Notice::ErasedFields, &current.dropped_fields.join(", "));
    }
    *baseline = None;
}

fn to_handed_state(state: State<'_>) -> HandedState {
    HandedState {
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
            changes.original.clone().map(|original| HandedState { last_request, ..original })
        }
        Change::Ran(state) => Some(to_handed_state(state)),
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
