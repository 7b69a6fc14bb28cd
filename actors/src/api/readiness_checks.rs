//! The readiness checks that a replica has yet to pass.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use memberlist_protocol::internal::lock;

use crate::public_types::readiness::ReadinessCheck;

#[derive(Default)]
pub(crate) struct ReadinessChecks {
    pending: Mutex<Vec<ReadinessCheck>>,
    /// Whether a task is polling the pending checks.
    pub(super) is_polling: Arc<AtomicBool>,
    pub(super) progress: Mutex<CheckProgress>,
}

/// The progress towards the first readiness, for the log.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum CheckProgress {
    #[default]
    NotRun,
    WaitingSince(Instant),
    Slow,
    WasReady,
}

impl ReadinessChecks {
    pub(super) fn add(&self, check: ReadinessCheck) {
        lock(&self.pending).push(check);
    }

    /// Returns whether a pending check keeps the replica from getting work.
    pub(super) fn block_work(&self) -> bool {
        lock(&self.pending).iter().any(|check| !check.needs_work)
    }

    /// Runs the pending checks whose `needs_work` has the given value. Removes the checks that pass, and
    /// returns the descriptions of the checks that fail.
    pub(super) fn run(&self, needs_work: bool) -> Vec<String> {
        // The checks call application code, so run them without holding the lock.
        let mut checks = lock(&self.pending).clone();
        checks.retain(|check| check.needs_work == needs_work);
        let (passed, failed): (Vec<_>, Vec<_>) = checks.into_iter().partition(ReadinessCheck::passes);
        if !passed.is_empty() {
            lock(&self.pending).retain(|check| !passed.iter().any(|passed| passed.is(check)));
        }
        failed.iter().map(|check| check.description().to_owned()).collect()
    }
}
