//! Flap damping, which puts unstable members in a quarantine called probation.
//!
//! A member flaps if it dies again soon after returning, or is suspected repeatedly despite refuting each
//! time. Typical causes are one-way packet loss, a path with 80 % loss, or a process that pauses every few
//! seconds. Each return causes traffic across the whole cluster.
//!
//! ```text
//!             dies again within ten probation periods, or has     alive message
//!  stable ─────────────────────────────────────────────► dead ─────────────────► dead, on probation ◄──┐
//!    ▲        refuted too many well-founded suspicions                              │         │         │
//!    └──────────────────────────────────────────────────────────────────────────────┘         └─────────┘
//!                 a full probation period without a well-founded suspicion                 suspected again
//! ```
//!
//! A member on probation is probed normally and its alive messages are broadcast, but it stays dead until the
//! probation ends. If many members flap at the same time, the network is assumed to be at fault, and none of
//! them is put on probation. A member that does not refute a suspicion during its probation is simply dead
//! again.
//!
//! Some flapping members are readmitted immediately, and only reported: a member of a cluster that is too
//! small for probation, one of two flapping members, and a process in a crash loop, whose restart may have
//! fixed the problem.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use smallvec::SmallVec;

use crate::config::Config;
use crate::internal::SortedMap;
use crate::membership::{Member, MemberState, Name, NodeId};
use crate::wire::message::Alive;

/// Maximum number of members whose recent deaths and refutations are tracked for flap damping.
const MAX_RECORDS: usize = 256;

/// When the flap history is full, `1 / EVICTION_DIVISOR` of its records are evicted. The members that have
/// been stable the longest are evicted first. Members on probation are never evicted.
const EVICTION_DIVISOR: usize = 8;

/// A member is considered to be flapping if it is declared dead twice within this many probation periods.
const RELAPSE_PERIODS: u32 = 10;

/// Length of the window in which refutations are counted, in probe intervals.
const REFUTATION_WINDOW: u32 = 60;

/// Rate limit for broadcasting suspicions of a member on probation. A suspicion is broadcast only if at least
/// `1 / GOSSIP_DIVISOR` of the probation period has passed since the previous suspicion.
const GOSSIP_DIVISOR: u32 = 6;

/// Threshold for flapping, as a multiple of the average number of refutations per member. A member is
/// considered to be flapping only if its own number of refutations exceeds this multiple.
const OUTLIER_FACTOR: usize = 4;

/// Flap damping is suspended if more than `1 / RELAPSE_DIVISOR` of all members are repeatedly declared dead.
/// The network is then assumed to be at fault. A single flapping member never suspends flap damping, however
/// small the cluster is.
const RELAPSE_DIVISOR: usize = 10;

/// Number of restarts without a leave that count as a crash loop, within `RELAPSE_PERIODS` probation periods.
const CRASH_LOOP_RESTARTS: usize = 3;

/// How long a process in a crash loop is reported after each restart.
const CRASH_LOOP_REPORT: Duration = Duration::from_secs(50);

/// Number of times that a member on probation is reminded of a suspicion before it counts as dead again.
const REMINDERS: u32 = 3;

#[derive(Clone, Debug, Default)]
struct FlapRecord {
    run: u64,
    died: Option<Instant>,
    relapsed: bool,
    refuted: SmallVec<[Instant; 4]>,
    probation: Option<Probation>,
    /// Whether the member has completed a probation, and is about to be readmitted.
    has_served: bool,
    /// The latest times at which a new instance replaced one that had not left.
    restarts: SmallVec<[Instant; CRASH_LOOP_RESTARTS]>,
}

/// The quarantine (probation) state of a flapping member. The member was declared dead, and has since
/// announced that it is alive.
#[derive(Clone, Debug)]
struct Probation {
    alive: Box<Alive>,
    /// The time from which the probation period is measured. This is the start of the probation, or the time
    /// at which the member was last suspected.
    since: Instant,
    unrefuted: Option<Unrefuted>,
}

/// A suspicion that a member on probation has not refuted yet.
#[derive(Clone, Copy, Debug)]
struct Unrefuted {
    /// The time of the next reminder, or of the verdict if no reminders are left.
    due: Instant,
    interval: Duration,
    reminders: u32,
}

/// The next step for a member on probation that has not refuted a suspicion of the given alive message.
pub(super) enum Overdue {
    Remind(Alive),
    Dead(Alive),
}

#[derive(Debug)]
pub(super) enum ProbationChange {
    /// The member sent an alive message.
    Alive(Box<Alive>),
    /// The member was suspected, which restarts its probation period. The member must refute the suspicion
    /// within the given time.
    Accused(Name, Duration),
}

/// Tracks flapping members.
#[derive(Debug, Default)]
pub(super) struct FlapDamping {
    probation: Duration,
    window: Duration,
    limit: usize,
    known: SortedMap<Name, FlapRecord>,
    /// The times of the local node's last `limit` refutations.
    own_refutations: VecDeque<Instant>,
    /// The time at which each member's probation ends, by member name.
    probations: Arc<BTreeMap<Name, Instant>>,
    /// The flapping members that were readmitted without probation, each with the end of its report.
    reported: Arc<BTreeMap<Name, Instant>>,
}

impl FlapDamping {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            probation: config.flap_probation,
            window: config.suspicion_base() * REFUTATION_WINDOW,
            limit: config.flap_limit as usize,
            ..Self::default()
        }
    }

    pub(super) fn probations(&self) -> &Arc<BTreeMap<Name, Instant>> {
        &self.probations
    }

    pub(super) fn reported(&self) -> &Arc<BTreeMap<Name, Instant>> {
        &self.reported
    }

    fn of(&self, id: &NodeId) -> Option<&FlapRecord> {
        self.known.get(id.name()).filter(|flap| flap.run == id.run())
    }

    fn entry(&mut self, id: &NodeId, now: Instant) -> &mut FlapRecord {
        if self.known.len() >= MAX_RECORDS && !self.known.contains_key(id.name()) {
            self.make_room();
        }
        let new = || FlapRecord { run: id.run(), ..FlapRecord::default() };
        let flap = self.known.entry(id.shared_name().clone()).or_insert_with(new);
        if flap.run != id.run() {
            *flap = FlapRecord { restarts: std::mem::take(&mut flap.restarts), ..new() };
        }
        if flap.died.is_some_and(|at| now.saturating_duration_since(at) > self.probation * RELAPSE_PERIODS) {
            (flap.died, flap.relapsed) = (None, false);
        }
        flap
    }

    fn make_room(&mut self) {
        let last = |flap: &FlapRecord| flap.died.max(flap.refuted.last().max(flap.restarts.last()).copied());
        let free = self.known.iter().filter(|(_, flap)| flap.probation.is_none());
        let mut free: Vec<_> = free.map(|(name, flap)| (last(flap), name.clone())).collect();
        free.sort_unstable();
        for (_, name) in &free[..free.len().div_ceil(EVICTION_DIVISOR)] {
            self.known.remove(name);
        }
    }

    /// Records that a member was declared dead. `flapping` is `true` if the reason was that it had been
    /// suspected too often.
    pub(super) fn died(&mut self, id: &NodeId, flapping: bool, now: Instant) {
        if self.probation.is_zero() {
            return;
        }
        let flap = self.entry(id, now);
        flap.relapsed |= flapping || flap.died.is_some();
        flap.died = Some(now);
        flap.refuted.clear();
    }

    /// Records that a member refuted a suspicion that was backed by conclusive evidence.
    pub(super) fn refuted(&mut self, id: &NodeId, now: Instant) {
        let (window, limit) = (self.window, self.limit);
        if limit == 0 {
            return;
        }
        let flap = self.entry(id, now);
        flap.refuted.retain(|at| now.saturating_duration_since(*at) < window);
        // Keep more than `limit` entries, because the effective threshold is higher on a lossy network.
        if flap.refuted.len() == 4 * limit {
            flap.refuted.remove(0);
        }
        flap.refuted.push(now);
    }

    pub(super) fn refuted_locally(&mut self, now: Instant) {
        self.own_refutations.push_back(now);
        if self.own_refutations.len() > self.limit {
            self.own_refutations.pop_front();
        }
    }

    /// Returns `true` if peers may consider the local node to be flapping. The window is twice as long as
    /// theirs, because the refutations and the verdict take time to arrive.
    pub(super) fn may_be_flapping(&self, now: Instant) -> bool {
        let is_recent = |at: &Instant| now.saturating_duration_since(*at) < 2 * self.window;
        self.own_refutations.len() == self.limit && self.own_refutations.front().is_some_and(is_recent)
    }

    /// Returns `true` if the member is flapping. A flapping member should be declared dead as soon as it is
    /// suspected again. `present` is the number of alive and suspect members.
    ///
    /// A member is flapping if its number of recent refutations meets two conditions:
    ///
    /// - The number has reached the configured limit.
    /// - The number is far above the average of the other members.
    pub(super) fn is_flapping(&self, id: &NodeId, present: usize, now: Instant) -> bool {
        let recent = |flap: &FlapRecord| {
            flap.refuted.iter().filter(|at| now.saturating_duration_since(**at) < self.window).count()
        };
        let Some(own) = self.of(id).map(recent).filter(|own| self.limit > 0 && *own >= self.limit) else {
            return false;
        };
        let others = self.known.values().map(recent).sum::<usize>() - own;
        own * present.max(1) > OUTLIER_FACTOR * others
    }

    /// Returns `true` if flap damping should put a returning dead member on probation instead of readmitting
    /// it immediately. `present` is the number of alive and suspect members.
    pub(super) fn is_relapse(&self, id: &NodeId, present: usize, now: Instant) -> bool {
        self.is_relapse_among((present / RELAPSE_DIVISOR).max(1), id, now)
    }

    /// Returns `true` if the member has relapsed, and at most `limit` members have.
    fn is_relapse_among(&self, limit: usize, id: &NodeId, now: Instant) -> bool {
        let fresh = |flap: &FlapRecord| {
            let died = flap.died.filter(|_| flap.relapsed);
            died.is_some_and(|at| now.saturating_duration_since(at) <= self.probation * RELAPSE_PERIODS)
        };
        let Some(flap) = self.of(id) else { return false };
        flap.probation.is_some()
            || (fresh(flap) && self.known.values().filter(|flap| fresh(flap)).count() <= limit)
    }

    /// Returns the most recent alive message of a member on probation.
    pub(super) fn last_alive(&self, id: &NodeId) -> Option<&Alive> {
        Some(&self.of(id)?.probation.as_ref()?.alive)
    }

    /// Returns `true` if a new suspicion of a member on probation should be broadcast.
    pub(super) fn is_gossiped(&self, id: &NodeId, now: Instant) -> bool {
        let since = self.of(id).and_then(|flap| Some(flap.probation.as_ref()?.since));
        since.is_some_and(|since| now.saturating_duration_since(since) >= self.probation / GOSSIP_DIVISOR)
    }

    /// Applies a change to a member's probation state. Returns the member's name if the member has just been
    /// put on probation.
    pub(super) fn step(&mut self, step: ProbationChange, now: Instant) -> Option<Name> {
        match step {
            ProbationChange::Alive(alive) => {
                let (id, name) = (alive.id.clone(), alive.id.shared_name().clone());
                let flap = self.entry(&id, now);
                // A further alive message means that other nodes suspected the member or declared it dead.
                let since = flap.probation.as_ref().map_or(now, |probation| probation.since);
                flap.probation = Some(Probation { alive, since, unrefuted: None });
                let before = Arc::make_mut(&mut self.probations).insert(name.clone(), since + self.probation);
                before.is_none().then_some(name)
            }
            ProbationChange::Accused(name, timeout) => {
                let flap = self.known.get_mut(&name);
                if let Some(probation) = flap.and_then(|flap| flap.probation.as_mut()) {
                    probation.since = now;
                    let interval = timeout.min(self.probation) / (REMINDERS + 1);
                    let is_sooner = |old: Unrefuted| {
                        now + interval * (REMINDERS + 1) < old.due + old.interval * old.reminders
                    };
                    if probation.unrefuted.is_none_or(is_sooner) {
                        let due = now + interval;
                        probation.unrefuted = Some(Unrefuted { due, interval, reminders: REMINDERS });
                    }
                    Arc::make_mut(&mut self.probations).insert(name, now + self.probation);
                }
                None
            }
        }
    }

    /// Cancels a member's flap damping probation if a change to its record has made the probation obsolete.
    ///
    /// The probation continues only if both conditions hold:
    ///
    /// - The member is still dead.
    /// - The member's deferred alive message has a higher incarnation than its record.
    pub(super) fn settle(&mut self, member: &Member) {
        if self.probations.contains_key(member.name()) {
            let waits = self.last_alive(&member.id).is_some_and(|alive| {
                member.state == MemberState::Dead && alive.incarnation > member.incarnation
            });
            if !waits {
                self.forget(member.name());
            }
        }
    }

    /// Starts or ends the report that a member is flapping, after its record has changed from `old` to `new`.
    /// `present` is the number of alive and suspect members.
    pub(super) fn report(&mut self, old: &Member, new: &Member, present: usize, now: Instant) {
        let name = new.id.shared_name();
        if new.state.is_gone() {
            if self.reported.contains_key(name) {
                Arc::make_mut(&mut self.reported).remove(name);
            }
            return;
        }
        if self.probation.is_zero() || old.state == MemberState::Left {
            return;
        }
        let is_flapping = if old.id != new.id {
            let window = self.probation * RELAPSE_PERIODS;
            let restarts = &mut self.entry(&new.id, now).restarts;
            restarts.retain(|at| now.saturating_duration_since(*at) <= window);
            if restarts.len() == CRASH_LOOP_RESTARTS {
                restarts.remove(0);
            }
            restarts.push(now);
            restarts.len() == CRASH_LOOP_RESTARTS
        } else if old.state == MemberState::Dead {
            let has_served =
                self.known.get_mut(name).is_some_and(|flap| std::mem::take(&mut flap.has_served));
            // Two faulty hosts suspend flap damping in a small cluster, but are still reported if they are a minority.
            let limit = (present / RELAPSE_DIVISOR).max(if present > 4 { 2 } else { 1 });
            !has_served && self.is_relapse_among(limit, &new.id, now)
        } else {
            false
        };
        if is_flapping && (self.reported.len() < MAX_RECORDS || self.reported.contains_key(name)) {
            let period = if old.id == new.id { self.probation } else { CRASH_LOOP_REPORT };
            Arc::make_mut(&mut self.reported).insert(name.clone(), now + period);
        }
    }

    /// Ends the reports whose time is up. Returns `true` if there were any.
    pub(super) fn expire_reports(&mut self, now: Instant) -> bool {
        let has_expired = self.reported.values().any(|end| *end <= now);
        if has_expired {
            Arc::make_mut(&mut self.reported).retain(|_, end| *end > now);
        }
        has_expired
    }

    /// Ends the probation of the member `name`, and returns the alive message that was held back during the
    /// probation.
    pub(super) fn forget(&mut self, name: &str) -> Option<Alive> {
        Arc::make_mut(&mut self.probations).remove(name);
        Some(*self.known.get_mut(name)?.probation.take()?.alive)
    }

    fn unrefuted(&self, name: &str) -> Option<Unrefuted> {
        self.known.get(name)?.probation.as_ref()?.unrefuted
    }

    /// Returns the time of the next reminder or verdict, or at which a probation or a report ends.
    pub(super) fn due(&self) -> Option<Instant> {
        let probations =
            self.probations.iter().map(|(name, end)| self.unrefuted(name).map_or(*end, |open| open.due));
        probations.chain(self.reported.values().copied()).min()
    }

    /// Returns the next step for one member on probation whose refutation is overdue.
    pub(super) fn overdue(&mut self, now: Instant) -> Option<Overdue> {
        let is_overdue = |name: &&Name| self.unrefuted(name).is_some_and(|open| open.due <= now);
        let name = self.probations.keys().find(is_overdue)?.clone();
        let probation = self.known.get_mut(&name)?.probation.as_mut()?;
        let open = probation.unrefuted.as_mut()?;
        if open.reminders > 0 {
            // The interval counts from now, so that a stall of this node leaves time for the refutation.
            (open.due, open.reminders) = (now + open.interval, open.reminders - 1);
            return Some(Overdue::Remind(Alive::clone(&probation.alive)));
        }
        let alive = self.forget(&name)?;
        self.died(&alive.id, true, now);
        Some(Overdue::Dead(alive))
    }

    /// Ends one probation whose time is up, and returns the alive message that was held back during that
    /// probation.
    pub(super) fn next(&mut self, now: Instant) -> Option<Alive> {
        let is_over = |(name, end): &(&Name, &Instant)| **end <= now && self.unrefuted(name).is_none();
        let name = self.probations.iter().find(is_over)?.0.clone();
        if let Some(flap) = self.known.get_mut(&name) {
            flap.has_served = true;
        }
        self.forget(&name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_node_may_be_flapping_only_after_enough_recent_refutations() {
        let mut flaps = FlapDamping::new(&Config::lan());
        let start = Instant::now();
        let period = 2 * flaps.window;
        for now in [start, start + period] {
            for _ in 0..flaps.limit {
                assert!(!flaps.may_be_flapping(now));
                flaps.refuted_locally(now);
            }
            assert!(flaps.may_be_flapping(now + period - Duration::from_millis(1)));
        }

        let mut disabled = FlapDamping::default();
        disabled.refuted_locally(start);
        assert!(!disabled.may_be_flapping(start) && disabled.own_refutations.is_empty());
    }

    #[test]
    fn flap_records_of_stable_members_are_evicted_first() {
        let config = Config::lan();
        let (mut flaps, start) = (FlapDamping::new(&config), Instant::now());
        let id = |i: usize| NodeId::new(format!("n{i}"), 1);
        let at = |i: usize| start + Duration::from_millis(i as u64);
        let alive = Alive::of(&Member::new(id(0), "10.0.0.1:1".parse().unwrap(), 2, start));
        flaps.died(&id(0), false, start);
        flaps.step(ProbationChange::Alive(Box::new(alive)), start);
        for i in 1..1000 {
            // The bound also holds if many members die at the same time.
            flaps.died(&id(i), false, at(i / 300 * 300));
            assert!(
                flaps.known.len() <= MAX_RECORDS
                    && flaps.known.len() > i.min(MAX_RECORDS - MAX_RECORDS / EVICTION_DIVISOR)
            );
        }
        assert!(flaps.of(&id(0)).is_some() && flaps.of(&id(1)).is_none());
        assert!((900..1000).all(|i| flaps.of(&id(i)).is_some()), "the most recent records are kept");
    }
}
