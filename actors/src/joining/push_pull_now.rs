//! Push/pull at once, to get the applications' shared states, and to pass on this node's own before it leaves.

use std::sync::Arc;

use memberlist_protocol::membership::{Member, MemberState};
use tokio::sync::oneshot;

use crate::actor_messages::{PushPull, ToTransport};
use crate::node_context::NodeShared;
use crate::runtime::join_all;
use crate::supervisor::lock;

/// The most members that are tried for a push/pull, and that get the state of a node that leaves.
const ATTEMPTS: usize = 3;

/// Does a push/pull with a random member, to get the shared states before the next periodic one. If it
/// fails, another member is tried.
pub(crate) async fn push_pull_now(node: &NodeShared) {
    for _ in 0..ATTEMPTS {
        let Some(partner) = partners(node, 1).pop() else { return };
        if push_pull_with(node, &partner).await {
            return;
        }
    }
}

/// Does a push/pull with some members, to pass on what only this node may know: changes of the shared
/// states, and that it leaves.
pub(crate) async fn push_pull_before_leave(node: &NodeShared) {
    join_all(partners(node, ATTEMPTS).iter().map(|partner| push_pull_with(node, partner))).await;
}

fn partners(node: &NodeShared, count: usize) -> Vec<Arc<Member>> {
    let view = node.view.borrow().clone();
    let mut shared_rng = lock(&node.shared_rng);
    let own = &view.local().id;
    view.roster()
        .sample(count, &mut *shared_rng, |member| member.state == MemberState::Alive && member.id != *own)
}

/// Does a push/pull with one member. Returns true if it succeeded.
pub(crate) async fn push_pull_with(node: &NodeShared, partner: &Member) -> bool {
    let (reply, done) = oneshot::channel();
    let why = PushPull::Periodic.or_differences(&node.view.borrow(), partner, node.config.wire);
    let exchange = ToTransport::Join { addr: partner.addr, whom: None, why, reply };
    node.mailboxes.transport.command(exchange).is_ok() && matches!(done.await, Ok(Ok(_)))
}
