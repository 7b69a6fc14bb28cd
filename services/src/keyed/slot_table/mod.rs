//! A table with one value for each slot, which caches a summary of its values.
//!
//! A host ticks several times per second even while it is idle, because the tick proves that its thread is not
//! blocked. With the summary, such a tick visits no slot. Every mutable access discards the summary, so no
//! caller has to report its changes.

use std::cell::OnceCell;
use std::ops::{Deref, DerefMut};

/// Dereferences to a slice of the values `T`, indexed by slot. `S` is the type of the summary.
pub(crate) struct SlotTable<T, S> {
    values: Vec<T>,
    summary: OnceCell<S>,
    revision: u64,
}

impl<T: Default, S> SlotTable<T, S> {
    pub(crate) fn new(slots: u16) -> Self {
        let values = (0..slots).map(|_| T::default()).collect();
        Self { values, summary: OnceCell::new(), revision: 0 }
    }

    /// Returns the summary, and computes it first if necessary. `summarize` must depend only on its argument.
    pub(crate) fn summary(&self, summarize: fn(&[T]) -> S) -> &S {
        self.summary.get_or_init(|| summarize(self))
    }

    /// Returns the summary if it has been computed since the last mutable access.
    pub(crate) fn known_summary(&self) -> Option<&S> {
        self.summary.get()
    }

    /// Returns a number that changes with each mutable access.
    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }
}

impl<T, S> Deref for SlotTable<T, S> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        #[cfg(test)]
        tests::count_access();
        &self.values
    }
}

impl<T, S> DerefMut for SlotTable<T, S> {
    fn deref_mut(&mut self) -> &mut [T] {
        #[cfg(test)]
        tests::count_access();

        self.summary.take();
        self.revision += 1;
        &mut self.values
    }
}

#[cfg(test)]
mod tests;
