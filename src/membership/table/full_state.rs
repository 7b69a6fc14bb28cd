//! Merges the full state that a peer sends in a push/pull.
//!
//! A peer's state may list a member as dead or suspect although the member is alive in the local table. This
//! is called an unconfirmed death. When a partition heals, each side has declared the whole other side dead.
//! Suspecting those members immediately would raise a false alarm for each, so they first get time to refute:
//!
//! ```text
//! unconfirmed ─── one interval ───► notified ────── one interval ───► suspected
//!     │                               │
//!     └── a higher incarnation, or another update ──► alive
//! ```

use std::time::Instant;

use rand::Rng;

use super::change::{Decision, RuleResult, UpdateDropReason};
use super::unconfirmed::UnconfirmedDeath;
use super::{Members, MembershipAction};
use crate::membership::{Evidence, Member, MemberState, Name, NodeId};
use crate::wire::message::{Alive, Dead, Message, Remembered};

/// Maximum number of leave messages to rebroadcast in one batch. The periodic push/pull delivers any leave
/// messages beyond this limit.
const MAX_REPEATED_LEAVES: usize = 16;

impl Members {
    /// Decides how to merge one member from a peer's push/pull state.
    ///
    /// If the peer lists a member as suspect or dead but the local table lists it as alive, this node does
    /// not adopt the peer's state. It suspects the member only if no refutation arrives soon.
    ///
    /// # Errors
    /// Returns the reason if the entry is dropped.
    pub fn merge(&self, remote: &Remembered, now: Instant, rng: &mut impl Rng) -> RuleResult {
        let Alive { id, incarnation, .. } = &remote.alive;
        match remote.state {
            MemberState::Alive => self.alive(&remote.alive, now, rng),
            // A previous instance of this node is still suspect. Override it with a higher incarnation.
            MemberState::Suspect if self.is_former_local_instance(id) => self.alive(&remote.alive, now, rng),
            MemberState::Suspect | MemberState::Dead if self.is_unconfirmed(id, *incarnation) => {
                self.note_unconfirmed(id, *incarnation)
            }
            // Any other such report is handled like a failed probe by this node.
            MemberState::Suspect | MemberState::Dead => {
                self.accuse(id, *incarnation, Evidence::PushPull, now, rng)
            }
            MemberState::Left => {
                let leave_message = self.reported_leave(id, *incarnation);
                self.dead(&leave_message, now, rng)
            }
        }
    }

    /// Builds a leave message for a member that is listed as left, either locally or in a peer's push/pull
    /// state. Member records do not store whether the member left gracefully or was forced to leave.
    fn reported_leave(&self, id: &NodeId, incarnation: u32) -> Dead {
        // A dead message whose sender is the member itself is a leave message.
        let leave_message = Dead::declared_by(id.shared_name(), id, incarnation, Evidence::PushPull);
        Dead { by: self.local.id.shared_name().clone(), ..leave_message }
    }

    /// Rebroadcasts the leave messages that a returning member may have missed while it was considered dead.
    /// Call this before the `new` record is stored. It broadcasts only if that record marks a dead member as
    /// alive again.
    ///
    /// Push/pull alone may not deliver these messages, because a partition can heal through a recently joined
    /// node. That node knows nothing about the members that left before it joined.
    pub(super) fn repeat_missed_leaves(&mut self, new: &Member, actions: &mut Vec<MembershipAction>) {
        // The time of the latest leave avoids a scan of the table if the member cannot have missed any.
        let Some(last_leave) = self.last_leave else { return };
        if !self.config.compare_views {
            return;
        }
        let Some(old) = self.members.get(new.name()) else { return };
        let has_returned =
            old.id == new.id && old.state == MemberState::Dead && new.state == MemberState::Alive;
        let dead_since = old.since;
        if !has_returned || last_leave < dead_since {
            return;
        }

        // The broadcasts go to the whole cluster, so further returning members do not repeat them.
        self.last_leave = None;
        let peers = self.members.iter().filter(|member| member.id != self.local.id);
        let left_meanwhile = peers.filter(|peer| peer.state == MemberState::Left && peer.since >= dead_since);
        for peer in left_meanwhile.take(MAX_REPEATED_LEAVES) {
            let about = peer.id.shared_name().clone();
            let message = Message::Dead(self.reported_leave(&peer.id, peer.incarnation));
            actions.push(MembershipAction::Broadcast { about, message });
        }
    }

    /// Returns `true` if this table contradicts a peer's report by listing the member `id` as alive. The
    /// report states that the member is dead or suspect at `incarnation`.
    fn is_unconfirmed(&self, id: &NodeId, incarnation: u32) -> bool {
        let Some(record) = self.members.get(id.name()) else { return false };
        let is_alive_peer =
            record.id == *id && record.id != self.local.id && record.state == MemberState::Alive;
        let max_incarnation = record.incarnation.saturating_add(self.config.accusation_step());
        is_alive_peer && (record.incarnation..=max_incarnation).contains(&incarnation)
    }

    /// Returns a decision that starts tracking an unconfirmed death, unless it is already tracked.
    fn note_unconfirmed(&self, id: &NodeId, incarnation: u32) -> RuleResult {
        if self.unconfirmed_deaths.covers(id, incarnation) {
            return Err(UpdateDropReason::Stale);
        }
        let death = UnconfirmedDeath { id: id.clone(), incarnation, informed: false };
        Ok(Decision { unconfirmed: Some((id.shared_name().clone(), death)), ..Decision::default() })
    }

    /// Acts on a peer's unconfirmed report that a member is dead. The first call notifies the member of the
    /// report, and the second call suspects the member. Returns `None` if the member has refuted the report
    /// in the meantime.
    pub(super) fn resolve_unconfirmed(
        &self,
        name: &Name,
        death: UnconfirmedDeath,
        now: Instant,
        rng: &mut impl Rng,
    ) -> Option<Decision> {
        if !self.is_unconfirmed(&death.id, death.incarnation) {
            return None;
        }
        if death.informed {
            return self.accuse(&death.id, death.incarnation, Evidence::PushPull, now, rng).ok();
        }

        // Notify the member, and queue the report again for the second call.
        let record = self.members.get(name)?;
        let notice = Message::Dead(self.death_notice(&death.id, death.incarnation));
        let mut decision = Decision::send_to(record.addr, death.id.run(), notice);
        decision.unconfirmed = Some((name.clone(), UnconfirmedDeath { informed: true, ..death }));
        Some(decision)
    }
}
