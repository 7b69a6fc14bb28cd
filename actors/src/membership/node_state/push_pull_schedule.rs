//! Schedules push/pulls, in which two nodes exchange their full membership states.
//!
//! Push/pulls run periodically and after a join. They also run when gossip has missed an update
//! (anti-entropy), or when gossip cannot keep up with the rate of updates.

use std::time::{Duration, Instant};

use memberlist_protocol::config::Config;
use memberlist_protocol::membership::table::Change;
use memberlist_protocol::membership::{Member, MemberState, Name};
use memberlist_protocol::sync::anti_entropy::{AntiEntropyBackoff, shortest_pause};
use memberlist_protocol::sync::{differences, push_pull};
use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;

use crate::context::actor_messages::{PushPull, ToTransport};
use crate::metrics::up;

use super::{MembershipState, NodeState};

/// Maximum number of follow-up push/pulls after a join. Follow-ups discover other nodes that joined at the
/// same time. If a follow-up finds no new members, the node performs at most one more.
const MAX_FOLLOW_UPS: u32 = 8;

/// An early push/pull is triggered once this many suspected or dead members have become alive again. This
/// trigger is used only if the `compare_views` setting is off.
const RETURN_THRESHOLD: u32 = 3;

/// Minimum delay before a follow-up push/pull, in gossip rounds. A node performs follow-up push/pulls after
/// joining to discover other nodes that joined at the same time.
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
    pub(super) next: Option<Instant>,
    /// Number of follow-up push/pulls that remain after a join.
    pub(super) follow_ups: u32,
    /// The seed, that is, the member through which this node joined. The next push/pull is with the seed,
    /// because the seed knows all other nodes that joined through it.
    seed: Option<Name>,
    /// The time at which this node's most recent join started.
    joined: Instant,
    /// The end of the period after a join in which this node is still learning the cluster's members.
    learning: Option<Instant>,
    pub(super) anti_entropy: AntiEntropyBackoff,
    /// The time of the next catch-up push/pull, which exchanges only the differences between two membership
    /// tables. Set only while gossip has a backlog.
    pub(super) catch_up: Option<Instant>,
    /// Number of suspected or dead members that have become alive again. When enough members have recovered,
    /// an early push/pull is triggered and the count restarts. No further early push/pull is triggered before
    /// `next_return`.
    returned: u32,
    next_return: Instant,
}

impl PushPullSchedule {
    pub(super) fn new(config: &Config, now: Instant, rng: &mut Xoshiro256PlusPlus) -> Self {
        let interval = config.push_pull_interval;
        Self {
            next: (!interval.is_zero()).then(|| now + interval.mul_f64(rng.random::<f64>())),
            follow_ups: 0,
            seed: None,
            joined: now,
            learning: None,
            anti_entropy: AntiEntropyBackoff::new(config, now),
            catch_up: None,
            returned: 0,
            next_return: now,
        }
    }

    /// Returns whether this node is still learning the cluster's members after a join. During this period,
    /// the node does not gossip the members that it learns, because its peers already know them.
    pub(super) fn is_learning(&self, now: Instant) -> bool {
        self.learning.is_some_and(|until| now < until)
    }
}

impl NodeState {
    /// Starts a push/pull if one is due. Shortly after a join, the push/pull is with the seed through which
    /// this node joined. Otherwise, it is with a random member.
    pub(super) fn push_pull_if_due(&self, now: Instant) {
        let MembershipState { members, schedule, own_state, .. } = &mut *self.state.borrow_mut();
        if schedule.next.is_none_or(|at| now < at) {
            return;
        }
        let (node, view) = (&self.node, members.view());
        schedule.next = Some(now + node.core.config.push_pull_pace(view.alive_count()));
        own_state.forget();
        let seed = schedule.seed.take().and_then(|name| view.get(&name).cloned());
        let partner = seed
            .filter(|seed| seed.state == MemberState::Alive)
            .or_else(|| push_pull::partner(&view, &mut *node.local.rng.borrow_mut()));
        if let Some(partner) = partner.filter(|_| !members.is_leaving()) {
            let lists = node.core.config.wire.has_version_2(partner.versions);
            let why = match schedule.follow_ups {
                0 => PushPull::Periodic.or_differences(&view, &partner, node.core.config.wire),
                _ => PushPull::FollowUp { lists },
            };
            node.shared.command(ToTransport::PushPull { addr: partner.addr, why });
        }
    }

    /// Runs a catch-up push/pull with a random member every few seconds while gossip has a backlog. A backlog
    /// can occur after thousands of restarts, for example. The two nodes exchange only the differences
    /// between their membership tables.
    ///
    /// Nodes usually detect missed updates by comparing membership digests. That does not work during a
    /// backlog, because the digests keep changing.
    pub(super) fn catch_up(&self, now: Instant) {
        let MembershipState { members, schedule, .. } = &mut *self.state.borrow_mut();
        let is_due = schedule.catch_up.take_if(|at| *at <= now).is_some();
        if schedule.catch_up.is_some() || !members.roster().is_large() {
            return;
        }
        let (config, rng) = (&self.node.core.config, &mut *self.node.local.rng.borrow_mut());
        let may_begin = self.is_push_pull_enabled() && !schedule.is_learning(now) && !members.is_leaving();
        schedule.catch_up = (may_begin && self.node.local.gossip.borrow().is_behind(config))
            .then(|| now + catch_up_delay(config, if is_due { 1.0 } else { FAST_CATCH_UP_FACTOR }, rng));
        if !is_due || schedule.catch_up.is_none() {
            return;
        }
        let view = members.view();
        let is_partner = |member: &Member| {
            member.state == MemberState::Alive
                && member.id != view.local().id
                && differences::are_exchanged(&view, member, config.wire)
        };
        if let Some(partner) = view.members().sample(1, rng, is_partner).pop() {
            self.node
                .shared
                .command(ToTransport::PushPull { addr: partner.addr, why: PushPull::Differences });
        }
    }

    /// Schedules the next catch-up push/pull earlier if the last push/pull produced many membership changes.
    pub(super) fn note_changes(&self, changes: u64, now: Instant) {
        if let Some(at) =
            self.state.borrow_mut().schedule.catch_up.as_mut().filter(|_| changes >= MANY_CHANGES)
        {
            *at = (*at).min(
                now + catch_up_delay(
                    &self.node.core.config,
                    FAST_CATCH_UP_FACTOR,
                    &mut self.node.local.rng.borrow_mut(),
                ),
            );
        }
    }

    /// Returns whether periodic push/pulls are enabled. If not, the node uses push/pull only to join.
    pub(super) fn is_push_pull_enabled(&self) -> bool {
        !self.node.core.config.push_pull_interval.is_zero()
    }

    /// Schedules the follow-up push/pulls after a join. `took` is the duration of the join.
    pub(super) fn joined(&self, from: &Name, took: Duration, now: Instant) {
        self.state.borrow_mut().schedule.joined = now.checked_sub(took).unwrap_or(now);
        self.follow_up_with_seed(from, MAX_FOLLOW_UPS, now);
    }

    /// Schedules a follow-up push/pull with `from`, the seed through which this node joined. `left` is the
    /// number of follow-ups that remain.
    ///
    /// The delay is half of the time that has elapsed since the join started, so a slow join leads to a
    /// longer delay. This is intended, because a slow join suggests that many other nodes are joining through
    /// the same seed.
    fn follow_up_with_seed(&self, from: &Name, left: u32, now: Instant) {
        let so_far = now.saturating_duration_since(self.state.borrow().schedule.joined);
        let rounds = so_far.as_secs_f64() / 2.0 / self.node.core.config.gossip_round().as_secs_f64();
        self.follow_up(left, rounds.max(MIN_FOLLOW_UP_ROUNDS), now);
        let schedule = &mut self.state.borrow_mut().schedule;
        schedule.seed = Some(from.clone());
        // By this time, the push/pull has completed or timed out.
        schedule.learning = schedule.next.map(|at| at + self.node.core.config.tcp_timeout);
    }

    /// Decides whether and when to run another follow-up push/pull after one has completed. `found` is true
    /// if the completed push/pull discovered new members.
    pub(super) fn followed_up(&self, from: &Name, found: bool, now: Instant) {
        let left = self.state.borrow().schedule.follow_ups.saturating_sub(1);
        if found && left > 0 {
            return self.follow_up_with_seed(from, left, now);
        }
        // Run a final push/pull with a random member once gossip has settled, because gossip may miss some
        // updates.
        self.follow_up(left.min(1), SETTLE_ROUNDS, now);
        self.state.borrow_mut().schedule.learning = None;
    }

    /// Schedules `times` more follow-up push/pulls, the first after about `rounds` gossip rounds.
    fn follow_up(&self, times: u32, rounds: f64, now: Instant) {
        self.state.borrow_mut().schedule.follow_ups = times;
        if times > 0 {
            self.push_pull_within(rounds, now);
        }
    }

    /// Ensures that the next push/pull starts within `rounds` gossip rounds from now, plus up to 50 % jitter.
    fn push_pull_within(&self, rounds: f64, now: Instant) {
        if !self.is_push_pull_enabled() {
            return;
        }
        let round = self.node.core.config.gossip_round();
        let at = now + round.mul_f64(rounds * (1.0 + self.node.local.rng.borrow_mut().random::<f64>() / 2.0));
        let next = &mut self.state.borrow_mut().schedule.next;
        *next = Some(next.map_or(at, |next| next.min(at)));
    }

    /// Starts an anti-entropy push/pull with the named member.
    ///
    /// Called when the member's membership digest differs from the local digest even though there have been
    /// no recent updates. In that case, one of the two nodes has missed an update that is no longer being
    /// gossiped.
    pub(super) fn start_anti_entropy(&self, name: &str, now: Instant) {
        let mut state = self.state.borrow_mut();
        let MembershipState { members, schedule, .. } = &mut *state;
        let Some(partner) = members.roster().get(name) else { return };
        if self.is_push_pull_enabled()
            && !members.is_leaving()
            && schedule.anti_entropy.begins(&self.node.core.config, members.roster().present(), now)
        {
            up(&self.node.core.counters.settlings);
            let why =
                PushPull::AntiEntropy.or_differences(&members.view(), partner, self.node.core.config.wire);
            self.node.shared.command(ToTransport::PushPull { addr: partner.addr, why });
        }
    }

    /// Counts suspected or dead members that have become alive again, for example after a partition heals.
    /// Once several members have recovered, schedules an early push/pull.
    ///
    /// The push/pull is needed because each gossiped update fails to reach a few members in ten thousand. If
    /// `compare_views` is off, anti-entropy does not detect these missed updates.
    pub(super) fn count_returned(&self, members: u32, now: Instant) {
        {
            let schedule = &mut self.state.borrow_mut().schedule;
            schedule.returned += members;
            if schedule.returned < RETURN_THRESHOLD || now < schedule.next_return {
                return;
            }
            schedule.returned = 0;
            schedule.next_return = now + self.node.core.config.push_pull_interval;
        }
        self.push_pull_within(SETTLE_ROUNDS, now);
    }
}

/// Returns the delay before a catch-up push/pull. The delay is the minimum anti-entropy delay multiplied by
/// `part`, with random jitter.
fn catch_up_delay(config: &Config, part: f64, rng: &mut Xoshiro256PlusPlus) -> Duration {
    shortest_pause(config).mul_f64(part * (0.5 + rng.random::<f64>()))
}

/// Returns the number of suspected or dead members that are alive again according to `changes`.
///
/// `raised` is true if a member's incarnation number increased. If the number increased but `changes` is
/// empty, this node must have missed that member's earlier suspicion or death. The result is then 1.
pub(super) fn returned_members<'a>(changes: impl Iterator<Item = &'a Change>, raised: bool) -> u32 {
    let (mut all, mut back) = (0, 0);
    for change in changes {
        all += 1;
        back += match change {
            Change::Refuted(_) => 1,
            Change::Joined(member) => u32::from(member.incarnation > 1),
            _ => 0,
        };
    }
    back + u32::from(all == 0 && raised)
}
