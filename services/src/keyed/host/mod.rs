//! The actor that runs this node's share of a named group of keyed actors. This actor is called a host.
//!
//! After each event the host [advances](Host::advance): it updates the placement from the view or the
//! lease store, requests and releases slots, and starts and stops actors. The host runs on the same thread as
//! the application's actors, unless those have [threads of their own](super::activation::workers).

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use actix::prelude::*;
use actix_memberlist::{Cluster, Stopped, Subscription};
use crossbeam_utils::atomic::AtomicCell;
use tokio::sync::watch;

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
use super::handoff::protocol::Handoffs;
use super::handoff::slot::PlacementMode;
use super::handoff::slots::Slots;
use super::key::StopReason;
use super::reporting::loss::Loss;
use super::reporting::reporter::Reporter;
use super::state_types::StateTypes;
use crate::eligibility::Standing;
use crate::placement::hashing::HostId;
use crate::placement::offers::{Hosting, Hosts};
use crate::registry::entry::check_name;
use crate::registry::error::ServicesError;
use crate::registry::inner::Inner;
use crate::registry::registration::Registration;

mod actors;
mod backups;
mod best_effort_placement;
mod fenced_placement;
mod handoff;
mod keys;
mod late_states;
mod leaving;
mod offer;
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
    pub(crate) fencing: Option<Fencing>,
    pub(crate) limits: Limits,
    pub(crate) served: Vec<RequestType>,
    pub(crate) state_types: Rc<StateTypes>,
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
    fn check(&self, inner: &Inner) -> Result<(), ServicesError> {
        check_name(&self.name).map_err(|why| ServicesError::text(&self.name, why))?;
        if let Some(other) = self.hosting.with_other_mode(&inner.read(), &self.name) {
            return Err(ServicesError::OtherPromise {
                name: self.name.to_string(),
                node: other.node.clone(),
            });
        }
        if let Some(own) = self.hosting.own(&inner.read(), &self.name) {
            return Err(ServicesError::Taken(own));
        }
        self.served.iter().try_for_each(|served| (served.check)(inner))
    }
}

/// The source of a host's placement (the assignment of slots to hosts): either the node's own membership view
/// or the shared lease store.
enum Source {
    View(ByView),
    Lease(Box<ByLease>),
}

pub(crate) struct Host {
    inner: Arc<Inner>,
    settings: Rc<HostSettings>,
    reporter: Rc<RefCell<Reporter>>,
    hosts: Hosts,
    /// Signals that the registry has changed, so the cached list in `hosts` must be reloaded.
    hosts_changed: watch::Receiver<()>,
    standing: Standing,
    partitions: Partitions,
    source: Source,
    permit: Arc<Permit>,
    slots: Slots,
    keys: Keys,
    handoffs: Handoffs,
    busy_keys: BusyKeys,
    /// `None` unless the actors use `keep_state`.
    backups: Option<Backups>,
    resuming: Resuming,
    leaving: Option<Leaving>,
    last_host: LastHost,
    timer: Timer,
}

impl Host {
    /// Creates a host and adds it to the registry. The host starts running when its actix context is first
    /// polled.
    fn new(
        HostSetup { inner, settings, reporter, stop, store }: &HostSetup,
    ) -> Result<(Context<Self>, Self), ServicesError> {
        let HostSettings { name, hosting, fencing, served, on_leave, .. } = &**settings;
        let mut ctx = Context::new();
        let addr = ctx.address();
        let mut handlers = Vec::new();
        let entry =
            Registration::enter(inner, hosting.record(name), Arc::new(|| true), None, |node, number| {
                if *on_leave == OnLeave::HandOver {
                    node.before_leave(addr.clone().recipient());
                }
                handlers = Self::serve(node, number, &addr, served)?;
                Ok(None)
            })?;
        let me = HostId::new(&entry.entry.node, entry.number());
        let now = clock::now();
        ctx.spawn(fut::wrap_future(entry.ended()).map(|_, _, ctx: &mut Context<Self>| ctx.stop()));
        let mut stop = stop.subscribe();
        let stop_requested = async move { _ = stop.wait_for(|is_requested| *is_requested).await };
        ctx.spawn(
            fut::wrap_future(stop_requested).map(|(), host: &mut Self, ctx| host.leave(None, None, ctx)),
        );

        let presence = Presence::new(Entries { _host: entry, _handlers: handlers, offer: None });
        // A store keeps its states while the host is out of service.
        let write_off = store.is_none().then(|| reporter.borrow().write_off());
        let limit = hung_timeout(fencing.as_ref(), store.is_some());
        let watchdog =
            watchdog(Arc::downgrade(&presence), inner.clone(), name.clone(), *hosting, limit, write_off);
        inner.node.upgrade().ok_or(Stopped)?.spawn(watchdog)?;

        let (source, mode, basis) = match fencing.clone() {
            Some(fencing) => {
                let basis = Basis::Lease { end: AtomicCell::new(None), length: fencing.lease };
                let source = Box::new(ByLease::new(fencing, *hosting, name, now));
                (Source::Lease(source), PlacementMode::Fenced, basis)
            }
            None => {
                let (was_out_of_touch, next_check) = Default::default();
                let basis = Basis::View { services: inner.clone(), was_out_of_touch, next_check };
                (Source::View(ByView::new(now)), PlacementMode::ByView, basis)
            }
        };
        let rule = hosting.rule();
        let hosts_changed = inner.write().host_changes(name);
        let shared = HostShared::new(settings.limits, store.as_ref().map(|store| store.copies.clone()));
        let host = Self {
            inner: inner.clone(),
            settings: settings.clone(),
            reporter: reporter.clone(),
            hosts: Hosts::default(),
            hosts_changed,
            standing: Standing::Eligible,
            partitions: Partitions::default(),
            source,
            permit: Arc::new(Permit {
                basis,
                presence,
                leave_deadline: AtomicCell::new(None),
                expected_leave_deadline: AtomicCell::new(None),
            }),
            slots: Slots::new(me, mode, rule).with_recovery(store.is_some()),
            keys: Keys::new(rule, shared),
            busy_keys: BusyKeys::default(),
            backups: store.clone().map(Backups::new),
            handoffs: Handoffs::default(),
            resuming: Resuming::default(),
            leaving: None,
            last_host: LastHost::default(),
            timer: Timer::new(),
        };
        Ok((ctx, host))
    }

    fn serve(
        node: &Cluster,
        number: u64,
        host: &Addr<Self>,
        served: &[RequestType],
    ) -> Result<Vec<Subscription>, Stopped> {
        let requests = served.iter().map(|served| (served.serve)(node, number, host));
        requests.chain(releases::serve(node, number, host)).collect()
    }

    /// Performs all pending work: updates the placement, hands off slots, starts and stops actors, and
    /// enforces timeouts.
    fn advance(&mut self, ctx: &mut Context<Self>) {
        let node =
            self.inner.node.upgrade().filter(|node| node.is_running() && !self.permit.presence.is_revoked());
        let Some(node) = node else { return ctx.stop() };
        if self.settings.runner.check_threads() {
            self.permit.presence.heartbeat();
            // Peers may have used placements that this host has not seen.
            if self.permit.presence.take_skipped() {
                self.permit.doubt();
            }
        }
        let now = clock::now();
        self.anticipate_leave(&node, now);
        let is_member = self.follow_instance(&node, now, ctx);
        if is_member {
            self.update_standing();
            self.sample_states(&node, now, ctx);
            let needs_successor = self.leaving.is_some() && !self.has_successor();
            self.last_host.follow(&node, &self.inner, &self.hosts, needs_successor, now);
            self.follow_view(&node, now);
            self.follow_lease_store(&node, now, ctx);
        }
        self.recover(&node, now, ctx);
        self.take_steps(ctx);
        self.protect(now, ctx);
        self.discard_orphans(now);
        self.follow_busy_keys(&node, now, ctx);
        self.ask_previous_owners(&node, now, ctx);
        self.handoffs.send_updates(&node, &self.slots, self.number(), now);
        self.sweep(now);
        self.expire_states(now);
        self.retry_resuming(now, ctx);
        self.follow_leave(is_member, now, ctx);
        self.publish();
        self.advance_at(now + TICK_INTERVAL);
    }

    fn expire_states(&mut self, now: Instant) {
        let has_deadline = self.leaving.as_ref().is_some_and(Leaving::has_deadline);
        if has_deadline || self.is_suspended() || !self.slots.may_expire(now) {
            return;
        }

        let mut idle = 0;
        for slot in self.slots.iter_mut().filter(|slot| slot.state_bytes() > 0) {
            slot.expire_if_moved(now);
            idle += slot.expire_if_idle(self.settings.limits.idle, now);
        }
        // Without `resume_after_move`, the state of an idle key is dropped by design and does not count as
        // lost.
        if self.settings.resumes_after_move {
            self.reporter.borrow_mut().count_lost(Loss::FailedStart, idle, String::new);
        }
    }

    /// Gives up all slots if this node has left the cluster or has rejoined under a new instance ID. Returns
    /// whether the node is currently a member.
    fn follow_instance(&mut self, node: &Cluster, now: Instant, ctx: &mut Context<Self>) -> bool {
        let local = node.view().local().clone();
        let me = HostId::new(&local.id, self.slots.me.number);
        // The registry is updated slightly later than the view.
        let is_member = local.state.is_present() && self.inner.read().id == local.id;
        if !is_member || me != self.slots.me {
            self.slots.lose_all(Loss::HostStopped, now);
        }
        if is_member && me != self.slots.me {
            self.slots.me = me;
            if self.leaving.as_ref().is_some_and(|leaving| !leaving.is_permanent()) {
                self.cancel_leave(ctx);
            }
            match &mut self.source {
                Source::View(by_view) => *by_view = ByView::new(now),
                Source::Lease(by_lease) => by_lease.read_at(now),
            }
        }
        is_member
    }

    fn read_hosts(&mut self) {
        let HostSettings { name, hosting, .. } = &*self.settings;
        self.hosts_changed.mark_unchanged();
        let state = self.inner.read();
        let hosts = Hosts::read(&state, name, &[*hosting]);
        let other_mode = hosting.with_other_mode(&state, name);
        drop(state);
        match &mut self.source {
            Source::Lease(_) if hosts.offers == self.hosts.offers => {}
            Source::Lease(by_lease) => by_lease.lease.offers_changed(clock::now()),
            Source::View(by_view) => by_view.follow_hosts(&self.hosts, &hosts, &mut self.slots, clock::now()),
        }
        let before = std::mem::replace(&mut self.hosts, hosts);
        self.report_lost_hosts(&before);
        self.notify_new_hosts(&before);
        if let Some(backups) = &mut self.backups {
            backups.follow_hosts(&self.hosts, &self.slots.me, clock::now());
        }
        if let Some(other) = other_mode {
            let problem =
                "hosts of one name mix best-effort and fenced placement, so a key can have two actors";
            self.warn(problem, &other.node);
        }
    }

    /// Reloads the list of hosts whenever it changes in the registry.
    fn watch_hosts(&mut self, mut changed: watch::Receiver<()>, ctx: &mut Context<Self>) {
        self.read_hosts();
        self.advance(ctx);
        let next = async move { changed.changed().await.map(|()| changed) };
        ctx.spawn(next.into_actor(self).map(|changed, host, ctx| match changed {
            Ok(changed) => host.watch_hosts(changed, ctx),
            Err(_) => ctx.stop(),
        }));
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
        self.slots.iter_mut().for_each(|slot| slot.drop_states(Loss::HostStopped));
        self.keys.abandon_states(Loss::HostStopped, &mut self.reporter.borrow_mut());
        self.abandon_stragglers(clock::now(), Loss::HostStopped);
        if !self.inner.node.upgrade().is_some_and(|node| node.is_running()) {
            self.abandon_unique_states(Loss::HostStopped);
        }
        self.copies().into_iter().for_each(|copies| copies.lock().forget_host());
        self.publish_end();
    }
}
