//! A sliding window that tracks which sequence numbers have been seen.

/// A bitmap of the last `64 * WORDS` sequence numbers, up to and including the highest number seen.
#[derive(Clone, Debug)]
pub(crate) struct NumberWindow<const WORDS: usize> {
    /// The highest sequence number that the window covers.
    highest: u64,
    /// Bit `n % SIZE` is set if `n` has been seen.
    seen: [u64; WORDS],
}

impl<const WORDS: usize> NumberWindow<WORDS> {
    const SIZE: u64 = 64 * WORDS as u64;

    /// Creates an empty window that ends at `highest`.
    pub(crate) fn new(highest: u64) -> Self {
        Self { highest, seen: [0; WORDS] }
    }

    /// Returns the highest sequence number that the window covers.
    pub(crate) fn highest(&self) -> u64 {
        self.highest
    }

    /// Returns the index of the word in `seen` that has the bit for `number`, and the mask of that bit.
    fn word_and_mask(number: u64) -> (usize, u64) {
        let bit_index = number % Self::SIZE;
        let word = (bit_index / 64) as usize;
        let mask = 1 << (number % 64);
        (word, mask)
    }

    /// Returns whether the sequence number `number` has not been seen yet. Numbers older than the window are
    /// treated as already seen.
    pub(crate) fn is_new(&self, number: u64) -> bool {
        if number > self.highest {
            return true;
        }

        let is_in_window = self.highest - number < Self::SIZE;
        let (word, mask) = Self::word_and_mask(number);
        is_in_window && self.seen[word] & mask == 0
    }

    /// Marks a sequence number as seen. The caller must first check that the number [is new](Self::is_new).
    pub(crate) fn mark_seen(&mut self, number: u64) {
        // The numbers that enter the window reuse the bits of the numbers that leave it.
        let advance = number.saturating_sub(self.highest);
        if advance >= Self::SIZE {
            self.seen = [0; WORDS];
        } else {
            for previous in self.highest..number {
                let (word, mask) = Self::word_and_mask(previous + 1);
                self.seen[word] &= !mask;
            }
        }
        self.highest = self.highest.max(number);

        let (word, mask) = Self::word_and_mask(number);
        self.seen[word] |= mask;
    }
}
