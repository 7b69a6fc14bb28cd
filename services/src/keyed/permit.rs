//! A host's permission to run actors, which the host shares with the tasks of all its actors.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::clock;
use super::host::Presence;
use crate::inner::Inner;

pub(super) struct Permit {
    pub(super) basis: Basis,
    pub(super) presence: Arc<Presence>,
    /// The time by which all actors must have stopped, or `None` if the node is not leaving.
    pub(super) leave_deadline: Cell<Option<Instant>>,
}

pub(super) enum Basis {
    /// Best-effort placement. When the node loses contact with its peers, actors may not begin new requests.
    /// They may continue once the peers have confirmed that the host still owns its slots.
    View {
        services: Arc<Inner>,
        was_out_of_touch: Cell<bool>,
    },
    Lease {
        end: Cell<Option<Instant>>,
        length: Duration,
    },
}

impl Permit {
    /// Returns whether actors may continue the work that they have begun.
    pub(super) fn may_run(&self) -> bool {
        !self.presence.is_revoked()
            && match &self.basis {
                Basis::View { .. } => true,
                Basis::Lease { end, .. } => end.get().is_some_and(|end| clock::now() < end),
            }
    }

    /// Returns whether new actors may be started, and whether running actors may begin new requests.
    pub(super) fn may_begin(&self) -> bool {
        let Basis::View { services, was_out_of_touch } = &self.basis else { return self.may_run() };
        was_out_of_touch.update(|was| was || !services.is_up_to_date());
        !was_out_of_touch.get() && self.may_run()
    }

    /// Returns when the current lease expires, or `None` if there is no lease. An actor whose slot has moved
    /// must stop by this time, because a renewed lease does not cover that slot.
    pub(super) fn lease_end(&self) -> Option<Instant> {
        if let Basis::Lease { end, .. } = &self.basis { end.get() } else { None }
    }

    /// Returns the deadline for an actor that is asked to stop now. The deadline is early enough to hand off
    /// the actor's slot before the lease expires or the node leaves.
    pub(super) fn stop_deadline(&self) -> Option<Instant> {
        let by_lease = match &self.basis {
            Basis::Lease { end, length } => end.get().map(|end| end - *length / 20),
            Basis::View { .. } => None,
        };
        by_lease.into_iter().chain(self.leave_deadline.get()).min()
    }
}
