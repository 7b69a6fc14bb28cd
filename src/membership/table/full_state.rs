//! Full states of other nodes, received by push/pull. Members that are dead or suspect there and
//! alive here are unconfirmed deaths.
//!
//! When two halves of a cluster meet again, each half has declared all members of the other dead.
//! Suspecting them for that would be a false alarm for each member. So they get time to refute:
//!
//! ```text
//! unconfirmed ─── one interval ───► told of it ──── one interval ───► suspected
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

/// Most leaves that are gossiped again at once. The periodic push/pull brings the others.
const MAX_REPEATED_LEAVES: usize = 16;

impl Members {
    /// Merges one member of another node's full state. Members that are suspect or dead there are
    /// unconfirmed here, and suspected only if they do not refute soon: each node decides for
    /// itself.
    ///
    /// # Errors
    /// The reason for which it changes nothing.
    pub fn merge(&self, remote: &Remembered, now: Instant, rng: &mut impl Rng) -> RuleResult {
        let Alive { id, incarnation, .. } = &remote.alive;
        match remote.state {
            MemberState::Alive => self.alive(&remote.alive, now, rng),
            // A previous instance of this node is suspect. As long as it is, this instance has to
            // outbid it.
            MemberState::Suspect if id.name() == self.local.name() && *id != self.local.id => {
                self.alive(&remote.alive, now, rng)
            }
            MemberState::Suspect | MemberState::Dead if self.is_unconfirmed(id, *incarnation) => {
                self.note_unconfirmed(id, *incarnation)
            }
            MemberState::Suspect | MemberState::Dead => {
                self.accuse(id, *incarnation, Evidence::PushPull, now, rng)
            }
            MemberState::Left => self.dead(&self.reported_leave(id, *incarnation), now, rng),
        }
    }

    /// The message that a member has left, by itself or by an operator's command: a record does not
    /// say which.
    fn reported_leave(&self, id: &NodeId, incarnation: u32) -> Dead {
        let by = self.local.id.shared_name().clone();
        Dead { by, ..Dead::by(id.shared_name(), id, incarnation, Evidence::PushPull) }
    }

    /// Gossips once more who has left while a member was dead, if its `new` record brings it back.
    /// Halves may meet through a newcomer, whose full state lacks those who left before it came.
    pub(super) fn repeat_missed_leaves(&mut self, new: &Member, actions: &mut Vec<MembershipAction>) {
        if new.state == MemberState::Left {
            self.last_leave = self.last_leave.max(Some(new.since));
        } else if let Some(last_leave) = self.last_leave
            && self.config.compare_views
            && let Some(old) = self.members.get(new.name())
            && (old.state, new.state) == (MemberState::Dead, MemberState::Alive)
            && old.id == new.id
            && old.since <= last_leave
        {
            self.last_leave = None;
            let others = self.members.iter().filter(|m| m.id != self.local.id);
            let missed = others.filter(|m| m.state == MemberState::Left && m.since >= old.since);
            actions.extend(missed.take(MAX_REPEATED_LEAVES).map(|m| MembershipAction::Broadcast {
                about: m.id.shared_name().clone(),
                message: Message::Dead(self.reported_leave(&m.id, m.incarnation)),
            }));
        }
    }

    /// Whether a reported death is of a member that is alive here.
    fn is_unconfirmed(&self, id: &NodeId, incarnation: u32) -> bool {
        self.members.get(id.name()).is_some_and(|record| {
            record.id == *id
                && record.id != self.local.id
                && record.state == MemberState::Alive
                && (record.incarnation..=record.incarnation.saturating_add(self.config.accusation_step()))
                    .contains(&incarnation)
        })
    }

    pub(super) fn note_unconfirmed(&self, id: &NodeId, incarnation: u32) -> RuleResult {
        if self.unconfirmed_deaths.holds(id, incarnation) {
            return Err(UpdateDropReason::Stale);
        }
        let death = UnconfirmedDeath { id: id.clone(), incarnation, informed: false };
        Ok(Decision { unconfirmed: Some((id.shared_name().clone(), death)), ..Decision::default() })
    }

    /// Decides about an unconfirmed death that is due; `None` if the member has refuted it.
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
        let reported = self.hearsay_of_death(&death.id, death.incarnation);
        let to = self.members.get(name)?.addr;
        let send = Some((to, death.id.run(), Message::Dead(reported)));
        let unconfirmed = Some((name.clone(), UnconfirmedDeath { informed: true, ..death }));
        Some(Decision { send, unconfirmed, ..Decision::default() })
    }
}
