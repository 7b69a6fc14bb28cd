//! Schedules push/pulls, in which two nodes exchange their full membership states.
//!
//! - A *periodic* push/pull runs at a regular interval.
//! - *Follow-ups* run after a join, to discover the nodes that joined at the same time.
//! - An *anti-entropy* push/pull runs when gossip has missed an update.
//! - *Catch-ups* run while gossip cannot keep up with the rate of updates.

use std::time::{Duration, Instant};

use memberlist_protocol::config::Config;
use memberlist_protocol::membership::table::{Change, MembershipAction};
use memberlist_protocol::membership::{Member, MemberState, Name};
use memberlist_protocol::sync::anti_entropy::{AntiEntropyBackoff, shortest_pause};
use memberlist_protocol::sync::{differences, push_pull};
use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;

use crate::context::actor_messages::{PushPull, ToTransport};
use crate::metrics::increment;

use super::{MembershipState, NodeState};

/// Maximum number of follow-up push/pulls after a join. Follow-ups discover other nodes that joined at the
/// same time. If a follow-up finds no new members, the node performs at most one more.
const MAX_FOLLOW_UPS: u32 = 8;

/// An early push/pull is triggered once this many suspected or dead members have become alive again. This
/// trigger is used only if the `compare_views` setting is off.
const RETURN_THRESHOLD: u32 = 3;

/// Minimum delay before a follow-up push/pull, in gossip rounds.
const MIN_FOLLOW_UP_ROUNDS: f64 = 1.0;

/// Number of gossip rounds within which an update is expected to spread through the cluster. If a push/pull
/// is delayed by this many rounds, it finds only the updates that gossip missed.
const SETTLE_ROUNDS: f64 = 10.0;

/// Threshold for speeding up catch-up push/pulls, as a number of membership changes in one push/pull.
///
/// Catch-up push/pulls run while gossip has a backlog. If a push/pull produces this many changes, the delay
/// before the next one is multiplied by [`FAST_CATCH_UP_FACTOR`]. Speed matters because this node must learn
/// of a peer's restart before it declares the peer's previous instance dead.
const MANY_CHANGES: u64 = 16;
const FAST_CATCH_UP_FACTOR: f64 = 0.2;

/// The push/pull schedule of one node.
pub(super) struct PushPullSchedule {
    /// The time of the next periodic or follow-up push/pull.
    pub(super) next_push_pull: Option<Instant>,
    /// Number of follow-up push/pulls that remain after a join.
    follow_ups_left: u32,
    /// The seed, that is, the member through which this node joined. The next push/pull is with the seed,
    /// because the seed knows all other nodes that joined through it.
    seed: Option<Name>,
    /// The time at which this node's most recent join started.
    join_start: Instant,
    /// The end of the period after a join in which this node is still learning the cluster's members.
    learning_until: Option<Instant>,
    pub(super) anti_entropy: AntiEntropyBackoff,
    /// The time of the next catch-up push/pull, which exchanges only the differences between two membership
    /// tables. Set only while gossip has a backlog.
    pub(super) next_catch_up: Option<Instant>,
    /// Number of suspected or dead members that have become alive again. At [`RETURN_THRESHOLD`], an early
    /// push/pull is triggered and the count restarts.
    returned_members: u32,
    /// The earliest time at which returned members may trigger another early push/pull.
    next_return_trigger: Instant,
}

impl PushPullSchedule {
    pub(super) fn new(config: &Config, now: Instant, rng: &mut Xoshiro256PlusPlus) -> Self {
        let interval = config.push_pull_interval;
        let first_push_pull = if interval.is_zero() {
            None
        } else {
            let random_delay = interval.mul_f64(rng.random::<f64>());
            Some(now + random_delay)
        };

        Self {
            next_push_pull: first_push_pull,
            follow_ups_left: 0,
            seed: None,
            join_start: now,
            learning_until: None,
            anti_entropy: AntiEntropyBackoff::new(config, now),
            next_catch_up: None,
            returned_members: 0,
            next_return_trigger: now,
        }
    }

    /// Returns whether this node is still learning the cluster's members after a join. During this period,
    /// the node does not gossip the members that it learns, because its peers already know them.
    pub(super) fn is_learning(&self, now: Instant) -> bool {
        self.learning_until.is_some_and(|until| now < until)
    }
}

impl NodeState {
    /// Returns whether periodic push/pulls are enabled. If not, the node uses push/pull only to join.
    pub(super) fn is_push_pull_enabled(&self) -> bool {
        !self.node.core.config.push_pull_interval.is_zero()
    }

    /// Starts a push/pull if one is due. Shortly after a join, the push/pull is with the seed through which
    /// this node joined. Otherwise, it is with a random member.
    pub(super) fn push_pull_if_due(&self, now: Instant) {
        let MembershipState { members, schedule, encoded_state, .. } = &mut *self.state.borrow_mut();
        if schedule.next_push_pull.is_none_or(|due| now < due) {
            return;
        }

        let config = &self.node.core.config;
        let view = members.view();
        schedule.next_push_pull = Some(now + config.push_pull_pace(view.alive_count()));
        encoded_state.forget();

        let seed = schedule.seed.take().and_then(|name| view.get(&name).cloned());
        let partner = match seed {
            Some(seed) if seed.state == MemberState::Alive => Some(seed),
            _ => push_pull::partner(&view, &mut *self.node.local.rng.borrow_mut()),
        };
        let Some(partner) = partner else { return };
        if members.is_leaving() {
            return;
        }

        let reason = if schedule.follow_ups_left > 0 {
            PushPull::FollowUp
        } else {
            PushPull::Periodic.or_differences(&view, config.wire)
        };
        self.start_push_pull(&partner, reason);
    }

    fn start_push_pull(&self, partner: &Member, reason: PushPull) {
        self.node.shared.command(ToTransport::PushPull { addr: partner.addr, purpose: reason });
    }

    /// Runs a catch-up push/pull with a random member every few seconds while gossip has a backlog. A backlog
    /// can occur after thousands of restarts, for example. The two nodes exchange only the differences
    /// between their membership tables.
    ///
    /// Nodes usually detect missed updates by comparing membership digests. That does not work during a
    /// backlog, because the digests keep changing.
    pub(super) fn catch_up_if_due(&self, now: Instant) {
        let MembershipState { members, schedule, .. } = &mut *self.state.borrow_mut();
        if schedule.next_catch_up.is_some_and(|due| now < due) {
            return;
        }
        // A catch-up is scheduled only during a backlog. If none was scheduled, any backlog that is found below is new.
        let is_backlog_new = schedule.next_catch_up.is_none();
        schedule.next_catch_up = None;

        let config = &self.node.core.config;
        let may_catch_up = members.members().is_large()
            && self.is_push_pull_enabled()
            && !schedule.is_learning(now)
            && !members.is_leaving();
        if !may_catch_up || !self.node.local.gossip.borrow().is_behind(config) {
            return;
        }

        // Schedule the next catch-up. For a new backlog, that is the first one, which follows after a short delay.
        let rng = &mut *self.node.local.rng.borrow_mut();
        let delay_factor = if is_backlog_new { FAST_CATCH_UP_FACTOR } else { 1.0 };
        schedule.next_catch_up = Some(now + catch_up_delay(config, delay_factor, rng));
        if is_backlog_new {
            return;
        }

        let view = members.view();
        if differences::are_exchanged(&view, config.wire)
            && let Some(partner) = push_pull::partner(&view, rng)
        {
            self.start_push_pull(&partner, PushPull::Differences);
        }
    }

    /// Schedules the next catch-up push/pull earlier if the last push/pull produced many membership changes.
    pub(super) fn speed_up_catch_up(&self, change_count: u64, now: Instant) {
        if change_count < MANY_CHANGES {
            return;
        }
        let schedule = &mut self.state.borrow_mut().schedule;
        let Some(scheduled) = schedule.next_catch_up else { return };

        let rng = &mut *self.node.local.rng.borrow_mut();
        let delay = catch_up_delay(&self.node.core.config, FAST_CATCH_UP_FACTOR, rng);
        schedule.next_catch_up = Some(scheduled.min(now + delay));
    }

    /// Schedules the follow-up push/pulls after a join through `seed`.
    pub(super) fn on_join_finished(&self, seed: &Name, join_duration: Duration, now: Instant) {
        self.state.borrow_mut().schedule.join_start = now.checked_sub(join_duration).unwrap_or(now);
        self.follow_up_with_seed(seed, MAX_FOLLOW_UPS, now);
    }

    /// Decides whether and when to run another follow-up push/pull after the one with `partner` has completed.
    pub(super) fn on_follow_up_finished(&self, partner: &Name, has_found_members: bool, now: Instant) {
        let follow_ups_left = self.state.borrow().schedule.follow_ups_left.saturating_sub(1);
        if has_found_members && follow_ups_left > 0 {
            self.follow_up_with_seed(partner, follow_ups_left, now);
            return;
        }

        // Run a final push/pull with a random member once gossip has settled, because gossip may miss some
        // updates.
        self.schedule_follow_ups(follow_ups_left.min(1), SETTLE_ROUNDS, now);
        self.state.borrow_mut().schedule.learning_until = None;
    }

    /// Schedules a follow-up push/pull with the seed through which this node joined, and extends the
    /// [learning period](PushPullSchedule::is_learning) until that push/pull has ended.
    ///
    /// The delay is half of the time that has elapsed since the join started, so a slow join leads to a
    /// longer delay. This is intended, because a slow join suggests that many other nodes are joining through
    /// the same seed.
    fn follow_up_with_seed(&self, seed: &Name, follow_ups_left: u32, now: Instant) {
        let config = &self.node.core.config;
        let elapsed = now.saturating_duration_since(self.state.borrow().schedule.join_start);
        let delay_rounds = elapsed.as_secs_f64() / 2.0 / config.gossip_round().as_secs_f64();
        self.schedule_follow_ups(follow_ups_left, delay_rounds.max(MIN_FOLLOW_UP_ROUNDS), now);

        let schedule = &mut self.state.borrow_mut().schedule;
        schedule.seed = Some(seed.clone());
        // By this time, the push/pull has completed or timed out.
        schedule.learning_until = schedule.next_push_pull.map(|start| start + config.tcp_timeout);
    }

    /// Schedules `count` more follow-up push/pulls, the first after about `rounds` gossip rounds.
    fn schedule_follow_ups(&self, count: u32, rounds: f64, now: Instant) {
        self.state.borrow_mut().schedule.follow_ups_left = count;
        if count > 0 {
            self.push_pull_within(rounds, now);
        }
    }

    /// Ensures that the next push/pull starts within `rounds` gossip rounds from now, plus up to 50 % jitter.
    fn push_pull_within(&self, rounds: f64, now: Instant) {
        if !self.is_push_pull_enabled() {
            return;
        }

        let jitter = self.node.local.rng.borrow_mut().random::<f64>() / 2.0;
        let delay = self.node.core.config.gossip_round().mul_f64(rounds * (1.0 + jitter));
        let deadline = now + delay;

        let schedule = &mut self.state.borrow_mut().schedule;
        if schedule.next_push_pull.is_none_or(|scheduled| deadline < scheduled) {
            schedule.next_push_pull = Some(deadline);
        }
    }

    /// Starts an anti-entropy push/pull with the named member.
    ///
    /// Called when the member's membership digest differs from the local digest even though there have been
    /// no recent updates. In that case, one of the two nodes has missed an update that is no longer being
    /// gossiped.
    pub(super) fn start_anti_entropy(&self, name: &str, now: Instant) {
        let MembershipState { members, schedule, .. } = &mut *self.state.borrow_mut();
        let Some(partner) = members.members().get(name) else { return };
        if !self.is_push_pull_enabled() || members.is_leaving() {
            return;
        }

        let config = &self.node.core.config;
        let is_allowed_by_backoff = schedule.anti_entropy.begins(config, members.members().present(), now);
        if !is_allowed_by_backoff {
            return;
        }

        increment(&self.node.core.counters.settlings);
        let reason = PushPull::AntiEntropy.or_differences(&members.view(), config.wire);
        self.start_push_pull(partner, reason);
    }

    /// Counts suspected or dead members that have become alive again, for example after a partition heals.
    /// Once several members have recovered, schedules an early push/pull.
    ///
    /// The push/pull is needed because each gossiped update fails to reach a few members in ten thousand. If
    /// `compare_views` is off, anti-entropy does not detect these missed updates.
    pub(super) fn on_members_returned(&self, count: u32, now: Instant) {
        let mut state = self.state.borrow_mut();
        let schedule = &mut state.schedule;
        schedule.returned_members += count;
        if schedule.returned_members < RETURN_THRESHOLD || now < schedule.next_return_trigger {
            return;
        }

        schedule.returned_members = 0;
        schedule.next_return_trigger = now + self.node.core.config.push_pull_interval;
        drop(state);
        self.push_pull_within(SETTLE_ROUNDS, now);
    }
}

/// Returns the delay before a catch-up push/pull. The delay is the minimum anti-entropy delay multiplied by
/// `factor`, with a random jitter of ± 50 %.
fn catch_up_delay(config: &Config, factor: f64, rng: &mut Xoshiro256PlusPlus) -> Duration {
    let jitter = 0.5 + rng.random::<f64>();
    shortest_pause(config).mul_f64(factor * jitter)
}

/// Returns the number of suspected or dead members that are alive again according to the `actions` of one decision.
///
/// `has_raised_incarnation` is true if a member's incarnation number increased. If the number increased without any
/// change to publish, this node must have missed that member's earlier suspicion or death. The result is then 1.
pub(super) fn count_returned_members(actions: &[MembershipAction], has_raised_incarnation: bool) -> u32 {
    let mut has_changes = false;
    let mut returned = 0;
    for action in actions {
        let MembershipAction::Publish { change, .. } = action else { continue };
        has_changes = true;
        match change {
            Change::Refuted(_) => returned += 1,
            // A new node starts with incarnation 1, so a higher number suggests a member that has been here before.
            Change::Joined(member) if member.incarnation > 1 => returned += 1,
            _ => {}
        }
    }

    if has_raised_incarnation && !has_changes { 1 } else { returned }
}
