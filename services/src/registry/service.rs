//! [`Service`], the handle through which an application sends messages to a registered actor, and load balancing
//! between the actors that share a name.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use actix_memberlist::internal::{self, UnseenFailures, at_handler};
use actix_memberlist::{AskError, NodeId, Peer, PeerMessage, SendError, Sent};

use super::availability::{self, Availability};
use super::entry::{Ended, Entry, STANDBY};
use super::error::NotFound;
use super::shared::Registry;
use super::state::State;

/// 2^64 divided by the golden ratio. The high bits of a product with this number are well mixed.
const FIBONACCI_MULTIPLIER: u64 = 0x9E37_79B9_7F4A_7C15;

/// The load-balancing strategy that [`Services::find_by`](crate::Services::find_by) uses when several actors
/// share a name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[doc(alias = "load balancing")]
pub enum Choice {
    /// Selects the actors in round-robin order.
    #[default]
    Any,
    /// Selects the actor whose node has the shortest round-trip time. A local actor is always the nearest, and is
    /// selected even if its replica is drained or starting.
    Nearest,
    /// Selects the actor with the fewest requests in flight from this node. Ties are broken in round-robin
    /// order.
    LeastLoaded,
}

/// A handle to a registered actor, which may be local or remote.
///
/// The handle always refers to the same actor. If that actor stops, look up the name again.
pub struct Service<M> {
    entry: Arc<Entry>,
    services: Arc<Registry>,
    unseen_failures: UnseenFailures,
    _sends: PhantomData<fn(M)>,
}

impl<M> Clone for Service<M> {
    fn clone(&self) -> Self {
        Self::new(&self.services, &self.entry)
    }
}

impl<M> fmt::Debug for Service<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Service").field(&self.entry).finish()
    }
}

/// A guard that counts a request as in flight to an actor. Dropping the guard decrements the actor's count.
pub(super) struct InFlightGuard {
    entry: Arc<Entry>,
}

impl InFlightGuard {
    pub(super) fn new(entry: &Arc<Entry>) -> Self {
        entry.in_flight.fetch_add(1, Relaxed);
        Self { entry: entry.clone() }
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.entry.in_flight.fetch_sub(1, Relaxed);
    }
}

impl<M> Service<M> {
    pub(crate) fn new(registry: &Arc<Registry>, entry: &Arc<Entry>) -> Self {
        Self {
            entry: entry.clone(),
            services: registry.clone(),
            unseen_failures: UnseenFailures::default(),
            _sends: PhantomData,
        }
    }
}

impl<M: PeerMessage> Service<M> {
    /// Finds an actor that is registered under a name and handles messages `M`.
    pub(crate) fn find(registry: &Arc<Registry>, name: &str, choice: Choice) -> Result<Self, NotFound> {
        let state = registry.read();

        // Only the actors with the lowest rank are candidates. Reachable nodes rank before unreachable nodes, and
        // availability breaks ties.
        let marked_nodes = availability::marked_nodes(&state);
        let rank = |entry: &Arc<Entry>| {
            let mut availability = marked_nodes.get(&&entry.node).copied().unwrap_or_default();
            // `Nearest` selects a local actor even if this node is drained or starting.
            if availability == Availability::Ineligible && choice == Choice::Nearest && entry.node == state.id
            {
                availability = Availability::Eligible;
            }
            (entry.is_unreachable(), availability)
        };
        let best_rank = state.actors(name, M::KIND).map(rank).min();
        let candidates = || state.actors(name, M::KIND).filter(|entry| Some(rank(entry)) == best_rank);

        let turn = || state.actors(name, M::KIND).next().map_or(0, |first| next_turn(first, &state.id));
        let chosen = match choice {
            Choice::Any => round_robin(turn(), candidates),
            Choice::Nearest => candidates().min_by_key(|entry| registry.distance(&state, &entry.node)),
            Choice::LeastLoaded => {
                let min_load = candidates().map(|entry| entry.in_flight.load(Relaxed)).min();
                let least_loaded =
                    || candidates().filter(|entry| Some(entry.in_flight.load(Relaxed)) == min_load);
                // Other threads change the loads, so no candidate may have the minimum load any more.
                round_robin(turn(), least_loaded).or_else(|| candidates().next())
            }
        };

        match chosen {
            Some(entry) => Ok(Self::new(registry, entry)),
            None => Err(not_found::<M>(&state, name)),
        }
    }

    /// Returns a handle to the actor of an entry, if that actor handles messages `M`.
    pub(crate) fn of_entry(registry: &Arc<Registry>, entry: &Arc<Entry>) -> Result<Self, NotFound> {
        if !entry.is_actor() {
            return Err(NotFound::Name(entry.name().to_owned()));
        }
        if entry.kind() != M::KIND {
            let others = format!("{:?}", entry.kind());
            return Err(NotFound::Kind { name: entry.name().to_owned(), kind: M::KIND, others });
        }
        Ok(Self::new(registry, entry))
    }

    /// Returns the actor's registry entry.
    pub fn entry(&self) -> &Arc<Entry> {
        &self.entry
    }

    /// Returns a [`Peer`] handle that sends messages to this actor.
    pub(super) fn peer(&self) -> Result<Peer, SendError> {
        let node = self.services.node.upgrade().ok_or(SendError::Stopped)?;
        internal::forward_earlier(&node, self.entry.name(), M::KIND);

        // Compare names only, because local actors keep running when this node becomes a new instance.
        let is_local = self.entry.node.name() == node.view().local().name();
        let peer = if is_local { Some(node.loopback()) } else { node.peer(&self.entry.node) };

        match peer {
            Some(peer) => Ok(at_handler(&peer, self.entry.number)),
            None if node.is_running() => Err(SendError::Gone),
            None => Err(SendError::Stopped),
        }
    }

    /// Sends a message to the actor and waits for the result, like [`Peer::ask`].
    ///
    /// # Errors
    /// Returns an [`AskError`]. After `NotSent(Never(..))` the request was not executed, so it is safe to
    /// retry with another actor.
    pub async fn ask(&self, msg: &M, within: Duration) -> Result<M::Result, AskError> {
        let _in_flight = InFlightGuard::new(&self.entry);
        self.peer().map_err(AskError::Send)?.ask(msg, within).await
    }

    /// Sends a request like [`ask`](Self::ask), but applies backpressure by waiting for capacity in the queue
    /// to the actor's node. See [`Peer::ask_wait`].
    ///
    /// # Errors
    /// Returns any [`SendError`] except `Full`. The returned future fails with the same errors as
    /// [`ask`](Self::ask).
    pub async fn ask_wait(
        &self,
        msg: &M,
        within: Duration,
    ) -> Result<impl Future<Output = Result<M::Result, AskError>> + Send + use<M>, SendError> {
        let in_flight = InFlightGuard::new(&self.entry);
        let response = self.peer()?.ask_wait(msg, within).await?;
        Ok(async move {
            let _in_flight = in_flight;
            response.await
        })
    }

    /// Sends a message to the actor, like [`Peer::send`]. The returned future resolves to the delivery
    /// result.
    ///
    /// # Errors
    /// Returns a [`SendError`] if the message was not queued.
    pub fn send(&self, msg: &M) -> Result<Sent, SendError> {
        self.peer()?.send(msg)
    }

    /// Sends a message like [`send`](Self::send), but applies backpressure by waiting for capacity in the
    /// queue to the actor's node. See [`Peer::send_wait`].
    ///
    /// # Errors
    /// Returns any [`SendError`] except `Full`. Only this handle reports [`SendError::EarlierFailed`] for its messages,
    /// so look up the name once, before a loop.
    pub async fn send_wait(&self, msg: &M) -> Result<Sent, SendError> {
        internal::send_wait(&self.peer()?, msg, &self.unseen_failures).await
    }

    /// Waits until the actor's registration ends, and returns the reason.
    ///
    /// The reason is never revised. For example, a partitioned node reports the actor's node as dead. That
    /// result stands even if the node later learns that the registration ended for another reason.
    ///
    /// The future may complete before the actor's last messages have been handled, because registry updates
    /// and messages are delivered independently.
    ///
    /// If you need to know that all messages have arrived, have the actor send a final message.
    pub fn ended(&self) -> impl Future<Output = Ended> + Send + use<M> {
        self.services.ended(&self.entry)
    }
}

/// Advances the turn of a name and KIND, whose `first` entry stores it.
fn next_turn(first: &Entry, local_id: &NodeId) -> usize {
    // Each name and node starts elsewhere, so that rarely used names do not all choose their first actor.
    let start = (first.number ^ local_id.run()).wrapping_mul(FIBONACCI_MULTIPLIER) >> 48;
    let lookups = first.lookups.fetch_add(1, Relaxed);
    lookups.wrapping_add(start as u32) as usize
}

fn round_robin<I: Iterator>(turn: usize, candidates: impl Fn() -> I) -> Option<I::Item> {
    let count = candidates().count();
    candidates().nth(turn % count.max(1))
}

/// Returns the error for a failed lookup, with the KINDs that are registered under the name instead.
fn not_found<M: PeerMessage>(state: &State, name: &str) -> NotFound {
    let entries = || state.table.all_of_name(name);
    let has_standby = entries().any(|entry| entry.kind() == STANDBY && entry.label() == M::KIND);

    let holders = entries().filter(|entry| entry.kind() != STANDBY);
    let mut kinds: Vec<_> = holders.map(|entry| format!("{:?}", entry.kind())).collect();
    if has_standby || kinds.is_empty() {
        return NotFound::Name(name.to_owned());
    }

    kinds.sort();
    kinds.dedup();
    NotFound::Kind { name: name.to_owned(), kind: M::KIND, others: kinds.join(", ") }
}
