//! Resets a key on all replicas, because each of them can remember a refusal or hold usage for the owner.

use actix_memberlist::internal::{SortedSet, at_handler, unlogged};
use actix_memberlist::{Cause, Cluster, NotSent, Peer};
use futures_util::future::join_all;
use tokio::time::timeout;

use super::limiter::{RateLimiter, key_id};
use super::messages::Reset;
use super::owners::{self, handler_number};
use crate::eligibility;
use crate::placement::hashing::slot_of;

/// The reason why a key may still be limited after a [reset](RateLimiter::reset).
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ResetError {
    /// The named replica has not confirmed the reset in time. The reset can still arrive there.
    #[error("the replica {0:?} has not confirmed the reset, so the key may still be limited; try again")]
    Unconfirmed(String),
    /// The named replica has just dropped its limiter.
    #[error("the replica {0:?} has just stopped its limiter, so the key may still be limited; try again")]
    Unsupported(String),
    /// This node has stopped. Nothing has changed.
    #[error("the node has stopped")]
    Stopped,
}

actix_memberlist::internal::debug_as_display!(ResetError);

impl RateLimiter {
    /// Forgets the usage of `key` on all replicas, so that the key has its whole burst again.
    ///
    /// This sends one message to each replica. It waits at most 250 ms, or for the
    /// [timeout](super::RateLimiterBuilder::timeout) if that is longer.
    ///
    /// To throttle logins, count every attempt before you verify the password, and reset the account's key after a
    /// success. Never reset the key of the address, because an attacker could log in to their own account between
    /// guesses.
    ///
    /// For about a second after a reset, the owner ignores what other replicas report of that key. A move or
    /// a late owner in that time can give the key one extra burst. A reset does not reach a replica that has
    /// been declared dead. If that replica returns, it can bring the key's usage back.
    ///
    /// ```
    /// # use actix_memberlist_services::rate_limit::RateLimiter;
    /// # async fn verify(account: &str, password: &str) -> bool { true }
    /// async fn log_in(accounts: &RateLimiter, account: &str, password: &str) -> bool {
    ///     if !accounts.check(account).await.is_allowed || !verify(account, password).await {
    ///         return false;
    ///     }
    ///     if let Err(error) = accounts.reset(account).await {
    ///         eprintln!("earlier login attempts may still count: {error}");
    ///     }
    ///     true
    /// }
    /// ```
    ///
    /// # Errors
    /// Returns a [`ResetError`] if a replica has not confirmed the reset. The reset still applies on the replicas that
    /// it reaches, and it is safe to repeat.
    #[doc(alias = "clear", alias = "unlock")]
    pub async fn reset(&self, key: &str) -> Result<(), ResetError> {
        let registry = self.0.upkeep.registry.upgrade().ok_or(ResetError::Stopped)?;
        let node = registry.node.upgrade().filter(Cluster::is_running).ok_or(ResetError::Stopped)?;
        let reset = Reset { slot: slot_of(key), key: key_id(key) };
        self.0.state.reset(reset);

        // An ineligible replica, such as a drained one, owns no keys, but can still receive requests.
        let (hosts, ineligible) = {
            let state = registry.read();
            let ineligible: SortedSet<_> = eligibility::ineligible_nodes(&state).cloned().collect();
            (owners::hosts(&state, self.name()), ineligible)
        };
        let mut replicas = ineligible;
        replicas.extend(hosts.iter().cloned());
        replicas.remove(&node.view().local().id);

        let peers: Vec<_> = replicas.iter().filter_map(|id| node.peer(id)).collect();
        let results = join_all(peers.iter().map(|peer| self.reset_on(peer, reset))).await;
        for (peer, result) in peers.iter().zip(results) {
            match result {
                // An ineligible node need not have this limiter.
                Err(ResetError::Unsupported(_)) if !hosts.contains(peer.id()) => {}
                result => result?,
            }
        }
        Ok(())
    }

    async fn reset_on(&self, peer: &Peer, reset: Reset) -> Result<(), ResetError> {
        let unconfirmed = || ResetError::Unconfirmed(peer.name().to_owned());

        // Unlike a request, a one-way message has no deadline, so a stalled replica still gets it. The delivery
        // confirms the reset, because the handler has no queue.
        let handler = unlogged(at_handler(peer, handler_number(self.name())));
        let sent = handler.send(&reset).map_err(|_| unconfirmed())?;
        match timeout(self.0.state.settings.reset_timeout(), sent).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(NotSent::Never(Cause::NoHandler))) => Err(ResetError::Unsupported(peer.name().to_owned())),
            Ok(Err(_)) | Err(_) => Err(unconfirmed()),
        }
    }
}
