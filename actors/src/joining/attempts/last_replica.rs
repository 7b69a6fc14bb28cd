//! Decides whether a node that reaches none of its seeds is the last replica, and may continue alone.

use std::time::Duration;

use memberlist_protocol::internal::lock;
use memberlist_protocol::membership::{MemberState, View};

use super::{Attempts, AttemptsState, JoinRequester, SLOW_START_THRESHOLD, is_no_response};
use crate::joining::gone_seeds::is_gone;
use crate::public_types::{JoinError, JoinState};
use crate::runtime::{Core, logs, now};

/// How long all other seeds must have been gone before a node continues alone. Replicas that restart together find
/// each other in that time.
const GONE_SEEDS_PERIOD: Duration = Duration::from_secs(15);

/// A log line about a node that has reached none of its seeds since it started.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Notice {
    SeedsNotRunning,
    MayBeCutOff,
    ContinuesAlone,
}

impl Notice {
    pub(super) fn log(self, core: &Core, state: &JoinState) {
        let (node, state) = (core.logs.node(), logs::text(state));
        match self {
            Self::SeedsNotRunning => tracing::info!(
                %node, %state,
                "not ready yet because no seed is running; continuing alone if that lasts for {GONE_SEEDS_PERIOD:?}"
            ),
            Self::MayBeCutOff => tracing::warn!(
                %node, %state,
                "not ready because no seed could be joined, and peers may be running; if this is the last replica, run \
                    `memberlist bootstrap` or start it with MEMBERLIST_BOOTSTRAP=true, and list all replicas as seeds"
            ),
            Self::ContinuesAlone => {
                tracing::info!(%node, "no seed is running; continuing as the only replica")
            }
        }
    }
}

impl Attempts {
    /// Returns whether the node has become ready without its seeds, and has not joined a peer since.
    pub(crate) fn is_presumed_alone(&self) -> bool {
        let inner = lock(&self.0);
        (inner.is_last_replica || inner.is_bootstrapped()) && !inner.was_joined
    }

    /// Returns whether the failures of seeds are expected. They are if the node's peers have left or were removed, if
    /// it was bootstrapped, or if it has started as the last replica and its seeds are still gone.
    pub(crate) fn expects_no_peers(&self, view: &View, count_refusals: bool) -> bool {
        let inner = lock(&self.0);
        if inner.was_joined {
            return inner.have_all_left || view.count(MemberState::Left) > 0;
        }
        inner.is_bootstrapped() || inner.is_last_replica && inner.are_seeds_gone(count_refusals)
    }

    /// Shortens the pause before a search, so that a node whose seeds are gone continues alone on time.
    pub(crate) fn shorten_pause(&self, pause: Duration) -> Duration {
        let end = lock(&self.0).seeds_gone_since.map(|since| since + GONE_SEEDS_PERIOD);
        end.filter(|end| now() < *end).map_or(pause, |end| pause.min(end.saturating_duration_since(now())))
    }
}

impl AttemptsState {
    /// Lets a node that has never joined continue alone once its seeds have been gone for long enough.
    pub(super) fn follow_gone_seeds(&mut self, core: &Core, view: &View) -> Option<Notice> {
        let is_alone =
            !self.was_joined && !self.is_first_node && view.alive_count() == 1 && self.untried.is_empty();
        let are_gone = is_alone && self.are_seeds_gone(core.config.count_refusals);
        self.seeds_gone_since = are_gone.then(|| self.seeds_gone_since.unwrap_or_else(now));
        if self.seeds_gone_since.is_some_and(|since| since + GONE_SEEDS_PERIOD <= now()) {
            (self.is_first_node, self.is_last_replica, self.found) = (true, true, true);
            return Some(Notice::ContinuesAlone);
        }
        let is_slow = Duration::from_millis(core.clock.read()) >= SLOW_START_THRESHOLD;
        let is_waiting = self.searches && self.untried.is_empty() && !self.is_cluster_established;
        let notice = if are_gone { Notice::SeedsNotRunning } else { Notice::MayBeCutOff };
        let is_due =
            is_slow && is_waiting && self.blocking_refusal().is_none() && !self.state(view).is_ready();
        (is_due && self.logged_notices.insert(notice)).then_some(notice)
    }

    /// Returns whether no peer can be running. Failed seeds prove that only if this node is a seed too, because its
    /// peers would then contact it. Any other list may be misspelt, or may name only some of the replicas.
    fn are_seeds_gone(&self, count_refusals: bool) -> bool {
        let (mut of_seeds, mut of_file) = (Vec::new(), Vec::new());
        for (requester, failed) in
            self.failed.iter().filter(|(requester, _)| **requester != JoinRequester::Program)
        {
            let errors = if *requester == JoinRequester::REJOIN_FILE { &mut of_file } else { &mut of_seeds };
            errors.extend(failed.iter().map(|(_, error)| error));
        }
        let are_gone = |errors: &[&JoinError]| errors.iter().all(|error| is_gone(error, count_refusals));
        if self.is_own_seed && !of_seeds.is_empty() {
            // The addresses of former containers do not respond at all, so the rejoin file need not prove anything.
            are_gone(&of_seeds) && of_file.into_iter().all(is_no_response)
        } else {
            are_gone(&of_seeds) && !of_file.is_empty() && are_gone(&of_file)
        }
    }
}
