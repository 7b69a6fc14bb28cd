//! Dead members that the node remembers from before its restart.
//!
//! Anything may have happened to such a member while this node was down. A restored record therefore only keeps
//! the death visible, and yields to every other report:
//!
//! - Any alive message admits the member, as if the member were unknown.
//! - A leave of any instance with that name marks the member as left.

use std::sync::Arc;
use std::time::{Duration, Instant};

use smallvec::SmallVec;

use super::Members;
use super::change::{Change, Decision};
use crate::membership::member::{MAX_FIRST_INCARNATION, check_addr};
use crate::membership::{Accusation, Member, MemberState, Name};
use crate::wire::message::{Dead, Message};

impl Members {
    /// Adds a member that was declared dead `age` before `now`, and before this node restarted. The member is
    /// removed when `dead_retention` has passed since its death.
    ///
    /// Does nothing if the record has expired, is not acceptable to this node, or conflicts with the local node.
    pub fn restore_dead(&mut self, member: &Member, age: Duration, now: Instant) {
        let remaining_retention = self.config.dead_retention.saturating_sub(age);
        let is_usable = !remaining_retention.is_zero()
            && self.members.len() < self.config.max_members
            && self.members.get(member.name()).is_none()
            && member.addr != self.local.addr
            && check_addr(member.addr, self.local.addr).is_ok()
            && self.config.allows(member.addr.ip());
        if !is_usable {
            return;
        }

        // Some platforms cannot represent an instant before the host started.
        let since = now.checked_sub(age).unwrap_or(now);
        let mut member = member.with_state(MemberState::Dead, member.incarnation, since);
        member.versions = self.local.versions;

        let name = member.id.shared_name().clone();
        Arc::make_mut(&mut self.restored).insert(name.clone());
        self.reaping.set(name, now + remaining_retention);
        self.members.put(Arc::new(member));
        self.version += 1;
    }

    /// Returns the decision for a leave message about a restored member, or `None` for any other message.
    pub(super) fn leave_of_restored_member(&self, message: &Dead, now: Instant) -> Option<Decision> {
        let name = message.id.shared_name();
        if !message.is_left() || !self.restored.contains(name) {
            return None;
        }
        let record = self.members.get(name)?;

        // The stored incarnation cannot bound this one, so apply the limit for an unknown member.
        let incarnation = message.incarnation.min(MAX_FIRST_INCARNATION);
        let mut member = record.with_state(MemberState::Left, incarnation, now);
        member.id = message.id.clone();
        let member = Arc::new(member);

        let why = Accusation::by(&message.by, message.evidence, now);
        Some(Decision {
            put: Some(member.clone()),
            tombstone: Some((member.id.clone(), incarnation)),
            changes: SmallVec::from([Change::Left { member, why }]),
            broadcast: Some((name.clone(), Message::Dead(message.clone()))),
            ..Decision::default()
        })
    }

    pub(super) fn forget_restored(&mut self, name: &Name) {
        // Check first, because `make_mut` copies the set while a view shares it.
        if self.restored.contains(name) {
            Arc::make_mut(&mut self.restored).remove(name);
        }
    }
}
