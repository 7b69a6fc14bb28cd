//! Missed verdicts. A process that has ended is dead everywhere after one wave of gossip, which misses
//! a node now and then. Nobody confirms that node's suspicion any more, so it would last its longest
//! time. The node notices that its digest differs from those of the others, and finds witnesses itself:
//! it probes the suspect in the neighbour's turn, which accuses on hard evidence alone.

use std::sync::Arc;
use std::time::Instant;

use super::{Detector, Turn};
use crate::membership::{Member, MemberState, Name, View};

/// The probes of suspects that the others may hold for dead already.
#[derive(Debug, Default)]
pub(super) struct MissedVerdicts {
    /// Whether a suspect gets the neighbour's next turn.
    is_due: bool,
    /// The start and the member of the last suspicion that got one. Each gets only one, the oldest first,
    /// since digests may differ for good.
    last: Option<(Instant, Name)>,
}

impl MissedVerdicts {
    fn next<'a>(&self, view: &'a View) -> Option<&'a Arc<Member>> {
        let last = self.last.as_ref().map(|(since, name)| (*since, &**name));
        // Mostly there is none, and the table is not walked.
        let suspects =
            view.all().filter(|m| m.state == MemberState::Suspect).take(view.count(MemberState::Suspect));
        suspects.filter(|m| Some((m.since, m.name())) > last).min_by_key(|m| (m.since, m.name()))
    }

    /// The suspect that gets the neighbour's turn which begins now, if any.
    pub(super) fn take(&mut self, view: &View) -> Option<Arc<Member>> {
        let suspect = std::mem::take(&mut self.is_due).then(|| self.next(view))??;
        self.last = Some((suspect.since, suspect.id.shared_name().clone()));
        Some(suspect.clone())
    }
}

impl Detector {
    /// Has a suspect probed at once, because this node's digest differs from those of the others.
    pub(super) fn probe_a_suspect(&mut self, view: &View, now: Instant) {
        if self.is_witness()
            && self.missed_verdicts.next(view).is_some()
            && let Some(next) = &mut self.next_probe[Turn::Neighbour as usize]
        {
            (self.missed_verdicts.is_due, *next) = (true, now);
        }
    }
}
