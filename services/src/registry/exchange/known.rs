//! Waits for all members to confirm a local registration.
//!
//! A registration's number is the version of the registry change that created it. A member therefore knows the
//! registration once it has applied this node's changes up to that version.

use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::internal::{Backoff, after, spawn, unlogged};
use actix_memberlist::peer_messages::FromPeer;
use actix_memberlist::{AskError, Cause, NodeId, NotSent, Peer, PeerMessage, Stopped};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::{Changes, Exchange, REQUEST_TIMEOUT};
use crate::registry::registration::Registration;
use crate::registry::shared::Registry;

/// The initial delay before a confirmation request to a member is retried. The delay doubles after each
/// retry.
const INITIAL_BACKOFF: Duration = Duration::from_millis(5);

const MAX_BACKOFF: Duration = Duration::from_millis(250);

const NO_HANDLER: AskError = AskError::NotSent(NotSent::Never(Cause::NoHandler));

/// Asks a peer to confirm two things: that it has applied the sender's registry changes up to the given
/// version, and that it considers the sender's entries live.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "bool")]
#[peer_message(library, kind = "services.knows/1")]
#[serde(rename = "Knows")]
pub(super) struct HasChanges(u64);

/// The error returned when not all members have confirmed a registration.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NotKnown {
    /// The listed members did not confirm before the timeout. Such a member may have received the
    /// registration anyway. It may also be affected by a crash or partition that has not been detected yet.
    #[error("{} members have not confirmed the change, including {}", .0.len(), .0[0])]
    Silent(Vec<NodeId>),
    /// The node has stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

actix_memberlist::internal::debug_as_display!(NotKnown);

impl Registration {
    /// Waits until the registration has been replicated to all members.
    ///
    /// The call waits for every member that runs a registry and is alive in this node's view. Afterwards, a
    /// lookup on any of them finds the actor. If the actor is a subscriber, it immediately receives what
    /// those members publish. A node that joins later receives the registration before its
    /// [`Services::start`](crate::Services::start) returns.
    ///
    /// The call does not wait for a member that leaves or is declared dead in the meantime. If such a member
    /// was only partitioned, it receives the registration when it reconnects.
    ///
    /// Keep the registration in a variable. In `topic.subscribe(actor)?.known(within).await?`, the guard is a
    /// temporary, so the subscription ends with that statement.
    ///
    /// ```
    /// # use {actix::prelude::*, actix_memberlist_services::prelude::*, std::time::Duration};
    /// # async fn example<M: actix_memberlist::PeerMessage + Sync>(
    /// #     topic: Topic<M>,
    /// #     actor: Recipient<TopicEvent<M>>,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// let subscription = topic.subscribe(actor)?;
    /// subscription.known(Duration::from_secs(5)).await?;
    /// subscription.detach();
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`NotKnown`] if a member does not confirm before the timeout `within`, or if the node stops.
    #[doc(alias = "replicated")]
    pub fn known(&self, within: Duration) -> impl Future<Output = Result<(), NotKnown>> + Send + use<> {
        // The requests start now, even if the returned future is polled later.
        let confirmations = match &self.services {
            Some(registry) => request_confirmations(registry, self.number(), within),
            None => Err(Stopped),
        };

        async move {
            let mut unconfirmed = Vec::new();
            for Confirmation { member, result } in confirmations? {
                // A task drops its sender only if the node stops.
                let is_confirmed = result.await.map_err(|_| Stopped)?;
                if !is_confirmed {
                    unconfirmed.push(member);
                }
            }
            if unconfirmed.is_empty() { Ok(()) } else { Err(NotKnown::Silent(unconfirmed)) }
        }
    }
}

/// The pending result of [`confirm_with_retries`] for one member.
struct Confirmation {
    member: NodeId,
    result: oneshot::Receiver<bool>,
}

/// Spawns one task for each peer, which waits until that peer has applied the local changes up to `version`.
fn request_confirmations(
    registry: &Arc<Registry>,
    version: u64,
    timeout: Duration,
) -> Result<Vec<Confirmation>, Stopped> {
    let deadline = Instant::from_std(after(timeout));
    let node = registry.node.upgrade().ok_or(Stopped)?;

    let mut confirmations = Vec::new();
    for peer in node.peers() {
        let member = peer.id().clone();
        let registry = registry.clone();
        let (sender, result) = oneshot::channel();
        spawn(&node, async move {
            let is_confirmed = confirm_with_retries(&registry, &peer, version, deadline).await;
            let _ = sender.send(is_confirmed);
        })?;
        confirmations.push(Confirmation { member, result });
    }
    Ok(confirmations)
}

/// Ensures that a peer has applied the local changes up to `version`, or is no longer a member. Returns `false` if
/// neither happens before `deadline`.
async fn confirm_with_retries(registry: &Registry, peer: &Peer, version: u64, deadline: Instant) -> bool {
    let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
    while peer.member().is_some() {
        let time_left = deadline.saturating_duration_since(Instant::now());
        if time_left.is_zero() {
            return false;
        }

        match peer.ask(&HasChanges(version), time_left.min(REQUEST_TIMEOUT)).await {
            // A peer without a handler has no registry.
            Ok(true) | Err(NO_HANDLER) => return true,
            // The broadcast is delayed or lost.
            Ok(false) => resend_changes(registry, peer, version),
            Err(error) => {
                tracing::debug!(member = %peer.id(), %error, "failed to confirm a registration with a peer");
            }
        }

        let delay = backoff.next_delay();
        let time_left = deadline.saturating_duration_since(Instant::now());
        sleep(delay.min(time_left)).await;
    }
    true
}

/// Sends the local changes from `version` onwards directly to one peer.
fn resend_changes(registry: &Registry, peer: &Peer, version: u64) {
    let state = registry.read();
    let (first, changes) = state.table.local_changes(&state.id, version);
    drop(state);

    let _ = unlogged(peer.clone()).send(&Changes { first, changes });
}

impl Handler<FromPeer<HasChanges>> for Exchange {
    type Result = bool;
    fn handle(&mut self, request: FromPeer<HasChanges>, _: &mut Context<Self>) -> bool {
        let Some(registry) = self.registry.upgrade() else { return false };
        let HasChanges(version) = request.msg;
        registry.read().table.has_reached(&request.from, version)
    }
}
