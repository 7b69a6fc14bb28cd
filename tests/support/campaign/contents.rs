//! Payloads whose bytes follow from the ID of their message, so that a receiver can compare every byte.

use std::sync::LazyLock;

use bytes::Bytes;
use rand::{RngExt, SeedableRng};

use super::Rng;

/// The size of the largest payload.
const MAX_SIZE: usize = 20 << 20;

/// The number of positions in the pool at which a payload can begin. It is a prime, so [`STRIDE`] reaches all of them.
const STARTS: usize = 1_000_003;

/// The distance between the beginnings of consecutive payloads.
const STRIDE: usize = 618_041;

/// The size of a section of the pool that is either random or compressible. It holds at least one compressed block.
const SECTION_SIZE: usize = 150_000;

/// The size of the phrase that a compressible section repeats.
const PHRASE_SIZE: usize = 5000;

/// All payloads are slices of this pool, because the tests are not optimized and could not generate their gigabytes.
static POOL: LazyLock<&[u8]> = LazyLock::new(|| {
    let mut rng = Rng::seed_from_u64(0);
    let mut pool = Vec::new();
    while pool.len() < STARTS + MAX_SIZE {
        let mut random = vec![0; SECTION_SIZE + PHRASE_SIZE];
        rng.fill(&mut random[..]);

        let (section, phrase) = random.split_at(SECTION_SIZE);
        pool.extend_from_slice(section);
        pool.extend_from_slice(&phrase.repeat(SECTION_SIZE / PHRASE_SIZE));
    }
    pool.leak()
});

/// The payloads that can belong to one ID. Each has different contents.
#[derive(Clone, Copy, Debug)]
pub enum Part {
    Message,
    Response,
    Upload,
}

impl Part {
    const COUNT: usize = 3;

    /// Returns the first `size` bytes of this payload.
    pub fn contents(self, id: usize, size: usize) -> Bytes {
        let index = id % STARTS * Self::COUNT + self as usize;
        let start = index * STRIDE % STARTS;
        Bytes::from_static(&POOL[start..start + size])
    }

    /// Compares the `received` bytes with the payload of `size` bytes, and describes the first difference.
    pub fn check(self, id: usize, size: usize, received: &[u8]) -> Result<(), String> {
        let expected = self.contents(id, size);
        if expected == received {
            return Ok(());
        }

        let equal = expected.iter().zip(received).take_while(|(expected, received)| expected == received);
        let offset = equal.count();
        Err(format!(
            "{self:?} {id} has {} of {size} bytes, and differs from byte {offset} on",
            received.len()
        ))
    }
}
