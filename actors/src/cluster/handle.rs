//! The state shared by all handles to a node.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, OnceLock, Weak};

use actix::{Addr, Recipient};
use memberlist_protocol::internal::{SortedSet, lock};
use memberlist_protocol::membership::{MemberState, Name};
use tokio::sync::Notify;

use crate::cluster::client_streams::ClientStreams;
use crate::cluster::life::{Life, Phase, ShutdownStart};
use crate::cluster::readiness_checks::ReadinessChecks;
use crate::cluster::shutdown_controls::ControlsSlot;
use crate::cluster::simulation::{NetworkKind, SimulationRng};
use crate::cluster::state_settings::StateSettings;
use crate::context::NodeShared;
use crate::joining::JoiningNode;
use crate::maps::replicator::{Replicas, Replicator};
use crate::messaging::context::MessagingNode;
use crate::messaging::peer_link::Inbounds;
use crate::metrics::Metrics;
use crate::network::{Endpoint, Network};
use crate::public_types::BeforeLeave;
use crate::runtime::{Core, Latest, now};
use crate::supervisor::Heartbeat;

/// The per-member gauges, keyed by member state (such as dead or flapping) and then by member name. A gauge
/// is 1 while the member is in that state, and 0 afterwards. The gauge is not simply removed, because a
/// metrics exporter would then keep reporting the last value.
pub(crate) type MemberStates = BTreeMap<&'static str, BTreeMap<Name, u64>>;

/// The state behind the application's `Cluster` handles: the contexts that any thread may use, and the fields
/// that only the handles use.
pub(crate) struct HandleNode {
    pub(crate) core: Arc<Core>,
    pub(crate) shared: Arc<NodeShared>,
    pub(crate) joining: Arc<JoiningNode>,
    pub(crate) messaging: Arc<MessagingNode>,
    #[cfg(feature = "tls")]
    pub(crate) tls: Option<crate::Tls>,
    /// The number of application actors that are registered to exchange their state with peers during
    /// push/pull.
    pub(crate) shares: Arc<AtomicUsize>,
    /// The per-member gauges from the previous metrics snapshot. They record which members were dead,
    /// flapping or in another reported state.
    pub(super) member_states: Mutex<MemberStates>,
    /// The keys of the `Shared` values attached to this node.
    pub(super) shared_values: Mutex<SortedSet<&'static str>>,
    /// The node's copies of shared maps, sets, cells and counters.
    pub(crate) replicas: Arc<Replicas>,
    /// The address of the `Replicator` actor. Opening the first shared map takes the address and leaves
    /// `None`.
    pub(crate) replicator: Mutex<Option<Addr<Replicator>>>,
    /// The node's network, which the handles use to read the wall-clock time.
    pub(super) network: Arc<dyn Network>,
    pub(crate) network_kind: NetworkKind,
    pub(crate) simulation_rng: Option<SimulationRng>,
    /// The node's sockets. The reference is weak, because a handle must not keep the port of a stopped node.
    pub(super) endpoint: Weak<dyn Endpoint>,
    /// The actors to notify before the node leaves.
    pub(super) before_leave: Mutex<Vec<Recipient<BeforeLeave>>>,
    /// The links from peers, whose responses a leave delivers.
    pub(crate) inbounds: Arc<Inbounds>,
    pub(crate) life: Latest<Life>,
    pub(super) checks: ReadinessChecks,
    pub(crate) states: StateSettings,
    pub(crate) client_streams: ClientStreams,
    /// The shutdown whose `startup` or `run` was called last.
    pub(super) running_shutdown: ControlsSlot,
    /// Set if the node belongs to a `TestCluster`.
    #[cfg(feature = "testing")]
    pub(crate) simulated_signals: OnceLock<ControlsSlot>,
    /// Whether the node runs on a dedicated thread.
    pub(super) own_thread: bool,
    /// Measures the stalls of the node's thread. It is not set in virtual time.
    pub(crate) heartbeat: AssertUnwindSafe<OnceLock<Arc<Heartbeat>>>,
    /// Signals the node to stop.
    pub(crate) stop: Notify,
    /// A watchable flag that becomes true once the node has stopped completely.
    pub(crate) done: Latest<bool>,
}

impl HandleNode {
    pub(crate) fn new(
        joining: Arc<JoiningNode>,
        network: Arc<dyn Network>,
        network_kind: NetworkKind,
        simulation_rng: Option<SimulationRng>,
        endpoint: &Arc<dyn Endpoint>,
        own_thread: bool,
        states: StateSettings,
    ) -> Self {
        let messaging = Arc::new(MessagingNode::new(joining.shared.clone()));
        Self {
            core: joining.core.clone(),
            shared: joining.shared.clone(),
            replicas: Arc::new(Replicas::new(messaging.clone(), network.clone())),
            messaging,
            replicator: Mutex::default(),
            joining,
            #[cfg(feature = "tls")]
            tls: None,
            shares: Arc::default(),
            member_states: Mutex::default(),
            shared_values: Mutex::default(),
            network,
            network_kind,
            simulation_rng,
            endpoint: Arc::downgrade(endpoint),
            before_leave: Mutex::default(),
            inbounds: Arc::default(),
            life: Latest::new(Life::default()),
            checks: ReadinessChecks::default(),
            states,
            client_streams: ClientStreams::new(),
            running_shutdown: Mutex::default(),
            #[cfg(feature = "testing")]
            simulated_signals: OnceLock::new(),
            own_thread,
            heartbeat: AssertUnwindSafe::default(),
            stop: Notify::new(),
            done: Latest::new(false),
        }
    }

    #[cfg(feature = "tls")]
    pub(crate) fn with_tls(self, tls: Option<crate::Tls>) -> Self {
        Self { tls, ..self }
    }

    /// Passes the address of the `Replicator` actor to `connect` the first time this method is called. Later
    /// calls return `None`. A concurrent call blocks until `connect` has returned.
    pub(super) fn take_replicator<R>(&self, connect: impl FnOnce(Addr<Replicator>) -> R) -> Option<R> {
        lock(&self.replicator).take().map(connect)
    }

    /// Closes all queues between the actors and their callers. Waiting callers get errors.
    pub(crate) fn close(&self) {
        self.shared.close();
        self.messaging.links.close(&self.core);
    }

    pub(super) fn phase(&self) -> Phase {
        // Any part of the node may stop it, also parts that do not know the handle.
        if self.core.is_stopped() { Phase::Stopped } else { self.life.borrow().phase }
    }

    pub(super) fn losses_until_now(&self) -> ShutdownStart {
        ShutdownStart {
            at: now(),
            lost_before: self.core.counters.keyed.state_counts(),
            lost_messages: self.core.intake.lost(),
        }
    }

    /// Begins the shutdown. Returns the earlier start if it has begun before.
    pub(super) fn begin_shutdown(&self) -> Option<ShutdownStart> {
        let start = self.losses_until_now();
        let mut earlier = None;
        self.life.modify(|life| {
            earlier = life.shutdown;
            life.shutdown.get_or_insert(start);
            life.advance(Phase::Draining);
        });
        earlier
    }

    /// Returns the current counters and queue lengths.
    pub(crate) fn metrics(&self) -> Metrics {
        self.core.counters.schedules.update_overdue(self.network.time_of_day());
        let mut metrics = self.core.counters.read();
        metrics.inboxes = self.shared.mailboxes.metrics();
        let links = self.messaging.links.all();
        let linked: usize = links.iter().map(|link| link.status().queued).sum();
        (metrics.links, metrics.links_queued_bytes) =
            (links.len() as u64, self.messaging.links.budget.used() as u64);
        metrics.user_messages_waiting = (self.shared.datagrams.len() + linked) as u64;
        let view = self.core.view.borrow().clone();
        let states = [MemberState::Alive, MemberState::Suspect, MemberState::Dead, MemberState::Left];
        let names = ["alive", "suspect", "dead", "left"];
        metrics.members = names.into_iter().zip(states.map(|state| view.count(state) as u64)).collect();
        metrics.unreachable = view.unreachable().len() as u64;
        metrics.member_states = self.member_states(&view);
        metrics.maps = self.replicas.metrics();
        metrics.log_lines_left_out = self.core.logs.left_out();
        #[cfg(feature = "tls")]
        {
            metrics.certificate_expiry = self.tls.as_ref().and_then(crate::Tls::expiry);
            metrics.certificate_expiring = self.tls.as_ref().and_then(crate::Tls::warning).is_some().into();
        }
        metrics
    }
}
