//! Commands that change this node's membership: update, leave and rejoin. This module also forces dead
//! members to leave.
//!
//! Each command publishes the resulting view before it responds.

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
    /// Changes this node's own record: either its IP address, or its tags and metadata. If `update` has a full set of
    /// `tags`, its `tag_changes` are ignored.
    pub(super) fn update_own_record(&self, update: OwnUpdate, now: Instant) -> Result<(), UpdateError> {
        let OwnUpdate { tags, tag_changes, meta, ip, drain: drain_command } = update;
        let tags = tags.or_else(|| self.changed_tags(tag_changes));
        let tags = self.tags_with_drain(tags, drain_command);
        // A wire format without a field for tags stores them in the metadata.
        let (tags, meta) = self.node.core.config.wire.own_words(tags, meta);

        // The caller has checked the size, but another update may have been applied since.
        self.check_record_size(tags.as_ref(), meta.as_ref())?;

        let decision = self.decide(|members, rng| match ip {
            Some(ip) => members.relocate(ip, rng),
            None => members.update(tags, meta, rng),
        });
        let Ok(decision) = decision else {
            self.publish();
            return Err(UpdateError::Left);
        };

        self.carry_out(decision, now);
        if let Some(is_draining) = drain_command {
            self.node.joining.drain.set(is_draining);
        }
        self.publish();
        Ok(())
    }

    pub(super) fn publish_phase(&self, now: Instant) {
        let phase = self.node.core.intake.phase();
        if let Ok(decision) = self.decide(|members, rng| members.enter_phase(phase, rng)) {
            self.carry_out(decision, now);
        }
        self.publish();
    }

    /// Checks that new tags and metadata fit into this node's record. `None` stands for the current value.
    fn check_record_size(&self, tags: Option<&Tags>, meta: Option<&Bytes>) -> Result<(), UpdateError> {
        let state = self.state.borrow();
        let tags = tags.unwrap_or(&state.members.local().tags);
        let meta = meta.unwrap_or(&state.members.local().meta);

        let len = self.node.core.config.wire.words_len(tags, meta);
        if len > MAX_META {
            return Err(UpdateError::TooLarge { len, max: MAX_META });
        }
        Ok(())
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
        if tags == *current { None } else { Some(tags) }
    }

    /// Sets or clears the drain tag in the tags of an update. `command` is an operator's command to begin (`true`) or
    /// end a drain. Without a command, an earlier drain stays. `None` as the tags or the result means no change.
    fn tags_with_drain(&self, tags: Option<Tags>, command: Option<bool>) -> Option<Tags> {
        let mut tags = match (tags, command) {
            (Some(tags), _) => tags,
            (None, Some(_)) => self.state.borrow().members.local().tags().clone(),
            (None, None) => return None,
        };

        if command.is_some() || self.node.joining.drain.is_on() {
            // Without a command, the new tags must keep the tag of the running drain.
            let is_draining = command.unwrap_or(true);
            drain::set_tag(&mut tags, is_draining);
        }
        Some(tags)
    }

    /// Marks a dead member as having left the cluster. The member need not be in the local membership table,
    /// as long as a peer or the rejoin file lists it.
    pub(super) fn force_leave(&self, name: &str, now: Instant) -> Result<(), UpdateError> {
        let member_state = self.node.core.view.borrow().get(name).map(|member| member.state);
        let is_listed_as_dead = member_state == Some(MemberState::Dead);

        let result = match self.decide_force_leave(name, now) {
            Ok(decision) => {
                // For a member that is listed as dead, the change of the table records the forced leave.
                if !is_listed_as_dead && !self.node.shared.is_declared_gone(name) {
                    self.record_force_leave(name, now);
                }
                self.carry_out(decision, now);
                Ok(())
            }
            Err(ForceLeaveError::Unknown) => Err(UpdateError::Unknown),
            Err(ForceLeaveError::StillAlive) => Err(UpdateError::StillAlive),
            Err(ForceLeaveError::Leaving) => Err(UpdateError::Left),
        };
        self.publish();
        result
    }

    /// Looks for the member in the table, then among the dead members that only peers list, and then among the members
    /// from before this node's restart.
    fn decide_force_leave(&self, name: &str, now: Instant) -> Result<Decision, ForceLeaveError> {
        let members = &self.state.borrow().members;
        let result = members.force_leave(name, now);
        if !matches!(result, Err(ForceLeaveError::Unknown)) {
            return result;
        }

        let known_only_to_peers = lock(&self.node.joining.unknown_dead_members);
        if let Some(member) = known_only_to_peers.iter().find(|member| member.name() == name) {
            Ok(members.force_leave_unmet(member))
        } else if self.is_remembered(name) {
            // The table has no record to change, so the decision is empty.
            Ok(Decision::default())
        } else {
            Err(ForceLeaveError::Unknown)
        }
    }

    /// Returns whether this node knew the member before its restart.
    fn is_remembered(&self, name: &str) -> bool {
        let is_missing = lock(&self.node.joining.missing).iter().any(|member| member.name() == name);
        is_missing || self.node.joining.remembered().contains(name)
    }

    /// Records that the member `name` was forced to leave. Used when the membership table does not change,
    /// because the member has already left or is not in the table.
    fn record_force_leave(&self, name: &str, now: Instant) {
        let view = self.node.core.view();
        let id = match view.get(name) {
            Some(member) => member.id.clone(),
            None => NodeId::new(name, NodeId::ANY_RUN),
        };
        let accusation = Accusation {
            by: view.local().id.shared_name().clone(),
            confirmed_by: Vec::new(),
            evidence: Evidence::ForceLeave,
            at: now,
        };

        self.node.shared.history().note(&id, &accusation, AccusationOutcome::Left(now));
        self.node.joining.forgotten.notify_one();
    }

    /// Rejoins the cluster under a new instance ID, if this node has left.
    pub(super) fn rejoin(&self, now: Instant) {
        // Peers keep encrypting packets for the old instance for a while, and Transport must recognize those.
        let former_run = self.state.borrow().members.local().id.run();
        self.node.shared.command(ToTransport::FormerRun(former_run));

        if let Ok(decision) = self.decide(|members, rng| members.rejoin(now, rng)) {
            self.carry_out(decision, now);
        }

        // Publish immediately, because all later messages must carry the new instance ID.
        self.publish_phase(now);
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
