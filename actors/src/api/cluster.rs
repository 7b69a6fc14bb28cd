//! The handle of a node.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

use actix::{Addr, Message};
use bytes::Bytes;
use memberlist_protocol::detector::round_trip::ProbeStats;
use memberlist_protocol::keyring::EncryptionMode;
use memberlist_protocol::membership::accusation::MemberAccusations;
use memberlist_protocol::membership::{NodeId, View, canonical};
use memberlist_protocol::wire::packet::Labels;
use tokio::sync::oneshot;

use crate::actor_messages::{AfterPing, ToDelegates, ToDetector};
use crate::api::fanout::Select;
use crate::api::handle::HandleNode;
use crate::api::node::Node;
use crate::api::peer::Peer;
use crate::api::requests::LeaveReport;
use crate::metrics::{JobMetrics, KeyedMetrics, Metrics, ScheduleMetrics};
use crate::public_types::errors::ConfigError;
use crate::public_types::message_type::MessageType;
use crate::public_types::peer_message;
use crate::public_types::peer_message::{NoResult, PeerMessage};
use crate::public_types::readiness::{Readiness, ReadinessCheck};
use crate::public_types::{
    AskError, Condition, JoinError, JoinState, Joined, MemberEvent, SendError, Stopped, UpdateError,
};
use crate::runtime::refused_peers::RefusedPeer;
use crate::security::Keyring;
use crate::send_queues::datagrams::{Target, UntypedDatagram};
use crate::supervisor::lock;
use crate::user_messages::own_broadcasts::{Broadcast, Spread};

/// A handle of a node in a cluster. Clones are handles of the same node; when the last one is dropped, the node shuts
/// down in the background, without leaving first.
///
/// ```
/// # actix::System::new().block_on(async {
/// use actix_memberlist::{Cluster, Config, Until};
/// use std::time::Duration;
///
/// let start = |name: &str| Cluster::builder(name).config(Config::local()).bind("127.0.0.1:0".parse().unwrap()).start();
/// let (a, b) = (start("a").await?, start("b").await?);
/// b.join(&[&a.view().local().addr.to_string()]).await?;
/// assert!(a.ready(Until::Members(2), Duration::from_secs(5)).await?);
/// b.leave(Duration::from_secs(1)).await?;
/// b.shutdown().await;
/// # a.shutdown().await;
/// # Ok::<_, Box<dyn std::error::Error>>(())
/// # }).unwrap();
/// ```
#[derive(Clone)]
pub struct Cluster(Arc<Owner>);

/// A handle of a node that does not keep it running: [`Cluster::downgrade`].
#[derive(Clone)]
pub struct WeakCluster(Weak<Owner>);

impl std::fmt::Debug for WeakCluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("WeakCluster").field(&self.upgrade()).finish()
    }
}

/// Whether both are handles of the same node.
impl PartialEq for WeakCluster {
    fn eq(&self, other: &Self) -> bool {
        Weak::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for WeakCluster {}

impl WeakCluster {
    /// The node, unless all other handles of it were dropped.
    pub fn upgrade(&self) -> Option<Cluster> {
        self.0.upgrade().map(Cluster)
    }
}

struct Owner {
    node: Arc<HandleNode>,
    actor: Addr<Node>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Drop for Owner {
    fn drop(&mut self) {
        if !self.node.is_stopped() {
            let local = self.node.view().local().clone();
            if !local.state.is_gone() {
                let node = &local.id;
                tracing::warn!(%node, "the last handle was dropped: the node shuts down without a leave");
            }
            self.node.stop();
        }
    }
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let view = self.view();
        f.debug_struct("Cluster")
            .field("node", &view.local().id)
            .field("members", &view.alive_count())
            .finish()
    }
}

impl Cluster {
    pub(crate) fn new(node: Arc<HandleNode>, actor: Addr<Node>, thread: Option<JoinHandle<()>>) -> Self {
        Self(Arc::new(Owner { node, actor, thread: Mutex::new(thread) }))
    }

    pub(crate) fn node(&self) -> &Arc<HandleNode> {
        &self.0.node
    }

    /// A handle that does not keep the node running, for code that is to end together with the node.
    pub fn downgrade(&self) -> WeakCluster {
        WeakCluster(Arc::downgrade(&self.0))
    }

    /// The node as an actor, which takes each of these methods as a message. The address does not keep the node running.
    pub fn addr(&self) -> Addr<Node> {
        self.0.actor.clone()
    }

    /// Joins the cluster of these seeds. A seed is
    ///
    /// | form | such as |
    /// |---|---|
    /// | an address | `10.0.0.1`, `10.0.0.1:7946`, `2001:db8::1`, `[2001:db8::1]`, `[2001:db8::1]:7946` |
    /// | a host | `db`, `db.example`, `db.example:7946`, `db.example.` (without search domains) |
    /// | a service, whose SRV records name hosts and ports | `_gossip._tcp.example` |
    ///
    /// each with or without the name of a node in front: `a/10.0.0.1:7946`. That name is for the reader only: any node that
    /// answers is joined. The default port is this node's own, or 7946 if the system has chosen that. One text may hold
    /// several seeds, separated by commas or blanks.
    ///
    /// The node's [`Resolver`](crate::Resolver) looks names up, for at most three quarters of
    /// [`Config::join_timeout`](crate::Config::join_timeout). A name may have many addresses, of both families: all
    /// are tried, but at most 64, chosen at random.
    ///
    /// All seeds are tried at once, within [`Config::join_timeout`](crate::Config::join_timeout), and one that is
    /// reached is enough. The future is ready when the last attempt has succeeded or failed; dropping it cancels the
    /// attempts that are not done. For a node that should also discover seeds later, use
    /// [`ClusterBuilder::seeds`](crate::ClusterBuilder::seeds).
    ///
    /// After a [`leave`](Cluster::leave) the node comes back as a new instance, with its old tags and metadata: it has a new
    /// [`NodeId`], and the others see it join. It is back from then on, whether or not a seed is reached, as after a start;
    /// only if every seed is misspelt does it stay away. If a leave and a join overlap, the later call wins.
    ///
    /// [`NodeId`]: crate::NodeId
    ///
    /// # Errors
    /// [`JoinError`] if no seed was reached; it names each seed and the reason.
    pub async fn join(&self, seeds: &[&str]) -> Result<Joined, JoinError> {
        self.node().join(seeds.iter().map(|seed| (*seed).to_owned()).collect()).await
    }

    /// [`join`](Cluster::join) with seeds of any source: a command line, a file, another program's answer.
    ///
    /// # Errors
    /// Those of [`join`](Cluster::join).
    pub async fn join_seeds(
        &self,
        seeds: impl IntoIterator<Item: Into<String>>,
    ) -> Result<Joined, JoinError> {
        self.node().join(seeds.into_iter().map(Into::into).collect()).await
    }

    /// The state of joining: whether the node has joined or is alone, and then each seed with its
    /// error. A change of it is a [`NodeEvent::Joined`](crate::NodeEvent::Joined) or
    /// [`NodeEvent::Alone`](crate::NodeEvent::Alone).
    pub fn join_state(&self) -> JoinState {
        self.node().attempts.state(&self.view())
    }

    /// Returns whether a load balancer should send requests to this replica. It should if the node has
    /// [joined](JoinState::is_ready), every [check](Self::add_readiness_check) has passed, and no
    /// [shutdown](crate::GracefulShutdown) or leave has begun.
    #[doc(alias = "readyz", alias = "probe")]
    pub fn readiness(&self) -> Readiness {
        let (state, join_state) = (&self.node().readiness, self.join_state());
        if !self.is_running() {
            Readiness::Stopped
        } else if state.is_ending() {
            Readiness::ShuttingDown
        } else if !join_state.is_ready() {
            Readiness::NotJoined(join_state)
        } else {
            let pending = state.run_checks();
            if pending.is_empty() { Readiness::Ready } else { Readiness::Waiting(pending) }
        }
    }

    /// Keeps [`readiness`](Self::readiness) from reporting "ready" until a part of the application has started: a
    /// shared map is synced, keyed actors have their keys, or a Raft voter has caught up.
    ///
    /// A check that has passed once is not run again. Otherwise a fault that all replicas see, such as a lost quorum,
    /// would take all of them out of the load balancer.
    ///
    /// ```
    /// # use actix_memberlist::{Cluster, MapOptions, ShareError};
    /// # async fn example(node: Cluster) -> Result<(), ShareError> {
    /// let flags = node.shared_map_with::<String, bool>("flags", MapOptions::new()).await?;
    /// node.add_readiness_check(&flags);
    /// # Ok(())
    /// # }
    /// ```
    pub fn add_readiness_check(&self, check: impl Into<ReadinessCheck>) {
        self.node().readiness.add(check.into());
    }

    /// True until [`shutdown`](Cluster::shutdown), or until the node has given up after too many panics.
    pub fn is_running(&self) -> bool {
        !self.node().is_stopped()
    }

    /// Waits until there are as many members as wanted, or nothing changes any more ([`Until`](crate::Until)), or any
    /// other condition on the [`View`] is true. Returns false if that has not happened `within` this time.
    ///
    /// ```
    /// # use {actix_memberlist::{Cluster, View}, std::time::Duration};
    /// # async fn example(node: Cluster) -> Result<(), Box<dyn std::error::Error>> {
    /// let has_database = |view: &View| view.alive().any(|member| member.tags.contains_key("database"));
    /// assert!(node.ready(has_database, Duration::from_secs(10)).await?);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Stopped`].
    pub async fn ready(&self, until: impl Into<Condition>, within: Duration) -> Result<bool, Stopped> {
        self.node().ready(until.into(), within).await
    }

    /// Injected network faults between this node and its peers, on any network; there are none until a test adds them.
    ///
    /// With the feature `testing` every node uses a [`Faulty`](crate::network::faulty::Faulty) network, so that the program
    /// under test need not be changed. Without a [`seed`](crate::ClusterBuilder::seed) the random generator of the faults starts at 0.
    #[cfg(feature = "testing")]
    pub fn faults(&self) -> crate::network::faulty::Faults {
        let view = self.node().core.view.follow();
        let find = Arc::new(move |name: &str| view.borrow().get(name).cloned());
        self.node().faults.clone().unwrap_or_default().of(find)
    }

    /// The members as this node sees them now. It costs no message; after a shutdown it is the last view.
    pub fn view(&self) -> View {
        self.node().view()
    }

    /// True if this node is the [oldest](View::oldest) member and has been in touch with the others recently enough
    /// that they cannot have declared it dead. Ask right before each task that only one node is to do. A node that
    /// has not found its seeds yet is not the oldest.
    ///
    /// This is a leader for tasks that may run twice for a moment. After a pause of the whole process, by its host or a
    /// debugger, the node is not the oldest until others have answered it and still count it as a member. A task that is
    /// already running is not interrupted, and there may be two leaders while updates travel. Without probes (`probe_interval`
    /// 0), or on a host whose clocks were stopped as well, a pause goes unnoticed. In a partition each side has a leader: also
    /// require a [count](View::alive_count) of more than half of all nodes. Where two at once do harm, use a lock with fencing.
    pub fn is_oldest(&self) -> bool {
        let view = self.view();
        view.oldest().is_some_and(|oldest| oldest.id == view.local().id)
            && self.join_state().is_ready()
            && self.is_in_touch()
    }

    /// True if other members have answered this node recently enough that they cannot have declared it
    /// dead, or if there are no others. After a pause of the whole process this is false until they
    /// have answered again: meanwhile another node may have taken over a name or a lease of this one.
    /// Without probes (`probe_interval` 0), or on a host whose clocks were stopped as well, a pause
    /// goes unnoticed.
    pub fn is_in_touch(&self) -> bool {
        let (node, members) = (self.node(), self.view().alive_count());
        members == 1 || node.config.probe_interval.is_zero() || node.contact.is_recent(&node.config, members)
    }

    /// The last accusations against a member: the accusers, who confirmed, the evidence and the outcome.
    pub fn why(&self, name: &str) -> Option<MemberAccusations> {
        self.node().history().of(name).cloned()
    }

    /// The local health score of Lifeguard: 0 is good; with each point this node waits longer before it suspects others.
    pub fn health(&self) -> u8 {
        u8::try_from(self.node().counters.health.load(Relaxed)).unwrap_or(u8::MAX)
    }

    /// Returns the wall-clock time. This is the system's time, except in tests on an in-memory network, where it is
    /// virtual. Use it instead of `SystemTime::now` in code that such tests run.
    pub fn now(&self) -> SystemTime {
        self.node().network.time_of_day()
    }

    /// The current metrics.
    pub fn metrics(&self) -> Metrics {
        self.node().metrics()
    }

    /// Returns the trace context that a message would carry if it were sent now. Always `None` without a
    /// [`trace_hook`](crate::ClusterBuilder::trace_hook).
    pub fn trace_context(&self) -> Option<crate::TraceContext> {
        self.node().inject_trace()
    }

    /// Returns whether the node has a trace hook, so that the services crate can skip tracing.
    #[doc(hidden)]
    pub fn has_trace_hook(&self) -> bool {
        self.node().trace_hook.is_some()
    }

    /// Returns the metrics of the keyed actors of a name, for the services crate to update.
    #[doc(hidden)]
    pub fn keyed_metrics(&self, name: &str) -> Arc<Mutex<KeyedMetrics>> {
        self.node().counters.keyed.entry(name)
    }

    /// Returns the metrics of the job of a name, for the services crate to update.
    #[doc(hidden)]
    pub fn job_metrics(&self, name: &str) -> Arc<Mutex<JobMetrics>> {
        self.node().counters.jobs.entry(name)
    }

    /// Returns the metrics of the scheduled job of a name, for the services crate to update.
    #[doc(hidden)]
    pub fn schedule_metrics(&self, name: &str) -> Arc<Mutex<ScheduleMetrics>> {
        self.node().counters.schedules.entry(name)
    }

    /// Sets the metadata that the others see. The future is ready when this node has applied the change and begun to gossip it.
    ///
    /// # Errors
    /// [`UpdateError`]; nothing has changed then.
    pub async fn set_meta(&self, meta: Bytes) -> Result<(), UpdateError> {
        self.node().update(None, Some(meta)).await
    }

    /// Replaces the tags that the others see.
    ///
    /// # Errors
    /// [`UpdateError`]; nothing has changed then.
    pub async fn set_tags(&self, tags: BTreeMap<String, String>) -> Result<(), UpdateError> {
        self.node().update(Some(tags), None).await
    }

    /// Sets the payload of this node's answers to the pings of other members, which they get by
    /// [`subscribe_pings`](Cluster::subscribe_pings): at most 512 bytes, none by default. Nodes that are not members
    /// do not get it, nor does a member whose packets come from another address than its known one.
    ///
    /// # Errors
    /// [`UpdateError::TooLarge`], [`UpdateError::Stopped`].
    pub fn set_ping_payload(&self, payload: Bytes) -> Result<(), UpdateError> {
        self.node().set_ping_payload(payload)
    }

    /// Pings the node called `name` at `addr`, member or not, and returns the round-trip time. It waits for
    /// [`Config::probe_timeout`](crate::Config::probe_timeout). The result does not change the state of any member.
    ///
    /// A node of another name does not answer. Any instance of a member answers: compare the view to know which one is there.
    ///
    /// # Errors
    /// [`AskError::Timeout`] without an answer; [`AskError::Target`] for a name or an address that no node can have;
    /// [`AskError::NotSent`] when the network did not take the ping, or the answer was lost in the node;
    /// [`AskError::Send`] when more than 1,024 pings wait for their answers, or after a shutdown.
    pub async fn ping(&self, name: &str, addr: SocketAddr) -> Result<Duration, AskError> {
        self.node().ping(name, addr).await
    }

    /// The results of this node's last probes of each member: the round-trip time, and the share of pings that was lost. A
    /// member that has not been probed yet is not there.
    ///
    /// # Errors
    /// [`AskError::Send`] after a shutdown, or when the node is overloaded; [`AskError::NotSent`] when the answer was lost in
    /// the node.
    pub async fn probe_stats(&self) -> Result<BTreeMap<NodeId, ProbeStats>, AskError> {
        self.node().probe_stats().await
    }

    /// The peers that this node has refused within the last hour, and why: another key, label, version or network. It lists 64
    /// at most, the one that was refused most often first.
    pub fn refused_peers(&self) -> Vec<RefusedPeer> {
        self.node().refused.list()
    }

    /// The encryption keys of this node, if it was started with any.
    pub fn keyring(&self) -> Option<Keyring> {
        self.node().credentials.keyring.clone()
    }

    /// The reason why the others refuse this node's own certificate, or soon will: it has run out, is about to, or is not valid yet.
    pub fn certificate_warning(&self) -> Option<String> {
        #[cfg(feature = "tls")]
        return self.node().tls.as_ref()?.warning();
        #[cfg(not(feature = "tls"))]
        None
    }

    /// The encryption mode of this node; without keys [`EncryptionMode::Off`].
    pub fn sealing(&self) -> EncryptionMode {
        let credentials = &self.node().credentials;
        credentials.keyring.as_ref().map_or(EncryptionMode::Off, |_| credentials.read().sealing)
    }

    /// Changes the encryption mode of this node alone; without keys that has no effect. The initial mode comes from
    /// [`Config::gossip_verify_outgoing`](crate::Config::gossip_verify_outgoing) and
    /// [`gossip_verify_incoming`](crate::Config::gossip_verify_incoming). Unlike a start, this does not check whether
    /// the node can be reached from outside its host: below [`EncryptionMode::Required`], anyone who can reach it can join
    /// and forge messages.
    pub fn set_sealing(&self, sealing: EncryptionMode) {
        self.node().credentials.set_sealing(sealing);
    }

    /// The label that this node sends, and the others that it accepts.
    pub fn labels(&self) -> (String, Vec<String>) {
        let labels = self.node().credentials.read().labels;
        (labels.own, labels.accepted)
    }

    /// Changes the label that this node alone sends, and the others that it accepts.
    ///
    /// # Errors
    /// [`ConfigError`](crate::ConfigError) for a label above 255 bytes, or above 32 bytes and above the longest that
    /// the node was started with, because packets have no more room; and for more than 16 labels.
    pub fn set_labels(&self, own: &str, accept: &[&str]) -> Result<(), ConfigError> {
        let accepted = accept.iter().map(|label| (*label).to_owned()).collect();
        self.node().credentials.set_labels(Labels { own: own.to_owned(), accepted })
    }

    /// Declares that a dead member has left for good. All nodes count it as left from then on, with
    /// [`Evidence::ForceLeave`](crate::Evidence::ForceLeave), and its name may be used at any address. It is no error
    /// for a member that has left already: this node does not [expect it back](Cluster::expected_back) then. Nor is it one for a
    /// member that this node has not met since its start, if its rejoin file or a [change of the whole
    /// cluster](crate::Rollout) has named it.
    ///
    /// This does not ban a node. If the member is still running, as on the other side of a partition, it refutes the
    /// declaration like any accusation when the two sides meet, and is back with a higher incarnation; so is one that
    /// is started again. On its own side it may count as left for a moment.
    ///
    /// # Errors
    /// [`UpdateError::Unknown`], [`UpdateError::StillAlive`] for a member that is alive or suspect here, and for this
    /// node itself; [`UpdateError::Left`] when this node has left. Nothing has changed then.
    pub async fn force_leave(&self, name: &str) -> Result<(), UpdateError> {
        self.node().force_leave(name.to_owned()).await
    }

    /// Leaves the cluster, so that the others count this node as left, not as dead. The future is ready when the leave message
    /// is sent; the node goes on answering until [`Cluster::shutdown`]. A second leave sends the message again. The leave
    /// message replaces updates about this node that are still queued. A [`join`](Cluster::join) brings the node back.
    /// Actors can hand their work over [first](Cluster::before_leave). Keyed actors and jobs do so by themselves, and
    /// [`LeaveReport::lost_states`] counts the states that did not reach a successor. Shared maps are handed over
    /// afterwards, and [`LeaveReport::lost_maps`] names those that no member has taken.
    ///
    /// # Errors
    /// [`Stopped`].
    pub async fn leave(&self, within: Duration) -> Result<LeaveReport, Stopped> {
        self.node().leave(within).await
    }

    /// Stops the node without sending a leave message, and waits until its sockets are closed and its thread has
    /// ended. Every later call returns an error; the view stays as it was.
    pub async fn shutdown(&self) {
        self.node().stop();
        let mut done = self.node().done.follow();
        let _ = done.until(|done| *done).await;
        let thread = lock(&self.0.thread).take();
        if let Some(thread) = thread {
            // Waiting for a thread blocks, so another one does it.
            let (sender, ended) = oneshot::channel();
            let waits = std::thread::Builder::new().spawn(move || {
                let _ = thread.join();
                let _ = sender.send(());
            });
            if waits.is_ok() {
                let _ = ended.await;
            }
        }
    }

    /// The other member with that name and instance, if it is present.
    pub fn peer(&self, id: &NodeId) -> Option<Peer> {
        let member = self.node().present(id).filter(|member| member.id != self.view().local().id)?;
        Some(Peer::new(member.id.clone(), self.node().clone()))
    }

    /// This node as a [`Peer`]: messages to it go to this node's own handlers without a connection,
    /// with the order, the delivery results and the back-pressure of a link. So code that sends to any
    /// member needs no special case for this one.
    pub fn loopback(&self) -> Peer {
        Peer::new(self.view().local().id.clone(), self.node().clone()).at(0)
    }

    /// Runs a task on the thread of the node, where it must not block. The task ends with the node. If
    /// it panics, the panic is logged and counted, and the task is not restarted.
    ///
    /// # Errors
    /// [`Stopped`].
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> Result<(), Stopped> {
        self.node().mailboxes.delegates.insist(ToDelegates::Work(Box::pin(task))).map_err(|_| Stopped)
    }

    /// All other members that are present.
    pub fn peers(&self) -> Vec<Peer> {
        self.peers_of(&Select::Others)
    }

    /// Sends bytes in one datagram to the node at `addr`, member or not; its handlers of untyped bytes get them.
    /// Delivery is unreliable: at most once, in no order, perhaps never. memberlist's `SendToAddress`.
    ///
    /// A node that encrypts first pings the address to learn which instance of which node is there, and encrypts the
    /// bytes for that one alone, so that a recorded datagram cannot be replayed to others. The bytes are lost
    /// (`memberlist_dropped{reason="nobody_there"}`) if no answer comes within the probe timeout.
    ///
    /// # Errors
    /// [`SendError::TooLarge`] for more than a datagram holds, [`SendError::Full`], [`SendError::Stopped`].
    pub fn send_to_address(&self, addr: SocketAddr, bytes: Bytes) -> Result<(), SendError> {
        let (node, addr) = (self.node(), canonical(addr));
        if !node.config.allows(addr.ip()) {
            return Err(SendError::NotAllowed(addr));
        }
        let to = Target { addr, id: None, run: NodeId::ANY_RUN };
        node.datagrams.check(&to, "", bytes.len(), node.longest_datagram())?;
        if node.datagrams.check(&to, "", bytes.len(), node.max_broadcast.load(Relaxed)).is_err()
            && let Some(peer) =
                self.peers().into_iter().find(|peer| peer.member().is_some_and(|m| m.addr == addr))
        {
            // Over its link, since not every path carries a datagram of this size.
            return peer.send_bytes(bytes).map(drop);
        }
        // On HashiCorp's wire a packet is encrypted for the whole cluster, not for one node.
        if node.credentials.encrypts() && node.config.wire.encrypts_for_one_receiver() {
            let ask = ToDetector::Ping {
                target: Box::new((NodeId::anybody(), addr)),
                then: Box::new(AfterPing::Send(UntypedDatagram { to, bytes })),
            };
            return node.mailboxes.detector.command(ask).map_err(SendError::from);
        }
        node.cast(&to, &bytes)
    }

    /// Broadcasts bytes to all members by gossip. Each handler there gets them at most once; handlers of this node do
    /// not. Gossip reaches each member with high probability, not for certain. A broadcast that is larger than
    /// [`Config::gossiped_broadcast_size`](crate::Config::gossiped_broadcast_size) goes to each member over a stream
    /// instead. At most 256 of those and [`Config::peer_queue_bytes`](crate::Config::peer_queue_bytes) may be under
    /// way; beyond that the [`Spread`] is `Never(Busy)`.
    ///
    /// # Errors
    /// [`SendError::TooLarge`] above [`Config::max_message_size`](crate::Config::max_message_size), or when the names
    /// of the broadcast take too much; [`SendError::Full`] when the node has too much to do, [`SendError::Stopped`].
    pub fn broadcast_bytes(&self, b: Broadcast) -> Result<Spread, SendError> {
        self.node().broadcast("", b)
    }

    /// Broadcasts a typed message, for the handlers of its KIND ([`Cluster::serve`]). Its [`LANE`](PeerMessage::LANE)
    /// has no effect, and a newer message does not replace it. Broadcasts have no answers, so a message with a result
    /// cannot be broadcast: use [`Cluster::ask_all`].
    ///
    /// # Errors
    /// Those of [`Cluster::broadcast_bytes`], and [`SendError::Encode`].
    pub fn broadcast<M: PeerMessage<Result: NoResult>>(&self, msg: &M) -> Result<Spread, SendError> {
        let (node, bytes) = (self.node(), peer_message::encode(msg)?);
        if node.view.borrow().alive_count() <= 1 {
            // The broadcast waits for members that are still unknown, and may not understand a fingerprint.
            return node.broadcast(M::KIND, Broadcast::new(bytes));
        }
        node.broadcast_checked(&MessageType::of::<M>(), bytes)
    }
}

/// The proof that `Cluster` can be shared between threads.
const _: () = {
    const fn shared<T: Send + Sync + Clone>() {}
    shared::<Cluster>();
    const fn message<T: Message + Send>() {}
    message::<MemberEvent>();
};

/// The node as the target of an injected fault, in tests.
#[cfg(feature = "testing")]
impl crate::network::faulty::Whom for Cluster {
    fn place(&self) -> crate::network::faulty::Place {
        crate::network::faulty::Place::At(self.view().local().addr)
    }
}
