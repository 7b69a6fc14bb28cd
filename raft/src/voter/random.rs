//! The source of voter ids, group ids and election timeouts.

use std::sync::{Arc, Mutex};

use actix_memberlist::internal::{lock, simulation_rng};
use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;

use crate::group::Group;

tokio::task_local! {
    /// The source of the current openraft instance. It is task-local, because tests run several voters on one thread.
    static CURRENT: Random;
}

/// A source of random numbers. Normally it holds `None`, and uses the thread's generator. In a simulation it holds
/// a seeded generator, so that the test's seed determines the values.
#[derive(Clone, Default)]
pub(super) struct Random(Option<Arc<Mutex<Xoshiro256PlusPlus>>>);

impl Random {
    pub(super) fn of(group: &Group) -> Self {
        let simulated = group.node().ok().and_then(|node| simulation_rng(&node));
        Self(simulated.map(|rng| Arc::new(Mutex::new(rng))))
    }

    /// Returns the source of the surrounding [`scope`](Self::scope), or else the thread's generator.
    pub(super) fn current() -> Self {
        CURRENT.try_with(Clone::clone).unwrap_or_default()
    }

    pub(super) fn scope<T>(self, future: impl Future<Output = T>) -> impl Future<Output = T> {
        CURRENT.scope(self, future)
    }

    pub(super) fn number(&self) -> u64 {
        match &self.0 {
            Some(simulated) => lock(simulated).random(),
            None => rand::random(),
        }
    }
}
