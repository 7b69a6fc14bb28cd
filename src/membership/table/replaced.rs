//! Removes dead members whose address a live member has taken. Such a member cannot return, so it counts as
//! replaced.
//!
//! The table has no index by address. Changes therefore only schedule a scan, which covers all changes of
//! the same second.

use std::time::{Duration, Instant};

use smallvec::SmallVec;

use super::Members;
use crate::internal::SortedMap;
use crate::membership::{Member, MemberState};

const SCAN_DELAY: Duration = Duration::from_secs(1);

impl Members {
    /// Schedules a scan if the new record `member` may share its address with a live or a dead member.
    pub(super) fn schedule_replacement_scan(&mut self, member: &Member, now: Instant) {
        if matches!(member.state, MemberState::Alive | MemberState::Dead)
            && self.members.count(MemberState::Dead) > 0
        {
            self.replacement_scan.get_or_insert(now + SCAN_DELAY);
        }
    }

    /// If a scan is due, ends the retention of all replaced members.
    pub(super) fn scan_for_replacements(&mut self, now: Instant) {
        if self.replacement_scan.take_if(|due| *due <= now).is_none() {
            return;
        }
        let in_state = |state| self.members.iter().filter(move |member| member.state == state);
        let mut dead = SortedMap::<_, SmallVec<[_; 1]>>::new();
        for member in in_state(MemberState::Dead) {
            dead.entry(member.addr).or_default().push(member);
        }
        for live in in_state(MemberState::Alive) {
            let same_address = dead.get(&live.addr).into_iter().flatten();
            for replaced in same_address.filter(|dead| !started_before(live, dead)) {
                self.reaping.set(replaced.id.shared_name().clone(), now);
            }
        }
    }
}

/// A live record that is older than the dead one is outdated itself, and its member will soon be suspected.
fn started_before(live: &Member, dead: &Member) -> bool {
    live.started().zip(dead.started()).is_some_and(|(live, dead)| live < dead)
}
