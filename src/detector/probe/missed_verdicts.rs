//! Recovers from missed dead messages.
//!
//! After a process exits, a single wave of gossip spreads its death, and that wave occasionally misses a
//! node. No peer confirms that node's suspicion afterwards, so the suspicion would run until the maximum
//! timeout. Instead, the node notices that its view digest differs from its peers' digests and collects
//! confirmations itself. It probes the suspect in place of its neighbour, because a neighbour probe reports
//! only hard evidence.

use std::sync::Arc;
use std::time::Instant;

use super::{Detector, ProbeKind};
use crate::membership::{Member, MemberState, Name, View};

/// Schedules probes of suspects that peers may already have declared dead.
#[derive(Debug, Default)]
pub(super) struct MissedVerdicts {
    /// Whether the next neighbour probe should target a suspect instead.
    is_due: bool,
    /// Start time and member of the last suspicion that was probed. Each suspicion is probed only once,
    /// oldest first, because digests may differ permanently.
    last: Option<(Instant, Name)>,
}

impl MissedVerdicts {
    fn next<'a>(&self, view: &'a View) -> Option<&'a Arc<Member>> {
        let last = self.last.as_ref().map(|(since, name)| (*since, &**name));
        // `take` avoids scanning the table in the common case of no suspects.
        let suspects =
            view.all().filter(|m| m.state == MemberState::Suspect).take(view.count(MemberState::Suspect));
        suspects.filter(|m| Some((m.since, m.name())) > last).min_by_key(|m| (m.since, m.name()))
    }

    /// Returns the suspect to probe in place of the neighbour, if any.
    pub(super) fn take(&mut self, view: &View) -> Option<Arc<Member>> {
        let suspect = std::mem::take(&mut self.is_due).then(|| self.next(view))??;
        self.last = Some((suspect.since, suspect.id.shared_name().clone()));
        Some(suspect.clone())
    }
}

impl Detector {
    /// Schedules an immediate probe of a suspect. Called when the local view digest differs from the peers'
    /// digests.
    pub(super) fn probe_a_suspect(&mut self, view: &View, now: Instant) {
        if self.can_confirm()
            && self.missed_verdicts.next(view).is_some()
            && let Some(next) = &mut self.next_probe[ProbeKind::Neighbour as usize]
        {
            (self.missed_verdicts.is_due, *next) = (true, now);
        }
    }
}
