//! What a host needs to know about all of its slots on each tick.

use std::time::Instant;

use crate::keyed::handoff::slot::{Phase, SlotState};

#[derive(Default)]
pub(super) struct Summary {
    pub(super) elsewhere: usize,
    pub(super) waiting: usize,
    pub(super) open: usize,
    pub(super) held_states: usize,
    /// Whether every slot [is settled](SlotState::is_settled).
    pub(super) is_settled: bool,
    pub(super) earliest_expiry: Option<Instant>,
}

impl Summary {
    pub(super) fn of(slots: &[SlotState]) -> Self {
        let mut summary = Self { is_settled: true, ..Self::default() };
        for slot in slots {
            match slot.phase {
                Phase::Elsewhere => summary.elsewhere += 1,
                Phase::Waiting => summary.waiting += 1,
                Phase::Open => summary.open += 1,
            }
            summary.held_states += slot.held_states();
            summary.is_settled &= slot.is_settled();
            if let Some(at) = slot.earliest_expiry() {
                summary.earliest_expiry = Some(summary.earliest_expiry.map_or(at, |other| other.min(at)));
            }
        }
        summary
    }
}
