//! Admission control for joins. The application may reject a join. In addition, a node that rejoins after a
//! restart rejects peers from a different cluster.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use memberlist_protocol::membership::{Member, canonical};
use memberlist_protocol::wire::message::Remembered;
use memberlist_protocol::wire::state::{Refusal, State};
use tokio::sync::oneshot;
use tokio::task::yield_now;

use super::READ_PER_TURN;
use crate::context::NodeShared;
use crate::context::actor_messages::{AdmissionOrigin, ToDelegates};
use crate::joining::JoiningNode;
use crate::membership::transport::TransportNode;
use crate::public_types::Admit;
use crate::runtime::now;

/// Returns whether the peer belongs to the cluster that this node was in before it restarted. The check is
/// needed because another cluster may have reused the same addresses.
///
/// The peer passes the check if this node knew the peer before the restart. It also passes if this node knew
/// any live member that the peer lists.
pub(super) async fn is_of_former_cluster(joining: &JoiningNode, peer: &State) -> bool {
    let Some(known) = joining.last_run.get() else { return false };
    if known.contains(peer.header.from.name()) {
        return true;
    }
    let (mut rest, mut read) = (peer.clone(), 0_usize);
    while let Some(Remembered { alive, state }) = rest.next_member() {
        if state.is_present() && known.contains(alive.id.name()) {
            return true;
        }
        read += 1;
        if read.is_multiple_of(READ_PER_TURN) {
            yield_now().await;
        }
    }
    false
}

/// Asks the application to approve a join. If the peer is not yet a member, also asks the application to
/// admit the peer. Returns true only if the application was asked to admit the peer and agreed.
pub(super) async fn admit(node: &Rc<TransportNode>, peer: &State, addr: SocketAddr) -> Result<bool, Refusal> {
    if !node.membership.gated {
        return Ok(false);
    }
    if peer.header.join {
        let (mut rest, mut members) = (peer.clone(), Vec::new());
        while members.len() < node.core.config.max_members
            && let Some(remembered) = rest.next_member()
        {
            members.push(Arc::new(member(remembered, now())));
            if members.len().is_multiple_of(READ_PER_TURN) {
                yield_now().await;
            }
        }
        veto(&node.shared, Admit::Merge { from: addr, members }).await?;
    }
    let Some(sender) = peer.sender().map_err(|_| Refusal::Wire)? else { return Ok(false) };
    let known = {
        let view = node.core.view.borrow();
        let held = view.get(sender.alive.id.name());
        held.is_some_and(|held| {
            held.id == sender.alive.id && held.addr == canonical(sender.alive.addr) && held.state.is_present()
        })
    };
    // Outside a join, NodeState asks about the peer as it does for any new member.
    if known || !peer.header.join {
        return Ok(false);
    }
    veto(&node.shared, Admit::Member(Arc::new(member(sender, now())))).await?;
    Ok(true)
}

/// Converts a record from a peer's state into a member.
pub(super) fn member(Remembered { alive, state }: Remembered, now: Instant) -> Member {
    let mut member = alive.into_member(now);
    member.state = state;
    member
}

async fn veto(shared: &NodeShared, question: Admit) -> Result<(), Refusal> {
    let (reply, verdict) = oneshot::channel();
    shared.command(ToDelegates::Admit { question, asker: AdmissionOrigin::Stream(reply) });
    let lost = || Err("the admission request was lost".to_owned());
    verdict.await.unwrap_or_else(|_| lost()).map_err(Refusal::Vetoed)
}
