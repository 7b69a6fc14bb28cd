//! Fail points: places at which a test injects panics into a node's actors. Without the `testing` feature they do nothing.

#[cfg(not(feature = "testing"))]
#[derive(Clone, Default)]
pub(crate) struct Hooks(());

#[cfg(not(feature = "testing"))]
impl Hooks {
    pub(crate) fn fail_point(&self, _: &'static str, _: &'static str) {}
    pub(crate) fn record(&self, _: &'static str, _: &dyn std::fmt::Display, _: &[u8]) {}
    pub(crate) fn count_news(&self, _: &'static str, _: impl FnOnce() -> &'static str) {}
}

#[cfg(feature = "testing")]
pub(crate) use testing::Hooks;

/// Injected panics and traces.
#[cfg(feature = "testing")]
pub(crate) mod testing {
    use std::collections::BTreeMap;
    use std::fmt::Display;
    use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

    use crate::test_hooks::trace::Trace;

    /// An actor of the node, and a kind of message that it handles.
    pub type Pair = (&'static str, &'static str);

    /// Panics to be injected into a node's actors. Clones share them.
    #[derive(Clone, Debug, Default)]
    pub struct Strikes(Arc<Mutex<StrikePlan>>);

    #[derive(Debug, Default)]
    struct StrikePlan {
        armed: Vec<Pair>,
        hits: BTreeMap<Pair, u64>,
        heard: Tally,
        met: Tally,
    }

    /// A count for each pair. Each message of each actor counts, so a pair is found by the address of its texts, which is
    /// quick, and not by their content: equal pairs may have more than one entry until they are read.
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
        /// Makes the actor panic at its next message of that kind.
        pub fn arm(&self, pair: Pair) {
            self.lock().armed.push(pair);
        }

        /// Takes back the panics that have not happened yet, and returns them.
        pub fn disarm(&self) -> Vec<Pair> {
            std::mem::take(&mut self.lock().armed)
        }

        /// The number of panics of each pair.
        pub fn hits(&self) -> BTreeMap<Pair, u64> {
            self.lock().hits.clone()
        }

        /// The number of messages of each pair.
        pub fn heard(&self) -> BTreeMap<Pair, u64> {
            self.lock().heard.read()
        }

        /// The number of membership updates of each kind for members in each state: (state, kind).
        pub fn met(&self) -> BTreeMap<Pair, u64> {
            self.lock().met.read()
        }

        fn lock(&self) -> MutexGuard<'_, StrikePlan> {
            self.0.lock().unwrap_or_else(PoisonError::into_inner)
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

    /// The hooks of a test in a node.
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

        /// Counts a membership update of a kind for a member in that state.
        pub(crate) fn count_news(&self, kind: &'static str, state: impl FnOnce() -> &'static str) {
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
