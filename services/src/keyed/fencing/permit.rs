//! A host's permission to run actors, which the host shares with the tasks of all its actors.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use crossbeam_utils::atomic::AtomicCell;

use super::presence::Presence;
use crate::keyed::clock;
use crate::registry::shared::Registry;

/// How long requests rely on one check of the node's contact with its peers. The check costs about as much as
/// a whole request, and peers need seconds to declare a node dead.
const CONTACT_CHECK_INTERVAL: Duration = Duration::from_micros(100);

pub(crate) struct Permit {
    pub(crate) basis: Basis,
    pub(crate) presence: Arc<Presence>,
    /// The time by which all actors must have stopped, or `None` if the node is not leaving.
    pub(crate) leave_deadline: AtomicCell<Option<Instant>>,
    /// During a shutdown, the earliest time that the coming leave can set as the `leave_deadline`.
    pub(crate) expected_leave_deadline: AtomicCell<Option<Instant>>,
}

/// The basis of the permission: the node's contact with its peers, or a lease.
pub(crate) enum Basis {
    /// Best-effort placement. When the node loses contact with its peers, its actors are not polled.
    /// They may continue once the peers have confirmed that the host still owns its slots.
    View {
        services: Arc<Registry>,
        /// Set when the contact is lost. The host clears it once it has paused its slots.
        was_out_of_touch: AtomicCell<bool>,
        /// When a request must check the contact again.
        next_check: AtomicCell<Option<Instant>>,
    },
    /// Fenced placement. The actors may run until the lease expires.
    Lease {
        /// When the lease expires, or `None` if the host has no lease.
        end: AtomicCell<Option<Instant>>,
        length: Duration,
    },
}

impl Permit {
    /// Returns whether the host may keep its actors.
    pub(crate) fn may_run(&self, now: Instant) -> bool {
        if self.presence.is_revoked() {
            return false;
        }
        match &self.basis {
            Basis::View { .. } => true,
            Basis::Lease { end, .. } => end.load().is_some_and(|end| now < end),
        }
    }

    /// Lets no actor run until all other hosts have confirmed that this host owns its slots. Has no effect
    /// in fenced placement.
    pub(crate) fn require_confirmation(&self) {
        if let Basis::View { was_out_of_touch, .. } = &self.basis {
            was_out_of_touch.store(true);
        }
    }

    /// Returns whether new actors may be started, and whether running actors may begin new requests. A loss of
    /// contact is remembered, so the result stays `false` until the host has paused its slots.
    pub(crate) fn may_begin(&self) -> bool {
        let Basis::View { services, was_out_of_touch, .. } = &self.basis else {
            return self.may_run(clock::now());
        };

        if !was_out_of_touch.load() && !services.is_up_to_date() {
            was_out_of_touch.store(true);
        }
        !was_out_of_touch.load() && !self.presence.is_revoked()
    }

    /// Returns the same as [`may_begin`](Self::may_begin), but shares a check of the node's contact among the
    /// requests that arrive together.
    pub(crate) fn may_begin_request(&self, now: Instant) -> bool {
        let Basis::View { services, was_out_of_touch, next_check } = &self.basis else {
            return self.may_run(now);
        };

        let has_recent_check = next_check.load().is_some_and(|due| now < due);
        if has_recent_check && !services.is_behind.load(Relaxed) {
            return !was_out_of_touch.load() && self.may_run(now);
        }

        // Other threads must not skip the check before its result is stored.
        let may_begin = self.may_begin();
        next_check.store(Some(now + CONTACT_CHECK_INTERVAL));
        may_begin
    }

    /// Returns when the current lease expires, or `None` if there is no lease. An actor whose slot has moved
    /// must stop by this time, because a renewed lease does not cover that slot.
    pub(crate) fn lease_end(&self) -> Option<Instant> {
        match &self.basis {
            Basis::Lease { end, .. } => end.load(),
            Basis::View { .. } => None,
        }
    }

    /// Returns the deadline for an actor that is asked to stop now. The deadline is early enough to hand off
    /// the actor's slot before the lease expires or the node leaves.
    pub(crate) fn stop_deadline(&self) -> Option<Instant> {
        let lease_deadline = match &self.basis {
            // The last twentieth of the lease is reserved for the handoff.
            Basis::Lease { end, length } => end.load().map(|end| end - *length / 20),
            Basis::View { .. } => None,
        };
        [lease_deadline, self.leave_deadline.load()].into_iter().flatten().min()
    }
}
