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
//! A suspicion is well-founded if it has conclusive evidence. A member that reaches the state `dead` in this
//! diagram has *relapsed*.
//!
//! A member on probation is probed normally and its alive messages are broadcast, but it stays dead until the
//! probation ends. If many members flap at the same time, the network is assumed to be at fault, and none of
//! them is put on probation. A member that does not refute a suspicion during its probation is simply dead
//! again.
//!
//! Some flapping members are readmitted immediately, and only reported: a member of a cluster that is too
//! small for probation, one of two flapping members, and a process in a crash loop, whose restart may have
//! fixed the problem. A report lists the member as flapping in the view for some time.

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

/// Number of refutations that are stored per member, as a multiple of `flap_limit`. It exceeds 1 because the
/// effective threshold for flapping is higher on a lossy network.
const STORED_REFUTATIONS_FACTOR: usize = 4;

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

/// The recent deaths, refutations and restarts of one member.
#[derive(Clone, Debug, Default)]
struct FlapRecord {
    /// The number of the instance that the record describes.
    run: u64,
    /// The time at which the member was last declared dead.
    died: Option<Instant>,
    /// Whether that death soon followed another, or was caused by too many suspicions.
    relapsed: bool,
    /// The times of the member's recent refutations, oldest first.
    refuted: SmallVec<Instant, 4>,
    probation: Option<Probation>,
    /// Whether the member has completed a probation, and is about to be readmitted.
    has_served: bool,
    /// The latest times at which a new instance replaced one that had not left.
    restarts: SmallVec<Instant, CRASH_LOOP_RESTARTS>,
}

impl FlapRecord {
    fn new(run: u64) -> Self {
        Self { run, ..Self::default() }
    }

    /// Returns the time of the latest death, refutation or restart, or `None` if there was none.
    fn last_incident(&self) -> Option<Instant> {
        let last_refutation = self.refuted.last().copied();
        let last_restart = self.restarts.last().copied();
        self.died.max(last_refutation).max(last_restart)
    }
}

/// The quarantine (probation) state of a flapping member. The member was declared dead, and has since
/// announced that it is alive.
#[derive(Clone, Debug)]
struct Probation {
    /// The member's latest alive message, which is deferred until the probation ends.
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
    /// The time between two reminders.
    interval: Duration,
    /// The number of reminders that are left.
    reminders: u32,
}

impl Unrefuted {
    /// Spreads the reminders evenly over `timeout`.
    fn new(timeout: Duration, now: Instant) -> Self {
        let interval = timeout / (REMINDERS + 1);
        Self { due: now + interval, interval, reminders: REMINDERS }
    }

    /// Returns the time at which the member counts as dead again.
    fn deadline(self) -> Instant {
        self.due + self.interval * self.reminders
    }
}

/// The reason why a member was declared dead.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DeathCause {
    Ordinary,
    /// The member was suspected too often, or did not refute a suspicion during its probation.
    Flapping,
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
    /// The length of a probation. Zero disables probation.
    probation: Duration,
    /// The length of the window in which refutations are counted.
    window: Duration,
    /// The number of refutations within `window` from which a member may be flapping. Zero disables this rule.
    limit: usize,
    /// The history of each recently unstable member.
    records: SortedMap<Name, FlapRecord>,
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

    /// Returns how long a death or a restart counts against a member.
    fn relapse_window(&self) -> Duration {
        self.probation * RELAPSE_PERIODS
    }

    fn record(&self, id: &NodeId) -> Option<&FlapRecord> {
        self.records.get(id.name()).filter(|record| record.run == id.run())
    }

    /// Returns the record of `id`, after creating it or discarding its outdated parts.
    fn current_record(&mut self, id: &NodeId, now: Instant) -> &mut FlapRecord {
        if self.records.len() >= MAX_RECORDS && !self.records.contains_key(id.name()) {
            self.evict_stable_records();
        }
        let relapse_window = self.relapse_window();
        let name = id.shared_name().clone();
        let record = self.records.entry(name).or_insert_with(|| FlapRecord::new(id.run()));

        // A new instance inherits only the times of the restarts.
        if record.run != id.run() {
            let restarts = std::mem::take(&mut record.restarts);
            *record = FlapRecord { restarts, ..FlapRecord::new(id.run()) };
        }

        // Forget an old death, so that any death that remains in the record is recent.
        if record.died.is_some_and(|died| now.saturating_duration_since(died) > relapse_window) {
            record.died = None;
            record.relapsed = false;
        }
        record
    }

    fn evict_stable_records(&mut self) {
        let evictable = self.records.iter().filter(|(_, record)| record.probation.is_none());
        let mut candidates: Vec<_> =
            evictable.map(|(name, record)| (record.last_incident(), name.clone())).collect();
        // Records without an incident come first, followed by those with the oldest incidents.
        candidates.sort_unstable();

        let eviction_count = candidates.len().div_ceil(EVICTION_DIVISOR);
        for (_, name) in &candidates[..eviction_count] {
            self.records.remove(name);
        }
    }

    /// Records that a member was declared dead.
    pub(super) fn note_death(&mut self, id: &NodeId, cause: DeathCause, now: Instant) {
        if self.probation.is_zero() {
            return;
        }

        let record = self.current_record(id, now);
        // `current_record` has already discarded a death that is not recent.
        let has_died_recently = record.died.is_some();
        if has_died_recently || cause == DeathCause::Flapping {
            record.relapsed = true;
        }
        record.died = Some(now);
        record.refuted.clear();
    }

    /// Records that a member refuted a suspicion that was backed by conclusive evidence.
    pub(super) fn note_refutation(&mut self, id: &NodeId, now: Instant) {
        if self.limit == 0 {
            return;
        }
        let window = self.window;
        let max_refutations = STORED_REFUTATIONS_FACTOR * self.limit;

        let refutations = &mut self.current_record(id, now).refuted;
        refutations.retain(|time| now.saturating_duration_since(*time) < window);
        if refutations.len() == max_refutations {
            refutations.remove(0);
        }
        refutations.push(now);
    }

    pub(super) fn note_own_refutation(&mut self, now: Instant) {
        self.own_refutations.push_back(now);
        if self.own_refutations.len() > self.limit {
            self.own_refutations.pop_front();
        }
    }

    /// Returns `true` if peers may consider the local node to be flapping. The window is twice as long as
    /// theirs, because the refutations and the verdict take time to arrive.
    pub(super) fn may_be_flapping(&self, now: Instant) -> bool {
        let Some(oldest) = self.own_refutations.front() else { return false };
        self.own_refutations.len() == self.limit && now.saturating_duration_since(*oldest) < 2 * self.window
    }

    /// Returns `true` if the member is flapping. A flapping member should be declared dead as soon as it is
    /// suspected again. `cluster_size` is the number of alive and suspect members.
    ///
    /// A member is flapping if its number of recent refutations meets two conditions:
    ///
    /// - The number has reached the configured limit.
    /// - The number is far above the average of the other members.
    pub(super) fn is_flapping(&self, id: &NodeId, cluster_size: usize, now: Instant) -> bool {
        let Some(record) = self.record(id) else { return false };
        let member_refutations = self.recent_refutations(record, now);
        if self.limit == 0 || member_refutations < self.limit {
            return false;
        }

        // The average is `other_refutations / cluster_size`. Multiply both sides to avoid the division.
        let all_refutations: usize =
            self.records.values().map(|record| self.recent_refutations(record, now)).sum();
        let other_refutations = all_refutations - member_refutations;
        member_refutations * cluster_size.max(1) > OUTLIER_FACTOR * other_refutations
    }

    fn recent_refutations(&self, record: &FlapRecord, now: Instant) -> usize {
        record.refuted.iter().filter(|time| now.saturating_duration_since(**time) < self.window).count()
    }

    /// Returns `true` if flap damping should put a returning dead member on probation instead of readmitting
    /// it immediately. `cluster_size` is the number of alive and suspect members.
    pub(super) fn is_relapse(&self, id: &NodeId, cluster_size: usize, now: Instant) -> bool {
        let max_relapsed = (cluster_size / RELAPSE_DIVISOR).max(1);
        self.is_isolated_relapse(id, max_relapsed, now)
    }

    /// Returns `true` if the member is on probation, or is one of at most `max_relapsed` members that have
    /// relapsed.
    fn is_isolated_relapse(&self, id: &NodeId, max_relapsed: usize, now: Instant) -> bool {
        let Some(record) = self.record(id) else { return false };
        if record.probation.is_some() {
            return true;
        }
        if !self.has_relapsed_recently(record, now) {
            return false;
        }

        let relapsed = self.records.values().filter(|record| self.has_relapsed_recently(record, now));
        relapsed.count() <= max_relapsed
    }

    fn has_relapsed_recently(&self, record: &FlapRecord, now: Instant) -> bool {
        let Some(died) = record.died else { return false };
        record.relapsed && now.saturating_duration_since(died) <= self.relapse_window()
    }

    fn probation_of(&self, id: &NodeId) -> Option<&Probation> {
        self.record(id)?.probation.as_ref()
    }

    /// Returns the most recent alive message of a member on probation.
    pub(super) fn deferred_alive(&self, id: &NodeId) -> Option<&Alive> {
        let probation = self.probation_of(id)?;
        Some(&probation.alive)
    }

    /// Returns `true` if a new suspicion of a member on probation should be broadcast.
    pub(super) fn should_broadcast_suspicion(&self, id: &NodeId, now: Instant) -> bool {
        let Some(probation) = self.probation_of(id) else { return false };
        now.saturating_duration_since(probation.since) >= self.probation / GOSSIP_DIVISOR
    }

    /// Applies a change to a member's probation state. Returns the member's name if the member has just been
    /// put on probation.
    pub(super) fn apply(&mut self, change: ProbationChange, now: Instant) -> Option<Name> {
        match change {
            ProbationChange::Alive(alive) => self.defer_alive(alive, now),
            ProbationChange::Accused(name, timeout) => {
                self.restart_probation(name, timeout, now);
                None
            }
        }
    }

    /// Holds back `alive` until the member's probation ends. Returns the member's name if this starts the
    /// probation.
    fn defer_alive(&mut self, alive: Box<Alive>, now: Instant) -> Option<Name> {
        let name = alive.id.shared_name().clone();
        let record = self.current_record(&alive.id, now);

        // A further alive message means that other nodes suspected the member or declared it dead. The message
        // refutes that, and the probation period continues.
        let since = record.probation.as_ref().map_or(now, |probation| probation.since);
        record.probation = Some(Probation { alive, since, unrefuted: None });

        let end = since + self.probation;
        let previous_end = Arc::make_mut(&mut self.probations).insert(name.clone(), end);
        previous_end.is_none().then_some(name)
    }

    /// Restarts the probation period of a member that was suspected, and must refute within `timeout`.
    fn restart_probation(&mut self, name: Name, timeout: Duration, now: Instant) {
        let Some(record) = self.records.get_mut(&name) else { return };
        let Some(probation) = &mut record.probation else { return };
        probation.since = now;

        // Of two unrefuted suspicions, keep the one that ends sooner.
        let suspicion = Unrefuted::new(timeout.min(self.probation), now);
        if probation.unrefuted.is_none_or(|earlier| suspicion.deadline() < earlier.deadline()) {
            probation.unrefuted = Some(suspicion);
        }

        Arc::make_mut(&mut self.probations).insert(name, now + self.probation);
    }

    /// Cancels a member's flap damping probation if a change to its record has made the probation obsolete.
    ///
    /// The probation continues only if both conditions hold:
    ///
    /// - The member is still dead.
    /// - The member's deferred alive message has a higher incarnation than its record.
    pub(super) fn cancel_obsolete_probation(&mut self, member: &Member) {
        if !self.probations.contains_key(member.name()) {
            return;
        }

        let awaits_readmission = member.state == MemberState::Dead
            && self.deferred_alive(&member.id).is_some_and(|alive| alive.incarnation > member.incarnation);
        if !awaits_readmission {
            self.end_probation(member.name());
        }
    }

    /// Starts or ends the report that a member is flapping, after its record has changed from `old` to `new`.
    /// `cluster_size` is the number of alive and suspect members.
    pub(super) fn update_report(&mut self, old: &Member, new: &Member, cluster_size: usize, now: Instant) {
        let name = new.id.shared_name();
        if new.state.is_gone() {
            if self.reported.contains_key(name) {
                Arc::make_mut(&mut self.reported).remove(name);
            }
            return;
        }
        let is_damping_disabled = self.probation.is_zero();
        let had_left_deliberately = old.state == MemberState::Left;
        if is_damping_disabled || had_left_deliberately {
            return;
        }

        let has_restarted = old.id != new.id;
        if has_restarted {
            let is_crash_loop = self.note_restart(&new.id, now);
            if is_crash_loop {
                self.start_report(name, now + CRASH_LOOP_REPORT);
            }
        } else if old.state == MemberState::Dead {
            let is_flapping = self.note_return(&new.id, cluster_size, now);
            if is_flapping {
                self.start_report(name, now + self.probation);
            }
        }
    }

    /// Records that `id` has replaced an instance that had not left. Returns `true` if the member is in a
    /// crash loop.
    fn note_restart(&mut self, id: &NodeId, now: Instant) -> bool {
        let window = self.relapse_window();
        let restarts = &mut self.current_record(id, now).restarts;
        restarts.retain(|time| now.saturating_duration_since(*time) <= window);
        if restarts.len() == CRASH_LOOP_RESTARTS {
            restarts.remove(0);
        }
        restarts.push(now);
        restarts.len() == CRASH_LOOP_RESTARTS
    }

    /// Records that the dead member `id` was readmitted. Returns `true` if the member has relapsed, but has
    /// not been on probation.
    fn note_return(&mut self, id: &NodeId, cluster_size: usize, now: Instant) -> bool {
        // A member that returns from a completed probation is not reported. This exempts only one return.
        if let Some(record) = self.records.get_mut(id.name())
            && record.has_served
        {
            record.has_served = false;
            return false;
        }

        // If too many members have relapsed, the network is at fault, and none is reported. This limit is
        // more generous than that of `is_relapse`: in a small cluster, two relapsed members are too many for
        // probation, but they are still reported if they are a minority.
        let are_two_a_minority = cluster_size > 4;
        let always_reported = if are_two_a_minority { 2 } else { 1 };
        let max_relapsed = (cluster_size / RELAPSE_DIVISOR).max(always_reported);
        self.is_isolated_relapse(id, max_relapsed, now)
    }

    fn start_report(&mut self, name: &Name, end: Instant) {
        if self.reported.len() < MAX_RECORDS || self.reported.contains_key(name) {
            Arc::make_mut(&mut self.reported).insert(name.clone(), end);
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
    pub(super) fn end_probation(&mut self, name: &str) -> Option<Alive> {
        Arc::make_mut(&mut self.probations).remove(name);
        let record = self.records.get_mut(name)?;
        let probation = record.probation.take()?;
        Some(*probation.alive)
    }

    /// Returns the suspicion that the member `name` has not refuted, if the member is on probation.
    fn unrefuted(&self, name: &str) -> Option<Unrefuted> {
        let probation = self.records.get(name)?.probation.as_ref()?;
        probation.unrefuted
    }

    /// Returns the time of the next reminder or verdict, or at which a probation or a report ends.
    pub(super) fn due(&self) -> Option<Instant> {
        // A probation cannot end while a suspicion is unrefuted.
        let probation_timers = self.probations.iter().map(|(name, end)| match self.unrefuted(name) {
            Some(suspicion) => suspicion.due,
            None => *end,
        });
        let report_ends = self.reported.values().copied();
        probation_timers.chain(report_ends).min()
    }

    /// Advances one member on probation whose refutation is overdue, and returns the step that was taken.
    /// This uses up a reminder, or else ends the probation and records another death.
    pub(super) fn next_overdue(&mut self, now: Instant) -> Option<Overdue> {
        let is_overdue = |name: &Name| self.unrefuted(name).is_some_and(|suspicion| suspicion.due <= now);
        let name = self.probations.keys().find(|name| is_overdue(name))?.clone();
        let probation = self.records.get_mut(&name)?.probation.as_mut()?;
        let suspicion = probation.unrefuted.as_mut()?;

        if suspicion.reminders > 0 {
            // The interval counts from now, so that a stall of this node leaves time for the refutation.
            suspicion.due = now + suspicion.interval;
            suspicion.reminders -= 1;
            return Some(Overdue::Remind(Alive::clone(&probation.alive)));
        }

        let alive = self.end_probation(&name)?;
        self.note_death(&alive.id, DeathCause::Flapping, now);
        Some(Overdue::Dead(alive))
    }

    /// Ends one probation whose time is up, and returns the alive message that was held back during that
    /// probation.
    pub(super) fn pop_completed_probation(&mut self, now: Instant) -> Option<Alive> {
        let (name, _) =
            self.probations.iter().find(|(name, end)| **end <= now && self.unrefuted(name).is_none())?;
        let name = name.clone();

        if let Some(record) = self.records.get_mut(&name) {
            record.has_served = true;
        }
        self.end_probation(&name)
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
                flaps.note_own_refutation(now);
            }
            assert!(flaps.may_be_flapping(now + period - Duration::from_millis(1)));
        }

        let mut disabled = FlapDamping::default();
        disabled.note_own_refutation(start);
        assert!(!disabled.may_be_flapping(start) && disabled.own_refutations.is_empty());
    }

    #[test]
    fn flap_records_of_stable_members_are_evicted_first() {
        let config = Config::lan();
        let (mut flaps, start) = (FlapDamping::new(&config), Instant::now());
        let id = |i: usize| NodeId::new(format!("n{i}"), 1);
        let at = |i: usize| start + Duration::from_millis(i as u64);
        let alive = Alive::of(&Member::new(id(0), "10.0.0.1:1".parse().unwrap(), 2, start));
        flaps.note_death(&id(0), DeathCause::Ordinary, start);
        flaps.apply(ProbationChange::Alive(Box::new(alive)), start);
        for i in 1..1000 {
            // The bound also holds if many members die at the same time.
            flaps.note_death(&id(i), DeathCause::Ordinary, at(i / 300 * 300));
            assert!(
                flaps.records.len() <= MAX_RECORDS
                    && flaps.records.len() > i.min(MAX_RECORDS - MAX_RECORDS / EVICTION_DIVISOR)
            );
        }
        assert!(flaps.record(&id(0)).is_some() && flaps.record(&id(1)).is_none());
        assert!((900..1000).all(|i| flaps.record(&id(i)).is_some()), "the most recent records are kept");
    }

    #[test]
    fn each_report_ends_at_its_own_time() {
        let mut flaps = FlapDamping::new(&Config::lan());
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        for (name, end) in [("a", 1), ("b", 2), ("c", 3)] {
            flaps.start_report(&name.into(), at(end));
        }

        assert!(!flaps.expire_reports(at(0)));
        assert!(flaps.expire_reports(at(1)));
        assert_eq!(["a", "b", "c"].map(|name| flaps.reported().contains_key(name)), [false, true, true]);
    }

    #[test]
    fn at_the_limit_of_reports_only_a_running_report_is_extended() {
        let mut flaps = FlapDamping::new(&Config::lan());
        let start = Instant::now();
        for number in 0..=MAX_RECORDS {
            flaps.start_report(&format!("n{number}").into(), start);
        }
        assert_eq!(flaps.reported().len(), MAX_RECORDS);

        flaps.start_report(&"n0".into(), start + CRASH_LOOP_REPORT);
        flaps.expire_reports(start);
        assert_eq!(flaps.reported().len(), 1);
    }
}
