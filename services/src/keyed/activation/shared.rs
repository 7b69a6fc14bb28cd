//! The settings and counters of a host that its actors use.

use std::sync::Arc;
use std::time::Duration;

use crossbeam_utils::atomic::AtomicCell;

use crate::keyed::backups::store::SharedStore;
use crate::keyed::reporting::notices::Notices;

/// The limits, counters and store that all actors of a host share.
pub(crate) struct HostShared {
    pub(crate) limits: Limits,
    pub(crate) running_actors: AtomicCell<usize>,
    /// The number of running actors whose state would be lost if they were dropped.
    pub(crate) actors_with_state: AtomicCell<usize>,
    /// The node's store of kept states, if the actors use `keep_state`.
    pub(crate) store: Option<Arc<SharedStore>>,
    pub(crate) notices: Notices,
}

/// The timeouts of an actor.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    pub(crate) idle: Duration,
    pub(crate) keep_for: Option<Duration>,
    /// How long the actor may take to stop. If `None`, the timeout is derived from the deadlines of the
    /// requests in flight.
    pub(crate) stop_within: Option<Duration>,
}

impl Limits {
    /// Returns how long this host alone would keep a state after its last request.
    pub(crate) fn lifetime(self) -> Duration {
        self.keep_for.unwrap_or(self.idle)
    }
}

impl HostShared {
    pub(crate) fn new(limits: Limits, store: Option<Arc<SharedStore>>) -> Self {
        Self {
            limits,
            running_actors: AtomicCell::new(0),
            actors_with_state: AtomicCell::new(0),
            store,
            notices: Notices::default(),
        }
    }

    /// Returns whether the actors use `keep_state`.
    #[inline]
    pub(crate) fn keeps_state(&self) -> bool {
        self.store.is_some()
    }

    /// Returns the longest lifetime of a state among the live hosts. The caller must not hold the store's lock.
    pub(super) fn state_lifetime(&self) -> Duration {
        self.store.as_ref().map_or(self.limits.idle, |store| store.lock().lifetime())
    }
}
