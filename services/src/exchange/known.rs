//! Whether all members know a registration of this node.

use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::{AskError, Cause, Cluster, FromPeer, NodeId, NotSent, Peer, PeerMessage, Stopped};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::{Changes, Exchange, Pull, WITHIN};
use crate::inner::Inner;
use crate::registration::Registration;
use crate::registry::Known;

/// The first pause before a member is asked again. Each one is twice as long as the one before.
const PAUSE: Duration = Duration::from_millis(5);

/// The longest pause.
const MAX_PAUSE: Duration = Duration::from_millis(250);

/// The question whether a node has the sender's changes up to that number, and counts its entries.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "bool")]
#[peer_message(kind = "services.knows/1")]
pub(super) struct Knows(u64);

/// The reason why it is not certain that all members know of a registration.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NotKnown {
    /// These members have not confirmed it in time. Each may know of it nevertheless, or be dead or
    /// cut off without any node having noticed yet.
    #[error("{} members have not confirmed the change, including {}", .0.len(), .0[0])]
    Silent(Vec<NodeId>),
    /// The node has stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

actix_memberlist::debug_as_display!(NotKnown);

impl Registration {
    /// Waits until all members know of the registration: those that are alive for this node, and
    /// that have a registry. From then on each of them finds the actor, and what is published there
    /// goes to the subscriber at once. A node that joins later knows of it before its
    /// [`Services::start`](crate::Services::start) returns.
    ///
    /// A member that dies or leaves meanwhile is not waited for. If it was only cut off, it knows
    /// nothing until it is back.
    ///
    /// # Errors
    /// [`NotKnown`].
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
    /// Waits until all other members have the changes of this node up to that number.
    pub(crate) fn known(
        self: &Arc<Self>,
        number: u64,
        within: Duration,
    ) -> impl Future<Output = Result<(), NotKnown>> + Send + use<> {
        let until = Instant::now() + within;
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
            let mut silent = Vec::new();
            for (member, knows) in asked {
                // The tasks end early only with the node.
                silent.extend((!knows.await.map_err(|_| Stopped)?).then_some(member));
            }
            if silent.is_empty() { Ok(()) } else { Err(NotKnown::Silent(silent)) }
        }
    }

    /// Makes sure that a member has the changes of this node up to that number. Returns false if it
    /// has not confirmed that in time.
    async fn is_known_by(&self, peer: &Peer, number: u64, until: Instant) -> bool {
        let mut pause = PAUSE;
        while peer.member().is_some() {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return false;
            }
            match self.ask(peer, number, left.min(WITHIN)).await {
                Ok(true) => return true,
                // The broadcast is still on its way, or lost: the changes are sent once more.
                Ok(false) => {
                    let state = self.read();
                    let (first, changes) = state.registry.own_changes(&state.id, number);
                    drop(state);
                    drop(peer.send(&Changes { first, changes }));
                }
                Err(error) => {
                    tracing::debug!(member = %peer.id(), %error, "a member has not said what it knows")
                }
            }
            sleep(pause.min(until.saturating_duration_since(Instant::now()))).await;
            pause = MAX_PAUSE.min(2 * pause);
        }
        true
    }

    async fn ask(&self, peer: &Peer, number: u64, within: Duration) -> Result<bool, AskError> {
        const NOBODY: AskError = AskError::NotSent(NotSent::Never(Cause::NoHandler));
        match peer.ask(&Knows(number), within).await {
            Err(error) if error == NOBODY => {}
            answer => return answer,
        }
        // Registries of the release do not know this question. But they answer a request for what
        // is missing, which shows what they have.
        let own = self.read().id.clone();
        let before = Known { name: own.name().into(), run: own.run(), version: number - 1, covered: None };
        match peer.ask(&Pull { known: vec![before], of_all: false }, within).await {
            // It has no registry.
            Err(error) if error == NOBODY => Ok(true),
            answer => answer.map(|missing| missing.updates.iter().any(|update| update.id() == own)),
        }
    }
}

impl Handler<FromPeer<Knows>> for Exchange {
    type Result = bool;
    fn handle(&mut self, m: FromPeer<Knows>, _: &mut Context<Self>) -> bool {
        self.inner.upgrade().is_some_and(|inner| inner.read().registry.has_reached(&m.from, m.msg.0))
    }
}
