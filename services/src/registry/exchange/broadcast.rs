//! Broadcasts the changes to this node's registry entries, and applies the broadcasts of peers.

use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::internal::{broadcast_now, now};
use actix_memberlist::{FromPeer, NodeId, PeerMessage};
use serde::{Deserialize, Serialize};

use super::Exchange;
use super::upkeep::yield_after;
use crate::registry::inner::Inner;
use crate::registry::replica::Change;

/// The minimum time between two broadcasts. Local changes are batched in the meantime.
const BROADCAST_INTERVAL: Duration = Duration::from_millis(100);

/// A broadcast of changes to the sender's registry entries. The first change has version `first`.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "services.changes/1")]
pub(crate) struct Changes {
    pub(super) first: u64,
    pub(super) changes: Vec<Change>,
}

/// Broadcasts local changes. The first change is sent immediately, and changes that follow shortly afterwards
/// are batched.
pub(super) async fn broadcast_changes(inner: Arc<Inner>) {
    // A panic may have interrupted the previous run of this task.
    if inner.read().is_unsent() {
        inner.changed.notify_one();
    }
    loop {
        inner.changed.notified().await;
        while broadcast_page(&inner) {
            tokio::task::yield_now().await;
        }
        tokio::time::sleep(BROADCAST_INTERVAL).await;
    }
}

/// Broadcasts the next page of local changes, if there are any. Returns whether more changes remain.
fn broadcast_page(inner: &Inner) -> bool {
    let mut state = inner.write();
    if !state.is_unsent() {
        return false;
    }
    let (first, changes) = state.registry.own_changes(&state.id, state.unsent);
    if state.registry.version(&state.id) >= state.unsent {
        state.last_broadcast = Some(now());
    }
    // If the changes have been evicted from the log, the broadcast is empty and carries only the next version.
    (state.unsent, state.announces) = (first + changes.len() as u64, false);
    let has_more = state.is_unsent();
    drop(state);
    let Some(node) = inner.node.upgrade() else { return false };
    tracing::trace!(first, count = changes.len(), "broadcasting registry changes");
    // A peer that misses this broadcast detects the gap at the next broadcast or push/pull.
    let _ = broadcast_now(&node, &Changes { first, changes });
    has_more
}

/// Broadcasts the version of the local entries if a member that has returned may have missed a change. The member
/// pulls from only one peer, which may have missed the same change.
pub(super) fn announce_if_missed(inner: &Inner, returned: &NodeId) {
    let mut state = inner.write();
    if state.last_broadcast > state.reachability.last_answer(returned) {
        state.announces = true;
        inner.finish(state, Vec::new());
    }
}

impl Handler<FromPeer<Changes>> for Exchange {
    type Result = ();
    fn handle(&mut self, m: FromPeer<Changes>, ctx: &mut Context<Self>) {
        let Changes { first, changes } = m.msg;
        yield_after(changes.len(), ctx);
        let applied = self.change(|registry, events| registry.apply(&m.from, first, changes, events));
        if applied == Some(false) {
            self.pull(None, ctx);
        }
    }
}
