//! The replay window, by which a packet is accepted only once.

use crate::util::number_window::NumberWindow;

/// Packets of one instance that may overtake each other.
pub const WINDOW: u64 = 1024;

type Counters = NumberWindow<{ (WINDOW / 64) as usize }>;

/// The replay window of one instance: which of its last [`WINDOW`] counters have been received.
#[derive(Clone, Debug, Default)]
pub struct ReplayWindow(Received);

/// The counters in a window. A sender counts its packets to all members, so in a large cluster most
/// windows have one.
#[derive(Clone, Debug, Default)]
enum Received {
    #[default]
    None,
    One(u64),
    Several(Box<Counters>),
}

impl ReplayWindow {
    /// Whether a packet with that counter may be new: it is neither in the window already nor too
    /// old for it.
    pub fn is_new(&self, counter: u64) -> bool {
        let is_new = match &self.0 {
            Received::None => true,
            Received::One(one) => counter != *one && one.saturating_sub(counter) < WINDOW,
            Received::Several(counters) => counters.is_new(counter),
        };
        is_new && counter < u64::MAX
    }

    /// Records a counter that [is new](Self::is_new).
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
