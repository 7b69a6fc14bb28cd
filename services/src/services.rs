//! The handle with which the application registers and finds actors.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use actix::Recipient;
use actix_memberlist::{Cluster, PeerMessage, Stopped};

use crate::registry::availability;
use crate::registry::entry::{Entry, Pattern, Record, Role};
use crate::registry::error::{NotFound, ServicesError};
use crate::registry::inner::Inner;
use crate::registry::registration::Registration;
use crate::registry::relay;
use crate::registry::replica::SLICE;
use crate::registry::service::{Choice, Service};
use crate::registry::state::{IsConnected, ServeClaim};
use crate::registry::watch::{Next, ServiceEvent, Watch, WatchQueue};

/// The entry point to topics, keyed actors, scheduled jobs, singletons and the registry of named actors.
/// Create it with [`start`](Self::start). The [crate's task table](crate#tasks) names the method for each
/// task.
///
/// Every node has a copy of all registry entries, so lookups are local. A node has a single registry, even if
/// you call `start` several times, and clones refer to the same registry. The registry stops with the node,
/// and does not keep the node running.
#[derive(Clone)]
pub struct Services {
    pub(crate) inner: Arc<Inner>,
    /// Whether claims made through this handle require this node to reach a quorum of the members.
    pub(crate) needs_majority: bool,
}

impl fmt::Debug for Services {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Services").field(&self.inner.read().id).finish()
    }
}

impl Services {
    /// Registers an actor under `name` as a handler for messages of type `M`.
    ///
    /// Several actors may share a name, on one node or on many. If an actor stops, its entry is removed within
    /// half a second.
    ///
    /// Each registered actor has its own queue. A peer that misses the update catches up at the next
    /// push/pull. If the node leaves and joins again, its actors are registered again as new entries.
    ///
    /// An actor under a [supervisor](actix_memberlist::supervisor) keeps its address after a panic, and
    /// therefore keeps its name.
    ///
    /// To change the message type in a rolling deploy, register the actor under the same name for both
    /// versions. Callers [`find`](Services::find) the new type first, and fall back to the old type.
    ///
    /// # Errors
    /// Returns a [`ServicesError`] in these cases:
    ///
    /// - The name is invalid.
    /// - The registry is full.
    /// - Another message type has the same KIND.
    /// - The actor or the node has stopped.
    pub fn register<M: PeerMessage>(
        &self,
        name: &str,
        to: impl Into<Recipient<M>>,
    ) -> Result<Registration, ServicesError> {
        let (is_connected, serve) = handler(&self.inner, name, to.into())?;
        availability::start_publishing(&self.inner);
        let record = Record { name: name.into(), kind: M::KIND.into(), label: None, role: Role::Actor };
        Registration::enter(&self.inner, record, is_connected, None, |node, number| serve(node, number))
    }

    /// Returns whether this node has received the registry entries of its peers.
    ///
    /// Until then, lookups may miss registered actors, and claims fail. The registry is not ready during
    /// startup. It also stops being ready for a short time when a node that was alone discovers its first
    /// peers.
    pub fn is_ready(&self) -> bool {
        *self.inner.complete.borrow()
    }

    /// Waits until the registry is [ready](Services::is_ready).
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    pub async fn ready(&self) -> Result<(), Stopped> {
        let mut complete = self.inner.complete.subscribe();
        let _ = complete.wait_for(|complete| *complete).await;
        if self.inner.read().closed { Err(Stopped) } else { Ok(()) }
    }

    /// Finds an actor that is registered under `name` and handles messages of type `M`.
    ///
    /// If several actors match, successive calls return them in round-robin order. Only the best replicas take
    /// part: eligible replicas come first, then drained or starting replicas, then stopping replicas, and
    /// [unreachable](Entry::is_unreachable) replicas last.
    ///
    /// The actors on an unreachable node keep their registered names. If the node recovers before it is
    /// declared dead, its actors receive the messages that were sent in the meantime.
    ///
    /// # Errors
    /// Returns [`NotFound`] if no actor matches.
    pub fn find<M: PeerMessage>(&self, name: &str) -> Result<Service<M>, NotFound> {
        self.find_by(name, Choice::Any)
    }

    /// Finds an actor like [`find`](Services::find), using `choice` to select among several matches.
    ///
    /// Use this to prefer the nearest or the least loaded actor, and `find` otherwise.
    ///
    /// # Errors
    /// Returns [`NotFound`] if no actor matches.
    pub fn find_by<M: PeerMessage>(&self, name: &str, choice: Choice) -> Result<Service<M>, NotFound> {
        Service::find(&self.inner, name, choice)
    }

    /// Returns all actors that are registered under `name` and handle messages of type `M`.
    pub fn all<M: PeerMessage>(&self, name: &str) -> Vec<Service<M>> {
        self.inner.read().actors(name, M::KIND).map(|entry| Service::new(&self.inner, entry)).collect()
    }

    /// Returns a handle to the actor of `entry`, which usually comes from [`watch`](Services::watch).
    ///
    /// # Errors
    /// Returns [`NotFound`] if the entry handles another message type, or belongs to a topic's subscriber.
    pub fn service<M: PeerMessage>(&self, entry: &Arc<Entry>) -> Result<Service<M>, NotFound> {
        Service::of_entry(&self.inner, entry)
    }

    /// Returns an actix [`Recipient`] that forwards messages to the actors registered under `name`, in
    /// round-robin order.
    ///
    /// This lets code that was written for local actors work with remote actors. Other code should use
    /// [`find`](Services::find), whose calls return the cause of a failure. All recipients for one name forward
    /// their messages in the order of sending, unless a type is [at its limit](Cluster::serve).
    ///
    /// `send` returns the actor's result. It fails with `MailboxError::Closed` if no actor matches, if the
    /// message is not delivered, or if no response arrives before the timeout `within`. Messages sent with
    /// `do_send` may be lost, as they may between local actors. The reason for a loss is logged.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    pub fn recipient<M>(&self, name: &str, within: Duration) -> Result<Recipient<M>, Stopped>
    where
        M: PeerMessage + Unpin,
        M::Result: Send,
    {
        relay::recipient(&self.inner, name, within)
    }

    /// Returns all actors whose name matches `pattern`, including topic subscribers.
    ///
    /// A pattern is either an exact name or a prefix followed by `*`, such as `"desk/*"`.
    ///
    /// # Errors
    /// Returns [`ServicesError::Text`] if the pattern is invalid.
    pub fn list(&self, pattern: &str) -> Result<Vec<Arc<Entry>>, ServicesError> {
        let pattern = read_pattern(pattern)?;
        Ok(self.inner.read().matching(&pattern))
    }

    /// Sends `to` a snapshot of the actors whose name matches `pattern`, followed by every change. Topic
    /// subscribers are included.
    ///
    /// A pattern is either an exact name or a prefix followed by `*`, such as `"desk/*"`.
    ///
    /// A watcher that falls more than 1,024 events behind receives a new snapshot instead of those events.
    ///
    /// # Errors
    /// - [`ServicesError::Text`] if the pattern is invalid.
    /// - [`ServicesError::ActorStopped`] if the watcher has stopped.
    /// - [`ServicesError::Stopped`] if the node has stopped.
    pub fn watch(
        &self,
        pattern: &str,
        to: impl Into<Recipient<ServiceEvent>>,
    ) -> Result<Watch, ServicesError> {
        let to = to.into();
        let pattern = read_pattern(pattern)?;
        if !to.connected() {
            return Err(ServicesError::ActorStopped);
        }
        let (watch, queue) = self.inner.write().watchers.add(pattern.clone());
        let node = self.inner.node.upgrade().ok_or(Stopped)?;
        node.spawn(pump(Arc::downgrade(&self.inner), pattern, queue, to))?;
        Ok(watch)
    }

    /// Returns the number of registry entries known to this node, and their total size in bytes.
    pub fn size(&self) -> (usize, usize) {
        let state = self.inner.read();
        (state.registry.len(), state.registry.bytes())
    }
}

/// Delivers events to a watcher sequentially.
async fn pump(inner: Weak<Inner>, pattern: Pattern, queue: Arc<WatchQueue>, to: Recipient<ServiceEvent>) {
    loop {
        let event = match queue.next().await {
            Next::Event(event) => event,
            Next::End => break,
            Next::Snapshot => match inner.upgrade() {
                Some(inner) => ServiceEvent::Snapshot(snapshot(&inner, &pattern, &queue).await),
                None => return,
            },
        };
        if to.send(event).await.is_err() && !to.connected() {
            break;
        }
    }
    if let Some(inner) = inner.upgrade() {
        inner.write().watchers.remove(&pattern, &queue);
    }
}

/// Collects the matching actors in slices. The queue gets the changes to the actors that were already collected.
async fn snapshot(inner: &Inner, pattern: &Pattern, queue: &WatchQueue) -> Vec<Arc<Entry>> {
    let mut all = Vec::new();
    loop {
        {
            // No event is added while this lock is held.
            let state = inner.read();
            let after = queue.covered();
            if after.is_none() {
                all.clear();
            }
            let slice: Vec<_> = state.registry.matching(pattern, after.as_ref()).take(SLICE).collect();
            all.extend(slice.iter().copied().filter(|entry| entry.record.role != Role::Hub).cloned());
            queue.cover(slice.get(SLICE - 1).copied().cloned(), all.len());
            if slice.len() < SLICE {
                return all;
            }
        }
        tokio::task::yield_now().await;
    }
}

/// Returns two closures for an actor. The first reports whether the actor is running. The second installs the
/// actor as the handler for messages sent to a given registration number.
pub(crate) fn handler<M: PeerMessage>(
    inner: &Inner,
    name: &str,
    to: Recipient<M>,
) -> Result<(Arc<IsConnected>, Arc<ServeClaim>), ServicesError> {
    inner.check_type::<M>()?;
    let (name, actor): (Arc<str>, _) = (name.into(), to.clone());
    let serve = move |node: &Cluster, number| node.serve_named(number, name.clone(), to.clone()).map(Some);
    Ok((Arc::new(move || actor.connected()), Arc::new(serve)))
}

fn read_pattern(text: &str) -> Result<Pattern, ServicesError> {
    Pattern::read(text).map_err(|why| ServicesError::text(text, why))
}
