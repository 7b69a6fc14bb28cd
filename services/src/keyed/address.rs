//! Handles for sending requests to keyed actors.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::internal::{
    Eligibility, decode_received, encode_message, needing_work, with_obstacle, with_peer_filter,
};
use actix_memberlist::{AskError, NodeId, PeerMessage, ReadinessCheck};
use ecow::EcoString;
use tokio::time::Instant;

use super::activation::nested::NestedRequest;
use super::clock::MAX_DURATION;
use super::host::supervisor::HostHandle;
use super::key::MAX_KEY;
use super::reporting::stats::KeyedStats;
use super::routing::error::{KeyedError, NotHandled};
use super::routing::messages::{DeleteState, Deliver, IS_NESTED};
use super::routing::payload::Payload;
use super::routing::redirects::Route;
use crate::eligibility::{self, StartupHold, add_hold, is_eligible};
use crate::placement::hashing::slot_of;
use crate::registry::shared::Registry;
use crate::services::Services;

/// The maximum number of peers that a failing readiness check names.
const MAX_NAMED_PEERS: usize = 5;

/// A handle for sending requests to a named group of keyed actors (virtual actors), wherever in the cluster
/// they run.
///
/// Clones refer to the same actors and can be used from any thread. Use [`Services::keyed`] on a node that
/// hosts the actors, or [`Services::keys`] on a node that only sends requests.
#[derive(Clone)]
#[doc(alias = "virtual actor", alias = "sharded entity", alias = "sharding")]
pub struct Keyed {
    route: Arc<Route>,
    host: Option<HostHandle>,
}

/// The address of one key's actor, returned by [`Keyed::at`].
///
/// The actor does not have to be running, and may move to another node at any time.
#[derive(Clone)]
pub struct KeyedActor {
    route: Arc<Route>,
    key: EcoString,
}

impl fmt::Debug for Keyed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Keyed").field(&self.route.name).finish()
    }
}

impl fmt::Debug for KeyedActor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("KeyedActor").field(&self.route.name).field(&self.key).finish()
    }
}

impl Services {
    /// Returns a handle for sending requests to the keyed actors of `name`, without hosting any on this node.
    ///
    /// The handle does not need access to the lease store, even if the hosts use
    /// fenced placement.
    pub fn keys(&self, name: &str) -> Keyed {
        Keyed::new(&self.registry, name.into(), None)
    }
}

impl Keyed {
    pub(crate) fn new(registry: &Arc<Registry>, name: Arc<str>, host: Option<HostHandle>) -> Self {
        Self { route: Arc::new(Route::new(registry, name)), host }
    }

    /// Returns the address of the actor for `key`, which may be any string of at most [`MAX_KEY`] bytes.
    pub fn at(&self, key: &str) -> KeyedActor {
        KeyedActor { route: self.route.clone(), key: key.into() }
    }

    /// Returns statistics for the keyed actors hosted on this node. Returns `None` if the handle came from
    /// [`Services::keys`], because such a handle hosts no actors.
    pub fn stats(&self) -> Option<KeyedStats> {
        self.host.as_ref().map(HostHandle::stats)
    }

    /// Hands this node's keys off to the other hosts and stops hosting permanently.
    ///
    /// The future completes when all local actors have stopped. The handle can still send requests
    /// afterwards. [`Cluster::leave`](actix_memberlist::Cluster::leave) hands the keys off automatically.
    ///
    /// If a leaving replica has actor states and no other host exists, the replica waits for a new host for
    /// about two thirds of the leave timeout. If several hosts shut down together, they wait only if a new
    /// member has joined within the last 30 s. After Ctrl-C in development, a replica neither waits nor logs
    /// its lost states.
    pub async fn stop_hosting(&self) {
        if let Some(host) = &self.host {
            host.request_stop();
            host.ended().await;
        }
    }
}

/// Creates a readiness check for keyed actors. If this node hosts the actors, the check passes once the node
/// has taken over its share of the keys. An ineligible replica has no share, so the check then passes as soon
/// as the node could host keys. If the handle came from [`Services::keys`], the check passes as soon as any
/// host is known.
///
/// The check does not pass while a new host is cut off from a replica that has keys, and then names that replica. With
/// `keep_state`, it also does not pass while a new host cannot read most of the states that it samples from its peers.
/// In both cases, the replica leaves all keys, singletons and jobs to its peers.
/// [`accept_unreadable_states`](actix_memberlist::ClusterBuilder::accept_unreadable_states) overrides the second case.
impl From<&Keyed> for ReadinessCheck {
    fn from(keyed: &Keyed) -> Self {
        let route = keyed.route.clone();
        let description = format!("the keyed actors {:?}", &*keyed.route.name);
        let Some(host) = keyed.host.clone() else {
            // Every slot has an owner as soon as any host is known, so slot 0 stands for all of them.
            return Self::new(description, move || route.owner(0).is_some());
        };

        // While a startup hold returns true, the replica leaves its work to its peers. The check owns the hold,
        // so a replica that has become ready keeps its work.
        let held_host = host.clone();
        let is_held: Arc<StartupHold> =
            Arc::new(move || held_host.stats().cannot_read_states || !held_host.blocked_peers().is_empty());
        add_hold(&route.registry, &is_held);

        let blocked_host = host.clone();
        let obstacle = move || {
            let peers = blocked_host.blocked_peers();
            let named_peers = &peers[..peers.len().min(MAX_NAMED_PEERS)];
            (!peers.is_empty()).then(|| format!("no connection with {}", named_peers.join(", ")))
        };

        // A peer that is held back itself already has the phase of a serving replica.
        let registry = route.registry.clone();
        let may_be_ready =
            move |peer: &NodeId| eligibility::of(&registry.read(), peer) == Eligibility::Eligible;

        let check = Self::new(description, move || {
            let stats = host.stats();
            // The statistics may date from before the replica became eligible.
            let awaits_share = stats.is_standing_by && is_eligible(&route.registry);
            stats.is_ready && !awaits_share && !is_held()
        });
        needing_work(with_peer_filter(with_obstacle(check, obstacle), may_be_ready))
    }
}

impl KeyedActor {
    /// Returns the node that owns the key, or is about to own it, according to this node's view.
    pub fn node(&self) -> Option<NodeId> {
        self.route.owner(slot_of(&self.key)).map(|host| host.node())
    }

    /// Sends a message to the actor and waits for the result. The actor is started if it is not running.
    ///
    /// While the key is moving, or its host's failure is being detected, the request waits and then goes to
    /// the next owner. A request is retried only if no actor has begun it, so it is handled at most once. No
    /// actor begins the request after the timeout `within`, which is measured from this call.
    ///
    /// Concurrent requests may be handled in any order. The future requires a tokio runtime with timers.
    ///
    /// A request that is still running after its deadline is logged, but not cancelled. Such a request no
    /// longer counts towards the per-host limits on pending requests, but still counts towards the per-key
    /// limits.
    ///
    /// # Limits
    /// - A key can have 4,096 pending requests, or 16 MiB of them.
    /// - A host can have 65,536 pending requests, or 64 MiB of them. Further requests wait on the calling node.
    /// - Up to 1 GiB of results wait for a full link to one caller. From 16 MiB, further requests wait on that
    ///   caller.
    ///
    /// # Errors
    /// Returns a [`KeyedError`]. Use [`KeyedError::is_outcome_unknown`] to check whether an actor may have
    /// handled the request.
    pub fn ask<M: PeerMessage + Sync>(
        &self,
        msg: &M,
        within: Duration,
    ) -> impl Future<Output = Result<M::Result, KeyedError>> + Send + use<M> {
        let Self { route, key } = self.clone();
        let body = encode_message(msg).map(Payload);
        let called_at = Instant::now();

        async move {
            if key.len() > MAX_KEY {
                return Err(KeyedError::Never(NotHandled::LongKey(key.len())));
            }
            if let Some(why) = route.invalid_name {
                return Err(KeyedError::Never(NotHandled::InvalidName(why)));
            }
            let body = body.map_err(|error| KeyedError::Never(NotHandled::Link(AskError::Send(error))))?;

            // If the caller is itself a keyed actor, this guard marks it as waiting until the response arrives.
            let nested_request = NestedRequest::begin();
            let ticket = if nested_request.is_some() { IS_NESTED } else { 0 };
            let slot = slot_of(&key);
            let mut request = Deliver::<M> { key, ticket, body, of: None };

            let result = route.ask(slot, called_at, within.min(MAX_DURATION), &mut request).await?;
            decode_received::<M, M::Result>(&result).map_err(|why| KeyedError::Unknown(AskError::Reply(why)))
        }
    }

    /// Deletes the key's [kept state](crate::KeyedBuilder::keep_state) and its backup, and returns whether the key had
    /// a state. The next request starts a new actor.
    ///
    /// A running actor first finishes its requests, and stops with [`StopReason::Deleted`](crate::StopReason::Deleted).
    /// No actor is started, so this also deletes a state that the host cannot read.
    ///
    /// # Errors
    /// Fails like [`ask`](Self::ask). The reason is [`NotHandled::NoHandler`] if the key's host does not use
    /// `keep_state`.
    pub fn delete_state(
        &self,
        within: Duration,
    ) -> impl Future<Output = Result<bool, KeyedError>> + Send + use<> {
        self.ask(&DeleteState, within)
    }
}
