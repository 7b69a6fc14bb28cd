//! Saves the state of a running actor for `keep_state`, and holds its responses back until the state is safe.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::Activation;
use crate::keyed::backups::store::Responses;
use crate::keyed::backups::store::limits::Rejection;
use crate::keyed::backups::store::writes::{Change, State};
use crate::keyed::reporting::notices::Notice;
use crate::keyed::routing::messages::Outcome;
use crate::keyed::saved_state::{Format, HandedState};
use crate::keyed::state_types::StateTypes;

/// One in this many states is decoded again. That detects a type that cannot read its own output.
const CHECK_INTERVAL: u32 = 1024;

/// The number of states that are all decoded again, so that a first test shows such a type.
const FIRST_CHECKS: u32 = 16;

/// Encodes an actor's state, and passes the bytes to a callback.
pub(crate) type Encode<A> = Box<dyn Fn(&A, &mut dyn FnMut(&[u8])) -> Result<(), String>>;

/// A callback that extracts an actor's state, so that it can be handed to the key's next actor.
pub(crate) type Save<A> = Box<dyn Fn(&mut A) -> Result<HandedState, String>>;

/// When an actor's state is saved.
pub(crate) enum Saving<A> {
    Never,
    AtMove(Save<A>),
    Always(Keeping<A>),
}

/// The text of an actor just after its start or restore. It is kept only while it differs from the stored text, and
/// until the actor changes.
pub(super) struct Baseline {
    text: Box<[u8]>,
    is_untouched: bool,
    /// The stored fields that the first change erases.
    dropped_fields: Vec<String>,
}

pub(crate) struct Keeping<A> {
    encode: Encode<A>,
    format: Arc<Format>,
    /// If set, the state is saved at this interval, and responses do not wait for it.
    pub(crate) interval: Option<Duration>,
    saves: Cell<u32>,
}

impl<A> Keeping<A> {
    pub(crate) fn new(encode: Encode<A>, format: Format, interval: Option<Duration>) -> Self {
        Self { encode, format: Arc::new(format), interval, saves: Cell::new(0) }
    }

    /// Returns the baseline of an actor that was restored from `stored`, or whose state is untouched.
    pub(super) fn baseline(
        &self,
        actor: &A,
        stored: Option<&HandedState>,
        types: &StateTypes,
    ) -> Option<Box<Baseline>> {
        let mut baseline = None;
        // If the actor still cannot be encoded when it is saved, that save reports the error.
        let _ = (self.encode)(actor, &mut |text| {
            if stored.is_none_or(|stored| stored.bytes != text) {
                let dropped_fields =
                    stored.map(|stored| types.dropped_fields(&stored.bytes, text)).unwrap_or_default();
                baseline = Some(Box::new(Baseline {
                    text: text.into(),
                    is_untouched: stored.is_none(),
                    dropped_fields,
                }));
            }
        });
        baseline
    }

    fn check_stability(&self, actor: &A, text: &[u8], activation: &Activation) {
        let _ = (self.encode)(actor, &mut |again| {
            if again != text {
                activation.host.notices.add(
                    Notice::UnstableText,
                    "build only sorted maps and sets in `save`, and read no clock",
                );
            }
        });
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
        let count = self.saves.replace(self.saves.get().wrapping_add(1));
        let mut committed = Ok(());
        let mut is_initial = false;
        let encoded = (self.encode)(actor, &mut |bytes| {
            is_initial = baseline.as_ref().is_some_and(|baseline| *baseline.text == *bytes);
            let last_request = activation.has_begun.load().then(|| activation.last_active.load());
            let state = State { format: &self.format, bytes, is_initial, last_request };
            if count < FIRST_CHECKS || count.is_multiple_of(CHECK_INTERVAL) {
                committed = types.check(&to_state(state));
                self.check_stability(actor, bytes, activation);
            }
            if committed.is_ok() {
                committed = commit(activation, Change::Ran(state), responses).map_err(|why| why.to_string());
            }
        });
        let saved = encoded.and(committed);
        send_responses(&saved, responses);
        saved?;

        if activation.has_state() {
            activation.set_has_state(false);
        }

        // The store now has the text of an untouched state.
        let ended = baseline
            .take_if(|baseline| !is_initial || baseline.is_untouched && activation.late.get().is_none());
        if let Some(baseline) = ended.filter(|baseline| !baseline.dropped_fields.is_empty()) {
            activation.host.notices.add(Notice::ErasedFields, &baseline.dropped_fields.join(", "));
        }
        Ok(())
    }
}

fn to_state(State { format, bytes, last_request, .. }: State<'_>) -> HandedState {
    let kind = format.kind.clone();
    let description = format.description.clone();
    HandedState { kind, bytes: Bytes::copy_from_slice(bytes), description, last_request }
}

pub(super) fn commit(
    activation: &Activation,
    change: Change<'_>,
    responses: &mut Responses,
) -> Result<(), Rejection> {
    let Some(copies) = &activation.host.copies else { return Ok(()) };
    // The lock orders this change with the release of the slot.
    let mut store = copies.lock();
    if let Some(late) = activation.late.get() {
        let mut late = late.lock();
        let state = match change {
            Change::Ran(State { is_initial: true, last_request, .. }) => {
                late.original.clone().map(|state| HandedState { last_request, ..state })
            }
            Change::Ran(state) => Some(to_state(state)),
            Change::Deleted | Change::Expired => None,
            Change::None => {
                late.hold(responses);
                return Ok(());
            }
        };
        late.commit(state, responses);
        copies.has_work.notify_one();
        return Ok(());
    }
    let changed = store.changed.len();
    let now = activation.poll_began.load();
    store.commit((activation.slot, activation.key.text()), change, responses, now)?;
    if store.changed.len() > changed {
        copies.has_work.notify_one();
    }
    Ok(())
}

/// Sends the responses that need not wait.
pub(super) fn send_responses(saved: &Result<(), String>, responses: &mut Responses) {
    for (caller, outcome) in responses.drain(..) {
        caller.send(match saved {
            Ok(()) => outcome,
            Err(why) => Outcome::Unsendable(format!("the actor's state cannot be saved: {why}")),
        });
    }
}
