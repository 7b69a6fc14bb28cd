//! The host: the actor that runs this node's share of a named group of keyed actors.
//!
//! After each event the host [advances](Host::advance): it updates the placement from the view or the
//! lease store, requests and releases slots, and starts and stops actors. The host runs on the same thread as
//! the application's actors, unless those have [threads of their own](super::activation::workers).
//!
//! The methods of [`Host`] are grouped by topic in the modules of this directory.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use actix::prelude::*;
use actix_memberlist::internal::{Eligibility, LibraryHandlers, spawn};
use actix_memberlist::{Cluster, Stopped, Subscription};
use crossbeam_utils::atomic::AtomicCell;
use tokio::sync::watch;

use self::leaving::LeaveWaiters;
use self::requests::RequestType;
use self::supervisor::HostSetup;
use self::timer::{Ticks, Timer};
use super::activation::keys::Keys;
use super::activation::resuming::Resuming;
use super::activation::runner::Runner;
use super::activation::shared::{HostShared, Limits};
use super::backups::Backups;
use super::clock::{self, TICK_INTERVAL};
use super::fencing::by_lease::ByLease;
use super::fencing::permit::{Basis, Permit};
use super::fencing::presence::{Entries, Presence};
use super::fencing::row::Fencing;
use super::fencing::watchdog::{hung_timeout, watchdog};
use super::handoff::busy_keys::BusyKeys;
use super::handoff::by_view::ByView;
use super::handoff::last_host::LastHost;
use super::handoff::leaving::Leaving;
use super::handoff::partitions::Partitions;
use super::handoff::paths::Paths;
use super::handoff::protocol::Handoffs;
use super::handoff::slot::PlacementMode;
use super::handoff::slots::Slots;
use super::key::StopReason;
use super::reporting::loss::Loss;
use super::reporting::reporter::Reporter;
use super::state_types::StateTypes;
use crate::eligibility::{self, Standing};
use crate::placement::hashing::HostId;
use crate::placement::offers::{Hosting, Hosts};
use crate::registry::entry::check_name;
use crate::registry::error::ServicesError;
use crate::registry::registration::Registration;
use crate::registry::shared::Registry;

mod actors;
mod backups;
mod best_effort_placement;
mod fenced_placement;
mod handoff;
mod keys;
mod late_states;
mod leaving;
mod offer;
mod path_tests;
mod releases;
mod report;
pub(super) mod requests;
mod resume;
pub(super) mod supervisor;
mod takeover;
mod timer;

/// What a host does when its node leaves the cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnLeave {
    HandOver,
    /// The host keeps its lease until it is stopped explicitly, so that a scheduled job that is in progress
    /// can finish.
    KeepLease,
}

pub(crate) struct HostSettings {
    pub(crate) name: Arc<str>,
    pub(crate) hosting: Hosting,
    /// `None` with best-effort placement.
    pub(crate) fencing: Option<Fencing>,
    pub(crate) limits: Limits,
    pub(crate) request_types: Vec<RequestType>,
    pub(crate) state_types: Rc<StateTypes>,
    /// Whether all actors are restarted after a move, and not only those with a kept state and work of their own.
    pub(crate) resumes_after_move: bool,
    pub(crate) max_keys: usize,
    /// The limit for the node's store, or `None` if the actors do not use `keep_state`.
    pub(crate) max_state_bytes: Option<usize>,
    pub(crate) has_periodic_backups: bool,
    pub(crate) on_leave: OnLeave,
    pub(crate) runner: Runner,
}

impl HostSettings {
    /// Checks that this node can host keyed actors under the configured name. Fails in these cases:
    ///
    /// - The name is invalid.
    /// - This node already hosts the name.
    /// - Another node hosts the name with the other placement mode.
    fn check(&self, registry: &Registry) -> Result<(), ServicesError> {
        check_name(&self.name).map_err(|why| ServicesError::text(&self.name, why))?;

        if let Some(other) = self.hosting.with_other_mode(&registry.read(), &self.name) {
            return Err(ServicesError::OtherPromise {
                name: self.name.to_string(),
                node: other.node.clone(),
            });
        }
        if let Some(local_host) = self.hosting.local_entry(&registry.read(), &self.name) {
            return Err(ServicesError::Taken(local_host));
        }

        for request_type in &self.request_types {
            (request_type.check)(registry)?;
        }
        Ok(())
    }
}

/// The source of a host's placement (the assignment of slots to hosts): either the node's own membership view
/// or the shared lease store.
enum PlacementSource {
    View(ByView),
    Lease(Box<ByLease>),
}

pub(crate) struct Host {
    /// The state that the node's services share, including the registry.
    registry: Arc<Registry>,
    settings: Rc<HostSettings>,
    reporter: Rc<RefCell<Reporter>>,
    /// All hosts of this name in the cluster, as last read from the registry.
    hosts: Hosts,
    /// Signals that the registry has changed, so the cached list in `hosts` must be reloaded.
    hosts_changed: watch::Receiver<()>,
    /// How eligible for work this replica is, compared with the other hosts.
    standing: Standing,
    partitions: Partitions,
    paths: Paths,
    source: PlacementSource,
    permit: Arc<Permit>,
    slots: Slots,
    keys: Keys,
    handoffs: Handoffs,
    /// The keys whose actors are still running although their slots have moved.
    busy_keys: BusyKeys,
    /// `None` unless the actors use `keep_state`.
    backups: Option<Backups>,
    resuming: Resuming,
    /// Whether this host leaves all keys to its peers, because they have tried to hand it states of `hand_over`.
    refuses_handed_states: bool,
    /// Set while the host is handing off all its slots.
    leaving: Option<Leaving>,
    leave_waiters: LeaveWaiters,
    /// Decides how long a leaving host without a successor waits for one.
    last_host: LastHost,
    timer: Timer,
}

/// Creating a host.
impl Host {
    /// Creates a host and adds it to the registry. The host starts running when its actix context is first
    /// polled.
    fn new(setup: &HostSetup) -> Result<(Context<Self>, Self), ServicesError> {
        let HostSetup { registry, settings, reporter, stop, store } = setup;
        let mut ctx = Context::new();
        let (registration, handlers) = Self::register(registry, settings, &ctx.address())?;
        let local_host = HostId::new(&registration.entry.node, registration.number());
        let now = clock::now();
        Self::watch_stop_signals(&registration, stop.subscribe(), &mut ctx);

        let presence = Presence::new(Entries { _host: registration, _handlers: handlers, offer: None });
        Self::start_watchdog(setup, &presence)?;

        let (source, mode) = match &settings.fencing {
            Some(fencing) => {
                let by_lease = ByLease::new(fencing.clone(), settings.hosting, &settings.name, now);
                (PlacementSource::Lease(Box::new(by_lease)), PlacementMode::Fenced)
            }
            None => (PlacementSource::View(ByView::new(now)), PlacementMode::BestEffort),
        };
        let rule = settings.hosting.rule();
        let hosts_changed = registry.write().host_changes(&settings.name);
        let shared_store = store.as_ref().map(|server| server.store.clone());

        let host = Self {
            registry: registry.clone(),
            settings: settings.clone(),
            reporter: reporter.clone(),
            hosts: Hosts::default(),
            hosts_changed,
            standing: Standing::Eligible,
            partitions: Partitions::default(),
            paths: Paths::default(),
            source,
            permit: Self::new_permit(setup, presence),
            slots: Slots::new(local_host, mode, rule).with_recovery(store.is_some()),
            keys: Keys::new(rule, HostShared::new(settings.limits, shared_store)),
            busy_keys: BusyKeys::default(),
            backups: store.clone().map(Backups::new),
            handoffs: Handoffs::default(),
            resuming: Resuming::default(),
            refuses_handed_states: false,
            leaving: None,
            leave_waiters: LeaveWaiters::default(),
            last_host: LastHost::default(),
            timer: Timer::new(),
        };
        Ok((ctx, host))
    }

    /// Adds the host to the registry, and installs its message handlers. Returns the guards of both.
    fn register(
        registry: &Arc<Registry>,
        settings: &HostSettings,
        address: &Addr<Self>,
    ) -> Result<(Registration, Vec<Subscription>), ServicesError> {
        let mut handlers = Vec::new();
        let install_handlers = |node: &Cluster, registration_number| {
            if settings.on_leave == OnLeave::HandOver {
                LibraryHandlers(node).before_leave(address.clone().recipient());
            }
            handlers = Self::serve(node, registration_number, address, &settings.request_types)?;
            Ok(None)
        };

        let record = settings.hosting.record(&settings.name);
        let is_connected = Arc::new(|| true);
        let registration =
            Registration::register_shared(registry, record, is_connected, None, install_handlers)?;
        Ok((registration, handlers))
    }

    /// Installs the handlers for the application's requests, and for the messages of other hosts.
    fn serve(
        node: &Cluster,
        registration_number: u64,
        address: &Addr<Self>,
        request_types: &[RequestType],
    ) -> Result<Vec<Subscription>, Stopped> {
        let handoff_handlers = releases::serve(node, registration_number, address);
        let request_handlers =
            request_types.iter().map(|request_type| (request_type.serve)(node, registration_number, address));
        request_handlers.chain(handoff_handlers).collect()
    }

    /// Makes the host stop immediately if its registration ends, and after a handoff if its handle requests a stop.
    fn watch_stop_signals(
        registration: &Registration,
        mut stop: watch::Receiver<bool>,
        ctx: &mut Context<Self>,
    ) {
        let unregistered = fut::wrap_future(registration.ended());
        ctx.spawn(unregistered.map(|_, _, ctx: &mut Context<Self>| ctx.stop()));

        let stop_requested = fut::wrap_future(async move {
            let _ = stop.wait_for(|is_requested| *is_requested).await;
        });
        ctx.spawn(stop_requested.map(|(), host: &mut Self, ctx| host.begin_leave(None, ctx)));
    }

    /// Starts the task on the node's thread that takes this host out of service if its thread hangs.
    fn start_watchdog(setup: &HostSetup, presence: &Arc<Presence>) -> Result<(), Stopped> {
        let HostSetup { registry, settings, store, .. } = setup;
        let timeout = hung_timeout(settings.fencing.as_ref(), store.is_some());
        let presence = Arc::downgrade(presence);
        let task = watchdog(presence, registry.clone(), settings.name.clone(), settings.hosting, timeout);

        let node = registry.node.upgrade().ok_or(Stopped)?;
        spawn(&node, task)?;
        Ok(())
    }

    fn new_permit(setup: &HostSetup, presence: Arc<Presence>) -> Arc<Permit> {
        let basis = match &setup.settings.fencing {
            Some(fencing) => Basis::Lease { end: AtomicCell::new(None), length: fencing.lease },
            None => Basis::View {
                services: setup.registry.clone(),
                was_out_of_touch: AtomicCell::new(false),
                next_check: AtomicCell::new(None),
            },
        };

        Arc::new(Permit {
            basis,
            presence,
            leave_deadline: AtomicCell::new(None),
            expected_leave_deadline: AtomicCell::new(None),
        })
    }
}

/// The host's main loop.
impl Host {
    /// Performs all pending work: updates the placement, hands off slots, starts and stops actors, and
    /// enforces timeouts.
    fn advance(&mut self, ctx: &mut Context<Self>) {
        let Some(node) = self.registry.node.upgrade() else { return ctx.stop() };
        if !node.is_running() || self.permit.presence.is_revoked() {
            return ctx.stop();
        }
        self.send_heartbeat();

        let now = clock::now();
        self.anticipate_leave(&node, now);

        // Decide which slots this host owns.
        let is_member = self.update_membership(&node, now, ctx);
        if is_member {
            self.update_standing();
            self.test_paths(&node, now, ctx);
            self.sample_states(&node, now, ctx);
            let needs_successor = self.leaving.is_some() && !self.has_successor();
            self.last_host.follow(&node, &self.registry, &self.hosts, needs_successor, now);

            // Only the call for this host's placement mode has an effect.
            self.update_best_effort_placement(&node, now);
            self.update_fenced_placement(&node, now, ctx);
        }

        // Apply those decisions to the local states and actors.
        self.recover_slots(&node, now, ctx);
        self.apply_slot_actions(ctx);
        self.maintain_backups(now, ctx);
        self.discard_orphans(now);

        // Send the resulting handoff messages to other hosts.
        self.collect_late_states(&node, now, ctx);
        self.ask_previous_owners(&node, now, ctx);
        self.handoffs.send_updates(&node, &self.slots, self.placement_version(), now);

        self.refuse_expired_requests(now);
        // The deadlines of a leave decide when its keys are dropped.
        if !self.leaving.as_ref().is_some_and(Leaving::has_deadline) {
            self.slots.drop_unfetched_keys(now);
        }
        self.retry_resuming(now, ctx);
        self.advance_leave(&node, is_member, now, ctx);

        self.publish_stats();
        self.timer.advance_at(now + TICK_INTERVAL);
    }

    #[inline]
    fn is_fenced(&self) -> bool {
        matches!(self.source, PlacementSource::Lease(_))
    }

    fn is_suspended(&self) -> bool {
        self.leaving.as_ref().is_some_and(|leaving| leaving.is_suspended)
    }

    /// Tells the watchdog that the host is running, unless a thread of its actors is blocked. If the watchdog has
    /// acted on such a block, requires the peers to confirm this host's slots.
    fn send_heartbeat(&self) {
        if !self.settings.runner.check_threads() {
            return;
        }
        self.permit.presence.heartbeat();

        // The watchdog may have withdrawn the offer while a thread was blocked. Peers may then have used
        // placements that this host has not seen, so they must confirm its slots.
        let was_offer_withdrawn = self.permit.presence.take_offer_withdrawn();
        if was_offer_withdrawn {
            self.permit.require_confirmation();
        }
    }

    /// Gives up all slots if this node has left the cluster or has rejoined under a new instance ID. Returns
    /// whether the node is currently a member.
    fn update_membership(&mut self, node: &Cluster, now: Instant, ctx: &mut Context<Self>) -> bool {
        let local = node.view().local().clone();
        // The registry is updated slightly later than the view.
        let is_member = local.state.is_present() && self.registry.read().id == local.id;
        if !is_member {
            self.slots.lose_all(now);
            return false;
        }

        let current_id = HostId::new(&local.id, self.slots.local_host.number);
        if current_id != self.slots.local_host {
            self.rejoin_as(current_id, now, ctx);
        }
        true
    }

    /// Starts afresh after the node has rejoined the cluster under a new instance ID.
    fn rejoin_as(&mut self, id: HostId, now: Instant, ctx: &mut Context<Self>) {
        self.slots.lose_all(now);
        self.slots.local_host = id;

        if self.leaving.as_ref().is_some_and(|leaving| !leaving.is_permanent) {
            self.cancel_leave(ctx);
        }
        match &mut self.source {
            PlacementSource::View(by_view) => *by_view = ByView::new(now),
            PlacementSource::Lease(by_lease) => by_lease.read_at(now),
        }
    }

    /// Returns whether a successor needs anything from this host: kept states, or the keys of actors to restart.
    fn needs_handoff(&self) -> bool {
        self.keeps_state() || self.settings.resumes_after_move
    }

    /// Reloads the list of hosts now, and whenever it changes in the registry.
    fn watch_hosts(&mut self, mut changes: watch::Receiver<()>, ctx: &mut Context<Self>) {
        self.reload_hosts();
        self.advance(ctx);

        let next_change = async move { changes.changed().await.map(|()| changes) };
        ctx.spawn(next_change.into_actor(self).map(|result, host, ctx| match result {
            Ok(changes) => host.watch_hosts(changes, ctx),
            Err(_) => ctx.stop(),
        }));
    }

    /// Reads the list of hosts from the registry, and reacts to the differences.
    fn reload_hosts(&mut self) {
        let HostSettings { name, hosting, .. } = &*self.settings;
        self.hosts_changed.mark_unchanged();
        let state = self.registry.read();
        let hosts = Hosts::read(&state, name, &[*hosting]);
        let host_with_other_mode = hosting.with_other_mode(&state, name);
        drop(state);

        let previous = std::mem::replace(&mut self.hosts, hosts);
        match &mut self.source {
            PlacementSource::View(by_view) => {
                // A host that has its slots has also received the marks that tell which replicas are leaving.
                let may_be_leaving = |host: &HostId| {
                    let eligibility = eligibility::of(&self.registry.read(), &host.node());
                    !self.paths.is_finished()
                        || matches!(eligibility, Eligibility::Stopping | Eligibility::Drained)
                };
                by_view.follow_hosts(&previous, &self.hosts, may_be_leaving, &mut self.slots, clock::now());
            }
            PlacementSource::Lease(by_lease) => {
                if self.hosts.offers != previous.offers {
                    by_lease.lease.offers_changed(clock::now());
                }
            }
        }
        self.refuses_handed_states &= self.has_peer_without_store();
        self.report_lost_hosts(&previous);
        self.notify_new_hosts(&previous);
        if let Some(backups) = &mut self.backups {
            backups.follow_hosts(&self.hosts, &self.slots.local_host, clock::now());
        }

        if let Some(other) = host_with_other_mode {
            let problem =
                "hosts of one name mix best-effort and fenced placement, so a key can have two actors";
            self.warn(problem, &other.node);
        }
    }
}

impl Actor for Host {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        self.watch_hosts(self.hosts_changed.clone(), ctx);
        self.watch_store(ctx);
        ctx.spawn(Ticks);
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.permit.presence.revoke();
        self.keys.stop_all(StopReason::Lost);

        self.keys.abandon_unsaved(&mut self.reporter.borrow_mut());
        self.abandon_stragglers(clock::now());

        // The store outlives the host, so its states are lost only if the node has stopped too.
        let is_node_running = self.registry.node.upgrade().is_some_and(|node| node.is_running());
        if !is_node_running {
            self.drop_kept_states(Loss::HostStopped);
        }
        if let Some(shared_store) = self.shared_store() {
            shared_store.lock().forget_host();
        }

        self.publish_final_stats();
    }
}
