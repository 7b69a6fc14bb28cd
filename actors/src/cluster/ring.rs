//! Assigns keys to the members that have a tag.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_core::Stream;
use memberlist_protocol::internal::Backoff;
use memberlist_protocol::internal::rendezvous::{hash, weight};
use memberlist_protocol::membership::{Member, NodeId, Phase, View};

use crate::cluster::Cluster;
use crate::cluster::fanout::{ask_each, peer_or_loopback};
use crate::messaging::context::MessagingContext;
use crate::messaging::peer::Peer;
use crate::public_types::peer_message::PeerMessage;
use crate::public_types::readiness::DRAIN_TAG;
use crate::public_types::{AskError, Cause, NotSent, SendError};
use crate::runtime::{after, now};

/// The pauses between two attempts of a request. A change of the members ends a pause.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(250));

/// Assigns each key to some of the members that have a tag. Get it from [`Cluster::ring`].
///
/// The ring consists of the [serving](Phase::Serving) members with that tag, which may include this node. A suspect stays
/// on the ring, and a drained member is on it only if no other member is. Each key ranks the members by rendezvous
/// hashing of their names. A new member therefore takes an equal share from each other member, and no further key moves.
///
/// A ring moves no data. Let each member send its data to the owners after a [`MemberEvent`](crate::MemberEvent), and in
/// [`BeforeLeave`](Cluster::before_leave). While nodes disagree about the members, they can disagree about an owner.
///
/// The handle has no state, and does not keep the node running.
///
/// ```
/// # use actix_memberlist::prelude::*;
/// # use serde::{Deserialize, Serialize};
/// # use std::time::Duration;
/// #[derive(actix::Message, PeerMessage, Serialize, Deserialize)]
/// #[rtype(result = "()")]
/// struct Append { series: String, value: f64 }
///
/// async fn append(node: &Cluster, append: Append) -> Result<(), AskError> {
///     let ring = node.ring("role", "ingester");
///     ring.ask(&append.series, &append, Duration::from_secs(5)).await
/// }
/// ```
#[derive(Clone)]
#[doc(alias = "consistent hashing", alias = "shard")]
pub struct Ring {
    node: Arc<MessagingContext>,
    tag: Arc<str>,
    value: Arc<str>,
}

impl fmt::Debug for Ring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Ring({}={})", self.tag, self.value)
    }
}

impl Cluster {
    /// Returns the [`Ring`] of the members whose [tag](Self::set_tag) `tag` has this `value`.
    pub fn ring(&self, tag: &str, value: &str) -> Ring {
        Ring { node: self.node().messaging.clone(), tag: tag.into(), value: value.into() }
    }
}

impl Ring {
    /// Returns the first `count` owners of a key, best first. A smaller ring returns all of its members.
    pub fn owners(&self, key: &str, count: usize) -> Vec<Peer> {
        let view = self.node.core.view.borrow();
        let is_drained = |member: &Member| member.tags().contains_key(DRAIN_TAG);
        let mut best = rank(&view, key, count, |member| self.includes(member) && !is_drained(member));
        if best.is_empty() {
            best = rank(&view, key, count, |member| self.includes(member));
        }
        best.iter().map(|(_, member)| peer_or_loopback(&self.node, &view, &member.id)).collect()
    }

    fn includes(&self, member: &Member) -> bool {
        member.phase() == Phase::Serving
            && member.tags().get(&*self.tag).is_some_and(|value| *value == *self.value)
    }

    /// Sends a request to the first owner of a key, and waits for the response until `timeout` expires.
    ///
    /// A request that was not executed is repeated at the current owner, for example if an owner is leaving or has died.
    /// It is still handled at most once. On an empty ring, the call waits for a member. A leaving node waits only while
    /// another member is starting.
    ///
    /// # Errors
    /// Returns the errors of [`Peer::ask`], or [`SendError::NoOwner`] if the ring is empty.
    pub async fn ask<M: PeerMessage>(
        &self,
        key: &str,
        message: &M,
        timeout: Duration,
    ) -> Result<M::Result, AskError> {
        let core = &self.node.core;
        let deadline = after(timeout);
        let mut view = core.view.follow();
        let mut backoff = RETRY_BACKOFF;
        loop {
            let may_get_member = may_get_member(&view.see());
            let error = match self.owners(key, 1).pop() {
                Some(owner) => match owner.ask(message, deadline.saturating_duration_since(now())).await {
                    Err(error) if is_temporary(&error) => error,
                    result => return result,
                },
                None if core.is_stopped() => return Err(AskError::Send(SendError::Stopped)),
                None if may_get_member => AskError::Send(SendError::NoOwner),
                None => return Err(AskError::Send(SendError::NoOwner)),
            };

            // An attempt just before the deadline would turn a known outcome into an unknown one.
            let pause = backoff.next_delay();
            if after(2 * pause) >= deadline {
                return Err(error);
            }
            let _ = core.timers.timeout_at(after(pause).into(), view.changed()).await;
        }
    }

    /// Sends a request to every member of the ring, which may include this node. The stream has one item for each of
    /// them, as in [`Cluster::ask_all`]. A replica appears on the rings of its peers shortly after it is ready, so a startup
    /// that must reach every running replica uses [`Select::Others`](crate::Select::Others) instead.
    pub fn ask_all<M: PeerMessage>(
        &self,
        message: &M,
        timeout: Duration,
    ) -> impl Stream<Item = (NodeId, Result<M::Result, AskError>)> + Send + Unpin + use<M> {
        // Every key ranks all members.
        ask_each(self.owners("", usize::MAX), message, timeout)
    }
}

/// Returns up to `count` wanted members with their weights for `key`, best first.
fn rank<'a>(
    view: &'a View,
    key: &str,
    count: usize,
    is_wanted: impl Fn(&Member) -> bool,
) -> Vec<(u64, &'a Member)> {
    let key_hash = hash(key);
    let mut best: Vec<(u64, &Member)> = Vec::new();
    for member in view.alive() {
        let weight = weight(hash(member.name()), key_hash);
        let position = best.partition_point(|(other, _)| *other > weight);
        // The tags cost more than the weight, so they are read only for a member that would be an owner.
        if position < count && is_wanted(member) {
            best.insert(position, (weight, member));
            best.truncate(count);
        }
    }
    best
}

/// Returns whether an empty ring is worth waiting for. A member that is starting may not have set its tag yet.
fn may_get_member(view: &View) -> bool {
    view.local().phase() != Phase::Leaving || view.alive().any(|member| member.phase() == Phase::Starting)
}

/// Returns whether a request was not executed, and may succeed later or at another owner.
fn is_temporary(error: &AskError) -> bool {
    match error {
        AskError::Send(error) => matches!(error, SendError::Full | SendError::Gone),
        AskError::NotSent(NotSent::Never(cause)) => {
            !matches!(cause, Cause::Undecodable | Cause::TooLarge | Cause::Stopped)
        }
        _ => false,
    }
}
