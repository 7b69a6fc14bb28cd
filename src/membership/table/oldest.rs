//! Tracks the oldest member, based on each member's self-reported start time.

use std::sync::Arc;

use crate::membership::{Member, MemberMap};

/// Returns a key that sorts members from oldest to youngest. Members that started in the same second are
/// ordered by name.
fn start_order(member: &Member) -> (u32, &str) {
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
    /// Finds the oldest member by scanning all `members`.
    pub(super) fn of(members: &MemberMap) -> Self {
        let eligible = members.iter().filter(|member| is_eligible(member));
        let oldest = eligible.min_by_key(|member| start_order(member));
        Self(oldest.cloned())
    }

    pub(super) fn get(&self) -> Option<&Arc<Member>> {
        let Self(oldest) = self;
        oldest.as_ref()
    }

    /// Updates the oldest member after the record for `name` was replaced by `record`, or removed.
    pub(super) fn update(&mut self, name: &str, record: Option<&Arc<Member>>, members: &MemberMap) {
        if let Some(record) = record
            && is_eligible(record)
            && self.get().is_none_or(|oldest| start_order(record) <= start_order(oldest))
        {
            *self = Self(Some(record.clone()));
        } else if self.get().is_some_and(|oldest| oldest.name() == name) {
            // The cached member is gone, or has restarted.
            *self = Self::of(members);
        }
    }
}
