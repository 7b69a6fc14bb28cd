//! Finds dead members that are not in this node's membership table. They died before this node joined, or
//! together with this node's previous instance. Without this search, a key rotation would silently lock those
//! members out.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use memberlist_protocol::internal::{SortedMap, SortedSet, btree_map, lock, sort_by_key};
use memberlist_protocol::membership::{Member, MemberState, NodeId};
use tokio::time::{Instant, sleep};

use super::{RETRY_INTERVAL, Rollout, others, send};
use crate::context::actor_messages::{Answer, MemberCommand};
use crate::joining::JoiningNode;
use crate::joining::absent;
use crate::messaging::answers::{PendingAnswer, poll_first};
use crate::runtime::Core;
use crate::runtime::logs;

/// Maximum number of peers to query for their lists of dead members. The oldest peers are chosen, because
/// they have seen the most deaths.
const MAX_QUERIED_PEERS: usize = 64;

/// The longest time for which an unresponsive peer delays the start of a change, or a forced leave.
const QUICK_TIMEOUT: Duration = Duration::from_secs(2);

/// The search for dead members during one cluster-wide change.
pub(super) struct Search<'a> {
    node: &'a Arc<JoiningNode>,
    /// The peers that have reported no unknown dead member. They are not asked again.
    done: SortedSet<NodeId>,
    /// The members that did not respond, each with the reason.
    unresponsive: SortedMap<NodeId, String>,
    /// The unknown dead members that each peer reported in its latest response.
    reported: SortedMap<NodeId, Vec<Arc<Member>>>,
}

impl<'a> Search<'a> {
    pub(super) fn new(node: &'a Arc<JoiningNode>) -> Self {
        let (done, unresponsive, reported) = Default::default();
        Self { node, done, unresponsive, reported }
    }

    /// Waits until no responsive peer reports an unknown dead member. Fails at `deadline`, with the report of
    /// a change that has not started.
    pub(super) async fn before_first_step(&mut self, deadline: Instant) -> Result<(), Rollout> {
        loop {
            // Leave most of the time to the first step, which finds out why a peer does not respond.
            let now = Instant::now();
            self.ask(now + QUICK_TIMEOUT.min(deadline.saturating_duration_since(now) / 4)).await;
            let failed = self.unknown();
            if failed.is_empty() {
                return Ok(());
            }
            if !wait_for_retry(deadline).await {
                let members = 1 + others(&self.node.core).len() + failed.len();
                return Err(Rollout { step: Rollout::NOT_STARTED, members, acknowledged: 0, failed });
            }
        }
    }

    /// Waits until every queried peer has responded, and none reports an unknown dead member. Fails at
    /// `deadline`, with a report for the step `step`.
    pub(super) async fn complete(&mut self, step: &'static str, deadline: Instant) -> Result<(), Rollout> {
        loop {
            self.ask(deadline).await;
            let mut failed = self.unknown();
            if failed.is_empty() && self.unresponsive.is_empty() {
                return Ok(());
            }
            if !wait_for_retry(deadline).await {
                let members = 1 + others(&self.node.core).len() + failed.len();
                failed.extend(std::mem::take(&mut self.unresponsive));
                let acknowledged = members.saturating_sub(failed.len());
                return Err(Rollout { step, members, acknowledged, failed });
            }
        }
    }

    /// Asks the peers that are not done. If a peer has responded before, that response stays valid, because
    /// the last attempt before a deadline may be too short even for a healthy peer.
    async fn ask(&mut self, deadline: Instant) {
        let node = self.node;
        let mut peers = oldest_peers(&node.core);
        peers.retain(|peer| !self.done.contains(&peer.id));
        self.reported.retain(|id, _| peers.iter().any(|peer| peer.id == *id));
        self.unresponsive.clear();
        let mut pending: Vec<PendingAnswer<'_, Answer<Vec<Arc<Member>>>>> = peers
            .into_iter()
            .map(|peer| (peer.id.clone(), Box::pin(send(node, peer, MemberCommand::Dead, deadline)) as _))
            .collect();
        while !pending.is_empty() {
            match poll_fn(|cx| poll_first(&mut pending, cx)).await {
                (id, Ok(dead)) if dead.is_empty() => {
                    self.reported.remove(&id);
                    self.done.insert(id);
                }
                (id, Ok(dead)) => drop(self.reported.insert(id, dead)),
                (id, Err(_)) if self.reported.contains_key(&id) => {}
                (id, Err(why)) => {
                    self.unresponsive.insert(id, format!("cannot fetch its list of dead members: {why}"));
                }
            }
        }
        *lock(&node.unmet) = self.reported.values().flatten().cloned().collect();
    }

    /// Returns the dead members that are not in this node's table, each with the source of that knowledge.
    fn unknown(&self) -> BTreeMap<NodeId, String> {
        let view = self.node.core.view.borrow().clone();
        let missing = absent::missing(self.node, &view).into_iter().filter(|m| m.state == MemberState::Dead);
        let missing = missing.map(|member| (member.id.clone(), "not seen since this node restarted".into()));
        let reported = self.reported.iter().flat_map(|(peer, dead)| {
            let why = format!("reported dead by {}; this node has never seen the member", logs::node(peer));
            dead.iter().map(move |member| (member.id.clone(), why.clone()))
        });
        btree_map(missing.chain(reported))
    }
}

/// Waits before another attempt, because the dead member may have rejoined or been forced to leave, and that
/// update may still be spreading. Returns false if no time is left.
async fn wait_for_retry(deadline: Instant) -> bool {
    let has_time = Instant::now() + RETRY_INTERVAL < deadline;
    if has_time {
        sleep(RETRY_INTERVAL).await;
    }
    has_time
}

/// Queries peers once for dead members that this node has never seen. Afterwards, an operator can call
/// `force_leave` on such a member.
pub(crate) async fn ask_once(node: Arc<JoiningNode>) {
    Search::new(&node).ask(Instant::now() + QUICK_TIMEOUT).await;
}

/// Returns the longest-running peers, oldest first. Peers with an unknown start time sort first. The start
/// time is unknown if the peer runs an older release, or if the peer's member record has no space for it.
fn oldest_peers(core: &Core) -> Vec<Arc<Member>> {
    let mut oldest_peers = others(core);
    oldest_peers.retain(|member| member.state.is_present());
    sort_by_key(&mut oldest_peers, |member| (member.started(), member.id.clone()));
    oldest_peers.truncate(MAX_QUERIED_PEERS);
    oldest_peers
}
