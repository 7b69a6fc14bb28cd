//! Fail points, at which a test can inject panics into a node's actors. Without the `testing` feature, they
//! do nothing.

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

    /// A fail point: the name of one of the node's actors, and a kind of message that the actor handles.
    pub type Pair = (&'static str, &'static str);

    /// A set of fail points that inject panics into a node's actors. Clones share the same state.
    #[derive(Clone, Debug, Default)]
    #[doc(alias = "fail points")]
    pub struct Strikes(Arc<Mutex<StrikePlan>>);

    #[derive(Debug, Default)]
    struct StrikePlan {
        armed: Vec<Pair>,
        hits: BTreeMap<Pair, u64>,
        heard: Tally,
        met: Tally,
    }

    /// Counts how often each pair of strings occurs. Every message updates a count, so the lookup must be
    /// fast. The tally therefore compares strings by pointer instead of by content. `read` later merges
    /// entries that have equal content.
    #[derive(Debug, Default)]
    struct Tally(Vec<(Pair, u64)>);

    impl Tally {
        fn count(&mut self, pair: Pair) {
            let same = |known: &Pair| std::ptr::eq(known.0, pair.0) && std::ptr::eq(known.1, pair.1);
            match self.0.iter().position(|(known, _)| same(known)) {
                Some(at) => {
                    self.0[at].1 += 1;
                    // Frequent pairs move to the front.
                    self.0.swap(at, at.saturating_sub(1));
                }
                None => self.0.push((pair, 1)),
            }
        }

        fn read(&self) -> BTreeMap<Pair, u64> {
            let mut all = BTreeMap::new();
            for (pair, n) in &self.0 {
                *all.entry(*pair).or_default() += n;
            }
            all
        }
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
            self.lock().heard.read()
        }

        /// Returns the number of membership updates that the node has processed. The key of each count is a
        /// pair: the affected member's state, and the kind of update.
        pub fn met(&self) -> BTreeMap<Pair, u64> {
            self.lock().met.read()
        }

        fn lock(&self) -> MutexGuard<'_, StrikePlan> {
            lock(&self.0)
        }

        fn take(&self, pair: Pair) -> bool {
            let mut plan = self.lock();
            plan.heard.count(pair);
            let Some(at) = plan.armed.iter().position(|armed| *armed == pair) else { return false };
            plan.armed.swap_remove(at);
            *plan.hits.entry(pair).or_default() += 1;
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
        pub(crate) fn fail_point(&self, actor: &'static str, kind: &'static str) {
            if self.strikes.as_ref().is_some_and(|strikes| strikes.take((actor, kind))) {
                panic!("struck: {actor} at {kind}");
            }
        }

        /// Counts a membership update by its kind and the member's state.
        pub(crate) fn count_update(&self, kind: &'static str, state: impl FnOnce() -> &'static str) {
            if let Some(strikes) = &self.strikes {
                strikes.lock().met.count((state(), kind));
            }
        }

        pub(crate) fn record(&self, kind: &'static str, who: &dyn Display, bytes: &[u8]) {
            if let Some(trace) = &self.trace {
                trace.record(kind, who, bytes);
            }
        }
    }
}
