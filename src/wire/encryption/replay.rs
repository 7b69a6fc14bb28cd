//! The replay window, which ensures that a packet is accepted at most once. Each encrypted packet carries a
//! counter value that its sender never uses again, and the window records which values have arrived.

use crate::util::number_window::NumberWindow;

/// Size of the replay window, in packets. A packet is rejected if its counter is at least this far behind the
/// highest counter received from the same sender.
pub const WINDOW: u64 = 1024;

/// A bitmap of [`WINDOW`] counter values, in 64-bit words.
type Counters = NumberWindow<{ (WINDOW / 64) as usize }>;

/// The replay window for one sending instance. Tracks which of the last [`WINDOW`] counter values have been
/// received.
#[derive(Clone, Debug, Default)]
pub struct ReplayWindow {
    received: Received,
}

/// The packet counter values that this node has received from one sender.
///
/// A sender uses a single counter for all receivers. In a large cluster, the values that reach this node are
/// therefore usually far apart, and only one value falls within the replay window.
#[derive(Clone, Debug, Default)]
enum Received {
    #[default]
    None,
    One(u64),
    Several(Box<Counters>),
}

impl ReplayWindow {
    /// Returns whether `counter` has not been received yet and is not older than the window. `u64::MAX` is
    /// always rejected; a sender counts up from 1, and does not reach that value in practice.
    pub fn is_new(&self, counter: u64) -> bool {
        let is_new = match &self.received {
            Received::None => true,
            Received::One(previous) => counter != *previous && previous.saturating_sub(counter) < WINDOW,
            Received::Several(counters) => counters.is_new(counter),
        };
        is_new && counter < u64::MAX
    }

    /// Records `counter` as received. The caller must first check that the counter [is new](Self::is_new).
    pub fn note(&mut self, counter: u64) {
        match &mut self.received {
            Received::Several(counters) if counter.saturating_sub(counters.highest()) < WINDOW => {
                counters.mark_seen(counter);
            }
            // Two values now share the window, so it needs a bitmap.
            Received::One(previous) if counter.saturating_sub(*previous) < WINDOW => {
                let mut counters = Counters::new(*previous);
                counters.mark_seen(*previous);
                counters.mark_seen(counter);
                self.received = Received::Several(Box::new(counters));
            }
            // This is the first value, or it is so far ahead that all earlier values leave the window.
            _ => self.received = Received::One(counter),
        }
    }
}
