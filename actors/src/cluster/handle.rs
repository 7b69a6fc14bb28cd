//! `HandleContext`, the state that all `Cluster` handles to a node share.

use std::panic::AssertUnwindSafe;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, OnceLock, Weak};

use actix::Addr;
use memberlist_protocol::internal::SortedSet;
use memberlist_protocol::membership::MemberState;
use tokio::sync::Notify;

use crate::cluster::client_streams::ClientStreams;
use crate::cluster::handoff::LeaveHooks;
use crate::cluster::life::{Life, ShutdownStart, Stage};
use crate::cluster::member_states::MemberGauges;
use crate::cluster::readiness_checks::ReadinessChecks;
use crate::cluster::shutdown_controls::ControlsSlot;
use crate::cluster::simulation::{NetworkKind, SimulationRng};
use crate::context::NodeShared;
use crate::joining::JoiningContext;
use crate::maps::local_maps::LocalMaps;
use crate::maps::replicator::Replicator;
use crate::messaging::context::MessagingContext;
use crate::messaging::detached::DetachedSubscriptions;
use crate::messaging::peer_link::Inbounds;
use crate::metrics::Metrics;
use crate::network::{Endpoint, Network};
use crate::runtime::{Core, Latest, now};
use crate::supervisor::Heartbeat;

/// The thread on which a node's actors run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum NodeThread {
    /// A thread that belongs to the node, and exits when the node stops.
    Dedicated,
    /// An arbiter that the application has provided.
    Arbiter,
}

/// The node's settings for the states of keyed actors. Only the crate `services` acts on them.
#[derive(Default)]
pub(crate) struct StateSettings {
    /// The name of the machine on which the node runs, so that backups can prefer another machine.
    pub(crate) machine: Option<String>,
    /// Whether the node may become ready although it cannot read the states of its peers.
    pub(crate) accepts_unreadable: bool,
}

/// The state behind the application's `Cluster` handles: the contexts that any thread may use, and the fields
/// that only the handles use.
pub(crate) struct HandleContext {
    pub(crate) core: Arc<Core>,
    pub(crate) shared: Arc<NodeShared>,
    pub(crate) joining: Arc<JoiningContext>,
    pub(crate) messaging: Arc<MessagingContext>,
    #[cfg(feature = "tls")]
    pub(crate) tls: Option<crate::tls::Tls>,
    /// The number of application actors that are registered to exchange their state with peers during
    /// push/pull.
    pub(crate) shared_state_count: Arc<AtomicUsize>,
    /// The per-member gauges from the previous metrics snapshot. They record which members were dead,
    /// flapping or in another reported state.
    pub(super) member_gauges: Mutex<MemberGauges>,
    /// The keys of the `Shared` values attached to this node.
    pub(super) shared_values: Mutex<SortedSet<&'static str>>,
    /// The node's copies of shared maps, sets, cells and counters.
    pub(crate) local_maps: Arc<LocalMaps>,
    /// The address of the `Replicator` actor. Opening the first shared map takes the address and leaves
    /// `None`.
    pub(crate) replicator: Mutex<Option<Addr<Replicator>>>,
    /// The node's network, which the handles use to read the wall-clock time.
    pub(super) network: Arc<dyn Network>,
    pub(crate) network_kind: NetworkKind,
    /// Set only in a simulation with a fixed seed.
    pub(crate) simulation_rng: Option<SimulationRng>,
    /// The node's sockets. The reference is weak, because a handle must not keep the port of a stopped node.
    pub(crate) endpoint: Weak<dyn Endpoint>,
    pub(super) detached: Arc<DetachedSubscriptions>,
    pub(super) application_hooks: LeaveHooks,
    pub(crate) library_hooks: LeaveHooks,
    /// The links from peers, whose responses a leave delivers.
    pub(crate) inbounds: Arc<Inbounds>,
    /// The node's progress from its startup to its shutdown.
    pub(crate) life: Latest<Life>,
    pub(crate) checks: ReadinessChecks,
    pub(crate) state_settings: StateSettings,
    /// The application's WebSockets and event streams, which a shutdown closes.
    pub(crate) client_streams: ClientStreams,
    /// The shutdown whose `startup` or `run` was called last.
    pub(super) running_shutdown: ControlsSlot,
    /// Set if the node belongs to a `TestCluster`.
    #[cfg(feature = "testing")]
    pub(crate) simulated_signals: OnceLock<ControlsSlot>,
    pub(crate) thread: NodeThread,
    /// Measures the stalls of the node's thread. It is not set in virtual time.
    pub(crate) heartbeat: AssertUnwindSafe<OnceLock<Arc<Heartbeat>>>,
    /// Signals the node to stop.
    pub(crate) stop: Notify,
    /// A watchable flag that becomes true once the node has stopped completely.
    pub(crate) done: Latest<bool>,
}

impl HandleContext {
    pub(crate) fn new(
        joining: Arc<JoiningContext>,
        network: Arc<dyn Network>,
        network_kind: NetworkKind,
        simulation_rng: Option<SimulationRng>,
        endpoint: &Arc<dyn Endpoint>,
        thread: NodeThread,
        state_settings: StateSettings,
    ) -> Self {
        let messaging = Arc::new(MessagingContext::new(joining.shared.clone()));
        let local_maps = Arc::new(LocalMaps::new(messaging.clone(), network.clone()));

        Self {
            core: joining.core.clone(),
            shared: joining.shared.clone(),
            local_maps,
            messaging,
            replicator: Mutex::default(),
            joining,
            #[cfg(feature = "tls")]
            tls: None,
            shared_state_count: Arc::default(),
            member_gauges: Mutex::default(),
            shared_values: Mutex::default(),
            network,
            network_kind,
            simulation_rng,
            endpoint: Arc::downgrade(endpoint),
            detached: Arc::default(),
            application_hooks: LeaveHooks::default(),
            library_hooks: LeaveHooks::default(),
            inbounds: Arc::default(),
            life: Latest::new(Life::default()),
            checks: ReadinessChecks::default(),
            state_settings,
            client_streams: ClientStreams::new(),
            running_shutdown: Mutex::default(),
            #[cfg(feature = "testing")]
            simulated_signals: OnceLock::new(),
            thread,
            heartbeat: AssertUnwindSafe::default(),
            stop: Notify::new(),
            done: Latest::new(false),
        }
    }

    #[cfg(feature = "tls")]
    pub(crate) fn with_tls(self, tls: Option<crate::tls::Tls>) -> Self {
        Self { tls, ..self }
    }

    /// Closes all queues between the actors and their callers. Waiting callers get errors.
    pub(crate) fn close(&self) {
        self.shared.close();
        self.messaging.links.close(&self.core);
    }

    pub(super) fn stage(&self) -> Stage {
        // Any part of the node may stop it, also parts that do not know the handle.
        if self.core.is_stopped() { Stage::Stopped } else { self.life.borrow().stage }
    }

    /// Returns the current time and the losses so far, so that a leave can report only the later losses.
    pub(super) fn losses_until_now(&self) -> ShutdownStart {
        ShutdownStart {
            began_at: now(),
            states: self.core.counters.keyed.state_counts(),
            lost_messages: self.core.intake.lost(),
        }
    }

    /// Begins the shutdown, unless it has begun before. Like `HashMap::insert`, returns the value from an earlier call,
    /// so `None` means that this call has begun the shutdown. That earlier value is never replaced.
    pub(super) fn begin_shutdown(&self) -> Option<ShutdownStart> {
        let new_start = self.losses_until_now();
        let mut earlier_start = None;
        self.life.modify(|life| {
            earlier_start = life.shutdown;
            if earlier_start.is_none() {
                life.shutdown = Some(new_start);
            }
            life.advance(Stage::Draining);
        });
        earlier_start
    }

    /// Returns the current counters and queue lengths. The gauges of overdue jobs and of member states are updated
    /// here.
    pub(crate) fn metrics(&self) -> Metrics {
        self.core.counters.schedules.update_overdue(self.network.time_of_day());
        let mut metrics = self.core.counters.read();
        metrics.inboxes = self.shared.mailboxes.metrics();

        let links = self.messaging.links.all();
        let queued_on_links: usize = links.iter().map(|link| link.status().queued).sum();
        metrics.links = links.len() as u64;
        let budgets = &self.messaging.links.budgets;
        metrics.links_queued_bytes = (budgets.queues.used() + budgets.overflow_bytes()) as u64;
        metrics.user_messages_waiting = (self.shared.datagrams.len() + queued_on_links) as u64;

        let view = self.core.view.borrow().clone();
        let states = [
            ("alive", MemberState::Alive),
            ("suspect", MemberState::Suspect),
            ("dead", MemberState::Dead),
            ("left", MemberState::Left),
        ];
        metrics.members = states.into_iter().map(|(name, state)| (name, view.count(state) as u64)).collect();
        metrics.unreachable = view.unreachable().len() as u64;
        metrics.member_states = self.update_member_gauges(&view);

        metrics.maps = self.local_maps.metrics();
        metrics.log_lines_left_out = self.core.logs.suppressed();
        #[cfg(feature = "tls")]
        {
            let tls = self.tls.as_ref();
            metrics.certificate_expiry = tls.and_then(crate::tls::Tls::expiry);
            let has_warning = tls.and_then(crate::tls::Tls::warning).is_some();
            metrics.certificate_expiring = u64::from(has_warning);
        }
        metrics
    }
}
