//! The search for dead members that only others know, because they died before this node joined. Without it a key
//! rotation would lock them out unnoticed.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::sync::Arc;

use memberlist_protocol::membership::{Member, NodeId};
use tokio::time::{Instant, sleep_until};

use super::{PAUSE, Rollout, others, send};
use crate::actor_messages::{Answer, MemberCommand};
use crate::node_context::NodeShared;
use crate::runtime::logs;
use crate::send_queues::answers::{PendingAnswer, poll_first};
use crate::supervisor::lock;

/// The most members that are asked: those that were started first, which have seen most of the others die.
const WITNESSES: usize = 64;

/// Repeats the search until there is no dead member that this node does not know, or time is up.
pub(super) async fn check(node: &Arc<NodeShared>, first: Rollout, deadline: Instant) -> Rollout {
    let mut done = BTreeSet::new();
    loop {
        let (silent, unknown) = ask(node, &mut done, deadline).await;
        if silent.is_empty() && unknown.is_empty() {
            return first;
        }
        if Instant::now() + PAUSE < deadline {
            // The dead member may be back, or have been declared to have left, which not all members know yet.
            sleep_until(Instant::now() + PAUSE).await;
            continue;
        }
        let (members, missing) = (1 + others(node).len() + unknown.len(), silent.len() + unknown.len());
        let dead = |(id, (_, by)): (NodeId, (_, NodeId))| {
            (id, format!("dead, as {} knows; this node has never met it", logs::node(&by)))
        };
        let failed = silent.into_iter().chain(unknown.into_iter().map(dead)).collect();
        return Rollout { step: first.step, members, acknowledged: members.saturating_sub(missing), failed };
    }
}

/// Members that have not answered, with the reasons.
type Silent = BTreeMap<NodeId, String>;

/// Dead members that this node has never met, each with the member that knows it.
type Unknown = BTreeMap<NodeId, (Arc<Member>, NodeId)>;

/// Asks the other members for dead ones that this node has never met. A member that knows none is added
/// to `done`, and not asked again.
async fn ask(node: &Arc<NodeShared>, done: &mut BTreeSet<NodeId>, deadline: Instant) -> (Silent, Unknown) {
    let (mut silent, mut unknown) = (Silent::new(), Unknown::new());
    let witnesses = witnesses(node).into_iter().filter(|witness| !done.contains(&witness.id));
    let mut pending: Vec<PendingAnswer<'_, Answer<Vec<Arc<Member>>>>> = witnesses
        .map(|witness| {
            (witness.id.clone(), Box::pin(send(node, witness, MemberCommand::Dead, deadline)) as _)
        })
        .collect();
    while !pending.is_empty() {
        match poll_fn(|cx| poll_first(&mut pending, cx)).await {
            (id, Ok(dead)) if dead.is_empty() => drop(done.insert(id)),
            (id, Ok(dead)) => {
                unknown.extend(dead.into_iter().map(|dead| (dead.id.clone(), (dead, id.clone()))))
            }
            (id, Err(why)) => drop(silent.insert(id, format!("who is dead to it is not known: {why}"))),
        }
    }
    *lock(&node.unmet) = unknown.values().map(|(dead, _)| dead.clone()).collect();
    (silent, unknown)
}

/// Asks the other members once, so that an operator can declare that a member has left which only they know.
pub(crate) async fn ask_once(node: Arc<NodeShared>) {
    ask(&node, &mut BTreeSet::new(), Instant::now() + node.config.tcp_timeout).await;
}

/// The other members that have been present for longest. Those that do not say since when run older releases, or have
/// no room for it.
fn witnesses(node: &NodeShared) -> Vec<Arc<Member>> {
    let mut witnesses = others(node);
    witnesses.retain(|member| member.state.is_present());
    witnesses.sort_by_cached_key(|member| (member.started(), member.id.clone()));
    witnesses.truncate(WITNESSES);
    witnesses
}
