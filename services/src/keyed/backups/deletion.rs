//! Deletes a state on request. No actor takes part, so this also works for a state that cannot be read.

use std::sync::Arc;

use actix_memberlist::internal::now;

use super::store::{Copies, Responses};
use crate::keyed::clock;
use crate::keyed::routing::messages::{DeleteState, Outcome, Refusal, encode_result};
use crate::keyed::routing::queue::{Envelope, Queue};
use crate::placement::hashing::Slot;

/// Handles the deletions in the queue of a key that has no actor. Returns whether there were any.
pub(crate) fn delete_if_requested(copies: &Copies, slot: Slot, key: &Arc<str>, queue: &Queue) -> bool {
    let deletions = queue.take_if(Envelope::is_deletion);
    let has_any = !deletions.is_empty();
    deletions.into_iter().for_each(|deletion| delete(copies, slot, key, deletion));
    has_any
}

fn delete(copies: &Copies, slot: Slot, key: &Arc<str>, Envelope { mut caller, expires, .. }: Envelope) {
    let mut store = copies.lock();
    if !store.owns(slot) || expires <= now() {
        drop(store);
        return caller.refuse(Refusal::Moving);
    }

    caller.has_begun = true;
    let outcome = encode_result::<DeleteState>(store.contains(slot, key))
        .map_or_else(Outcome::Unsendable, Outcome::Done);
    let mut responses = Responses::from([(caller, outcome)]);
    store.delete(slot, key, &mut responses, clock::now());
    copies.wake_host(&store);
    drop(store);

    responses.into_iter().for_each(|(caller, outcome)| caller.send(outcome));
}
