//! Detects gaps in the messages that a node receives from one publisher, and reassembles large messages.
//!
//! A publisher numbers its messages, so a jump in the numbers reveals a loss. Losses before the first and after the
//! last received message cause no jump. They are revealed by a notice. A higher *epoch* means that the publisher has
//! restarted its numbers.

use super::publication::{MAX_PUBLISHED, Position};

/// Tracks the sequence numbers received from one publisher.
pub(super) struct SequenceState {
    epoch: u64,
    /// The sequence number that is expected next.
    pub(super) next_number: u64,
    /// The sequence number at which tracking began. The first notice shows whether earlier messages were lost, and
    /// clears this value.
    unconfirmed_start: Option<u64>,
    partial: Option<PartialMessage>,
}

/// A partially received message that is sent in several pieces.
struct PartialMessage {
    number: u64,
    next_index: u32,
    bytes: Vec<u8>,
}

impl SequenceState {
    pub(super) fn new(epoch: u64, first_number: u64) -> Self {
        Self { epoch, next_number: first_number, unconfirmed_start: Some(first_number), partial: None }
    }

    /// Records a received message, and returns how many messages were missed before it. Returns `None` for a
    /// duplicate, and for a message of an earlier epoch.
    pub(super) fn record_message(&mut self, position: Position) -> Option<u64> {
        if position.epoch > self.epoch {
            *self = Self::new(position.epoch, position.number);
        }
        if position.epoch < self.epoch || position.number < self.next_number {
            return None;
        }

        let missed = position.number - self.next_number;
        self.advance_past(position.number);
        Some(missed)
    }

    /// Like [`record_message`](Self::record_message), but counts the message itself as missed too.
    pub(super) fn record_unreadable_message(&mut self, position: Position) -> Option<u64> {
        let missed_before = self.record_message(position)?;
        Some(missed_before.saturating_add(1))
    }

    /// Records a notice that the publisher has sent the messages from `first_number` up to `last`. Returns how many
    /// missed messages this reveals, or `None` for a notice of an earlier epoch.
    pub(super) fn record_notice(&mut self, first_number: u64, last: Position) -> Option<u64> {
        if last.epoch > self.epoch {
            *self = Self::new(last.epoch, first_number);
        }
        if last.epoch < self.epoch {
            return None;
        }

        let missed_at_start =
            self.unconfirmed_start.take().map_or(0, |start| start.saturating_sub(first_number));
        let missed_at_end = last.number.saturating_add(1).saturating_sub(self.next_number);
        self.advance_past(last.number);
        Some(missed_at_start.saturating_add(missed_at_end))
    }

    #[inline]
    fn advance_past(&mut self, number: u64) {
        self.next_number = self.next_number.max(number.saturating_add(1));
        // A partially received message that has been passed was counted as missed.
        if self.partial.as_ref().is_some_and(|partial| partial.number < self.next_number) {
            self.partial = None;
        }
    }

    /// Adds one piece of the large message `number`, and returns the reassembled message after the last piece. If a
    /// piece is missing, the whole message is treated as missed.
    pub(super) fn add_piece(
        &mut self,
        number: u64,
        index: u32,
        pieces_left: u32,
        piece: &[u8],
    ) -> Option<Vec<u8>> {
        let mut partial = match self.partial.take() {
            Some(partial) if partial.number == number && partial.next_index == index => partial,
            _ if index == 0 => PartialMessage { number, next_index: 0, bytes: Vec::new() },
            _ => return None,
        };
        if partial.bytes.len() + piece.len() > MAX_PUBLISHED {
            return None;
        }

        partial.bytes.extend_from_slice(piece);
        partial.next_index += 1;
        if pieces_left == 0 {
            return Some(partial.bytes);
        }
        self.partial = Some(partial);
        None
    }
}
