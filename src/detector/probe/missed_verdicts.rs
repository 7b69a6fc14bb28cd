//! Recovers from missing the message that declared a member dead.
//!
//! After a process exits, its death is announced in a single wave of gossip, which occasionally misses a
//! node. If that node suspects the member later, no peer confirms the suspicion, so it would last until the
//! maximum timeout. To avoid this, a node whose view digest differs from its peers' digests collects
//! confirmations itself. It points its neighbour probe at the suspect, because that kind of probe reports
//! only strong evidence (a refused connection or an unreachable host).

use std::sync::Arc;
use std::time::Instant;

use super::{Detector, ProbeKind};
use crate::membership::{Member, MemberState, Name, View};

/// Schedules probes of suspects that peers may already have declared dead.
#[derive(Debug, Default)]
pub(super) struct MissedVerdicts {
    /// Whether the next neighbour probe should target a suspected member instead of the ring neighbour.
    is_due: bool,
    /// The start time and member name of the suspicion that a probe checked most recently.
    ///
    /// Suspicions are checked oldest first. A mismatch of membership digests triggers these probes, and the
    /// mismatch may be permanent. Each suspicion is therefore checked only once.
    last_checked: Option<(Instant, Name)>,
}

impl MissedVerdicts {
    /// Returns the suspect with the oldest suspicion that has not been checked yet.
    fn next_unchecked<'a>(&self, view: &'a View) -> Option<&'a Arc<Member>> {
        // `take` avoids scanning the table in the common case of no suspects.
        let suspect_count = view.count(MemberState::Suspect);
        let suspects = view.all().filter(|member| member.state == MemberState::Suspect).take(suspect_count);

        let unchecked = suspects.filter(|suspect| !self.has_checked(suspect));
        unchecked.min_by_key(|suspect| (suspect.since, suspect.name()))
    }

    /// Suspicions are checked in the order of their start times, and then by name. All suspicions up to the
    /// last checked one are therefore done.
    fn has_checked(&self, suspect: &Member) -> bool {
        let Some((last_since, last_name)) = &self.last_checked else { return false };
        (suspect.since, suspect.name()) <= (*last_since, &**last_name)
    }

    /// Returns the suspected member that should be probed instead of the ring neighbour, if any, and marks
    /// its suspicion as checked.
    pub(super) fn take_due_suspect(&mut self, view: &View) -> Option<Arc<Member>> {
        if !self.is_due {
            return None;
        }
        self.is_due = false;

        let suspect = self.next_unchecked(view)?;
        self.last_checked = Some((suspect.since, suspect.id.shared_name().clone()));
        Some(suspect.clone())
    }
}

impl Detector {
    /// Schedules an immediate probe of a suspected member, unless every current suspicion has already been
    /// checked this way. Called when the digest of the local membership view differs from the peers' digests.
    pub(super) fn schedule_suspect_probe(&mut self, view: &View, now: Instant) {
        if self.can_report_unreachable()
            && self.missed_verdicts.next_unchecked(view).is_some()
            && let Some(next_probe) = &mut self.next_probe[ProbeKind::Neighbour as usize]
        {
            self.missed_verdicts.is_due = true;
            *next_probe = now;
        }
    }
}
