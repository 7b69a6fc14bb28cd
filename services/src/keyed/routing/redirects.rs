//! Sends a request to its key's host, follows redirects, and retries while the key moves.
//!
//! A host that does not own the key's slot refuses the request, and names the owner if it knows one. A request is
//! retried only if it was certainly not handled.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use actix_memberlist::internal::{
    LogCause, LogLimiter, ask_until, lock, report_refused, report_undecodable, report_unhandled,
};
use actix_memberlist::{AskError, Cause, Cluster, NodeId, NotSent, Peer, PeerMessage, SendError};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::answers::{Answers, Ticket};
use super::destinations::{Destinations, reachable_peer};
use super::error::{KeyedError, NotHandled};
use super::messages::{DeleteState, Deliver, IS_NESTED, Outcome, Refusal};
use super::payload::Payload;
use super::queue::margin;
use crate::placement::hashing::{HostId, Slot};
use crate::registry::entry::check_name;
use crate::registry::shared::Registry;

/// The minimum and maximum delay before a request is retried. Within these bounds, the delay is a quarter of
/// the time since the request was first sent.
const MIN_RETRY_BACKOFF: Duration = Duration::from_millis(2);
const MAX_RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// How long to keep retrying a request while the key's host reports a missing handler. A host that has just
/// stopped causes the same error, so a retry may succeed. After this time, the host is assumed not to support
/// the message type.
const NO_HANDLER_TIMEOUT: Duration = Duration::from_secs(1);

const NO_HANDLER: NotHandled = NotHandled::Link(AskError::NotSent(NotSent::Never(Cause::NoHandler)));

/// How often a caller that is waiting for a result checks that the host's node is still a cluster member.
const HOST_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Routes each request for a named group of keyed actors to the host that owns the request's key.
pub(crate) struct Route {
    pub(crate) registry: Arc<Registry>,
    answers: Answers,
    pub(crate) name: Arc<str>,
    destinations: Mutex<Destinations>,
    /// The reason why `name` is invalid, or `None` if it is valid.
    pub(crate) invalid_name: Option<&'static str>,
    /// Limits the warnings about an overload, and about a missing handler for each message `KIND`.
    warnings: LogLimiter,
}

/// The reason why one attempt to deliver a request failed.
enum Failure {
    /// The request was not handled, and the host redirected it to another host.
    Redirected(HostId),
    /// The request was not handled, and a retry may succeed.
    Temporary(NotHandled),
    Permanent(KeyedError),
}

impl From<AskError> for Failure {
    fn from(error: AskError) -> Self {
        match error {
            AskError::Send(SendError::Full | SendError::Gone) => Self::Temporary(NotHandled::Link(error)),
            AskError::Send(_)
            | AskError::NotSent(NotSent::Never(Cause::Undecodable | Cause::TooLarge | Cause::Stopped)) => {
                Self::Permanent(KeyedError::Never(NotHandled::Link(error)))
            }
            AskError::NotSent(NotSent::Never(_)) => Self::Temporary(NotHandled::Link(error)),
            _ => Self::Permanent(KeyedError::Unknown(error)),
        }
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Elsewhere(Some(owner)) => Self::Redirected(owner),
            Refusal::Elsewhere(None) | Refusal::Moving => Self::Temporary(NotHandled::Moving),
            Refusal::NoLease(cause) => Self::Temporary(NotHandled::NoLease(cause)),
            Refusal::OutOfTouch => Self::Temporary(NotHandled::OutOfTouch),
            Refusal::Busy => Self::Temporary(NotHandled::Busy),
            Refusal::Starting => Self::Temporary(NotHandled::Starting),
            Refusal::Start(cause) => Self::Permanent(KeyedError::Never(NotHandled::Start(cause))),
            Refusal::Undecodable => AskError::NotSent(NotSent::Never(Cause::Undecodable)).into(),
        }
    }
}

impl Route {
    pub(crate) fn new(registry: &Arc<Registry>, name: Arc<str>) -> Self {
        let answers = registry.extensions.get::<Answers>().clone();
        if let Some(node) = registry.node.upgrade() {
            answers.serve(&node);
        }

        Self {
            registry: registry.clone(),
            answers,
            invalid_name: check_name(&name).err(),
            destinations: Mutex::new(Destinations::new(registry, name.clone())),
            name,
            warnings: LogLimiter::new(1, Duration::from_secs(60)),
        }
    }

    pub(crate) fn owner(&self, slot: Slot) -> Option<HostId> {
        lock(&self.destinations).owner(&self.registry, slot).cloned()
    }

    /// Retries a request until it succeeds, fails permanently, has an unknown outcome or times out.
    pub(crate) async fn ask<M: PeerMessage + Sync>(
        &self,
        slot: Slot,
        began: Instant,
        within: Duration,
        request: &mut Deliver<M>,
    ) -> Result<Payload, KeyedError> {
        let deadline = began + within;
        // Retries end early, so that the caller gets the reason for the last refusal instead of a timeout.
        let retry_deadline = || deadline - margin(within);

        // The target of the next attempt, if the last attempt was redirected.
        let mut redirect = None;
        // The node that the last request was sent to, which errors and logs name.
        let mut last_host = None;
        // Since when all attempts have failed for lack of a handler.
        let mut no_handler_since = None;

        loop {
            let is_redirected = redirect.is_some();
            let failure = match self.peer(slot, redirect.take()) {
                Ok(peer) => match self.try_once(&peer, deadline, request).await {
                    Ok(result) => return Ok(result),
                    Err(failure) => {
                        last_host = Some(peer.id().clone());
                        failure
                    }
                },
                Err(failure) => failure,
            };

            // Only the failures that a retry after a backoff may fix get past this `match`.
            let reason = match failure {
                Failure::Permanent(KeyedError::Never(reason)) => {
                    return Err(self.give_up(M::KIND, last_host, reason));
                }
                Failure::Permanent(error) => return Err(error),
                // Follow only one redirect, so that two hosts with different views cannot cause a loop.
                Failure::Redirected(owner) if !is_redirected && Instant::now() < retry_deadline() => {
                    redirect = Some(owner);
                    continue;
                }
                Failure::Redirected(_) => NotHandled::Moving,
                // Until its lease has expired, a host that has stopped remains the owner in the lease store.
                Failure::Temporary(NO_HANDLER) if is_redirected => NotHandled::Moving,
                Failure::Temporary(reason) => reason,
            };

            let now = Instant::now();
            if reason == NO_HANDLER {
                no_handler_since.get_or_insert(now);
            } else {
                no_handler_since = None;
            }
            let is_unsupported = no_handler_since.is_some_and(|since| now - since >= NO_HANDLER_TIMEOUT);

            let backoff = ((now - began) / 4).clamp(MIN_RETRY_BACKOFF, MAX_RETRY_BACKOFF);
            if now + backoff >= retry_deadline() || is_unsupported {
                return Err(self.give_up(M::KIND, last_host, reason));
            }
            Box::pin(sleep(backoff)).await;
        }
    }

    /// Returns the error of a request that is not retried any more, and logs the limit that it has met.
    #[cold]
    fn give_up(&self, kind: &'static str, last_host: Option<NodeId>, reason: NotHandled) -> KeyedError {
        let Some(node) = self.registry.node.upgrade() else { return KeyedError::Never(reason) };
        let Some(host) = last_host else { return KeyedError::Never(reason) };
        if reason == NO_HANDLER {
            return KeyedError::Never(self.no_handler(kind, &host));
        }

        match &reason {
            NotHandled::Link(AskError::Send(error)) => report_refused(&node, &host, kind, error),
            NotHandled::Busy => self.warn_of_overload(&node, kind, &host),
            _ => {}
        }
        KeyedError::Never(reason)
    }

    fn warn_of_overload(&self, node: &Cluster, kind: &'static str, host: &NodeId) {
        if self.warnings.allow("overload", Instant::now().into_std()).is_some() {
            tracing::warn!(
                node = %node.view().local().name(), name = %self.name, kind, %host,
                "a keyed actor is too slow for the timeout of its requests, or a limit is reached: 4096 requests \
                    or 16 MiB per key, 65536 requests or 64 MiB per host, or max_keys"
            );
        }
    }

    /// Returns the error for a host that has no handler for `kind`. Also logs a warning, at most once a
    /// minute per message `KIND`.
    fn no_handler(&self, kind: &'static str, host: &NodeId) -> NotHandled {
        // A refused deletion is no sign of a difference between the application's releases.
        if kind != DeleteState::KIND
            && let Some(node) = self.registry.node.upgrade()
        {
            report_unhandled(&node, host, kind);
        }

        let error = NotHandled::NoHandler { kind, node: host.clone() };
        if self.warnings.allow(kind, Instant::now().into_std()).is_some() {
            let node = self.registry.read().id.clone();
            tracing::warn!(
                name: LogCause::MessageTypes.event_name(),
                node = %node.name(), name = %self.name, %error,
                "request to a keyed actor was refused"
            );
        }
        error
    }

    /// Sends the request to `peer`, and waits for its outcome.
    async fn try_once<M: PeerMessage + Sync>(
        &self,
        peer: &Peer,
        deadline: Instant,
        request: &mut Deliver<M>,
    ) -> Result<Payload, Failure> {
        if deadline <= Instant::now() {
            return Err(AskError::NotSent(NotSent::Never(Cause::Expired)).into());
        }

        let ticket = self.answers.ticket();
        // Each attempt has a new ticket for a separate answer, but keeps the flag in the ticket's top bit.
        request.ticket = ticket.number | (request.ticket & IS_NESTED);
        let outcome = ask_until(peer, request, deadline).await?.outcome;
        let outcome = match outcome {
            Some(outcome) => outcome,
            // The box keeps the timers out of the future of every request.
            None => Box::pin(self.await_answer(peer, ticket, deadline)).await?,
        };

        match outcome {
            Outcome::Done(result) => Ok(result),
            Outcome::Refused(refusal) => {
                // The link has delivered the envelope, so it does not know that the message inside was undecodable.
                if matches!(refusal, Refusal::Undecodable) {
                    report_undecodable::<M>(peer);
                }
                Err(refusal.into())
            }
            Outcome::Interrupted => Err(AskError::HandlerGone.into()),
            Outcome::Unsendable(cause) => Err(AskError::Reply(cause).into()),
        }
    }

    /// Waits for an outcome that the host sends separately.
    async fn await_answer(
        &self,
        peer: &Peer,
        mut ticket: Ticket<'_>,
        deadline: Instant,
    ) -> Result<Outcome, AskError> {
        let answer = async {
            loop {
                match timeout(HOST_CHECK_INTERVAL, &mut ticket).await {
                    Ok(outcome) => return Ok(outcome),
                    Err(_) => self.check_present(peer)?,
                }
            }
        };
        timeout_at(deadline, answer).await.unwrap_or(Err(AskError::Timeout))
    }

    /// Returns the peer handle for the target of a `redirect`, or else for the slot's owner.
    fn peer(&self, slot: Slot, redirect: Option<HostId>) -> Result<Peer, Failure> {
        let Some(node) = self.registry.node.upgrade().filter(Cluster::is_running) else {
            return Err(AskError::Send(SendError::Stopped).into());
        };

        let peer = match redirect {
            Some(host) => reachable_peer(&node, &host),
            None => lock(&self.destinations).peer(&self.registry, &node, slot),
        };
        peer.map_err(Failure::Temporary)
    }

    /// Returns an error if the host that accepted a request can no longer send the answer.
    fn check_present(&self, peer: &Peer) -> Result<(), AskError> {
        let cause = match self.registry.node.upgrade().filter(Cluster::is_running) {
            None => Cause::Stopped,
            Some(_) if peer.member().is_none() => Cause::PeerDead,
            Some(_) => return Ok(()),
        };
        Err(AskError::NotSent(NotSent::Unknown(cause)))
    }
}
