//! Resolves a conflict between two hosts that have used the same slot, key by key. Used only in best-effort
//! placement.

use super::{Custody, SlotAction, SlotState};
use crate::keyed::handoff::messages::HandoffState;
use crate::keyed::reporting::loss::Loss;
use crate::keyed::saved_state::MAX_SLOT_STATES;

/// The host whose state is kept if both the sender and the receiver of a handoff have a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Winner {
    Sender,
    Receiver,
    /// The receiver knows of no partition. If it has paused the slot, then it was the host that peers had
    /// declared dead, and the sender wins.
    UnpausedHost,
}

impl Winner {
    /// Returns whether the sender wins. `is_open` is whether the slot is open on the receiver, and thus not paused.
    pub(super) fn is_sender(self, is_open: bool) -> bool {
        match self {
            Self::Sender => true,
            Self::Receiver => false,
            Self::UnpausedHost => !is_open,
        }
    }
}

impl SlotState {
    /// Adds the states of another host to the local states. The returned action settles the keys that have a
    /// running actor.
    pub(super) fn merge(&mut self, handoff: HandoffState, sender_wins: bool) -> SlotAction {
        self.custody = Custody::Held;
        self.generation = self.generation.max(handoff.generation);

        for (key, state) in handoff.states {
            if sender_wins {
                self.drop_loser(&key);
            } else if self.states.contains_key(&key) {
                self.lose(Loss::Conflict, 1);
                continue;
            }
            self.state_bytes += state.size(&key);
            self.states.insert(key, state);
        }

        self.shrink_to(MAX_SLOT_STATES);
        SlotAction::ResolveConflict { sender_wins }
    }

    /// Drops the saved state of `key`, if there is one, because it has lost a conflict.
    pub(crate) fn drop_loser(&mut self, key: &str) {
        if let Some(state) = self.states.remove(key) {
            self.state_bytes -= state.size(key);
            self.lose(Loss::Conflict, 1);
        }
    }
}
