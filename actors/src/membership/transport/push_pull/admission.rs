//! Admission control for joins. The application may reject a join. In addition, a node that rejoins after a
//! restart rejects peers from a different cluster.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use memberlist_protocol::membership::{Member, View, canonical};
use memberlist_protocol::wire::message::{Alive, Remembered};
use memberlist_protocol::wire::state::{Refusal, State};
use tokio::sync::oneshot;
use tokio::task::yield_now;

use super::READ_PER_TURN;
use crate::context::NodeShared;
use crate::context::actor_messages::{AdmissionOrigin, ToDelegates};
use crate::joining::JoiningContext;
use crate::membership::transport::TransportContext;
use crate::public_types::Admit;
use crate::runtime::now;

/// Returns whether the peer belongs to the cluster that this node was in before it restarted. The check is
/// needed because another cluster may have reused the same addresses.
///
/// The peer passes the check if this node knew the peer before the restart. It also passes if this node knew
/// any live member that the peer lists.
pub(super) async fn is_of_former_cluster(joining: &JoiningContext, peer_state: &State) -> bool {
    let Some(former_members) = joining.members_before_restart.get() else { return false };
    if former_members.contains(peer_state.header.from.name()) {
        return true;
    }

    // Reading consumes the records, so read from a copy.
    let mut unread = peer_state.clone();
    let mut read_count = 0_usize;
    while let Some(record) = unread.next_member() {
        if record.state.is_present() && former_members.contains(record.alive.id.name()) {
            return true;
        }
        read_count += 1;
        if read_count.is_multiple_of(READ_PER_TURN) {
            yield_now().await;
        }
    }
    false
}

/// Asks the application to approve a join. If the peer is not yet a member, also asks the application to
/// admit the peer. Returns true only if the application was asked to admit the peer and agreed.
pub(super) async fn admit(
    node: &TransportContext,
    peer_state: &State,
    addr: SocketAddr,
) -> Result<bool, Refusal> {
    let has_admission_control = node.membership.has_admission_control;
    if !has_admission_control {
        return Ok(false);
    }

    let is_join = peer_state.header.join;
    if is_join {
        let members = list_members(peer_state, node.core.config.max_members).await;
        ask_application(&node.shared, Admit::Merge { from: addr, members }).await?;
    }

    let sender = peer_state.sender().map_err(|_| Refusal::Wire)?;
    let Some(sender) = sender else { return Ok(false) };
    // Outside a join, NodeState asks about the peer as it does for any new member.
    if !is_join || is_member(&node.core.view.borrow(), &sender.alive) {
        return Ok(false);
    }

    let member = to_member(sender, now());
    ask_application(&node.shared, Admit::Member(member)).await?;
    Ok(true)
}

/// Returns up to `max_count` of the members in a peer's state.
async fn list_members(peer_state: &State, max_count: usize) -> Vec<Arc<Member>> {
    let mut unread = peer_state.clone();
    let mut members = Vec::new();
    while members.len() < max_count
        && let Some(record) = unread.next_member()
    {
        members.push(to_member(record, now()));
        if members.len().is_multiple_of(READ_PER_TURN) {
            yield_now().await;
        }
    }
    members
}

/// Returns whether the same instance is already an alive or suspect member, at the same address.
fn is_member(view: &View, peer: &Alive) -> bool {
    let Some(member) = view.get(peer.id.name()) else { return false };
    member.id == peer.id && member.addr == canonical(peer.addr) && member.state.is_present()
}

/// Converts a record from a peer's state into a member.
pub(super) fn to_member(record: Remembered, now: Instant) -> Arc<Member> {
    let mut member = record.alive.into_member(now);
    member.state = record.state;
    Arc::new(member)
}

/// Sends an admission request to the application, and returns an error unless the application agrees.
async fn ask_application(shared: &NodeShared, request: Admit) -> Result<(), Refusal> {
    let (responder, response) = oneshot::channel();
    shared.command(ToDelegates::Admit { request, asker: AdmissionOrigin::Stream(responder) });
    match response.await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(reason)) => Err(Refusal::Vetoed(reason)),
        Err(_) => Err(Refusal::Vetoed("the admission request was lost".to_owned())),
    }
}
