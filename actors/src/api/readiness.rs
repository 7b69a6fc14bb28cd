//! The state from which `Cluster::readiness` determines whether the node is ready.

use std::sync::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use memberlist_protocol::internal::lock;

use crate::public_types::readiness::ReadinessCheck;

#[derive(Default)]
pub(crate) struct ReadinessState {
    pending: Mutex<Vec<ReadinessCheck>>,
    is_shutting_down: AtomicBool,
    /// The number of leave operations in progress. Completed leaves are not counted, because the node may
    /// join again.
    leaves: AtomicUsize,
}

/// A guard that keeps the node from reporting itself as ready while a leave is in progress.
pub(super) struct LeaveInProgress<'a>(&'a AtomicUsize);

impl Drop for LeaveInProgress<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

impl ReadinessState {
    pub(super) fn add(&self, check: ReadinessCheck) {
        lock(&self.pending).push(check);
    }

    /// Runs the pending readiness checks, removes the checks that pass, and returns the descriptions of the
    /// checks that fail.
    pub(super) fn run_checks(&self) -> Vec<String> {
        // The checks call application code, so run them without holding the lock.
        let checks = lock(&self.pending).clone();
        let (passed, failed): (Vec<_>, Vec<_>) = checks.into_iter().partition(ReadinessCheck::passes);
        if !passed.is_empty() {
            lock(&self.pending).retain(|check| !passed.iter().any(|passed| passed.is(check)));
        }
        failed.iter().map(|check| check.description().to_owned()).collect()
    }

    pub(super) fn begin_shutdown(&self) {
        self.is_shutting_down.store(true, Relaxed);
    }

    pub(super) fn begin_leave(&self) -> LeaveInProgress<'_> {
        self.leaves.fetch_add(1, Relaxed);
        LeaveInProgress(&self.leaves)
    }

    pub(super) fn is_ending(&self) -> bool {
        self.is_shutting_down.load(Relaxed) || self.leaves.load(Relaxed) > 0
    }
}
