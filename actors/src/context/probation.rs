//! Tracks whether peers have put this node on probation, which means that they treat it as dead because it
//! is flapping. A peer reports that with each ack, so the state ends when the reports stop.

use std::time::Instant;

use memberlist_protocol::internal::lock;
use memberlist_protocol::membership::Name;
use memberlist_protocol::wire::message::Dead;

use super::NodeShared;
use crate::runtime::{LogLine, log, logs, now};

/// The time for which a peer's report stays valid, as a multiple of `Config::suspicion_base`.
const VALID_INTERVALS: u32 = 5;

/// A peer's report that this node is on probation.
#[derive(Clone)]
pub(super) struct ProbationNotice {
    peer: Name,
    received_at: Instant,
}

impl NodeShared {
    /// Records a peer's notice that this node is on probation.
    pub(crate) fn note_probation(&self, notice: &Dead) {
        if notice.id != self.core.view.borrow().local().id {
            return;
        }

        let is_new = self.on_probation_at().is_none();
        if is_new {
            log!(
                self.core,
                LogLine::OnProbation,
                warn[Reconnected],
                by = %logs::name(&notice.from),
                period = ?self.core.config.flap_probation,
                "this node is flapping; peers treat it as dead until it has been stable for a probation period"
            );
        }
        *lock(&self.probation) = Some(ProbationNotice { peer: notice.from.clone(), received_at: now() });
    }

    /// Returns a peer that currently has this node on probation.
    pub(crate) fn on_probation_at(&self) -> Option<Name> {
        let notice = lock(&self.probation).clone()?;
        let age = now().saturating_duration_since(notice.received_at);
        let max_age = self.core.config.suspicion_base() * VALID_INTERVALS;
        (age < max_age).then_some(notice.peer)
    }
}
