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

/// A check that fails for as long as this value exists.
pub(super) struct Placeholder<'a> {
    checks: &'a ReadinessChecks,
    check: ReadinessCheck,
}

impl Drop for Placeholder<'_> {
    fn drop(&mut self) {
        lock(&self.checks.pending).retain(|check| !check.is(&self.check));
    }
}

impl ReadinessChecks {
    pub(super) fn add(&self, check: ReadinessCheck) {
        lock(&self.pending).push(check);
    }

    pub(super) fn add_placeholder(&self, description: &str) -> Placeholder<'_> {
        let check = ReadinessCheck::new(description, || false);
        self.add(check.clone());
        Placeholder { checks: self, check }
    }

    /// Adds a check in place of those with the same description, so that repeated calls do not grow the list.
    pub(super) fn replace(&self, check: ReadinessCheck) {
        let mut pending = lock(&self.pending);
        pending.retain(|other| other.description() != check.description());
        pending.push(check);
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
