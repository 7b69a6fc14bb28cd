//! Tracks the oldest member, based on each member's self-reported start time.

use std::sync::Arc;

use crate::membership::{Member, MemberMap};

/// Returns a key that sorts members from oldest to youngest. Members that started in the same second are
/// ordered by name.
fn age(member: &Member) -> (u32, &str) {
    (member.start(), member.name())
}

/// Returns `true` if the member is alive or suspect and has a known start time.
fn is_eligible(member: &Member) -> bool {
    member.state.is_present() && member.start() != 0
}

/// Caches the member with the earliest start time. The whole table is scanned only when the cached member
/// dies, leaves or is replaced.
#[derive(Debug, Default)]
pub(super) struct OldestMember(Option<Arc<Member>>);

impl OldestMember {
    pub(super) fn of(roster: &MemberMap) -> Self {
        Self(roster.iter().filter(|member| is_eligible(member)).min_by_key(|member| age(member)).cloned())
    }

    pub(super) fn get(&self) -> Option<&Arc<Member>> {
        self.0.as_ref()
    }

    /// Updates the oldest member after the record for `name` was replaced or removed.
    pub(super) fn changed(&mut self, name: &str, record: Option<&Arc<Member>>, roster: &MemberMap) {
        let record = record.filter(|member| is_eligible(member));
        match (&self.0, record) {
            (Some(oldest), Some(record)) if age(record) <= age(oldest) => self.0 = Some(record.clone()),
            (Some(oldest), _) if oldest.name() == name => *self = Self::of(roster),
            (None, Some(record)) => self.0 = Some(record.clone()),
            _ => {}
        }
    }
}
