//! Finds dead members that are not in this node's membership table. They died before this node joined, or
//! together with this node's previous instance. Without this search, a key rotation would silently lock those
//! members out.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use memberlist_protocol::internal::{SortedMap, SortedSet, lock, sort_by_key};
use memberlist_protocol::membership::{Member, MemberState, NodeId};
use tokio::time::{Instant, sleep};

use super::{RETRY_INTERVAL, Rollout, other_members, send_command};
use crate::context::actor_messages::{MemberCommand, Response};
use crate::joining::{JoiningContext, absent};
use crate::messaging::responses::{AwaitedResponse, poll_first};
use crate::runtime::{Core, logs};

/// Maximum number of peers to query for their lists of dead members. The oldest peers are chosen, because
/// they have seen the most deaths.
const MAX_QUERIED_PEERS: usize = 64;

/// The longest time for which an unresponsive peer delays the start of a change, or a forced leave.
const QUICK_TIMEOUT: Duration = Duration::from_secs(2);

/// A peer's list of the dead members that this node does not know, or the reason why the query failed.
type DeadMembers = Response<Vec<Arc<Member>>>;

/// The search for dead members during one cluster-wide change.
///
/// The search runs twice. Before the first step, it ignores unresponsive peers, because that step reports better why
/// they fail. After the first step, which removes nothing, every queried peer must respond.
pub(super) struct Search<'a> {
    node: &'a Arc<JoiningContext>,
    /// The peers that have reported no unknown dead member. They are not asked again.
    done: SortedSet<NodeId>,
    /// The members that did not respond, each with the reason.
    unresponsive: SortedMap<NodeId, String>,
    /// The unknown dead members that each peer reported in its latest response.
    reported: SortedMap<NodeId, Vec<Arc<Member>>>,
}

impl<'a> Search<'a> {
    pub(super) fn new(node: &'a Arc<JoiningContext>) -> Self {
        Self {
            node,
            done: SortedSet::default(),
            unresponsive: SortedMap::default(),
            reported: SortedMap::default(),
        }
    }

    /// Waits until no responsive peer reports an unknown dead member. Fails at `deadline`, with the report of
    /// a change that has not started.
    pub(super) async fn before_first_step(&mut self, deadline: Instant) -> Result<(), Rollout> {
        loop {
            // Leave most of the time to the first step, which finds out why a peer does not respond.
            let now = Instant::now();
            let remaining = deadline.saturating_duration_since(now);
            let query_timeout = QUICK_TIMEOUT.min(remaining / 4);
            self.query_peers(now + query_timeout).await;

            let dead = self.unknown_dead_members();
            if dead.is_empty() {
                return Ok(());
            }

            let may_retry = wait_for_retry(deadline).await;
            if !may_retry {
                let members = self.known_member_count() + dead.len();
                return Err(Rollout { step: Rollout::NOT_STARTED, members, acknowledged: 0, failed: dead });
            }
        }
    }

    /// Waits until every queried peer has responded, and none reports an unknown dead member. Fails at
    /// `deadline`, with a report for the step `step`.
    pub(super) async fn after_first_step(
        &mut self,
        step: &'static str,
        deadline: Instant,
    ) -> Result<(), Rollout> {
        loop {
            self.query_peers(deadline).await;

            let dead = self.unknown_dead_members();
            if dead.is_empty() && self.unresponsive.is_empty() {
                return Ok(());
            }

            let may_retry = wait_for_retry(deadline).await;
            if !may_retry {
                let members = self.known_member_count() + dead.len();
                let mut failed = dead;
                failed.extend(std::mem::take(&mut self.unresponsive));
                let acknowledged = members.saturating_sub(failed.len());
                return Err(Rollout { step, members, acknowledged, failed });
            }
        }
    }

    /// Returns the number of members in this node's table that have not left, including this node.
    fn known_member_count(&self) -> usize {
        1 + other_members(&self.node.core).len()
    }

    /// Queries the peers that are not done. Also stores the reported members in the node, so that an operator can force
    /// them to leave.
    async fn query_peers(&mut self, deadline: Instant) {
        let node = self.node;
        let mut peers = oldest_peers(&node.core);
        peers.retain(|peer| !self.done.contains(&peer.id));

        // Forget the previous round, except for the reports of the peers that are asked again.
        self.reported.retain(|id, _| peers.iter().any(|peer| peer.id == *id));
        self.unresponsive.clear();

        let mut pending: Vec<AwaitedResponse<'_, DeadMembers>> = Vec::with_capacity(peers.len());
        for peer in peers {
            let peer_id = peer.id.clone();
            let response = send_command(node, peer, MemberCommand::Dead, deadline);
            pending.push((peer_id, Box::pin(response)));
        }
        while !pending.is_empty() {
            let (peer_id, response) = poll_fn(|cx| poll_first(&mut pending, cx)).await;
            self.handle_response(peer_id, response);
        }

        let reported_members = self.reported.values().flatten().cloned().collect();
        *lock(&node.unknown_dead_members) = reported_members;
    }

    fn handle_response(&mut self, peer_id: NodeId, response: DeadMembers) {
        match response {
            Ok(dead) if dead.is_empty() => {
                self.reported.remove(&peer_id);
                self.done.insert(peer_id);
            }
            Ok(dead) => {
                self.reported.insert(peer_id, dead);
            }
            // An earlier response stays valid, because the last attempt before a deadline may be too short even for a
            // healthy peer.
            Err(_) if self.reported.contains_key(&peer_id) => {}
            Err(error) => {
                self.unresponsive.insert(peer_id, format!("cannot fetch its list of dead members: {error}"));
            }
        }
    }

    /// Returns the dead members that are not in this node's table, each with the source of that knowledge.
    fn unknown_dead_members(&self) -> BTreeMap<NodeId, String> {
        let view = self.node.core.view.borrow().clone();
        let mut reasons = BTreeMap::new();

        for member in absent::missing(self.node, &view) {
            if member.state == MemberState::Dead {
                reasons.insert(member.id.clone(), "not seen since this node restarted".into());
            }
        }

        for (peer, dead) in self.reported.iter() {
            let reason =
                format!("reported dead by {}; this node has never seen the member", logs::node(peer));
            for member in dead {
                reasons.insert(member.id.clone(), reason.clone());
            }
        }
        reasons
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
pub(crate) async fn query_peers_once(node: Arc<JoiningContext>) {
    let deadline = Instant::now() + QUICK_TIMEOUT;
    Search::new(&node).query_peers(deadline).await;
}

/// Returns the longest-running peers, oldest first. Peers with an unknown start time sort first. The start
/// time is unknown if the peer's member record has no space for it.
fn oldest_peers(core: &Core) -> Vec<Arc<Member>> {
    let mut peers = other_members(core);
    peers.retain(|member| member.state.is_present());
    sort_by_key(&mut peers, |member| (member.started(), member.id.clone()));
    peers.truncate(MAX_QUERIED_PEERS);
    peers
}
