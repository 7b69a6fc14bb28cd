//! Detects gaps in the messages of one publisher, and reassembles large messages.

use super::publication::{MAX_PUBLISHED, Position};

/// Tracks the sequence numbers received from one publisher.
pub(super) struct SequenceState {
    epoch: u64,
    pub(super) next: u64,
    /// The first sequence number that this hub received from the publisher. The publisher later reports where
    /// the hub's sequence should have started, and the value is then cleared.
    began: Option<u64>,
    pieces: Option<Pieces>,
}

/// A partially received message that is sent in several pieces.
struct Pieces {
    number: u64,
    next: u32,
    bytes: Vec<u8>,
}

impl SequenceState {
    /// Records the sequence number of a received message, and returns how many messages were missed before
    /// it. Returns `None` for a duplicate. If `first` is set, the hub has received a notice instead of a
    /// message: `first` and `at` are then the publisher's first and last sequence numbers.
    pub(super) fn note(&mut self, at: Position, first: Option<u64>) -> Option<u64> {
        let begins = first.unwrap_or(at.number);
        if at.epoch > self.epoch {
            *self = Self::new(at.epoch, begins);
        }
        let is_message = first.is_none();
        if at.epoch < self.epoch || is_message && at.number < self.next {
            return None;
        }
        let mut missed = first.and_then(|first| Some(self.began.take()?.saturating_sub(first))).unwrap_or(0);
        missed =
            missed.saturating_add(at.number.saturating_add(u64::from(!is_message)).saturating_sub(self.next));
        self.next = self.next.max(at.number.saturating_add(1));
        // A partially received message counts as missed.
        self.pieces = self.pieces.take().filter(|pieces| pieces.number >= self.next);
        Some(missed)
    }

    pub(super) fn new(epoch: u64, begins: u64) -> Self {
        Self { epoch, next: begins, began: Some(begins), pieces: None }
    }

    /// Adds one piece of a large message, and returns the reassembled message after the last piece. If a
    /// piece is missing, the whole message is treated as missed.
    pub(super) fn add(&mut self, number: u64, index: u32, left: u32, bytes: &[u8]) -> Option<Vec<u8>> {
        let begun = self.pieces.take().filter(|pieces| pieces.number == number && pieces.next == index);
        let mut pieces = match begun {
            Some(pieces) => pieces,
            None if index == 0 => Pieces { number, next: 0, bytes: Vec::new() },
            None => return None,
        };
        if pieces.bytes.len() + bytes.len() > MAX_PUBLISHED {
            return None;
        }
        pieces.bytes.extend_from_slice(bytes);
        pieces.next += 1;
        if left == 0 {
            return Some(pieces.bytes);
        }
        self.pieces = Some(pieces);
        None
    }
}
