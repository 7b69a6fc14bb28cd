//! The handle by which a program registers actors and finds them.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};
use std::time::{Duration, SystemTime};

use actix::Recipient;
use actix_memberlist::{Cluster, PeerMessage, Stopped, WeakCluster};
use tokio::sync::{Notify, watch};

use crate::entry::{Entry, Pattern, Record, Role};
use crate::error::{NotFound, RegisterError};
use crate::exchange;
use crate::inner::Inner;
use crate::registration::Registration;
use crate::relay;
use crate::service::{Choice, Service};
use crate::state::{IsConnected, ServeClaim, State};
use crate::stopped_actors::StoppedActors;
use crate::topic::Topic;
use crate::watch::{Next, ServiceEvent, Watch, WatchQueue};

/// The default limit for the bytes of all entries that a node keeps: some 200,000 entries.
pub const MAX_BYTES: usize = 64 << 20;

/// The registries of the nodes in this process. Each node has one, since a second one would take
/// the first one's messages.
static RUNNING: Mutex<Vec<(WeakCluster, Weak<Inner>)>> = Mutex::new(Vec::new());

/// The registry of a cluster: the actors that are registered on any node, by name. Clones stand for
/// the same registry.
///
/// Every node has all entries, so a look-up sends nothing. Start the registry on each node that
/// registers or finds actors. A node has one registry, however often it is started. It ends with
/// the node, and does not keep the node running.
#[derive(Clone)]
pub struct Services {
    pub(crate) inner: Arc<Inner>,
    /// Whether claims are refused, and end, where not more than half of the members are in sight.
    pub(crate) needs_majority: bool,
}

impl fmt::Debug for Services {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Services").field(&self.inner.read().id).finish()
    }
}

impl Services {
    /// Starts the registry of a node. If other members are there, this waits until it has their
    /// entries, or three seconds at most: see [`ready`](Services::ready).
    ///
    /// # Errors
    /// [`Stopped`]. On HashiCorp's wire, which has no typed messages, no entries are exchanged.
    pub async fn start(node: &Cluster) -> Result<Self, Stopped> {
        Self::start_with(node, MAX_BYTES).await
    }

    /// [`start`](Services::start) with another limit for the bytes of all entries: an entry takes
    /// 256 and its texts. The limit should be the same on all nodes. Of a registry that runs
    /// already, the limit stays as it is.
    ///
    /// # Errors
    /// [`Stopped`].
    pub async fn start_with(node: &Cluster, max_bytes: usize) -> Result<Self, Stopped> {
        let inner = Self::of(node, max_bytes)?;
        let mut ready = inner.started_up.subscribe();
        let _ = ready.wait_for(|ready| *ready).await;
        if node.is_running() { Ok(Self { inner, needs_majority: false }) } else { Err(Stopped) }
    }

    /// The registry of a node, which is started if there is none.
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

    /// Registers an actor as one that handles messages `M`. There may be several of one name, on
    /// one node or on many.
    ///
    /// # Errors
    /// [`RegisterError`].
    pub fn register<M: PeerMessage>(
        &self,
        name: &str,
        to: impl Into<Recipient<M>>,
    ) -> Result<Registration, RegisterError> {
        let (is_connected, serve) = handler(&self.inner, name, to.into())?;
        let record = Record { name: name.into(), kind: M::KIND.into(), label: None, role: Role::Actor };
        Registration::enter(&self.inner, record, is_connected, None, |node, number| serve(node, number))
    }

    /// Registers an actor that is to be the only one of its name for messages `M`.
    ///
    /// Two that claim a name at the same time, or on two sides of a partition, both get it. As soon
    /// as their nodes know of each other one claim counts, on all nodes, and the other registration
    /// has [ended](Registration::ended): the claim stays with the side that sees at least half of
    /// the members, and after a pause of its holder with the successor. So there is at most one on
    /// each side of a partition.
    ///
    /// # Errors
    /// [`RegisterError::Taken`] if a claim is known, [`RegisterError::NotReady`] before this node
    /// has the entries of the others, and others. [`stand_by`](Services::stand_by) waits.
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

    /// The same registry, whose claims need more than half of the members, dead ones included:
    /// without them a claim is refused with [`RegisterError::NoMajority`], and one that was made
    /// before ends with [`Ended::NoMajority`](crate::Ended::NoMajority). So a small side of a
    /// partition has no holder once it has noticed the partition, which takes it some seconds.
    #[must_use]
    pub fn by_majority(&self) -> Self {
        Self { inner: self.inner.clone(), needs_majority: true }
    }

    /// Whether this node has the entries of the others. Until then a name that is not found may
    /// well be registered, and claims are refused. That is so while the registry starts, and again
    /// when a node that was alone finds others.
    pub fn is_ready(&self) -> bool {
        *self.inner.complete.borrow()
    }

    /// Waits until this node [has the entries](Services::is_ready) of the others.
    ///
    /// # Errors
    /// [`Stopped`].
    pub async fn ready(&self) -> Result<(), Stopped> {
        let mut complete = self.inner.complete.subscribe();
        let _ = complete.wait_for(|complete| *complete).await;
        if self.inner.read().closed { Err(Stopped) } else { Ok(()) }
    }

    /// Finds an actor that is registered under a name and handles messages `M`. If there are
    /// several, each is found in turn. One whose node is [unreachable](Entry::is_unreachable) is
    /// found only if there is no other.
    ///
    /// # Errors
    /// [`NotFound`].
    pub fn find<M: PeerMessage>(&self, name: &str) -> Result<Service<M>, NotFound> {
        self.find_by(name, Choice::Any)
    }

    /// Finds an actor that is registered under a name and handles messages `M`. If there are
    /// several, `choice` says which one of those whose nodes are
    /// [reachable](Entry::is_unreachable), or of all if none is.
    ///
    /// # Errors
    /// [`NotFound`].
    pub fn find_by<M: PeerMessage>(&self, name: &str, choice: Choice) -> Result<Service<M>, NotFound> {
        Service::find(&self.inner, name, choice)
    }

    /// All actors that are registered under a name and handle messages `M`.
    pub fn all<M: PeerMessage>(&self, name: &str) -> Vec<Service<M>> {
        self.inner.read().actors(name, M::KIND).map(|entry| Service::new(&self.inner, entry)).collect()
    }

    /// An actix [`Recipient`] whose messages go to an actor of that name, each to the next one if
    /// there are several: code that was written for actors of its own process works with those of
    /// others.
    ///
    /// `send` returns the result of the actor. It is `MailboxError::Closed` if there is no such
    /// actor, if the message was not delivered, or if there was no answer `within` that time.
    /// Messages sent by `do_send` may be lost, as between local actors. The log says why.
    ///
    /// # Errors
    /// [`Stopped`].
    pub fn recipient<M>(&self, name: &str, within: Duration) -> Result<Recipient<M>, Stopped>
    where
        M: PeerMessage + Unpin,
        M::Result: Send,
    {
        relay::start(&self.inner, name, within)
    }

    /// All actors that are registered under a name, or with `"desk/*"` under any name that begins
    /// with `desk/`. Subscribers of topics are included.
    ///
    /// # Errors
    /// [`RegisterError::Text`].
    pub fn list(&self, pattern: &str) -> Result<Vec<Arc<Entry>>, RegisterError> {
        let pattern = read_pattern(pattern)?;
        Ok(self.inner.read().matching(&pattern))
    }

    /// Sends an actor a snapshot of what is registered under a name, and then each change.
    /// `"desk/*"` stands for all names that begin with `desk/`. Subscribers of topics are included.
    ///
    /// # Errors
    /// [`RegisterError::Text`], [`RegisterError::ActorStopped`], [`RegisterError::Stopped`].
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

    /// A topic: published messages go to its subscribers on all nodes. Keep it for as long as you
    /// publish, since it numbers the messages.
    pub fn topic<M: PeerMessage + Sync>(&self, name: &str) -> Topic<M> {
        Topic::new(&self.inner, name)
    }

    /// The number of entries that this node knows, and the bytes that count for them.
    pub fn size(&self) -> (usize, usize) {
        let state = self.inner.read();
        (state.registry.len(), state.registry.bytes())
    }
}

/// Sends a watcher its events, one at a time.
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

/// Two functions for an actor: the first returns whether it runs, the second has it handle the
/// messages to its entry number.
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
