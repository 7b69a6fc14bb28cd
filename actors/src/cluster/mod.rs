//! `Cluster`, the application's handle to a running node, with the node's readiness, leave and shutdown.
//!
//! This file has the basic methods of `Cluster`, and the submodules add one topic each. Most methods delegate to
//! [`HandleContext`], the state that all handles to a node share.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

use actix::{Addr, Message};
use bytes::Bytes;
use memberlist_protocol::detector::round_trip::ProbeStats;
use memberlist_protocol::internal::lock;
use memberlist_protocol::membership::accusation::MemberAccusations;
use memberlist_protocol::membership::{NodeId, View};
use memberlist_protocol::trace_context::TraceContext;
use tokio::sync::oneshot;

use crate::cluster::handle::HandleContext;
use crate::cluster::node_actor::Node;
use crate::metrics::Metrics;
use crate::public_types::join_state::Reached;
use crate::public_types::leave_report::LeaveReport;
use crate::public_types::{AskError, Condition, MemberEvent, Stopped, UpdateError};

mod addresses;
pub(crate) mod checked_open;
pub(crate) mod client_streams;
mod events;
pub(crate) mod fanout;
pub(crate) mod handle;
mod handlers;
mod handoff;
mod joining;
pub(crate) mod key_rotation;
pub(crate) mod leave;
pub(crate) mod life;
pub(crate) mod member_states;
pub(crate) mod node_actor;
pub(crate) mod phase;
pub(crate) mod probes;
pub(crate) mod pump;
pub(crate) mod readiness;
mod readiness_checks;
pub(crate) mod registration;
pub(crate) mod requests;
pub(crate) mod ring;
pub(crate) mod rotation;
mod security;
mod sending;
mod shared_maps;
pub(crate) mod shared_value;
pub(crate) mod shutdown;
mod shutdown_controls;
pub(crate) mod signals;
pub(crate) mod simulation;
mod tags;

/// A handle to a running node.
///
/// Create a node with [`ClusterBuilder::from_env`](crate::ClusterBuilder::from_env) or [`Cluster::builder`].
/// Clones refer to the same node. When the last handle is dropped, the node shuts down in the background
/// without leaving the cluster, so peers will declare it dead.
///
/// ```
/// # actix::System::new().block_on(async {
/// use actix_memberlist::{Cluster, Config, Until};
/// use std::time::Duration;
///
/// let start = |name: &str| Cluster::builder(name).config(Config::local()).bind_addr("127.0.0.1:0").start();
/// let (a, b) = (start("a").await?, start("b").await?);
/// b.join(&[&a.view().local().addr.to_string()]).await?;
/// assert!(a.ready(Until::Members(2), Duration::from_secs(5)).await?.is_met());
/// b.leave(Duration::from_secs(1)).await?;
/// b.shutdown().await;
/// # a.shutdown().await;
/// # Ok::<_, Box<dyn std::error::Error>>(())
/// # }).unwrap();
/// ```
#[derive(Clone)]
pub struct Cluster {
    owner: Arc<Owner>,
}

/// A handle that does not keep the node running. Created by [`Cluster::downgrade`].
#[derive(Clone)]
pub struct WeakCluster {
    owner: Weak<Owner>,
}

impl std::fmt::Debug for WeakCluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("WeakCluster").field(&self.upgrade()).finish()
    }
}

/// Two weak handles are equal if they refer to the same node.
impl PartialEq for WeakCluster {
    fn eq(&self, other: &Self) -> bool {
        Weak::ptr_eq(&self.owner, &other.owner)
    }
}

impl Eq for WeakCluster {}

impl WeakCluster {
    /// Returns a [`Cluster`] handle, or `None` if all `Cluster` handles have been dropped.
    pub fn upgrade(&self) -> Option<Cluster> {
        self.owner.upgrade().map(|owner| Cluster { owner })
    }
}

/// Keeps the node running for as long as a `Cluster` handle exists.
struct Owner {
    node: Arc<HandleContext>,
    actor: Addr<Node>,
    /// The node's dedicated thread, if it has one. The first call of `shutdown` takes it.
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Drop for Owner {
    fn drop(&mut self) {
        if self.node.core.is_stopped() {
            return;
        }

        let local = self.node.core.view().local().clone();
        if !local.state.is_gone() {
            tracing::warn!(
                node = %local.name(),
                "the last Cluster handle was dropped; shutting down without leaving (a Peer or an Addr<Node> does not \
                    keep the node running)"
            );
        }
        self.node.stop();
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
    pub(crate) fn new(node: Arc<HandleContext>, actor: Addr<Node>, thread: Option<JoinHandle<()>>) -> Self {
        let owner = Owner { node, actor, thread: Mutex::new(thread) };
        Self { owner: Arc::new(owner) }
    }

    pub(crate) fn node(&self) -> &Arc<HandleContext> {
        &self.owner.node
    }

    /// Returns a handle that does not keep the node running. Use it in tasks that should end with the node.
    pub fn downgrade(&self) -> WeakCluster {
        WeakCluster { owner: Arc::downgrade(&self.owner) }
    }

    /// Returns the address of the [`Node`] actor, which offers the basic operations as actix messages.
    /// The address does not keep the node running.
    pub fn addr(&self) -> Addr<Node> {
        self.owner.actor.clone()
    }

    /// Returns whether the node is running. A node stops after [`shutdown`](Cluster::shutdown), or if its
    /// internal actors panic too often.
    pub fn is_running(&self) -> bool {
        !self.node().core.is_stopped()
    }

    /// Waits until a membership condition is true. The result says whether that happened within the timeout `within`.
    /// Ignoring it draws a warning:
    ///
    /// ```compile_fail
    /// #![deny(unused_must_use)]
    /// # use {actix_memberlist::{Cluster, Stopped, Until}, std::time::Duration};
    /// # async fn example(node: Cluster) -> Result<(), Stopped> {
    /// node.ready(Until::Members(3), Duration::from_secs(10)).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The condition is an [`Until`](crate::Until), such as a minimum number of members, or any predicate on
    /// the [`View`]. For a readiness probe, use [`readiness`](Self::readiness) instead.
    ///
    /// ```
    /// # use {actix_memberlist::{Cluster, View}, std::time::Duration};
    /// # async fn example(node: Cluster) -> Result<(), Box<dyn std::error::Error>> {
    /// let has_database = |view: &View| view.alive().any(|member| member.tags.contains_key("database"));
    /// if !node.ready(has_database, Duration::from_secs(10)).await?.is_met() {
    ///     return Err("no database has joined".into());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    pub async fn ready(&self, until: impl Into<Condition>, within: Duration) -> Result<Reached, Stopped> {
        self.node().ready(until.into(), within).await.map(Reached)
    }

    /// Returns a handle for injecting network faults between this node and its peers. No faults are active by
    /// default.
    ///
    /// With the `testing` feature, every node wraps its network in
    /// [`Faulty`](crate::network::faulty::Faulty), so the application under test needs no changes. Random
    /// faults use the node's [`rng_seed`](crate::ClusterBuilder::rng_seed), or 0 if no seed is set.
    ///
    /// If you cut only the path between two nodes of a larger cluster, both remain members, because their peers relay
    /// pings between them. For a partition, use `TestCluster::partition`.
    #[cfg(feature = "testing")]
    pub fn faults(&self) -> crate::network::faulty::Faults {
        let view = self.node().core.view.follow();
        let find_member = Arc::new(move |name: &str| view.borrow().get(name).cloned());
        let faults = self.node().shared.faults.clone().unwrap_or_default();
        faults.of(find_member)
    }

    /// Returns a snapshot of the membership as this node currently sees it. This is a local read. After a
    /// shutdown, it returns the last view.
    ///
    /// The view can be serialized, for example to JSON. `alive_count` includes suspected members, and an
    /// isolated node can keep its peers in that state for about a minute. To exclude suspected members, use
    /// `count(MemberState::Alive)`.
    #[doc(alias = "members")]
    pub fn view(&self) -> View {
        self.node().core.view()
    }

    /// Returns whether this node is in contact with its peers. The node is in contact if a recent response
    /// from a peer shows that the node has not been declared dead. Always returns `true` if there are no
    /// other members.
    ///
    /// During a process pause, another node may take over this node's registered names or leases. So after a
    /// pause, this method returns `false` until peers respond again. A pause is not detected if
    /// `probe_interval` is 0, or if the host's clocks were also stopped.
    pub fn is_in_touch(&self) -> bool {
        let core = &self.node().core;
        let alive_count = core.view.borrow().alive_count();
        let is_alone = alive_count == 1;
        let is_probing_off = core.config.probe_interval.is_zero();
        is_alone || is_probing_off || core.contact.is_recent(&core.config, alive_count)
    }

    /// Returns the recent suspicions of the named member: who raised and confirmed each suspicion, the
    /// evidence, and the outcome.
    #[doc(alias = "suspicion history")]
    pub fn why(&self, name: &str) -> Option<MemberAccusations> {
        self.node().shared.history().of(name).cloned()
    }

    /// Returns the Lifeguard local health score. 0 is healthy. The higher the score, the longer this node
    /// waits before it suspects a peer.
    pub fn health(&self) -> u8 {
        let score = self.node().core.counters.health.load(Relaxed);
        u8::try_from(score).unwrap_or(u8::MAX)
    }

    /// Returns the wall-clock time. This is the system time, except in tests on an in-memory network, which
    /// use a virtual clock. Call this method instead of `SystemTime::now` in code that should follow the
    /// virtual clock in tests.
    pub fn now(&self) -> SystemTime {
        self.node().network.time_of_day()
    }

    /// Returns a snapshot of the node's metrics.
    pub fn metrics(&self) -> Metrics {
        self.node().metrics()
    }

    /// Returns the trace context that a message would carry if it were sent now. The result is always `None`
    /// if no [`trace_hook`](crate::ClusterBuilder::trace_hook) is installed.
    pub fn trace_context(&self) -> Option<TraceContext> {
        self.node().core.inject_trace()
    }

    /// Sets this node's opaque metadata, like `NodeMeta` in HashiCorp memberlist. Prefer
    /// [`set_tags`](Self::set_tags).
    ///
    /// The future completes when this node has applied the change and started to gossip it.
    ///
    /// With HashiCorp's wire protocol, this also replaces an operator's drain, because the tags are the metadata.
    ///
    /// # Errors
    /// Returns an [`UpdateError`] if the update fails. The metadata is unchanged in that case.
    #[doc(alias = "NodeMeta", alias = "UpdateNode")]
    pub async fn set_meta(&self, meta: Bytes) -> Result<(), UpdateError> {
        self.node().update(None, Some(meta)).await
    }

    /// Sets the payload of this node's ping acks, like `AckPayload` in HashiCorp memberlist. Prefer
    /// [`set_tags`](Self::set_tags) or a [`SharedMap`](crate::SharedMap) to publish state.
    ///
    /// The payload is at most 512 bytes, and empty by default. Members receive it through
    /// [`subscribe_pings`](Cluster::subscribe_pings). The payload is not sent to non-members. It is also
    /// withheld from a member whose packets do not come from that member's advertised address.
    ///
    /// # Errors
    /// Returns [`UpdateError::TooLarge`] or [`UpdateError::Stopped`].
    #[doc(alias = "AckPayload")]
    pub fn set_ping_payload(&self, payload: Bytes) -> Result<(), UpdateError> {
        self.node().set_ping_payload(payload)
    }

    /// Pings the node called `name` at `addr`, and returns the round-trip time. The target need not be a
    /// member.
    ///
    /// The timeout is [`Config::probe_timeout`](crate::Config::probe_timeout). The result does not affect the
    /// state of any member. The node at `addr` responds only if it is called `name`. Any instance of that
    /// node responds, so check the membership view if you need to know which instance is running.
    ///
    /// # Errors
    /// - [`AskError::Timeout`] if no ack arrives in time.
    /// - [`AskError::Target`] if the name or the address is invalid.
    /// - [`AskError::NotSent`] if the network rejected the ping, or the result was lost inside this node.
    /// - [`AskError::Send`] if more than 1,024 pings are in flight, or the node has stopped.
    pub async fn ping(&self, name: &str, addr: SocketAddr) -> Result<Duration, AskError> {
        self.node().shared.ping(name, addr).await
    }

    /// Returns the round-trip time and the loss rate of this node's recent probes, per member. Members that
    /// have not been probed yet are omitted.
    ///
    /// # Errors
    /// - [`AskError::Send`] if the node is overloaded or has stopped.
    /// - [`AskError::NotSent`] if the result was lost inside this node.
    pub async fn probe_stats(&self) -> Result<BTreeMap<NodeId, ProbeStats>, AskError> {
        self.node().shared.probe_stats().await
    }

    /// Returns the name of a peer that has put this node [on probation](View::is_on_probation), or `None` if
    /// no peer has reported that within the last five probe intervals.
    ///
    /// Such a peer treats this node as dead, and refuses its messages.
    #[doc(alias = "flapping")]
    pub fn on_probation_at(&self) -> Option<String> {
        self.node().shared.on_probation_at().map(|name| name.to_string())
    }

    /// Marks a dead member as permanently left.
    ///
    /// All nodes then list the member as left, with [`Evidence::ForceLeave`](crate::member_info::Evidence::ForceLeave),
    /// and its name may be reused at any address. The call also succeeds for:
    ///
    /// - a member that has already left, which is then removed from this node's
    ///   [`expected_back`](Cluster::expected_back);
    /// - a member that this node knows only from before its restart, with the same local effect;
    /// - a member that died before this node joined. The node asks its peers about an unknown name, and waits
    ///   up to two seconds for them.
    ///
    /// This does not ban the member, which can join again after a restart. If the member is still running
    /// behind a partition, it refutes the leave when the partition heals, and returns with a higher
    /// incarnation. Nodes on its side of the partition may briefly list it as left.
    ///
    /// A dead member's name can be reused without this call, but with HashiCorp's wire protocol only after
    /// `dead_node_reclaim_time`. If a live member takes the address of a dead member, all nodes forget the dead member.
    ///
    /// If a node was down during the call, and all other nodes restart before that node returns, the member is reported
    /// as dead again. Repeat the call in that case.
    ///
    /// # Errors
    /// Nothing changes if the call fails.
    /// - [`UpdateError::Unknown`] if no member has this name.
    /// - [`UpdateError::StillAlive`] if the member is alive or suspect, or is this node.
    /// - [`UpdateError::Left`] if this node has left the cluster.
    pub async fn force_leave(&self, name: &str) -> Result<(), UpdateError> {
        self.node().force_leave(name.to_owned()).await
    }

    /// Leaves the cluster gracefully, so that peers mark this node as left rather than dead. `within` is the
    /// timeout for the whole operation.
    ///
    /// Services should use [`GracefulShutdown`](crate::GracefulShutdown), which drains requests first. A
    /// leave has these steps:
    ///
    /// 1. Keyed actors, singletons and jobs are handed off. [`LeaveReport::lost_states`] counts the actor states that
    ///    did not reach another node. If the application has a [`before_leave`](Cluster::before_leave) handler, the next
    ///    step begins concurrently, and that handler runs after the accepted messages.
    /// 2. The application's handlers refuse new messages from peers with `NotSent::Never(Busy)`. Accepted messages and
    ///    outgoing uploads get all but 4 s of the remaining time, and at least half. Handlers can still send requests.
    ///    [`LeaveReport::unhandled`] counts the messages that remain. A handler that awaits `leave` therefore waits
    ///    for itself, so spawn the call instead.
    /// 3. Shared maps and states are handed off. [`LeaveReport::lost_maps`] lists those that no member accepted.
    /// 4. Outgoing messages and responses are delivered, as far as time allows.
    /// 5. The leave message is sent. It replaces any queued updates about this node.
    ///
    /// The node keeps responding to peers until [`Cluster::shutdown`]. Calling `leave` again resends the
    /// leave message. Call [`join`](Cluster::join) to rejoin, and to accept messages again.
    ///
    /// An unfinished request has an unknown outcome. So may a request that is still in transit when the node has left.
    /// The backlogs of remote `Recipient`s get the same time as outgoing uploads. Towards the end of the leave, the
    /// node's own calls fail too.
    ///
    /// The leave does not wait for the subscribers of a topic, for expired requests, or for tasks that a handler has
    /// spawned. A node accepts its own one-way messages throughout, so stop the tasks that send them before you leave.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    pub async fn leave(&self, within: Duration) -> Result<LeaveReport, Stopped> {
        self.node().leave(within).await
    }

    /// Stops the node, and waits until its sockets are closed and its thread has exited.
    ///
    /// No leave message is sent, so call [`leave`](Self::leave) first, or peers will declare the node dead.
    /// After the shutdown, operations return an error and [`view`](Self::view) returns the last view.
    pub async fn shutdown(&self) {
        self.node().stop();
        let mut done = self.node().done.follow();
        let _ = done.until(|is_done| *is_done).await;

        let thread = lock(&self.owner.thread).take();
        if let Some(thread) = thread {
            self.wait_for_thread(thread).await;
        }
    }

    /// Waits until the node's thread has exited, and logs if that thread has panicked.
    async fn wait_for_thread(&self, thread: JoinHandle<()>) {
        // Joining a thread blocks, so do it on a separate thread.
        let (sender, receiver) = oneshot::channel();
        let spawned = std::thread::Builder::new().spawn(move || {
            let has_panicked = thread.join().is_err();
            let _ = sender.send(has_panicked);
        });

        let view = self.view();
        let node = view.local().name();
        if let Err(error) = spawned {
            tracing::warn!(%node, %error, "cannot wait for the node's thread to end");
            return;
        }

        let has_panicked = receiver.await.unwrap_or(false);
        if has_panicked {
            tracing::error!(%node, "the node's thread ended with a panic");
        }
    }

    /// Returns whether the node was started in [TCP-only mode](crate::ClusterBuilder::tcp_only).
    pub fn is_tcp_only(&self) -> bool {
        self.node().shared.is_tcp_only
    }
}

/// Checks at compile time that `Cluster` can be shared between threads.
const _: () = {
    const fn assert_shareable<T: Send + Sync + Clone>() {}
    const fn assert_message<T: Message + Send>() {}
    assert_shareable::<Cluster>();
    assert_message::<MemberEvent>();
};

/// Lets tests use the node as the target of an injected fault.
#[cfg(feature = "testing")]
impl crate::network::faulty::Whom for Cluster {
    fn place(&self) -> crate::network::faulty::Place {
        crate::network::faulty::Place::At(self.view().local().addr)
    }
}
