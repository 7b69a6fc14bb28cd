//! Tracks the results of join attempts: whether the node has found its cluster, and the errors if it has not.

use std::sync::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use memberlist_protocol::internal::{SortedMap, SortedSet, lock};
use memberlist_protocol::membership::{Accusation, MemberState, View};

use self::last_replica::Notice;
use crate::joining::discover::MAX_SOURCES;
use crate::joining::discover::pace::pause_alone;
use crate::public_types::{JoinError, JoinState, NodeEvent, Refusal};
use crate::runtime::{Core, LogLine, log, logs, now};

mod last_replica;

/// How long a restarted node searches for its former peers before concluding that none of them is running.
/// This period is longer than the maximum backoff between searches. Nodes that restart together therefore
/// find each other before they give up.
const REJOIN_SEARCH_PERIOD: Duration = Duration::from_secs(15);

/// How long a node must have been the only seed before it stays ready when other seeds appear and fail. The
/// delay allows for a seed source that was outdated when the node started.
const FIRST_NODE_PERIOD: Duration = Duration::from_secs(15);

/// The time after which a replica that is not ready logs the reason.
pub(crate) const SLOW_START_THRESHOLD: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum JoinRequester {
    /// The application requested the join. The node tries every seed address. If the node had left the
    /// cluster, it rejoins.
    Program,
    /// A seed source with a fixed list of seeds requested the join. The node skips seed addresses that belong
    /// to current members.
    Source(usize),
    /// A dynamic seed source, whose seeds may change, requested the join. The node does not remember these
    /// seeds, because it can query the source again.
    Changing(usize),
}

impl JoinRequester {
    pub(crate) const REJOIN_FILE: Self = Self::Source(MAX_SOURCES);
}

#[derive(Default)]
pub(crate) struct Attempts(Mutex<AttemptsState>);

#[derive(Default)]
struct AttemptsState {
    searches: bool,
    untried: SortedSet<JoinRequester>,
    failed: SortedMap<JoinRequester, Vec<(String, JoinError)>>,
    /// True if the node has found its cluster. This is the case if any of the following holds:
    ///
    /// - The node reached a seed.
    /// - A seed is already a member.
    /// - The node had no seed to contact.
    found: bool,
    /// Whether this node or one of its peers was ready at some time. Until then, a seed that refuses this node
    /// may be the running cluster, and the node's peers may be other replicas with the same wrong key.
    is_cluster_established: bool,
    /// Whether an operator has declared that the node need not wait for its seeds. It is reset by a join.
    is_bootstrapped: bool,
    /// Since when the node has been ready because it has no seed other than itself.
    only_seed_since: Option<Instant>,
    /// Since when every attempt of a node that has never joined has proved that its seeds are not running.
    seeds_gone_since: Option<Instant>,
    /// Whether the node was the only seed for `FIRST_NODE_PERIOD`, or is the last replica.
    is_first_node: bool,
    /// Whether the node has continued alone because its seeds were gone.
    is_last_replica: bool,
    /// Whether a seed source has listed this node's own address.
    is_own_seed: bool,
    logged_notices: SortedSet<Notice>,
    was_joined: bool,
    /// Whether the node is alone because all of its peers have left. No peer can then have declared it dead.
    have_all_left: bool,
    /// The time at which the node began to search for the peers that it knew before a restart. `None` if the
    /// node knew no peers.
    looks_for_last_run: Option<Instant>,
    /// The join state that was most recently published to subscribers.
    reported: Option<JoinState>,
    /// Evidence that no member can reach this node, or `None` if the node is reachable.
    unreachable: Option<Accusation>,
}

impl Attempts {
    pub(crate) fn add_source(&self, requester: JoinRequester) {
        let mut inner = lock(&self.0);
        inner.searches = true;
        inner.untried.insert(requester);
    }

    /// Returns true if any seed source is configured. A rejoin file that lists members is also a seed source.
    pub(crate) fn has_seeds(&self) -> bool {
        lock(&self.0).searches
    }

    /// Records that the node has begun to search for the members that it knew before a restart.
    pub(crate) fn look_for_last_run(&self) {
        lock(&self.0).looks_for_last_run = Some(now());
    }

    /// Lets the node become ready although its seeds are unreachable or refuse it, once it has tried them.
    pub(crate) fn bootstrap(&self) {
        let mut inner = lock(&self.0);
        inner.is_bootstrapped = inner.reported != Some(JoinState::Joined);
    }

    /// Returns true if the node is a cluster of its own, whatever its seeds respond.
    pub(crate) fn is_founder(&self) -> bool {
        let inner = lock(&self.0);
        inner.is_bootstrapped() || inner.is_first_node && !inner.was_joined
    }

    pub(crate) fn is_cluster_established(&self) -> bool {
        lock(&self.0).is_cluster_established
    }

    pub(crate) fn set_cluster_established(&self) {
        lock(&self.0).is_cluster_established = true;
    }

    /// Returns true if the node has seeds but has not reached any of them yet, or is refused by one. In that
    /// case, the members that the node knows may not belong to the cluster that it is meant to join.
    pub(crate) fn is_searching(&self) -> bool {
        lock(&self.0).is_searching()
    }

    /// Records the result of a join attempt, and then publishes the new join state. `found` is true if any
    /// seed was found. `failed` lists the seeds that failed.
    pub(crate) fn record(
        &self,
        core: &Core,
        requester: JoinRequester,
        found: bool,
        failed: Vec<(String, JoinError)>,
    ) {
        let mut inner = lock(&self.0);
        inner.found |= found;
        inner.untried.remove(&requester);
        inner.failed.insert(requester, failed);
        inner.is_first_node |= inner.only_seed_since.is_some_and(|since| since + FIRST_NODE_PERIOD <= now());
        let (refusal, view) = (inner.blocking_refusal().cloned(), core.view());
        let notice = inner.follow_gone_seeds(core, &view);
        drop(inner);
        if let Some(notice) = notice {
            notice.log(core, &self.state(&view));
        }
        if let Some((seed, error)) = refusal.filter(|_| view.alive_count() > 1) {
            let (seed, error) = (logs::name(&seed), logs::text(error));
            log!(
                core, LogLine::RefusedWithPeers, warn, %seed, %error,
                "not ready because a seed refuses this node and no peer was ever ready; correct the settings, \
                    or start a separate cluster with `memberlist bootstrap` or MEMBERLIST_BOOTSTRAP=true"
            );
        }
        self.publish(core, &view);
    }

    pub(crate) fn note_own_seed(&self) {
        lock(&self.0).is_own_seed = true;
    }

    pub(crate) fn state(&self, view: &View) -> JoinState {
        let inner = lock(&self.0);
        match &inner.unreachable {
            Some(why) if !view.local().state.is_gone() => JoinState::Unreachable { why: why.clone() },
            _ => inner.state(view),
        }
    }

    /// Records why no member can reach this node. Pass `None` when the node is reachable.
    pub(crate) fn set_unreachable(&self, why: Option<Accusation>) {
        lock(&self.0).unreachable = why;
    }

    /// Sends an event to subscribers if the join state has changed.
    pub(crate) fn publish(&self, core: &Core, view: &View) {
        let mut inner = lock(&self.0);
        // Fast path, because this function runs after every membership event, even in a large cluster.
        if inner.reported == Some(JoinState::Joined)
            && view.alive_count() > 1
            && !view.local().state.is_gone()
        {
            return;
        }
        let state = inner.state(view);
        if inner.reported.as_ref() == Some(&state) {
            return;
        }
        if state.is_ready() {
            inner.is_cluster_established = true;
            core.is_established.store(true, Relaxed);
        }
        let is_only_seed = matches!(&state, JoinState::Alone { failed, .. } if failed.is_empty());
        inner.only_seed_since = (is_only_seed && inner.searches).then(now);
        let event = match &state {
            JoinState::Joined => {
                // Clear the join errors, because they would be misleading if the node became isolated later.
                inner.failed.clear();
                (inner.was_joined, inner.is_bootstrapped) = (true, false);
                if std::mem::take(&mut inner.have_all_left) {
                    core.contact.forget();
                }
                // Reset the last-contact time, so that the time spent joining is not reported as a loss of
                // contact.
                core.record_contact(view.alive_count());
                Some(NodeEvent::Joined { members: view.alive_count() })
            }
            JoinState::Alone { failed, .. } => Some(NodeEvent::Alone { failed: failed.clone() }),
            // The `NodeState` actor publishes the event for this state.
            JoinState::Unreachable { .. } => None,
            JoinState::Joining | JoinState::Left => None,
        };
        // Warn only on the transition from `Joined`, not when an isolated node's errors change.
        let is_left_alone =
            matches!(state, JoinState::Alone { .. }) && inner.reported == Some(JoinState::Joined);
        inner.have_all_left |= is_left_alone && view.count(MemberState::Dead) == 0;
        let (searches, has_joined) = (inner.searches, state == JoinState::Joined);
        inner.reported = Some(state);
        drop(inner);
        if has_joined {
            log!(
                core,
                LogLine::Joined,
                info,
                members = view.alive_count(),
                "the node has joined its cluster"
            );
        }
        if is_left_alone {
            let [dead, left] = [MemberState::Dead, MemberState::Left].map(|state| view.count(state));
            let retries = describe_retries(core, dead > 0, searches);
            let gone = match (dead, left) {
                (0, left) => format!("have left ({left})"),
                (dead, 0) => format!("are dead ({dead})"),
                (dead, left) => format!("have left ({left}) or are dead ({dead})"),
            };
            log!(
                core,
                LogLine::LeftAlone,
                warn,
                dead,
                left,
                "node is alone: all peers {gone}; retrying {retries}"
            );
        }
        if let Some(event) = event {
            core.node_events.publish(&event);
        }
    }
}

impl AttemptsState {
    fn is_searching(&self) -> bool {
        self.searches && !self.found && !self.was_joined() || self.blocking_refusal().is_some()
    }

    fn is_bootstrapped(&self) -> bool {
        self.is_bootstrapped && self.untried.is_empty()
    }

    /// Returns the refusal of a seed, if it keeps this node and its peers from founding a second cluster.
    fn blocking_refusal(&self) -> Option<&(String, JoinError)> {
        if self.is_cluster_established || self.is_bootstrapped() {
            return None;
        }
        // Only the seeds of a source are tried again, so any other refusal would never end.
        let of_sources = self.failed.iter().filter(|(requester, _)| **requester != JoinRequester::Program);
        of_sources.flat_map(|(_, failed)| failed).find(|(_, error)| is_refusal(error))
    }

    /// Returns true if this node has been in a cluster with other members, either since it started or before
    /// its last restart.
    ///
    /// The last surviving node of a cluster should keep its join state across a restart. Membership from
    /// before the restart is therefore included, but only if both of these conditions hold:
    ///
    /// - The node has searched for its former peers for `REJOIN_SEARCH_PERIOD`.
    /// - No peer has rejected this node. A rejection shows that another node is still running.
    fn was_joined(&self) -> bool {
        let is_last = |start| {
            now().saturating_duration_since(start) >= REJOIN_SEARCH_PERIOD
                && self.failed.values().flatten().all(|(_, error)| is_no_response(error))
        };
        self.was_joined || self.is_bootstrapped() || self.looks_for_last_run.is_some_and(is_last)
    }

    fn state(&self, view: &View) -> JoinState {
        if view.local().state.is_gone() {
            JoinState::Left
        } else if view.alive_count() > 1 && !self.is_searching() {
            JoinState::Joined
        } else if !self.untried.is_empty() && self.is_searching() {
            JoinState::Joining
        } else {
            let failed: Vec<_> = self.failed.values().flatten().cloned().collect();
            // A broken replica that appears among the seeds must not make the only healthy replica unready.
            let was_joined = self.was_joined() || self.is_first_node && !failed.is_empty();
            JoinState::Alone { failed, was_joined }
        }
    }
}

fn is_no_response(error: &JoinError) -> bool {
    matches!(
        error,
        JoinError::Unreachable(..)
            | JoinError::Timeout
            | JoinError::Resolve(_)
            | JoinError::Source(_)
            | JoinError::Refused(Refusal::NotMe)
    )
}

/// Returns whether `error` proves that a node runs at the seed's address, and does not admit this node. A
/// connection that is closed without a response proves nothing, because a proxy without a backend does that.
pub(super) fn is_refusal(error: &JoinError) -> bool {
    match error {
        JoinError::Refused(Refusal::NotMe | Refusal::Crowded | Refusal::Overtaken | Refusal::Stranger) => {
            false
        }
        JoinError::Refused(_) | JoinError::Tls(..) => true,
        _ => false,
    }
}

fn describe_retries(core: &Core, dead: bool, searches: bool) -> String {
    let (heal, seeds) = (core.config.heal_interval, pause_alone(core.config.discover_interval));
    match (dead && !heal.is_zero(), searches) {
        (true, true) => format!("dead members every {heal:?} and seeds every {seeds:?}"),
        (true, false) => format!("dead members every {heal:?}"),
        (false, true) => format!("seeds every {seeds:?}"),
        (false, false) => "nothing".to_owned(),
    }
}
