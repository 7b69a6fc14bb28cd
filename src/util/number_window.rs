//! The number window: which of a sender's latest numbers have been seen.

/// The numbers that were seen among the last `64 * WORDS`, the highest one included.
#[derive(Clone, Debug)]
pub(crate) struct NumberWindow<const WORDS: usize> {
    top: u64,
    /// Bit `n % SIZE` stands for the number `n`.
    seen: [u64; WORDS],
}

impl<const WORDS: usize> NumberWindow<WORDS> {
    const SIZE: u64 = 64 * WORDS as u64;

    /// A window that ends at `top`, in which no number has been seen.
    pub(crate) fn new(top: u64) -> Self {
        Self { top, seen: [0; WORDS] }
    }

    /// The number at which the window ends.
    pub(crate) fn top(&self) -> u64 {
        self.top
    }

    fn place(number: u64) -> (usize, u64) {
        ((number % Self::SIZE / 64) as usize, 1 << (number % 64))
    }

    /// Whether a number has not been seen. One that is older than the window counts as seen.
    pub(crate) fn is_new(&self, number: u64) -> bool {
        let (word, bit) = Self::place(number);
        number > self.top || self.top - number < Self::SIZE && self.seen[word] & bit == 0
    }

    /// Marks a number that [is new](Self::is_new) as seen.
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
