//! The replay window, which ensures that a packet is accepted at most once.

use crate::util::number_window::NumberWindow;

/// Size of the replay window, in packets. A packet is rejected if its counter is at least this far behind the
/// highest counter received from the same sender.
pub const WINDOW: u64 = 1024;

type Counters = NumberWindow<{ (WINDOW / 64) as usize }>;

/// The replay window for one sending instance. Tracks which of the last [`WINDOW`] counter values have been
/// received.
#[derive(Clone, Debug, Default)]
pub struct ReplayWindow(Received);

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
    /// Returns whether `counter` has not been received yet and is not older than the window.
    pub fn is_new(&self, counter: u64) -> bool {
        let is_new = match &self.0 {
            Received::None => true,
            Received::One(one) => counter != *one && one.saturating_sub(counter) < WINDOW,
            Received::Several(counters) => counters.is_new(counter),
        };
        is_new && counter < u64::MAX
    }

    /// Records `counter` as received. The caller must first check that the counter [is new](Self::is_new).
    pub fn note(&mut self, counter: u64) {
        match &mut self.0 {
            Received::Several(counters) if counter.saturating_sub(counters.top()) < WINDOW => {
                counters.note(counter)
            }
            Received::One(one) if counter.saturating_sub(*one) < WINDOW => {
                let mut counters = Counters::new(*one);
                counters.note(*one);
                counters.note(counter);
                self.0 = Received::Several(Box::new(counters));
            }
            _ => self.0 = Received::One(counter),
        }
    }
}
