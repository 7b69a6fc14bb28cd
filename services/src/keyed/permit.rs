//! A host's permission to run actors, which the host shares with all its activations.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::clock;
use super::host::Presence;
use crate::inner::Inner;

pub(super) struct Permit {
    pub(super) basis: Basis,
    pub(super) presence: Arc<Presence>,
    /// During a leave, the time by which all actors must have stopped.
    pub(super) leave_deadline: Cell<Option<Instant>>,
}

pub(super) enum Basis {
    /// Best-effort placement: the node must have had uninterrupted contact with its peers since the host last
    /// asked them.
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

    /// Returns whether actors may start and begin new requests.
    pub(super) fn may_begin(&self) -> bool {
        let Basis::View { services, was_out_of_touch } = &self.basis else { return self.may_run() };
        was_out_of_touch.update(|was| was || !services.is_up_to_date());
        !was_out_of_touch.get() && self.may_run()
    }

    /// Returns the expiry of the current lease. A later lease does not cover a slot that has moved.
    pub(super) fn lease_end(&self) -> Option<Instant> {
        if let Basis::Lease { end, .. } = &self.basis { end.get() } else { None }
    }

    /// Returns the deadline for an actor that starts stopping now. The deadline leaves time to hand off its
    /// slot.
    pub(super) fn stop_deadline(&self) -> Option<Instant> {
        let by_lease = match &self.basis {
            Basis::Lease { end, length } => end.get().map(|end| end - *length / 20),
            Basis::View { .. } => None,
        };
        by_lease.into_iter().chain(self.leave_deadline.get()).min()
    }
}
