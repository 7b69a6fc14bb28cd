//! Stops and pauses all singletons and scheduled jobs of one node.
//!
//! A singleton is a future that runs only on the node that has claimed its name. Each scheduled job runs inside
//! a singleton. A *tick* is the registry's periodic timer.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::task::Waker;
use std::time::{Duration, Instant};

use actix::{Arbiter, ArbiterHandle};
use actix_memberlist::internal::{SortedSet, lock, may_take_work, now, start_system, stopped};
use actix_memberlist::{BeforeLeave, Cluster, NodeId};
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::timeout_at;

use crate::registry::extension::Extension;
use crate::registry::shared::Registry;
use crate::singleton::watchdog::{RunInProgress, Watchdog};

/// A leave counts as cancelled when its deadline has passed by the leave's own duration plus this margin.
const CANCELLATION_MARGIN: Duration = Duration::from_secs(1);

/// A graceful departure of this node from the cluster.
#[derive(Clone)]
pub(crate) struct Leave {
    node: NodeId,
    /// The time at which the leaving node stops waiting for its singletons and scheduled jobs to finish.
    pub(crate) deadline: Instant,
    /// The time at which the graceful leave expires. If the node is still running with the same instance ID
    /// after this time, the leave is assumed to have been cancelled.
    cancelled_at: Instant,
}

/// Tracks the singletons of a node, including those that run scheduled jobs. Singletons started with
/// `Fenced::while_claimed` are not included, because each has a host that stops it.
#[derive(Default)]
pub(crate) struct NodeSingletons {
    /// The most recent graceful leave that this node started, if any.
    pub(crate) leave: watch::Sender<Option<Leave>>,
    /// Signalled when a seed rejects this node's join request. Singletons that have claimed their name are
    /// then dropped.
    pub(super) refusal: watch::Sender<()>,
    /// Tracks the running singletons, each of which holds a receiver. A graceful leave waits until all
    /// receivers are dropped.
    pub(crate) running: watch::Sender<()>,
    /// The names of the scheduled jobs of this node.
    scheduled: Mutex<SortedSet<Arc<str>>>,
    /// The wakers of singletons that are paused until this node has caught up with its peers. Each tick wakes
    /// the singletons so that they check again.
    paused: Mutex<Vec<Waker>>,
    /// The arbiter of the scheduled jobs that were started outside an actix system.
    arbiter: Mutex<Option<ArbiterHandle>>,
    watchdogs: Mutex<Vec<Weak<Watchdog>>>,
}

impl NodeSingletons {
    pub(crate) fn of(registry: &Registry) -> &Self {
        registry.extensions.get()
    }

    /// Returns the arbiter for scheduled jobs that are started outside an actix system. Its thread ends with
    /// the node.
    pub(crate) fn arbiter(&self, node: &Cluster) -> io::Result<ArbiterHandle> {
        let mut cached = lock(&self.arbiter);
        if let Some(arbiter) = &*cached {
            return Ok(arbiter.clone());
        }

        let node_stopped = stopped(node);
        let arbiter = start_system("jobs", || (Arbiter::current(), node_stopped))?;
        *cached = Some(arbiter.clone());
        Ok(arbiter)
    }

    /// Stops all singletons, and waits until they have ended.
    async fn stop_for_leave(&self, node: NodeId, BeforeLeave { deadline, .. }: BeforeLeave) {
        let leave_duration = deadline.saturating_duration_since(now());
        let cancelled_at = deadline + leave_duration + CANCELLATION_MARGIN;
        self.leave.send_replace(Some(Leave { node: node.clone(), deadline, cancelled_at }));

        let have_all_ended = timeout_at(deadline.into(), self.running.closed()).await.is_ok();
        if !have_all_ended {
            let jobs = self.running.receiver_count();
            tracing::warn!(
                node = %node.name(),
                jobs,
                "leaving while a job is blocked; its successor may start before it stops"
            );
        }
    }

    /// Stops the running singletons if the node may no longer work. That happens if a `join` is refused.
    fn stop_if_refused(&self, node: &Cluster) {
        let has_singletons = !self.refusal.is_closed();
        if has_singletons && !may_take_work(node) {
            self.refusal.send_replace(());
        }
    }

    pub(crate) fn is_leaving(&self, node: &Cluster) -> bool {
        let leave = self.leave.borrow();
        let Some(leave) = &*leave else { return false };
        let is_same_instance = leave.node == node.view().local().id;
        is_same_instance && now() < leave.cancelled_at
    }

    pub(crate) fn scheduled(&self) -> MutexGuard<'_, SortedSet<Arc<str>>> {
        lock(&self.scheduled)
    }

    pub(super) fn add_watchdog(&self, watchdog: &Arc<Watchdog>) {
        let mut watchdogs = lock(&self.watchdogs);
        watchdogs.retain(|watchdog| watchdog.strong_count() > 0);
        watchdogs.push(Arc::downgrade(watchdog));
    }

    fn watchdogs(&self) -> Vec<Arc<Watchdog>> {
        lock(&self.watchdogs).iter().filter_map(Weak::upgrade).collect()
    }

    /// Notifies the watchdog of the scheduled job `name` that a run is in progress, until the result is dropped.
    /// Returns `None` if this node has no claim to that name.
    pub(crate) fn begin_run(&self, name: &str) -> Option<RunInProgress> {
        self.watchdogs().iter().find_map(|watchdog| watchdog.begin_run(name))
    }

    /// Returns the names of the singletons that this node has claimed, and whose threads other code is
    /// blocking.
    pub(crate) fn blocked(&self) -> Vec<Box<str>> {
        self.watchdogs().iter().filter_map(|watchdog| watchdog.name_if_blocked()).collect()
    }

    /// Wakes a paused singleton at the next tick.
    pub(super) fn wake_at_next_tick(&self, waker: &Waker) {
        let mut paused = lock(&self.paused);
        paused.retain(|other| !other.will_wake(waker));
        paused.push(waker.clone());
    }
}

impl Extension for NodeSingletons {
    fn on_tick(&self, node: &Cluster) {
        self.stop_if_refused(node);

        let paused = std::mem::take(&mut *lock(&self.paused));
        for waker in paused {
            waker.wake();
        }

        for watchdog in &self.watchdogs() {
            watchdog.tick(node);
        }
    }

    fn before_leave(&self, node: NodeId, leave: BeforeLeave) -> BoxFuture<'_, ()> {
        Box::pin(self.stop_for_leave(node, leave))
    }
}
