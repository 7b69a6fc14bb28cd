//! Finds out why a job cannot run, before the job becomes overdue. The node's thread does this, because the job's own
//! thread may be blocked.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use actix_memberlist::internal::{JoinHealth, is_stopping, join_health, lock, now};
use actix_memberlist::metrics::ScheduleMetrics;

use crate::placement::offers::{Hosting, Hosts};
use crate::registry::entry::SINGLETON;
use crate::registry::shared::Registry;

/// How long a job may lack an owner, as it does at a start and in a handoff.
const NO_OWNER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a failed call of the lease store is reported. This bridges the time until the next call.
const LEASE_ERROR_TIME: Duration = Duration::from_secs(15);

/// The observations from which the obstacle in a job's metrics is derived.
pub(super) struct Obstacles {
    name: Arc<str>,
    metrics: Arc<Mutex<ScheduleMetrics>>,
    /// Whether the latest attempt to read or write the record has failed.
    pub(super) is_record_failing: bool,
    /// The last time at which the job had an owner, or was not expected to have one.
    last_owned: Instant,
    lease_errors: Option<LeaseErrors>,
}

/// Follows a counter of the failed calls of the lease store.
struct LeaseErrors {
    read_count: Box<dyn Fn() -> u64 + Send>,
    last_count: u64,
    last_increase: Option<Instant>,
}

impl LeaseErrors {
    fn update(&mut self) {
        let count = (self.read_count)();
        if count > self.last_count {
            self.last_count = count;
            self.last_increase = Some(now());
        }
    }

    fn are_recent(&self) -> bool {
        self.last_increase.is_some_and(|time| now() < time + LEASE_ERROR_TIME)
    }
}

impl Obstacles {
    pub(super) fn new(name: Arc<str>, metrics: Arc<Mutex<ScheduleMetrics>>) -> Self {
        Self { name, metrics, is_record_failing: false, last_owned: now(), lease_errors: None }
    }

    /// Follows the failed calls for the job's lease. Nothing else reveals a lease store that refuses only writes.
    pub(super) fn follow_lease(&mut self, error_count: impl Fn() -> u64 + Send + 'static) {
        self.lease_errors =
            Some(LeaseErrors { read_count: Box::new(error_count), last_count: 0, last_increase: None });
    }

    /// Refreshes the observations, and publishes the current obstacle. `blocked` names the jobs whose threads are
    /// blocked on this node.
    pub(super) fn update(&mut self, registry: &Registry, blocked: &[Box<str>]) {
        if self.may_have_owner(registry) || is_starting_or_stopping(registry) {
            self.last_owned = now();
        }
        if let Some(lease_errors) = &mut self.lease_errors {
            lease_errors.update();
        }

        let obstacle = self.find_obstacle(blocked);
        lock(&self.metrics).obstacle = obstacle;
    }

    /// The lack of an owner comes last, because it can result from the other obstacles.
    fn find_obstacle(&self, blocked: &[Box<str>]) -> Option<&'static str> {
        if self.lease_errors.as_ref().is_some_and(LeaseErrors::are_recent) {
            Some("calls of its lease store fail")
        } else if self.is_record_failing {
            Some("its record cannot be read or written")
        } else if blocked.iter().any(|name| **name == *self.name) {
            Some("its thread is blocked")
        } else if now() >= self.last_owned + NO_OWNER_TIMEOUT {
            Some("no replica owns it")
        } else {
            None
        }
    }

    fn may_have_owner(&self, registry: &Registry) -> bool {
        let state = registry.read();
        if state.table.claim(&self.name, SINGLETON).is_some() {
            return true;
        }

        // With a lease store, the registry shows only which replicas offer to own the job.
        let hosts = Hosts::read(&state, &self.name, &[Hosting::Singleton]);
        !hosts.offers.is_empty()
    }
}

fn is_starting_or_stopping(registry: &Registry) -> bool {
    let Some(node) = registry.node.upgrade() else { return false };
    is_stopping(&node) || join_health(&node) == JoinHealth::Starting
}

impl Drop for Obstacles {
    fn drop(&mut self) {
        lock(&self.metrics).obstacle = None;
    }
}
