//! The schedule of push/pulls, which exchange full states: periodic ones, those after a join, and
//! those that repair what gossip has missed (anti-entropy) or has no room for.

use std::time::{Duration, Instant};

use memberlist_protocol::config::Config;
use memberlist_protocol::membership::table::Change;
use memberlist_protocol::membership::{Member, MemberState, Name};
use memberlist_protocol::sync::anti_entropy::{AntiEntropyBackoff, shortest_pause};
use memberlist_protocol::sync::{differences, push_pull};
use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;

use crate::actor_messages::{PushPull, ToTransport};
use crate::metrics::up;

use super::{MembershipState, NodeState};

/// The largest number of push/pulls that follow a join. After one that finds no new member there is
/// one more.
const MAX_FOLLOW_UPS: u32 = 8;

/// The number of members that have come back after which a push/pull is moved forward, if views are
/// not compared.
const RETURNED: u32 = 3;

/// The least rounds of gossip from a join to the push/pull that finds the nodes which joined at the
/// same time, and from one that finds some to the next.
const SOON: f64 = 1.0;

/// The rounds of gossip after which an update has spread, and a push/pull finds those that were
/// missed.
const SETTLED: f64 = 10.0;

/// While gossip is behind: the changes by one exchange after which the next one follows soon, and the part of the
/// usual pause that is. A node has to hear of a restart before it gives up on the former instance.
const MANY_CHANGES: u64 = 16;
const HURRY: f64 = 0.2;

/// The schedule of one node.
pub(super) struct PushPullSchedule {
    pub(super) next: Option<Instant>,
    /// The push/pulls that are still to follow a join.
    pub(super) follow_ups: u32,
    /// The member by which this node has joined, which knows all others that joined by it. The next
    /// push/pull is with that one.
    seed: Option<Name>,
    /// The start of the last join.
    joined: Instant,
    /// The time until which this node learns the members of the cluster that it has joined.
    learning: Option<Instant>,
    pub(super) anti_entropy: AntiEntropyBackoff,
    /// The time of the next exchange of differences, while gossip is behind.
    pub(super) catch_up: Option<Instant>,
    /// The members that have come back since a push/pull was last moved forward for that, and the
    /// earliest time at which it may be again.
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

    /// Whether this node is still learning the members of the cluster that it has joined. It does
    /// not gossip those, since the others know them.
    pub(super) fn is_learning(&self, now: Instant) -> bool {
        self.learning.is_some_and(|until| now < until)
    }
}

impl NodeState {
    /// Starts a push/pull, if one is due: with the seed of a join, or else with a random member.
    pub(super) fn push_pull_if_due(&self, now: Instant) {
        let MembershipState { members, schedule, own_state, .. } = &mut *self.state.borrow_mut();
        if schedule.next.is_none_or(|at| now < at) {
            return;
        }
        let (node, view) = (&self.node, members.view());
        schedule.next = Some(now + node.config.push_pull_pace(view.alive_count()));
        own_state.forget();
        let seed = schedule.seed.take().and_then(|name| view.get(&name).cloned());
        let partner = seed
            .filter(|seed| seed.state == MemberState::Alive)
            .or_else(|| push_pull::partner(&view, &mut *node.rng.borrow_mut()));
        if let Some(partner) = partner.filter(|_| !members.is_leaving()) {
            let lists = node.config.wire.has_version_2(partner.versions);
            let why = match schedule.follow_ups {
                0 => PushPull::Periodic.or_differences(&view, &partner, node.config.wire),
                _ => PushPull::FollowUp { lists },
            };
            node.command(ToTransport::PushPull { addr: partner.addr, why });
        }
    }

    /// Exchanges differences with a random member every few seconds while gossip is behind, as when thousands
    /// have restarted. Digests do not show then what is missing, since they never settle.
    pub(super) fn catch_up(&self, now: Instant) {
        let MembershipState { members, schedule, .. } = &mut *self.state.borrow_mut();
        let is_due = schedule.catch_up.take_if(|at| *at <= now).is_some();
        if schedule.catch_up.is_some() || !members.roster().is_large() {
            return;
        }
        let (config, rng) = (&self.node.config, &mut *self.node.rng.borrow_mut());
        let may_begin = self.follows_up() && !schedule.is_learning(now) && !members.is_leaving();
        schedule.catch_up = (may_begin && self.node.gossip.borrow().is_behind(config))
            .then(|| now + catch_up_pause(config, if is_due { 1.0 } else { HURRY }, rng));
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
            self.node.command(ToTransport::PushPull { addr: partner.addr, why: PushPull::Differences });
        }
    }

    /// Moves the next catching up forward if an exchange has made many changes.
    pub(super) fn note_changes(&self, changes: u64, now: Instant) {
        if let Some(at) =
            self.state.borrow_mut().schedule.catch_up.as_mut().filter(|_| changes >= MANY_CHANGES)
        {
            *at = (*at).min(now + catch_up_pause(&self.node.config, HURRY, &mut self.node.rng.borrow_mut()));
        }
    }

    /// Whether this node does push/pulls by itself, and not only to join.
    pub(super) fn follows_up(&self) -> bool {
        !self.node.config.push_pull_interval.is_zero()
    }

    /// Schedules the push/pulls that follow a join, which has taken that long.
    pub(super) fn joined(&self, from: &Name, took: Duration, now: Instant) {
        self.state.borrow_mut().schedule.joined = now.checked_sub(took).unwrap_or(now);
        self.learn_more(from, MAX_FOLLOW_UPS, now);
    }

    /// Schedules the next of `left` push/pulls that follow a join, which is with the same member.
    /// Many others may use that one at the same time, and the longer the joins have taken so far,
    /// the longer they will take: the pause is half of that time.
    fn learn_more(&self, from: &Name, left: u32, now: Instant) {
        let so_far = now.saturating_duration_since(self.state.borrow().schedule.joined);
        let rounds = so_far.as_secs_f64() / 2.0 / self.node.config.gossip_round().as_secs_f64();
        self.follow_up(left, rounds.max(SOON), now);
        let schedule = &mut self.state.borrow_mut().schedule;
        schedule.seed = Some(from.clone());
        // By then the push/pull has ended, or failed.
        schedule.learning = schedule.next.map(|at| at + self.node.config.tcp_timeout);
    }

    /// Schedules what comes after a push/pull that followed a join, in which new members were
    /// `found` or not.
    pub(super) fn followed_up(&self, from: &Name, found: bool, now: Instant) {
        let left = self.state.borrow().schedule.follow_ups.saturating_sub(1);
        if found && left > 0 {
            return self.learn_more(from, left, now);
        }
        // One more, with a random member, when gossip has settled: it may miss some.
        self.follow_up(left.min(1), SETTLED, now);
        self.state.borrow_mut().schedule.learning = None;
    }

    /// Schedules `times` more push/pulls after a join, the first after about `rounds` of gossip.
    fn follow_up(&self, times: u32, rounds: f64, now: Instant) {
        self.state.borrow_mut().schedule.follow_ups = times;
        if times > 0 {
            self.push_pull_within(rounds, now);
        }
    }

    /// Moves the next push/pull forward to `rounds` of gossip from now, or up to half of that
    /// later.
    fn push_pull_within(&self, rounds: f64, now: Instant) {
        if !self.follows_up() {
            return;
        }
        let round = self.node.config.gossip_round();
        let at = now + round.mul_f64(rounds * (1.0 + self.node.rng.borrow_mut().random::<f64>() / 2.0));
        let next = &mut self.state.borrow_mut().schedule.next;
        *next = Some(next.map_or(at, |next| next.min(at)));
    }

    /// Starts anti-entropy with a member whose digest differs from this node's, although there has
    /// been no update for a while: this node has missed some, and gossip does not repeat them.
    pub(super) fn start_anti_entropy(&self, name: &str, now: Instant) {
        let mut state = self.state.borrow_mut();
        let MembershipState { members, schedule, .. } = &mut *state;
        let Some(partner) = members.roster().get(name) else { return };
        if self.follows_up()
            && !members.is_leaving()
            && schedule.anti_entropy.begins(&self.node.config, members.roster().present(), now)
        {
            up(&self.node.counters.settlings);
            let why = PushPull::AntiEntropy.or_differences(&members.view(), partner, self.node.config.wire);
            self.node.command(ToTransport::PushPull { addr: partner.addr, why });
        }
    }

    /// Schedules a push/pull when several members have come back at once, as after a partition.
    /// Each update misses a few members in ten thousand, and where views are not compared,
    /// anti-entropy does not find those.
    pub(super) fn count_returned(&self, members: u32, now: Instant) {
        {
            let schedule = &mut self.state.borrow_mut().schedule;
            schedule.returned += members;
            if schedule.returned < RETURNED || now < schedule.next_return {
                return;
            }
            schedule.returned = 0;
            schedule.next_return = now + self.node.config.push_pull_interval;
        }
        self.push_pull_within(SETTLED, now);
    }
}

/// About that part of the shortest pause of anti-entropy.
fn catch_up_pause(config: &Config, part: f64, rng: &mut Xoshiro256PlusPlus) -> Duration {
    shortest_pause(config).mul_f64(part * (0.5 + rng.random::<f64>()))
}

/// The number of members that these changes bring back. Without changes it is one if a newer
/// incarnation was `raised`: this node has missed the suspicion or the death before it.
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
