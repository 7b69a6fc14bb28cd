//! Broadcasts the changes to this node's registry entries, and applies the broadcasts of peers.
//!
//! A node gives its changes consecutive version numbers, so a receiver can detect that it has missed a broadcast.

use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::internal::{broadcast_now, now};
use actix_memberlist::peer_messages::FromPeer;
use actix_memberlist::{NodeId, PeerMessage};
use serde::{Deserialize, Serialize};

use super::Exchange;
use super::upkeep::yield_if_many;
use crate::registry::replica::Change;
use crate::registry::shared::Registry;

/// The minimum time between two broadcasts. Local changes are batched in the meantime.
const BROADCAST_INTERVAL: Duration = Duration::from_millis(100);

/// A broadcast of changes to the sender's registry entries. The first change has version `first`.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(library, kind = "services.changes/1")]
pub(crate) struct Changes {
    pub(super) first: u64,
    pub(super) changes: Vec<Change>,
}

/// Broadcasts local changes. The first change is sent immediately, and changes that follow shortly afterwards
/// are batched.
pub(super) async fn broadcast_changes(registry: Arc<Registry>) {
    // A panic may have interrupted the previous run of this task.
    if registry.read().needs_broadcast() {
        registry.broadcast_needed.notify_one();
    }
    loop {
        registry.broadcast_needed.notified().await;
        while broadcast_page(&registry) {
            tokio::task::yield_now().await;
        }
        tokio::time::sleep(BROADCAST_INTERVAL).await;
    }
}

/// Broadcasts the next page of local changes, if there are any. Returns whether more changes remain.
fn broadcast_page(registry: &Registry) -> bool {
    let mut state = registry.write();
    if !state.needs_broadcast() {
        return false;
    }

    // If the changes have been evicted from the log, the broadcast is empty and carries only the next version.
    let (first, changes) = state.table.local_changes(&state.id, state.first_unsent_version);
    // Only a broadcast of new changes is recorded, because `announce_if_missed` looks for missed changes.
    if state.has_unsent_changes() {
        state.last_broadcast = Some(now());
    }
    state.first_unsent_version = first + changes.len() as u64;
    state.must_announce = false;
    let has_more = state.needs_broadcast();
    drop(state);

    let Some(node) = registry.node.upgrade() else { return false };
    tracing::trace!(first, count = changes.len(), "broadcasting registry changes");
    // A peer that misses this broadcast detects the gap at the next broadcast or push/pull.
    let _ = broadcast_now(&node, &Changes { first, changes });
    has_more
}

/// Broadcasts the version of the local entries if a member that was suspected or dead may have missed a change. The
/// member pulls from only one peer, which may have missed the same change.
pub(super) fn announce_if_missed(registry: &Registry, member: &NodeId) {
    let mut state = registry.write();
    let last_response = state.reachability.last_response(member);
    let may_have_missed = state
        .last_broadcast
        .is_some_and(|broadcast| last_response.is_none_or(|response| response < broadcast));
    if may_have_missed {
        state.must_announce = true;
        // This releases the lock, and wakes the broadcast task.
        registry.finish_change(state, Vec::new());
    }
}

impl Handler<FromPeer<Changes>> for Exchange {
    type Result = ();
    fn handle(&mut self, FromPeer { from, msg }: FromPeer<Changes>, ctx: &mut Context<Self>) {
        let Changes { first, changes } = msg;
        yield_if_many(changes.len(), ctx);

        let Some(registry) = self.registry.upgrade() else { return };
        let is_applied = registry.change(|table, events| table.apply_changes(&from, first, changes, events));
        if !is_applied {
            self.pull(None, ctx);
        }
    }
}
