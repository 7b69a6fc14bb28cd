//! Waiting for all members to confirm a local registration.

use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::internal::{Backoff, after, unlogged};
use actix_memberlist::{AskError, Cause, Cluster, FromPeer, NodeId, NotSent, Peer, PeerMessage, Stopped};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::{Changes, Exchange, Pull, REQUEST_TIMEOUT};
use crate::registry::inner::Inner;
use crate::registry::registration::Registration;
use crate::registry::replica::NodeVersion;

/// The initial delay before a confirmation request to a member is retried. The delay doubles after each
/// retry.
const INITIAL_BACKOFF: Duration = Duration::from_millis(5);

const MAX_BACKOFF: Duration = Duration::from_millis(250);

/// Asks a peer to confirm two things: that it has applied the sender's registry changes up to the given
/// version, and that it considers the sender's entries live.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "bool")]
#[peer_message(kind = "services.knows/1")]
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

actix_memberlist::debug_as_display!(NotKnown);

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
    /// # Errors
    /// Returns [`NotKnown`] if a member does not confirm before the timeout `within`, or if the node stops.
    #[doc(alias = "replicated")]
    pub fn known(&self, within: Duration) -> impl Future<Output = Result<(), NotKnown>> + Send + use<> {
        let known = self.services.as_ref().map(|inner| inner.known(self.number(), within));
        async move {
            match known {
                Some(known) => known.await,
                None => Err(Stopped.into()),
            }
        }
    }
}

impl Inner {
    /// Waits until all peers have applied this node's registry changes up to version `number`.
    pub(crate) fn known(
        self: &Arc<Self>,
        number: u64,
        within: Duration,
    ) -> impl Future<Output = Result<(), NotKnown>> + Send + use<> {
        let until = Instant::from_std(after(within));
        let node = self.node.upgrade().ok_or(Stopped);
        let ask = |node: &Cluster, peer: Peer| {
            let inner = self.clone();
            let member = peer.id().clone();
            let (sender, knows) = oneshot::channel();
            node.spawn(async move {
                let _ = sender.send(inner.is_known_by(&peer, number, until).await);
            })?;
            Ok((member, knows))
        };
        let asked = node.and_then(|node| node.peers().into_iter().map(|peer| ask(&node, peer)).collect());
        async move {
            let asked: Vec<_> = asked?;
            let mut unconfirmed = Vec::new();
            for (member, knows) in asked {
                // A task drops its sender only if the node stops.
                unconfirmed.extend((!knows.await.map_err(|_| Stopped)?).then_some(member));
            }
            if unconfirmed.is_empty() { Ok(()) } else { Err(NotKnown::Silent(unconfirmed)) }
        }
    }

    /// Ensures that a peer has applied this node's registry changes up to version `number`. Returns `false`
    /// if the peer does not confirm this before `until`.
    async fn is_known_by(&self, peer: &Peer, number: u64, until: Instant) -> bool {
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        while peer.member().is_some() {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return false;
            }
            match self.ask(peer, number, left.min(REQUEST_TIMEOUT)).await {
                Ok(true) => return true,
                // The broadcast is delayed or lost, so resend the changes directly.
                Ok(false) => {
                    let state = self.read();
                    let (first, changes) = state.registry.own_changes(&state.id, number);
                    drop(state);
                    drop(unlogged(peer.clone()).send(&Changes { first, changes }));
                }
                Err(error) => {
                    tracing::debug!(member = %peer.id(), %error, "failed to confirm a registration with a peer")
                }
            }
            sleep(backoff.next_delay().min(until.saturating_duration_since(Instant::now()))).await;
        }
        true
    }

    async fn ask(&self, peer: &Peer, number: u64, within: Duration) -> Result<bool, AskError> {
        const NO_HANDLER: AskError = AskError::NotSent(NotSent::Never(Cause::NoHandler));
        match peer.ask(&HasChanges(number), within).await {
            Err(error) if error == NO_HANDLER => {}
            answer => return answer,
        }
        // Older releases have no handler for `HasChanges`. They do handle `Pull`, and the response shows
        // which version they have.
        let own = self.read().id.clone();
        let before =
            NodeVersion { name: own.name().into(), run: own.run(), version: number - 1, covered: None };
        match peer.ask(&Pull { known: vec![before], of_all: false }, within).await {
            // The peer has no registry.
            Err(error) if error == NO_HANDLER => Ok(true),
            answer => answer.map(|missing| missing.updates.iter().any(|update| update.id() == own)),
        }
    }
}

impl Handler<FromPeer<HasChanges>> for Exchange {
    type Result = bool;
    fn handle(&mut self, m: FromPeer<HasChanges>, _: &mut Context<Self>) -> bool {
        self.inner.upgrade().is_some_and(|inner| inner.read().registry.has_reached(&m.from, m.msg.0))
    }
}
