//! The handle with which the application registers and finds actors.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};
use std::time::{Duration, SystemTime};

use actix::Recipient;
use actix_memberlist::{Cluster, PeerMessage, Stopped, WeakCluster};
use tokio::sync::{Notify, watch};

use crate::registry::entry::{Entry, Pattern, Record, Role};
use crate::registry::error::{NotFound, RegisterError};
use crate::registry::exchange;
use crate::registry::inner::Inner;
use crate::registry::registration::Registration;
use crate::registry::relay;
use crate::registry::service::{Choice, Service};
use crate::registry::state::{IsConnected, ServeClaim, State};
use crate::registry::stopped_actors::StoppedActors;
use crate::registry::watch::{Next, ServiceEvent, Watch, WatchQueue};
use crate::topic::Topic;

/// The default size limit of the registry on each node, in bytes. It allows about 200,000 entries.
pub const MAX_BYTES: usize = 64 << 20;

/// The registries of the nodes in this process. Each node has only one registry, because a second registry
/// would replace the message handlers of the first.
static RUNNING: Mutex<Vec<(WeakCluster, Weak<Inner>)>> = Mutex::new(Vec::new());

/// A handle to the cluster-wide registry of named actors. Clones refer to the same registry.
///
/// Every node has a copy of all entries, so lookups are local. Start the registry on each node that registers
/// or finds actors. A node has a single registry, even if you call [`start`](Self::start) several times. The
/// registry stops with the node, and does not keep the node running.
///
/// | task | method |
/// |---|---|
/// | register and find actors by name | [`register`](Self::register), [`find`](Self::find) |
/// | notify all nodes | [`topic`](Self::topic), then [`Topic::publish`] |
/// | run periodic work on one node | [`schedule`](Self::schedule) |
/// | run continuous work on one node | [`while_claimed`](Self::while_claimed) |
/// | run one actor per key | [`keyed`](Self::keyed) |
/// | add fencing to jobs and keyed actors | [`numbered`](Self::numbered) |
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
    /// Starts the node's registry, or returns the running registry.
    ///
    /// If the node has peers, this waits up to three seconds for their entries; see
    /// [`ready`](Services::ready). With the HashiCorp wire protocol, which has no typed messages, no entries
    /// are replicated.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    pub async fn start(node: &Cluster) -> Result<Self, Stopped> {
        Self::start_with(node, MAX_BYTES).await
    }

    /// Starts the registry like [`start`](Services::start), with a custom size limit in bytes.
    ///
    /// The size of an entry is 256 bytes plus the lengths of its name, KIND and label. Use the same limit on
    /// all nodes. If the registry is already running, its limit does not change.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    pub async fn start_with(node: &Cluster, max_bytes: usize) -> Result<Self, Stopped> {
        let inner = Self::of(node, max_bytes)?;
        let mut ready = inner.started_up.subscribe();
        let _ = ready.wait_for(|ready| *ready).await;
        if node.is_running() { Ok(Self { inner, needs_majority: false }) } else { Err(Stopped) }
    }

    /// Returns the registry of a node, starting it if necessary.
    fn of(node: &Cluster, max_bytes: usize) -> Result<Arc<Inner>, Stopped> {
        let weak = node.downgrade();
        let mut running = RUNNING.lock().unwrap_or_else(PoisonError::into_inner);
        running.retain(|(_, inner)| inner.strong_count() > 0);
        if let Some((_, inner)) = running.iter().find(|(node, _)| *node == weak)
            && let Some(inner) = inner.upgrade()
        {
            return Ok(inner);
        }
        let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let started = node.view().local().started();
        let started = started.and_then(|at| at.duration_since(SystemTime::UNIX_EPOCH).ok()).unwrap_or(since);
        let inner = Arc::new(Inner {
            node: weak.clone(),
            started: started.as_secs(),
            state: RwLock::new(State::new(&node.view(), max_bytes)),
            changed: Notify::new(),
            started_up: watch::Sender::new(false),
            complete: watch::Sender::new(false),
            hubs: Mutex::default(),
            types: Mutex::default(),
            turn: AtomicUsize::new(0),
            stopped: StoppedActors::default(),
            behind: AtomicBool::new(false),
            paused_jobs: Mutex::default(),
            jobs: Default::default(),
            answers: Default::default(),
        });
        exchange::start(&inner)?;
        running.push((weak, Arc::downgrade(&inner)));
        Ok(inner)
    }

    /// Registers an actor under `name` as a handler for messages of type `M`.
    ///
    /// Several actors may share a name, on one node or on many.
    ///
    /// # Errors
    /// Returns a [`RegisterError`] in these cases:
    ///
    /// - The name is invalid.
    /// - The registry is full.
    /// - Another message type has the same KIND.
    /// - The actor or the node has stopped.
    pub fn register<M: PeerMessage>(
        &self,
        name: &str,
        to: impl Into<Recipient<M>>,
    ) -> Result<Registration, RegisterError> {
        let (is_connected, serve) = handler(&self.inner, name, to.into())?;
        let record = Record { name: name.into(), kind: M::KIND.into(), label: None, role: Role::Actor };
        Registration::enter(&self.inner, record, is_connected, None, |node, number| serve(node, number))
    }

    /// Registers an actor as a cluster singleton: the only actor with this name for messages of type `M`.
    ///
    /// To run work on one node, prefer [`schedule`](Services::schedule) or
    /// [`while_claimed`](Services::while_claimed), which handle failover for you. Use `claim` if peers need
    /// to send messages to the singleton. The call fails if the name is taken. To wait for the name instead,
    /// use [`stand_by`](Services::stand_by).
    ///
    /// Claims are best-effort. Two actors both get the name if they claim it concurrently, or on opposite
    /// sides of a partition. As soon as their nodes learn of each other, the same claim wins on all nodes.
    /// The losing registration then [ends](Registration::ended). After a partition, the side that could reach
    /// at least half of the members wins. If the claiming node was paused and another node took over the
    /// name, that other node wins.
    ///
    /// # Errors
    /// - [`RegisterError::Taken`] if this node knows of another claim to the name.
    /// - [`RegisterError::NotReady`] if this node has not received the entries of its peers yet.
    /// - [`RegisterError::NoMajority`] if this handle was created with [`by_majority`](Services::by_majority)
    ///   and there is no quorum.
    /// - The errors of [`register`](Services::register).
    #[doc(alias = "singleton")]
    pub fn claim<M: PeerMessage>(
        &self,
        name: &str,
        to: impl Into<Recipient<M>>,
    ) -> Result<Registration, RegisterError> {
        let (is_connected, serve) = handler(&self.inner, name, to.into())?;
        Registration::claim(
            &self.inner,
            (name.into(), M::KIND.into()),
            is_connected,
            self.needs_majority,
            serve,
        )
    }

    /// Returns a handle to the same registry. Claims made through the returned handle require a quorum.
    ///
    /// A quorum is more than half of the members, where dead members count towards the total. Without a
    /// quorum, a new claim fails with [`RegisterError::NoMajority`], and an existing claim ends with
    /// [`Ended::NoMajority`](crate::Ended::NoMajority).
    ///
    /// Nodes on the minority side of a partition therefore give up these claims once they detect the
    /// partition, which takes a few seconds.
    #[must_use]
    #[doc(alias = "quorum")]
    pub fn by_majority(&self) -> Self {
        Self { inner: self.inner.clone(), needs_majority: true }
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
    /// If several actors match, successive calls return them in round-robin order. An actor on an
    /// [unreachable](Entry::is_unreachable) node is returned only if there is no alternative.
    ///
    /// # Errors
    /// Returns [`NotFound`] if no actor matches.
    pub fn find<M: PeerMessage>(&self, name: &str) -> Result<Service<M>, NotFound> {
        self.find_by(name, Choice::Any)
    }

    /// Finds an actor like [`find`](Services::find), using `choice` to select among several matches.
    ///
    /// An actor on an [unreachable](Entry::is_unreachable) node is returned only if there is no alternative.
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

    /// Returns an actix [`Recipient`] that forwards messages to the actors registered under `name`, in
    /// round-robin order.
    ///
    /// This lets code that was written for local actors work with remote actors.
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
        relay::start(&self.inner, name, within)
    }

    /// Returns all actors whose name matches `pattern`, including topic subscribers.
    ///
    /// A pattern is either an exact name or a prefix followed by `*`, such as `"desk/*"`.
    ///
    /// # Errors
    /// Returns [`RegisterError::Text`] if the pattern is invalid.
    pub fn list(&self, pattern: &str) -> Result<Vec<Arc<Entry>>, RegisterError> {
        let pattern = read_pattern(pattern)?;
        Ok(self.inner.read().matching(&pattern))
    }

    /// Sends `to` a snapshot of the actors whose name matches `pattern`, followed by every change. Topic
    /// subscribers are included.
    ///
    /// A pattern is either an exact name or a prefix followed by `*`, such as `"desk/*"`.
    ///
    /// # Errors
    /// - [`RegisterError::Text`] if the pattern is invalid.
    /// - [`RegisterError::ActorStopped`] if the watcher has stopped.
    /// - [`RegisterError::Stopped`] if the node has stopped.
    pub fn watch(
        &self,
        pattern: &str,
        to: impl Into<Recipient<ServiceEvent>>,
    ) -> Result<Watch, RegisterError> {
        let to = to.into();
        let pattern = read_pattern(pattern)?;
        if !to.connected() {
            return Err(RegisterError::ActorStopped);
        }
        let (watch, queue) = self.inner.write().watchers.add(pattern.clone());
        let node = self.inner.node.upgrade().ok_or(Stopped)?;
        node.spawn(pump(Arc::downgrade(&self.inner), pattern, queue, to))?;
        Ok(watch)
    }

    /// Returns a handle to a publish/subscribe topic, whose messages go to subscribers on all nodes.
    ///
    /// Keep the handle for as long as you publish, because it holds the sequence numbers of the messages.
    pub fn topic<M: PeerMessage + Sync>(&self, name: &str) -> Topic<M> {
        Topic::new(&self.inner, name)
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
            Next::End => return,
            Next::Snapshot => {
                let Some(inner) = inner.upgrade() else { return };
                // No event is added while this lock is held.
                let state = inner.read();
                let all = state.matching(&pattern);
                queue.resume();
                ServiceEvent::Snapshot(all)
            }
        };
        if to.send(event).await.is_err() && !to.connected() {
            return queue.close();
        }
    }
}

/// Returns two closures for an actor. The first reports whether the actor is running. The second installs the
/// actor as the handler for messages sent to a given registration number.
pub(crate) fn handler<M: PeerMessage>(
    inner: &Inner,
    name: &str,
    to: Recipient<M>,
) -> Result<(Arc<IsConnected>, Arc<ServeClaim>), RegisterError> {
    inner.check_type::<M>()?;
    let (name, actor): (Arc<str>, _) = (name.into(), to.clone());
    let serve = move |node: &Cluster, number| node.serve_named(number, name.clone(), to.clone()).map(Some);
    Ok((Arc::new(move || actor.connected()), Arc::new(serve)))
}

fn read_pattern(text: &str) -> Result<Pattern, RegisterError> {
    Pattern::read(text).map_err(|why| RegisterError::text(text, why))
}
