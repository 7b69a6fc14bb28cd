//! A sliding window that tracks which sequence numbers have been seen.

/// A bitmap of the last `64 * WORDS` sequence numbers, up to and including the highest number seen.
#[derive(Clone, Debug)]
pub(crate) struct NumberWindow<const WORDS: usize> {
    top: u64,
    /// Bit `n % SIZE` is set if `n` has been seen.
    seen: [u64; WORDS],
}

impl<const WORDS: usize> NumberWindow<WORDS> {
    const SIZE: u64 = 64 * WORDS as u64;

    /// Creates an empty window that ends at `top`.
    pub(crate) fn new(top: u64) -> Self {
        Self { top, seen: [0; WORDS] }
    }

    /// Returns the highest sequence number that the window covers.
    pub(crate) fn top(&self) -> u64 {
        self.top
    }

    fn place(number: u64) -> (usize, u64) {
        ((number % Self::SIZE / 64) as usize, 1 << (number % 64))
    }

    /// Returns whether the sequence number `number` has not been seen yet. Numbers older than the window are
    /// treated as already seen.
    pub(crate) fn is_new(&self, number: u64) -> bool {
        let (word, bit) = Self::place(number);
        number > self.top || self.top - number < Self::SIZE && self.seen[word] & bit == 0
    }

    /// Marks a sequence number as seen. The caller must first check that the number [is new](Self::is_new).
    pub(crate) fn note(&mut self, number: u64) {
        if number.saturating_sub(self.top) >= Self::SIZE {
            self.seen = [0; WORDS];
        } else {
            for before in self.top..number {
                let (word, bit) = Self::place(before + 1);
                self.seen[word] &= !bit;
            }
        }
        self.top = self.top.max(number);
        let (word, bit) = Self::place(number);
        self.seen[word] |= bit;
    }
}
