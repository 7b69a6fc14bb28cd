//! On-demand push/pull. A node uses it to fetch the application's shared state. A node also uses it to hand
//! over its own state before leaving.

use std::sync::Arc;

use memberlist_protocol::internal::lock;
use memberlist_protocol::membership::{Member, MemberState};
use tokio::sync::oneshot;

use crate::context::NodeShared;
use crate::context::actor_messages::{PushPull, ToTransport};
use crate::runtime::{Core, join_all};

/// Maximum number of members that an on-demand push/pull tries before it gives up. This is also the maximum
/// number of members to which a leaving node sends its state.
const MAX_PARTNERS: usize = 3;

/// Runs a push/pull with a random member, to fetch the shared state without waiting for the periodic
/// exchange. Tries another member on failure.
pub(crate) async fn push_pull_now(shared: &NodeShared) {
    for _ in 0..MAX_PARTNERS {
        let Some(partner) = choose_partners(&shared.core, 1).pop() else { return };
        let has_succeeded = push_pull_with(shared, &partner).await;
        if has_succeeded {
            return;
        }
    }
}

/// Runs a push/pull with a few members before this node leaves the cluster. Those members thereby learn that
/// the node is leaving, and receive its latest changes to the shared state.
pub(crate) async fn push_pull_before_leave(shared: &NodeShared) {
    let partners = choose_partners(&shared.core, MAX_PARTNERS);
    let exchanges = partners.iter().map(|partner| push_pull_with(shared, partner));
    join_all(exchanges).await;
}

/// Returns up to `count` random peers that are alive and not suspected.
pub(crate) fn choose_partners(core: &Core, count: usize) -> Vec<Arc<Member>> {
    let view = core.view();
    let mut shared_rng = lock(&core.shared_rng);
    let local_id = &view.local().id;
    let is_alive_peer = |member: &Member| member.state == MemberState::Alive && member.id != *local_id;
    view.members().sample(count.min(view.alive_count()), &mut *shared_rng, is_alive_peer)
}

/// Runs a push/pull with `partner`. Returns true on success.
pub(crate) async fn push_pull_with(shared: &NodeShared, partner: &Member) -> bool {
    let (responder, response) = oneshot::channel();
    let purpose = PushPull::Periodic.or_differences(&shared.core.view.borrow(), shared.core.config.wire);
    let command = ToTransport::Join { addr: partner.addr, expected_name: None, purpose, responder };
    if shared.mailboxes.transport.command(command).is_err() {
        return false;
    }
    matches!(response.await, Ok(Ok(_)))
}
