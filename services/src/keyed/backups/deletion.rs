//! Deletes the kept state of a key on request. No actor takes part, so this also works for a state that cannot be read.

use std::sync::Arc;

use actix_memberlist::internal::now;

use super::store::{Responses, SharedStore};
use crate::keyed::clock;
use crate::keyed::routing::messages::{DeleteState, Outcome, Refusal, encode_result};
use crate::keyed::routing::queue::{Envelope, Queue};
use crate::placement::hashing::Slot;

/// Handles the deletions in the queue of a key that has no actor. Returns whether there were any.
pub(crate) fn delete_if_requested(
    shared_store: &SharedStore,
    slot: Slot,
    key: &Arc<str>,
    queue: &Queue,
) -> bool {
    let deletions = queue.take_if(Envelope::is_deletion);
    if deletions.is_empty() {
        return false;
    }

    for deletion in deletions {
        delete(shared_store, slot, key, deletion);
    }
    true
}

fn delete(
    shared_store: &SharedStore,
    slot: Slot,
    key: &Arc<str>,
    Envelope { mut caller, begin_by, .. }: Envelope,
) {
    let mut store = shared_store.lock();
    if !store.owns(slot) || begin_by <= now() {
        drop(store);
        caller.refuse(Refusal::Moving);
        return;
    }

    caller.has_begun = true;
    let had_state = store.contains(slot, key);
    let outcome = match encode_result::<DeleteState>(had_state) {
        Ok(result) => Outcome::Done(result),
        Err(error) => Outcome::Unsendable(error),
    };

    // The store takes the response out of this list if it must wait for the backup.
    let mut responses = Responses::from([(caller, outcome)]);
    store.delete(slot, key, &mut responses, clock::now());
    shared_store.wake_host(&store);
    drop(store);

    for (caller, outcome) in responses {
        caller.send(outcome);
    }
}
