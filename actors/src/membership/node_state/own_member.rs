//! Commands that change this node's membership: update, leave and rejoin. This module also forces dead
//! members to leave.
//!
//! Each command publishes the resulting view before it replies.

use std::time::Instant;

use bytes::Bytes;
use memberlist_protocol::internal::lock;
use memberlist_protocol::membership::accusation::AccusationOutcome;
use memberlist_protocol::membership::member::MAX_META;
use memberlist_protocol::membership::table::{Decision, ForceLeaveError};
use memberlist_protocol::membership::{Accusation, Evidence, MemberState, NodeId, Tags};

use super::NodeState;
use crate::context::actor_messages::{OwnUpdate, ToTransport};
use crate::joining::drain;
use crate::public_types::UpdateError;

impl NodeState {
    /// Changes this node's own record.
    pub(super) fn update(&self, update: OwnUpdate, now: Instant) -> Result<(), UpdateError> {
        let OwnUpdate { tags, tag_changes, meta, ip, drain } = update;
        let tags = tags.or_else(|| self.changed_tags(tag_changes));
        let tags = self.tags_with_drain(tags, drain);

        // The caller has checked the size, but another update may have been applied since.
        let (local, wire) = (self.state.borrow().members.local().clone(), self.node.core.config.wire);
        let (tags, meta) = wire.own_words(tags, meta);
        let len = wire.words_len(tags.as_ref().unwrap_or(&local.tags), meta.as_ref().unwrap_or(&local.meta));
        if len > MAX_META {
            return Err(UpdateError::TooLarge { len, max: MAX_META });
        }
        let decision = self.decide(|members, rng| match ip {
            Some(ip) => members.relocate(ip, rng),
            None => members.update(tags, meta, rng),
        });
        let updated = decision.map(|decision| self.carry_out(decision, now)).map_err(|_| UpdateError::Left);
        if updated.is_ok()
            && let Some(is_on) = drain
        {
            self.node.joining.drain.set(is_on);
        }
        self.publish();
        updated
    }

    /// Returns this node's tags with the `changes`, or `None` if they have no effect.
    fn changed_tags(&self, changes: Vec<(String, Option<String>)>) -> Option<Tags> {
        let state = self.state.borrow();
        let current = state.members.local().tags();

        let mut tags = current.clone();
        for (name, value) in changes {
            match value {
                Some(value) => tags.insert(name, value),
                None => tags.remove(&name),
            };
        }
        (tags != *current).then_some(tags)
    }

    /// Applies an operator's `command` to the tags of an update. Without a command, an earlier drain stays.
    fn tags_with_drain(&self, tags: Option<Tags>, command: Option<bool>) -> Option<Tags> {
        let mut tags = match (tags, command) {
            (Some(tags), _) => tags,
            (None, Some(_)) => self.state.borrow().members.local().tags().clone(),
            (None, None) => return None,
        };

        if command.is_some() || self.node.joining.drain.is_on() {
            drain::set_tag(&mut tags, command.unwrap_or(true));
        }
        Some(tags)
    }

    /// Marks a dead member as having left the cluster. The member need not be in the local membership table,
    /// as long as a peer or the rejoin file lists it.
    pub(super) fn force_leave(&self, name: &str, now: Instant) -> Result<(), UpdateError> {
        let is_dead =
            self.node.core.view.borrow().get(name).is_some_and(|member| member.state == MemberState::Dead);
        let forced = self.forced_leave(name, now).map(|decision| {
            if !is_dead && !self.node.shared.is_declared_gone(name) {
                self.note_gone(name, now);
            }
            self.carry_out(decision, now);
        });
        self.publish();
        forced.map_err(|why| match why {
            ForceLeaveError::Unknown => UpdateError::Unknown,
            ForceLeaveError::StillAlive => UpdateError::StillAlive,
            ForceLeaveError::Leaving => UpdateError::Left,
        })
    }

    fn forced_leave(&self, name: &str, now: Instant) -> Result<Decision, ForceLeaveError> {
        let members = &self.state.borrow().members;
        members.force_leave(name, now).or_else(|why| {
            let unmet = lock(&self.node.joining.unmet);
            match unmet.iter().find(|unmet| unmet.name() == name) {
                _ if why != ForceLeaveError::Unknown => Err(why),
                Some(unmet) => Ok(members.force_leave_unmet(unmet)),
                None if self.is_remembered(name) => Ok(Decision::default()),
                None => Err(why),
            }
        })
    }

    /// Returns whether this node knew the member before its restart.
    fn is_remembered(&self, name: &str) -> bool {
        let is_missing = lock(&self.node.joining.missing).iter().any(|member| member.name() == name);
        is_missing || self.node.joining.remembered().contains(name)
    }

    /// Records that the member `name` was forced to leave. Used when the membership table does not change,
    /// because the member has already left or is not in the table.
    fn note_gone(&self, name: &str, now: Instant) {
        let (node, view) = (&self.node, self.node.core.view.borrow().clone());
        let id =
            view.get(name).map_or_else(|| NodeId::new(name, NodeId::ANY_RUN), |member| member.id.clone());
        let by = view.local().id.shared_name().clone();
        let why = Accusation { by, confirmed_by: Vec::new(), evidence: Evidence::ForceLeave, at: now };
        node.shared.history().note(&id, &why, AccusationOutcome::Left(now));
        node.joining.forgotten.notify_one();
    }

    /// Rejoins the cluster under a new instance ID, if this node has left.
    pub(super) fn rejoin(&self, now: Instant) {
        self.node.shared.command(ToTransport::FormerRun(self.state.borrow().members.local().id.run()));
        if let Ok(decision) = self.decide(|members, rng| members.rejoin(now, rng)) {
            self.carry_out(decision, now);
        }
        // Publish immediately, because all later messages must carry the new instance ID.
        self.publish();
        self.node.messaging.links.set_leaving(false);
        self.node.core.intake.set_left(false);
    }

    /// Marks this node as having left the cluster, and returns the encoded leave message.
    pub(super) fn leave(&self, now: Instant) -> Bytes {
        // An earlier join may have opened the links after this leave had drained them.
        self.node.messaging.links.set_leaving(true);
        self.node.core.intake.set_left(true);

        if let Ok(decision) = self.decide(|members, _| members.leave(now)) {
            self.carry_out(decision, now);
        }
        self.publish();
        let message = self.state.borrow().leave_message();
        self.node.core.config.wire.encoded(&message, usize::MAX).unwrap_or_default()
    }
}
