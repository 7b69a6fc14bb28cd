//! A set of slots that several threads change without a common lock.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use crate::placement::hashing::SLOTS;

const BITS: u16 = u64::BITS as u16;

/// The caller must order the changes of one slot, for example with that slot's lock.
#[derive(Default)]
pub(super) struct SlotSet([AtomicU64; (SLOTS / BITS) as usize]);

impl SlotSet {
    /// Returns whether the slot is new.
    pub(super) fn insert(&self, slot: u16) -> bool {
        let (word, bit) = self.position(slot);
        // Most calls only read, so that threads do not compete for the cache line.
        if word.load(Relaxed) & bit != 0 {
            return false;
        }
        let previous_word = word.fetch_or(bit, Relaxed);
        previous_word & bit == 0
    }

    pub(super) fn contains(&self, slot: u16) -> bool {
        let (word, bit) = self.position(slot);
        word.load(Relaxed) & bit != 0
    }

    pub(super) fn remove(&self, slot: u16) {
        let (word, bit) = self.position(slot);
        word.fetch_and(!bit, Relaxed);
    }

    /// Returns the slots in ascending order.
    pub(super) fn iter(&self) -> impl Iterator<Item = u16> {
        (0..SLOTS).step_by(BITS.into()).zip(&self.0).flat_map(|(first, word)| {
            let mut bits = word.load(Relaxed);
            std::iter::from_fn(move || {
                let lowest = bits.trailing_zeros() as u16;
                // Clears the lowest bit, or ends the iteration if no bit is left.
                bits &= bits.checked_sub(1)?;
                Some(first + lowest)
            })
        })
    }

    /// Returns the word that contains a slot's bit, and the mask of that bit.
    fn position(&self, slot: u16) -> (&AtomicU64, u64) {
        (&self.0[usize::from(slot / BITS)], 1 << (slot % BITS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn set_lists_the_slots_at_both_ends_of_a_word() {
        let set = SlotSet::default();
        let inserted = [SLOTS - 1, 64, 0, 63, 64, 5].map(|slot| set.insert(slot));
        set.remove(5);
        assert_eq!(inserted, [true, true, true, true, false, true]);
        assert_eq!(set.iter().collect::<Vec<_>>(), [0, 63, 64, SLOTS - 1]);
    }
}
