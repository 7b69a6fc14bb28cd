//! Removes dead members whose address a live member has taken. Such a member cannot return, so it counts as
//! replaced.
//!
//! The table has no index by address. Changes therefore only schedule a scan, which covers all changes of
//! the same second.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use smallvec::SmallVec;

use super::Members;
use crate::internal::SortedMap;
use crate::membership::{Member, MemberState};

const SCAN_DELAY: Duration = Duration::from_secs(1);

impl Members {
    /// Schedules a scan if the new record `member` may share its address with a live or a dead member.
    pub(super) fn schedule_replacement_scan(&mut self, member: &Member, now: Instant) {
        let is_alive_or_dead = matches!(member.state, MemberState::Alive | MemberState::Dead);
        if is_alive_or_dead && self.members.count(MemberState::Dead) > 0 {
            self.replacement_scan.get_or_insert(now + SCAN_DELAY);
        }
    }

    /// If a scan is due, ends the retention of all replaced members.
    pub(super) fn scan_for_replacements(&mut self, now: Instant) {
        let is_due = self.replacement_scan.is_some_and(|due| due <= now);
        if !is_due {
            return;
        }
        self.replacement_scan = None;

        let mut dead_by_address: SortedMap<SocketAddr, SmallVec<&Member, 1>> = SortedMap::new();
        for dead in self.members.iter().filter(|member| member.state == MemberState::Dead) {
            dead_by_address.entry(dead.addr).or_default().push(dead);
        }

        for live in self.members.iter().filter(|member| member.state == MemberState::Alive) {
            let Some(dead_at_address) = dead_by_address.get(&live.addr) else { continue };
            for dead in dead_at_address {
                // A live record that is older than the dead one is outdated itself, and its member will soon
                // be suspected.
                if !started_before(live, dead) {
                    self.reaping.set(dead.id.shared_name().clone(), now);
                }
            }
        }
    }
}

/// Returns `true` if `member` is known to have started before `other`.
fn started_before(member: &Member, other: &Member) -> bool {
    match (member.started(), other.started()) {
        (Some(member_start), Some(other_start)) => member_start < other_start,
        _ => false,
    }
}
