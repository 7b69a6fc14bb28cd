//! The settings and counters of a host that its actors use.

use std::sync::Arc;
use std::time::Duration;

use crossbeam_utils::atomic::AtomicCell;

use crate::keyed::backups::store::SharedStore;
use crate::keyed::reporting::notices::Notices;

/// How long an actor with work of its own runs without a request, if its state never expires. actix does not tell
/// whether a timer is still pending, so an abandoned actor would otherwise run forever.
const MAX_RUN_TIME: Duration = Duration::from_hours(30 * 24);

/// The limits, counters and store that all actors of a host share.
pub(crate) struct HostShared {
    pub(crate) limits: Limits,
    pub(crate) running_actors: AtomicCell<usize>,
    /// The number of running actors that have responded since their last periodic save.
    pub(crate) unsaved_actors: AtomicCell<usize>,
    /// The node's store of kept states, if the actors use `keep_state`.
    pub(crate) store: Option<Arc<SharedStore>>,
    pub(crate) notices: Notices,
}

/// The timeouts of an actor.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    pub(crate) idle: Duration,
    /// How long this host alone would keep a state after its last request.
    pub(crate) lifetime: Duration,
    /// Whether `keep_for` has set the lifetime. The state then also outlives `ctx.stop()`.
    pub(crate) has_keep_for: bool,
    /// How long the actor may take to stop. If `None`, the timeout is derived from the deadlines of the
    /// requests in flight.
    pub(crate) stop_within: Option<Duration>,
}

impl HostShared {
    pub(crate) fn new(limits: Limits, store: Option<Arc<SharedStore>>) -> Self {
        Self {
            limits,
            running_actors: AtomicCell::new(0),
            unsaved_actors: AtomicCell::new(0),
            store,
            notices: Notices::default(),
        }
    }

    /// Returns whether the actors use `keep_state`.
    #[inline]
    pub(crate) fn keeps_state(&self) -> bool {
        self.store.is_some()
    }

    /// Returns how long an actor with work of its own may run after its last request. The caller must not hold the
    /// store's lock.
    pub(crate) fn max_run_time(&self) -> Duration {
        let Limits { idle, lifetime, has_keep_for, .. } = self.limits;
        if has_keep_for { self.state_lifetime() } else { lifetime.min(MAX_RUN_TIME).max(idle) }
    }

    /// Returns the longest lifetime of a state among the live hosts. The caller must not hold the store's lock.
    pub(super) fn state_lifetime(&self) -> Duration {
        self.store.as_ref().map_or(self.limits.idle, |store| store.lock().lifetime())
    }
}
