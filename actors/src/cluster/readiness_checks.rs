//! The readiness checks that a replica has yet to pass. A check that has passed once is removed.
//!
//! Most checks must pass before the replica gets work, but some checks wait for that work to arrive; see
//! [`CheckStage`].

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

/// When a check runs, relative to the replica's work.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CheckStage {
    /// The check must pass before the replica gets work.
    BeforeWork,
    /// The check waits for the replica's share of the work.
    AfterWork,
}

impl CheckStage {
    fn of(check: &ReadinessCheck) -> Self {
        if check.needs_work { Self::AfterWork } else { Self::BeforeWork }
    }
}

/// The progress towards the first readiness, for the log.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum CheckProgress {
    #[default]
    NotRun,
    WaitingSince(Instant),
    /// The log has reported that the start is slow.
    Slow,
    /// The log has reported that the replica is ready.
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
    pub(crate) fn are_blocking_work(&self) -> bool {
        lock(&self.pending).iter().any(|check| CheckStage::of(check) == CheckStage::BeforeWork)
    }

    /// Runs the pending checks of one stage. Removes the checks that pass, and returns the descriptions of the checks
    /// that fail.
    pub(super) fn run(&self, stage: CheckStage) -> Vec<String> {
        // The checks call application code, so run them without holding the lock.
        let mut checks = lock(&self.pending).clone();
        checks.retain(|check| CheckStage::of(check) == stage);
        let (passed, failed): (Vec<_>, Vec<_>) = checks.into_iter().partition(ReadinessCheck::passes);

        if !passed.is_empty() {
            let has_passed = |check: &ReadinessCheck| passed.iter().any(|other| other.is(check));
            lock(&self.pending).retain(|check| !has_passed(check));
        }
        failed.iter().map(ReadinessCheck::describe_failure).collect()
    }
}
