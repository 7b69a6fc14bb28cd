//! The seeds of a running agent. Reloading the settings replaces them.

use std::sync::{Arc, Mutex, MutexGuard};

use actix_memberlist::Seed;
use actix_memberlist::discover::{Discover, Seeds};
use actix_memberlist::internal::lock;

/// The seeds in the settings, as of the last reload.
#[derive(Clone, Debug, Default)]
pub(crate) struct CurrentSeeds(Arc<Mutex<Vec<Seed>>>);

impl CurrentSeeds {
    pub(crate) fn new(seeds: Vec<Seed>) -> Self {
        Self(Arc::new(Mutex::new(seeds)))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Vec<Seed>> {
        lock(&self.0)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }
}

impl Discover for CurrentSeeds {
    fn seeds(&mut self) -> Seeds<'_> {
        let seeds = self.lock().iter().map(ToString::to_string).collect();
        Box::pin(std::future::ready(Ok(seeds)))
    }

    fn called(&self) -> String {
        "the configured seeds".to_owned()
    }
}
