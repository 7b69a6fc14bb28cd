//! Finds members that died before this node joined. Only this node's peers know of those members. Without
//! this search, a key rotation would silently lock those members out.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::sync::Arc;

use memberlist_protocol::membership::{Member, NodeId};
use tokio::time::{Instant, sleep_until};

use super::{RETRY_INTERVAL, Rollout, others, send};
use crate::actor_messages::{Answer, MemberCommand};
use crate::node_context::NodeShared;
use crate::runtime::logs;
use crate::send_queues::answers::{PendingAnswer, poll_first};
use crate::supervisor::lock;

/// Maximum number of peers to query for their lists of dead members. The oldest peers are chosen, because
/// they have seen the most deaths.
const MAX_QUERIED_PEERS: usize = 64;

/// Checks whether any peer knows of a dead member that this node has never seen.
///
/// `first` is the report of the rotation's first step. If all queried peers respond and none reports such a
/// member, returns `first` unchanged. Otherwise, retries the query until `deadline`, and then returns a
/// failure report.
pub(super) async fn check(node: &Arc<NodeShared>, first: Rollout, deadline: Instant) -> Rollout {
    let mut done = BTreeSet::new();
    loop {
        let (unresponsive, unknown) = ask(node, &mut done, deadline).await;
        if unresponsive.is_empty() && unknown.is_empty() {
            return first;
        }
        if Instant::now() + RETRY_INTERVAL < deadline {
            // The dead member may have rejoined or been forced to leave, and that update may still be
            // spreading.
            sleep_until(Instant::now() + RETRY_INTERVAL).await;
            continue;
        }
        let (members, missing) = (1 + others(node).len() + unknown.len(), unresponsive.len() + unknown.len());
        let dead = |(id, (_, by)): (NodeId, (_, NodeId))| {
            (id, format!("reported dead by {}; this node has never seen the member", logs::node(&by)))
        };
        let failed = unresponsive.into_iter().chain(unknown.into_iter().map(dead)).collect();
        return Rollout { step: first.step, members, acknowledged: members.saturating_sub(missing), failed };
    }
}

/// The members that did not respond, each with the reason.
type Unresponsive = BTreeMap<NodeId, String>;

/// The dead members that this node has never seen. Each entry also names the peer that reported the death.
type Unknown = BTreeMap<NodeId, (Arc<Member>, NodeId)>;

/// Asks peers for dead members that this node has never seen. A peer that reports no such member is added to
/// `done`, and is not asked again.
async fn ask(
    node: &Arc<NodeShared>,
    done: &mut BTreeSet<NodeId>,
    deadline: Instant,
) -> (Unresponsive, Unknown) {
    let (mut unresponsive, mut unknown) = (Unresponsive::new(), Unknown::new());
    let oldest_peers = oldest_peers(node).into_iter().filter(|peer| !done.contains(&peer.id));
    let mut pending: Vec<PendingAnswer<'_, Answer<Vec<Arc<Member>>>>> = oldest_peers
        .map(|peer| (peer.id.clone(), Box::pin(send(node, peer, MemberCommand::Dead, deadline)) as _))
        .collect();
    while !pending.is_empty() {
        match poll_fn(|cx| poll_first(&mut pending, cx)).await {
            (id, Ok(dead)) if dead.is_empty() => drop(done.insert(id)),
            (id, Ok(dead)) => {
                unknown.extend(dead.into_iter().map(|dead| (dead.id.clone(), (dead, id.clone()))))
            }
            (id, Err(why)) => {
                drop(unresponsive.insert(id, format!("cannot fetch its list of dead members: {why}")))
            }
        }
    }
    *lock(&node.unmet) = unknown.values().map(|(dead, _)| dead.clone()).collect();
    (unresponsive, unknown)
}

/// Queries peers once for dead members that this node has never seen. Afterwards, an operator can call
/// `force_leave` on such a member.
pub(crate) async fn ask_once(node: Arc<NodeShared>) {
    ask(&node, &mut BTreeSet::new(), Instant::now() + node.config.tcp_timeout).await;
}

/// Returns the longest-running peers, oldest first. Peers with an unknown start time sort first. The start
/// time is unknown if the peer runs an older release, or if the peer's member record has no space for it.
fn oldest_peers(node: &NodeShared) -> Vec<Arc<Member>> {
    let mut oldest_peers = others(node);
    oldest_peers.retain(|member| member.state.is_present());
    oldest_peers.sort_by_cached_key(|member| (member.started(), member.id.clone()));
    oldest_peers.truncate(MAX_QUERIED_PEERS);
    oldest_peers
}
