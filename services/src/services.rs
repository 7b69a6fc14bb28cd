//! The handle with which the application registers and finds actors.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use actix::Recipient;
use actix_memberlist::internal::{serve_named, spawn};
use actix_memberlist::{Cluster, PeerMessage, Stopped};

use crate::registry::availability;
use crate::registry::entry::{Entry, Pattern, Record, Role};
use crate::registry::error::{NotFound, ServicesError};
use crate::registry::forwarder;
use crate::registry::registration::Registration;
use crate::registry::replica::SLICE;
use crate::registry::service::{Choice, Service};
use crate::registry::shared::Registry;
use crate::registry::state::{IsConnected, ServeClaim};
use crate::registry::watch::{Next, ServiceEvent, Watch, WatchQueue};

/// The entry point to topics, keyed actors, scheduled jobs, singletons and the registry of named actors.
/// Create it with [`start`](Self::start). The [crate's task table](crate#tasks) names the method for each
/// task.
///
/// Every node has a copy of all registry entries, so lookups are local. A node has a single registry, even if
/// you call `start` several times, and clones refer to the same registry. The registry stops with the node,
/// and does not keep the node running.
///
/// A cluster can include nodes that do not run `Services`. A name is limited to 255 bytes.
#[derive(Clone)]
pub struct Services {
    pub(crate) registry: Arc<Registry>,
    /// Whether claims made through this handle require this node to reach a quorum of the members.
    pub(crate) needs_majority: bool,
}

impl fmt::Debug for Services {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Services").field(&self.registry.read().id).finish()
    }
}

impl Services {
    /// Registers an actor under `name` as a handler for messages of type `M`.
    ///
    /// Several actors may share a name, on one node or on many. If an actor stops, its entry is removed within
    /// half a second.
    ///
    /// Registrations are not stored and do not move, so each replica registers its actors when it starts. Messages to
    /// a registered actor have the same guarantees as other messages.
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
        actor: impl Into<Recipient<M>>,
    ) -> Result<Registration, ServicesError> {
        let ActorHooks { is_connected, serve } = ActorHooks::new(&self.registry, name, actor.into())?;
        availability::start_publishing(&self.registry);

        let record = Record { name: name.into(), kind: M::KIND.into(), label: None, role: Role::Actor };
        Registration::register_shared(&self.registry, record, is_connected, None, |node, number| {
            serve(node, number)
        })
    }

    /// Returns whether this node has received the registry entries of its peers.
    ///
    /// Until then, lookups may miss registered actors, and claims fail. The registry is not ready during
    /// startup. It also stops being ready for a short time when a node that was alone discovers its first
    /// peers.
    pub fn is_ready(&self) -> bool {
        *self.registry.is_complete.borrow()
    }

    /// Waits until the registry is [ready](Services::is_ready).
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    pub async fn ready(&self) -> Result<(), Stopped> {
        let mut is_complete = self.registry.is_complete.subscribe();
        let _ = is_complete.wait_for(|is_complete| *is_complete).await;
        if self.registry.read().is_closed { Err(Stopped) } else { Ok(()) }
    }

    /// Finds an actor that is registered under `name` and handles messages of type `M`.
    ///
    /// If several actors match, successive calls for this name return them in round-robin order. Only the best
    /// replicas take part: eligible replicas come first, then drained or starting replicas, then stopping replicas, and
    /// [unreachable](Entry::is_unreachable) replicas last.
    ///
    /// Changes reach peers after a short delay, during which this method can miss a new actor or return an actor that
    /// has stopped.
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
        Service::find(&self.registry, name, choice)
    }

    /// Returns all actors that are registered under `name` and handle messages of type `M`.
    pub fn all<M: PeerMessage>(&self, name: &str) -> Vec<Service<M>> {
        let state = self.registry.read();
        state.actors(name, M::KIND).map(|entry| Service::new(&self.registry, entry)).collect()
    }

    /// Returns a handle to the actor of `entry`, which usually comes from [`watch`](Services::watch).
    ///
    /// # Errors
    /// Returns [`NotFound`] if the entry handles another message type, or belongs to a topic's subscriber.
    pub fn service<M: PeerMessage>(&self, entry: &Arc<Entry>) -> Result<Service<M>, NotFound> {
        Service::of_entry(&self.registry, entry)
    }

    /// Returns an actix [`Recipient`] that forwards messages to the actors registered under `name`, in
    /// round-robin order.
    ///
    /// This lets code that was written for local actors work with remote actors. Other code should use
    /// [`find`](Services::find), whose calls return the cause of a failure. All recipients for one name forward
    /// their messages in the [order](Cluster::serve) of sending.
    ///
    /// `send` returns the actor's result. It fails with `MailboxError::Closed` if no actor matches, if the
    /// message is not delivered, or if no response arrives within `timeout`. Messages sent with
    /// `do_send` may be lost, as they may between local actors. The reason for a loss is logged.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    pub fn recipient<M>(&self, name: &str, timeout: Duration) -> Result<Recipient<M>, Stopped>
    where
        M: PeerMessage + Unpin,
        M::Result: Send,
    {
        forwarder::recipient(&self.registry, name, timeout)
    }

    /// Returns all actors whose name matches `pattern`, including topic subscribers.
    ///
    /// A pattern is either an exact name or a prefix followed by `*`, such as `"desk/*"`.
    ///
    /// # Errors
    /// Returns [`ServicesError::Text`] if the pattern is invalid.
    pub fn list(&self, pattern: &str) -> Result<Vec<Arc<Entry>>, ServicesError> {
        let pattern = parse_pattern(pattern)?;
        Ok(self.registry.read().matching(&pattern))
    }

    /// Sends `watcher` a snapshot of the actors whose name matches `pattern`, followed by every change. Topic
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
        watcher: impl Into<Recipient<ServiceEvent>>,
    ) -> Result<Watch, ServicesError> {
        let watcher = watcher.into();
        let pattern = parse_pattern(pattern)?;
        if !watcher.connected() {
            return Err(ServicesError::ActorStopped);
        }

        let (watch, queue) = self.registry.write().watchers.add(pattern.clone());
        let node = self.registry.node.upgrade().ok_or(Stopped)?;
        let registry = Arc::downgrade(&self.registry);
        spawn(&node, deliver_events(registry, pattern, queue, watcher))?;
        Ok(watch)
    }

    /// Returns the number of registry entries known to this node, and their total size in bytes.
    pub fn size(&self) -> (usize, usize) {
        let state = self.registry.read();
        (state.table.len(), state.table.bytes())
    }
}

/// Delivers events to a watcher sequentially.
async fn deliver_events(
    registry: Weak<Registry>,
    pattern: Pattern,
    queue: Arc<WatchQueue>,
    watcher: Recipient<ServiceEvent>,
) {
    loop {
        let event = match queue.next().await {
            Next::Event(event) => event,
            Next::End => break,
            Next::Snapshot => {
                let Some(registry) = registry.upgrade() else { return };
                let entries = collect_snapshot(&registry, &pattern, &queue).await;
                ServiceEvent::Snapshot(entries)
            }
        };

        let is_delivered = watcher.send(event).await.is_ok();
        // A failed delivery loses only this event, unless the watcher has stopped.
        if !is_delivered && !watcher.connected() {
            break;
        }
    }

    if let Some(registry) = registry.upgrade() {
        registry.write().watchers.remove(&pattern, &queue);
    }
}

/// Collects the matching actors in slices, and lets other tasks run between the slices. Meanwhile, `queue`
/// receives the changes to the actors that were already collected.
async fn collect_snapshot(registry: &Registry, pattern: &Pattern, queue: &WatchQueue) -> Vec<Arc<Entry>> {
    let mut snapshot = Vec::new();
    loop {
        let is_complete = collect_slice(registry, pattern, queue, &mut snapshot);
        if is_complete {
            return snapshot;
        }
        tokio::task::yield_now().await;
    }
}

/// Adds the next slice of matching actors to `snapshot`. Returns whether the snapshot is now complete.
fn collect_slice(
    registry: &Registry,
    pattern: &Pattern,
    queue: &WatchQueue,
    snapshot: &mut Vec<Arc<Entry>>,
) -> bool {
    // No event is added to the queue while this lock is held.
    let state = registry.read();
    let resume_after = queue.snapshot_cursor();
    // Without a cursor, the snapshot begins, or must begin again.
    if resume_after.is_none() {
        snapshot.clear();
    }

    let slice: Vec<_> = state.table.matching(pattern, resume_after.as_ref()).take(SLICE).collect();
    // Hubs are the library's own entries, which watchers do not see.
    let actors = slice.iter().copied().filter(|entry| entry.record.role != Role::Hub);
    snapshot.extend(actors.cloned());

    let is_complete = slice.len() < SLICE;
    let last_entry = if is_complete { None } else { Some(Arc::clone(slice[SLICE - 1])) };
    queue.record_snapshot_progress(last_entry, snapshot.len());
    is_complete
}

/// The closures through which the registry uses an actor, without knowing its message type.
pub(crate) struct ActorHooks {
    /// Returns whether the actor is running.
    pub(crate) is_connected: Arc<IsConnected>,
    /// Installs the actor as the handler for the messages that are sent to a registration number.
    pub(crate) serve: Arc<ServeClaim>,
}

impl ActorHooks {
    pub(crate) fn new<M: PeerMessage>(
        registry: &Registry,
        name: &str,
        actor: Recipient<M>,
    ) -> Result<Self, ServicesError> {
        registry.check_type::<M>()?;

        let name: Arc<str> = name.into();
        let handler = actor.clone();
        let serve =
            move |node: &Cluster, number| serve_named(node, number, name.clone(), handler.clone()).map(Some);
        Ok(Self { is_connected: Arc::new(move || actor.connected()), serve: Arc::new(serve) })
    }
}

fn parse_pattern(text: &str) -> Result<Pattern, ServicesError> {
    Pattern::parse(text).map_err(|reason| ServicesError::text(text, reason))
}
