//! Fail points, at which a test can inject panics into a node's actors. Without the `testing` feature, they
//! do nothing.
//!
//! A fail point is the start of one actor's handler for one kind of message. A test *arms* the fail point in a
//! node's `Strikes`, and the handler then panics once.

#[cfg(not(feature = "testing"))]
#[derive(Clone, Default)]
pub(crate) struct Hooks(());

#[cfg(not(feature = "testing"))]
impl Hooks {
    pub(crate) fn fail_point(&self, _: &'static str, _: &'static str) {}
    pub(crate) fn record(&self, _: &'static str, _: &dyn std::fmt::Display, _: &[u8]) {}
    pub(crate) fn count_update(&self, _: &'static str, _: impl FnOnce() -> &'static str) {}
}

#[cfg(feature = "testing")]
pub(crate) use testing::Hooks;

/// The implementation of injected panics and event traces, which is compiled only with the `testing` feature.
#[cfg(feature = "testing")]
pub(crate) mod testing {
    use std::collections::BTreeMap;
    use std::fmt::Display;
    use std::sync::{Arc, Mutex, MutexGuard};

    use memberlist_protocol::internal::lock;

    use crate::test_hooks::trace::Trace;

    /// A fail point: the name of one of the node's actors, and a kind of message that the actor handles. In
    /// [`Strikes::met`], the pair instead holds a member state and a kind of update.
    pub type Pair = (&'static str, &'static str);

    /// A set of fail points that inject panics into a node's actors. Clones share the same state.
    #[derive(Clone, Debug, Default)]
    #[doc(alias = "fail points")]
    pub struct Strikes(Arc<Mutex<StrikeState>>);

    #[derive(Debug, Default)]
    struct StrikeState {
        /// The fail points that will panic when they are next reached.
        armed: Vec<Pair>,
        /// The number of injected panics per fail point.
        hits: BTreeMap<Pair, u64>,
        /// The number of messages per fail point.
        messages: Tally,
        /// The number of membership updates per member state and kind of update.
        updates: Tally,
    }

    /// Counts how often each pair of strings occurs. Every message updates a count, so the lookup must be
    /// fast. The tally therefore compares strings by pointer instead of by content. `totals` later merges
    /// entries that have equal content.
    #[derive(Debug, Default)]
    struct Tally {
        entries: Vec<TallyEntry>,
    }

    #[derive(Debug)]
    struct TallyEntry {
        pair: Pair,
        count: u64,
    }

    impl Tally {
        fn increment(&mut self, pair: Pair) {
            let Some(index) = self.entries.iter().position(|entry| have_same_pointers(entry.pair, pair))
            else {
                self.entries.push(TallyEntry { pair, count: 1 });
                return;
            };
            self.entries[index].count += 1;

            // Each increment moves the entry one place forward, so that frequent pairs are found first.
            self.entries.swap(index, index.saturating_sub(1));
        }

        fn totals(&self) -> BTreeMap<Pair, u64> {
            let mut totals = BTreeMap::new();
            for entry in &self.entries {
                *totals.entry(entry.pair).or_default() += entry.count;
            }
            totals
        }
    }

    fn have_same_pointers((left_name, left_kind): Pair, (right_name, right_kind): Pair) -> bool {
        std::ptr::eq(left_name, right_name) && std::ptr::eq(left_kind, right_kind)
    }

    impl Strikes {
        /// Arms a fail point. `pair` names an actor and a message kind. The actor panics the next time it
        /// handles a message of that kind.
        pub fn arm(&self, pair: Pair) {
            self.lock().armed.push(pair);
        }

        /// Disarms all fail points that have not been triggered yet, and returns them.
        pub fn disarm(&self) -> Vec<Pair> {
            std::mem::take(&mut self.lock().armed)
        }

        /// Returns the number of injected panics per fail point.
        pub fn hits(&self) -> BTreeMap<Pair, u64> {
            self.lock().hits.clone()
        }

        /// Returns the number of messages that reached each fail point.
        pub fn heard(&self) -> BTreeMap<Pair, u64> {
            self.lock().messages.totals()
        }

        /// Returns the number of membership updates that the node has processed. The key of each count is a
        /// pair: the affected member's state, and the kind of update.
        pub fn met(&self) -> BTreeMap<Pair, u64> {
            self.lock().updates.totals()
        }

        fn lock(&self) -> MutexGuard<'_, StrikeState> {
            lock(&self.0)
        }

        /// Counts a message that has reached a fail point. If the fail point is armed, disarms it and returns true.
        fn trigger(&self, pair: Pair) -> bool {
            let mut state = self.lock();
            state.messages.increment(pair);

            let Some(index) = state.armed.iter().position(|armed| *armed == pair) else { return false };
            state.armed.swap_remove(index);
            *state.hits.entry(pair).or_default() += 1;
            true
        }
    }

    /// The test hooks installed in a node.
    #[derive(Clone, Default)]
    pub(crate) struct Hooks {
        pub(crate) strikes: Option<Strikes>,
        pub(crate) trace: Option<Trace>,
    }

    impl Hooks {
        /// Panics if a test has armed this fail point.
        pub(crate) fn fail_point(&self, actor: &'static str, kind: &'static str) {
            let Some(strikes) = &self.strikes else { return };
            let was_armed = strikes.trigger((actor, kind));
            if was_armed {
                panic!("struck: {actor} at {kind}");
            }
        }

        /// Counts a membership update by its kind and the member's state.
        pub(crate) fn count_update(&self, kind: &'static str, member_state: impl FnOnce() -> &'static str) {
            if let Some(strikes) = &self.strikes {
                strikes.lock().updates.increment((member_state(), kind));
            }
        }

        /// Adds an event to the node's trace, if it has one.
        pub(crate) fn record(&self, kind: &'static str, subject: &dyn Display, bytes: &[u8]) {
            if let Some(trace) = &self.trace {
                trace.record(kind, subject, bytes);
            }
        }
    }
}
