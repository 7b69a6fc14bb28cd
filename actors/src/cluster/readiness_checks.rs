//! The readiness checks that a replica has yet to pass. A check that has passed once is removed.
//!
//! Most checks must pass before the replica gets work, but some checks wait for that work to arrive; see
//! [`CheckStage`].
//!
//! A *default* check is one that the application has not asked for. It stops a bad release from replacing replicas that
//! work, so it counts only beside a ready peer, and ends with the first readiness.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use memberlist_protocol::internal::lock;
use memberlist_protocol::membership::{Phase, View};

use crate::public_types::readiness::{DRAIN_TAG, ReadinessCheck};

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
    pub(super) checks: &'a ReadinessChecks,
    pub(super) check: ReadinessCheck,
}

impl Placeholder<'_> {
    /// Returns false if the replica has skipped the check, or another check has replaced it.
    pub(super) fn is_pending(&self) -> bool {
        lock(&self.checks.pending).iter().any(|check| check.is(&self.check))
    }
}

impl Drop for Placeholder<'_> {
    fn drop(&mut self) {
        lock(&self.checks.pending).retain(|check| !check.is(&self.check));
    }
}

impl ReadinessChecks {
    /// Adds a check, unless it is a default check and the replica has been ready.
    pub(super) fn add(&self, check: ReadinessCheck) {
        let progress = lock(&self.progress);
        if !check.is_default || *progress != CheckProgress::WasReady {
            lock(&self.pending).push(check);
        }
    }

    /// Adds a check in place of those with the same description, so that repeated calls do not grow the list. A default
    /// check replaces no strict check.
    pub(super) fn replace(&self, check: ReadinessCheck) {
        self.add(check.clone());
        let is_replaced = |other: &ReadinessCheck| {
            other.description() == check.description() && (other.is_default || !check.is_default)
        };
        lock(&self.pending).retain(|other| other.is(&check) || !is_replaced(other));
    }

    pub(super) fn is_empty(&self) -> bool {
        lock(&self.pending).is_empty()
    }

    pub(super) fn remove_defaults(&self, stage: CheckStage) {
        lock(&self.pending).retain(|check| !check.is_default || CheckStage::of(check) != stage);
    }

    /// Returns the pending checks of one stage.
    pub(super) fn of_stage(&self, stage: CheckStage) -> Vec<ReadinessCheck> {
        lock(&self.pending).iter().filter(|check| CheckStage::of(check) == stage).cloned().collect()
    }

    /// Runs the pending checks of one stage. Removes the checks that pass, and returns the descriptions of the checks
    /// that hold the replica back.
    pub(super) fn run(&self, stage: CheckStage, view: &View) -> Vec<String> {
        // The checks call application code, so run them without holding the lock.
        let (passed, mut failed): (Vec<_>, Vec<_>) =
            self.of_stage(stage).into_iter().partition(ReadinessCheck::passes);

        if !passed.is_empty() {
            let has_passed = |check: &ReadinessCheck| passed.iter().any(|other| other.is(check));
            lock(&self.pending).retain(|check| !has_passed(check));
        }
        failed.retain(|check| !check.is_default || has_ready_peer(check, view));
        failed.iter().map(ReadinessCheck::describe_failure).collect()
    }
}

/// Returns whether a peer could serve in place of a replica that fails `check`.
pub(super) fn has_ready_peer(check: &ReadinessCheck, view: &View) -> bool {
    view.alive().any(|member| {
        let is_serving = member.phase() == Phase::Serving && !member.tags().contains_key(DRAIN_TAG);
        is_serving && member.id != view.local().id && (check.may_be_ready)(&member.id)
    })
}
