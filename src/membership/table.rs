//! The membership table and the rules for applying messages to it.
//!
//! Each rule first returns a [`Decision`] without modifying the table. [`Members::carry_out`] then applies
//! the decision in steps that cannot fail. A panic while deciding therefore leaves the table unchanged.
//!
//! ```text
//!             alive, higher incarnation (refutes)
//!          ┌────────────────────────────────────┐
//!          ▼      suspect                       │  timeout, or dead
//!        Alive ───────────────────────────► Suspect ─────────────────► Dead ──┐
//!          │ │                                  │                      ▲ │    │ retention
//!          │ └──────────────── dead ────────────┼──────────────────────┘ │    ▼
//!          │                                    │              left  ┌───┘ reaped
//!          │              left                  │                    ▼    (tombstone)
//!          └────────────────────────────────────┴────────────────► Left ──────▲
//! ```
//!
//! A member becomes `Left` through its own leave message or an operator's command. A dead or left member
//! becomes `Alive` again with a higher incarnation or as a new instance.
//!
//! An incarnation is a counter that a member increments to refute a suspicion. An instance, or run, is one
//! start of a node. A tombstone remembers the last incarnation of a member that was reaped (removed). Flap
//! damping puts a member that fails repeatedly on probation, during which it stays listed as dead.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::Rng;
use smallvec::SmallVec;

use crate::config::Config;
use crate::membership::tombstones::Tombstones;
use crate::membership::{Evidence, Member, MemberMap, MemberState, Name, NodeId, View, canonical};
use crate::util::rate_limit::KeyedRateLimit;
use crate::util::timer_queue::TimerQueue;
use crate::wire::message::Message;

mod alive;
mod carry_out;
mod change;
mod dead;
mod flap_damping;
mod full_state;
mod local_node;
mod name_conflicts;
mod oldest;
mod replaced;
mod restored;
mod suspect;
mod suspicions;
mod unconfirmed;

pub use carry_out::{Effects, MembershipAction};
use change::RuleResult;
pub use change::{Change, Decision, ForceLeaveError, UpdateDropReason};
use flap_damping::{FlapDamping, Overdue};
use name_conflicts::NameConflicts;
use oldest::OldestMember;
use suspicions::{Reminder, Suspicions};
use unconfirmed::UnconfirmedDeaths;

/// Minimum interval between two reports of the same name conflict.
///
/// This is also the minimum interval between two corrections to a node with outdated membership state. For
/// corrections, half a probe interval is used instead if that is shorter.
const RESPONSE_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between scans for expired tombstones.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// The membership table of one node.
#[derive(Debug)]
pub struct Members {
    config: Arc<Config>,
    local: Arc<Member>,
    /// This node's start time, as an `Instant` and in seconds since the Unix epoch.
    start: (Instant, u32),
    members: MemberMap,
    oldest: OldestMember,
    suspicions: Suspicions,
    /// Timers that remove dead and left members from the table once their retention time has passed.
    reaping: TimerQueue<Name>,
    tombstones: Tombstones,
    /// The dead members that this node knows only from before its restart.
    restored: Arc<BTreeSet<Name>>,
    /// The time of the next scan for dead members whose address a live member has taken.
    replacement_scan: Option<Instant>,
    /// The alive members that a peer's push/pull state lists as suspect or dead.
    unconfirmed_deaths: UnconfirmedDeaths,
    flaps: FlapDamping,
    /// Limits the events about name conflicts.
    conflict_reports: KeyedRateLimit<Name>,
    /// Limits the events about push/pulls that were refused because of a name conflict. It is separate
    /// because an alive message that exceeds `conflict_reports` is dropped, which a refusal must not cause.
    refusal_reports: KeyedRateLimit<Name>,
    /// Limits the corrections that are sent to nodes with outdated state.
    responses: KeyedRateLimit<Name>,
    name_conflicts: NameConflicts,
    /// Time at which a member most recently left the cluster. This node rebroadcasts leave messages when a
    /// returning member may have missed them, and then resets this field to `None`.
    last_leave: Option<Instant>,
    /// Whether the local node has left the cluster.
    leaving: bool,
    /// The revision of the latest event.
    rev: u64,
    /// Counts all changes, including those that produce no event.
    version: u64,
    /// Time by which all nodes should have learned of the latest change among the alive and suspect members.
    settled: Instant,
    /// The time of the next scan for expired tombstones.
    next_sweep: Instant,
}

impl Members {
    /// Creates a table that contains only the local node. `key` is the secret key for hashing names.
    pub fn new(config: Arc<Config>, mut local: Member, key: u64) -> Self {
        local.addr = canonical(local.addr);
        let started = local.since;
        let local = Arc::new(local);
        let mut members = MemberMap::new(key);
        members.put(local.clone());

        // Keep the interval short, so that a peer that repeats its suspicion after one probe interval gets
        // another response.
        let correction_interval = RESPONSE_INTERVAL.min(config.suspicion_base() / 2);
        Self {
            tombstones: Tombstones::new(config.max_tombstones, config.tombstone_retention),
            flaps: FlapDamping::new(&config),
            suspicions: Suspicions::new(config.clone(), local.id.shared_name().clone()),
            config,
            start: (started, local.start()),
            local,
            oldest: OldestMember::of(&members),
            members,
            reaping: TimerQueue::default(),
            restored: Arc::default(),
            replacement_scan: None,
            unconfirmed_deaths: UnconfirmedDeaths::default(),
            refusal_reports: KeyedRateLimit::new(RESPONSE_INTERVAL),
            conflict_reports: KeyedRateLimit::new(RESPONSE_INTERVAL),
            responses: KeyedRateLimit::new(correction_interval),
            name_conflicts: NameConflicts::default(),
            last_leave: None,
            leaving: false,
            rev: 1,
            version: 1,
            settled: started,
            next_sweep: started + SWEEP_INTERVAL,
        }
    }

    /// Returns the local node's record.
    pub fn local(&self) -> &Arc<Member> {
        &self.local
    }

    /// Returns `true` if the local node has left the cluster.
    pub fn is_leaving(&self) -> bool {
        self.leaving
    }

    /// Returns `true` if the local node has recently refuted [so many accusations](Config::flap_limit) that
    /// its peers may declare it dead without waiting for another refutation.
    pub fn may_be_flapping(&self, now: Instant) -> bool {
        self.flaps.may_be_flapping(now)
    }

    /// Returns the configuration.
    pub fn config(&self) -> &Arc<Config> {
        &self.config
    }

    /// Returns all member records, including the local node's.
    pub fn members(&self) -> &MemberMap {
        &self.members
    }

    /// Returns a snapshot of the table.
    pub fn view(&self) -> View {
        View::new(self.rev, self.local.clone(), self.members.clone())
            .with_probations(self.flaps.probations().clone())
            .with_flapping(self.flaps.reported().clone())
            .with_restored(self.restored.clone())
            .with_unreachable(self.suspicions.unreachable().clone())
            .with_oldest(self.oldest.get().cloned())
            .settled(self.config.compare_views.then_some(self.settled))
    }

    /// Returns a counter that increases with every change to a record, including changes that produce no
    /// event.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the time at which [`Members::on_time`] should next be called.
    pub fn due(&self) -> Instant {
        let timers = [
            self.suspicions.next_due(),
            self.reaping.next_due(),
            self.unconfirmed_deaths.due(),
            self.flaps.due(),
            self.replacement_scan,
        ];
        timers.into_iter().flatten().fold(self.next_sweep, Instant::min)
    }

    /// Handles the next expired timer and returns the resulting decision. A timer may end a suspicion, end
    /// flap damping for a member, or remove a member from the table. Call this repeatedly until it returns
    /// `None`.
    ///
    /// A stalled node cannot receive refutations. After a stall, all suspicion timeouts are therefore
    /// extended by the length of the stall.
    pub fn on_time(&mut self, now: Instant, rng: &mut impl Rng) -> Option<Decision> {
        self.postpone_suspicions_if_stalled(now);
        if let Some(decision) = self.next_suspicion_decision(now, rng) {
            return Some(decision);
        }

        while let Some((name, death)) = self.unconfirmed_deaths.pop_due(now) {
            if let Some(decision) = self.resolve_unconfirmed(&name, death, now, rng) {
                return Some(decision);
            }
        }

        if let Some(decision) = self.next_flap_damping_decision(now) {
            return Some(decision);
        }

        self.scan_for_replacements(now);
        if let Some(decision) = self.next_reaping_decision(now) {
            return Some(decision);
        }

        if self.next_sweep <= now {
            self.tombstones.expire(now);
            self.next_sweep = now + SWEEP_INTERVAL;
        }
        None
    }

    /// Extends all suspicions if a deadline is so far overdue that this node must have been stalled.
    fn postpone_suspicions_if_stalled(&mut self, now: Instant) {
        let Some(lateness) = self.suspicions.lateness(now) else { return };

        let interval = self.config.suspicion_base();
        // A suspicion can be as short as `frozen_limit`, so a fraction of that limit already counts as a
        // stall.
        let stall_threshold = match self.config.frozen_limit() {
            Some(frozen_limit) => interval.min(frozen_limit / 4),
            None => interval,
        };
        if lateness > stall_threshold {
            self.suspicions.postpone(lateness, now);
        }
    }

    /// Returns a decision that declares a suspect dead or reminds it to refute, if either is due.
    fn next_suspicion_decision(&mut self, now: Instant, rng: &mut impl Rng) -> Option<Decision> {
        while let Some(name) = self.suspicions.next_expired(now) {
            match self.declare_suspect_dead(&name, now, rng) {
                Ok(decision) => return Some(decision),
                // Without this, `next_expired` would return the same suspect forever.
                Err(_) => self.suspicions.drop_deadline(&name),
            }
        }

        while let Some(name) = self.suspicions.pop_due_reminder(now) {
            if let Some(decision) = self.remind_suspect(&name, now) {
                return Some(decision);
            }
        }
        None
    }

    /// Builds the dead message for a suspicion that has timed out, and handles it like any other dead
    /// message.
    fn declare_suspect_dead(&self, name: &Name, now: Instant, rng: &mut impl Rng) -> RuleResult {
        let record = self.members.get(name).ok_or(UpdateDropReason::Unknown)?;
        let running = self.suspicions.get(name).ok_or(UpdateDropReason::Unknown)?;

        // Peers attribute a cited refusal to every accuser in the dead message. The message therefore cites
        // one only if enough accusers had their connections refused.
        let mut accusation = running.accusation();
        if running.suspicion.is_refused() {
            accusation.evidence = Evidence::Refused;
        } else if accusation.evidence == Evidence::Refused {
            accusation.evidence = Evidence::Hearsay;
        }

        let message = self.own_dead_message(record, accusation, record.incarnation);
        self.dead(&message, now, rng)
    }

    /// Returns a decision that reminds the member `name` that it is suspected, so that the member can refute
    /// the suspicion.
    fn remind_suspect(&mut self, name: &Name, now: Instant) -> Option<Decision> {
        if self.leaving {
            return None;
        }
        let record = self.members.get(name)?;
        let reminder = self.suspicions.remind(name, now)?;

        let mut suspect = self.suspicion_message(record);
        if reminder == Reminder::Question {
            // The question is a suspect message that is deliberately outdated by one incarnation. It accuses
            // nobody, but all library versions respond to it with their current incarnation.
            suspect.incarnation = suspect.incarnation.saturating_sub(1);
        }
        Some(Decision::send_to(record.addr, record.id.run(), Message::Suspect(suspect)))
    }

    /// Returns the next decision that is due for a member on probation. Such a member has come back too often,
    /// and stays listed as dead for some time.
    ///
    /// Views list the flapping members, so each report or probation that ends here increments `version`.
    fn next_flap_damping_decision(&mut self, now: Instant) -> Option<Decision> {
        let has_expired_reports = self.flaps.expire_reports(now);
        if has_expired_reports {
            self.version += 1;
        }

        while let Some(overdue) = self.flaps.next_overdue(now) {
            // The member has not refuted a suspicion, and is either reminded or counts as dead again.
            let has_probation_ended = matches!(overdue, Overdue::Dead(_));
            if has_probation_ended {
                self.version += 1;
            }
            if let Some(decision) = self.unrefuted_on_probation(overdue) {
                return Some(decision);
            }
        }

        // A member that has completed its probation is readmitted with the alive message that was held back.
        while let Some(alive) = self.flaps.pop_completed_probation(now) {
            self.version += 1;
            let Some(record) = self.members.get(alive.id.name()) else { continue };
            let awaits_readmission = record.id == alive.id
                && record.state == MemberState::Dead
                && record.incarnation < alive.incarnation;
            if awaits_readmission {
                return Some(self.accept_alive(record, alive, now));
            }
        }
        None
    }

    /// Returns a decision that removes a dead or left member whose retention time has passed.
    fn next_reaping_decision(&mut self, now: Instant) -> Option<Decision> {
        while let Some(name) = self.reaping.pop_due(now) {
            if let Some(record) = self.members.get(&name)
                && record.state.is_gone()
            {
                let changes = SmallVec::from([Change::Reaped(record.id.clone())]);
                return Some(Decision { changes, evict: Some(name), ..Decision::default() });
            }
        }
        None
    }

    /// Returns the time at which a dead or left member is removed from the table, or `None` for any other
    /// member.
    fn reap_at(&self, member: &Member) -> Option<Instant> {
        let retention = match member.state {
            MemberState::Dead => self.config.dead_retention,
            MemberState::Left => self.config.left_retention,
            MemberState::Alive | MemberState::Suspect => return None,
        };
        Some(member.since + retention)
    }

    /// Records that the node `id` has acknowledged a ping.
    ///
    /// Returns `true` if the node `id` is trying to join under the name of an alive or suspect member. Any
    /// suspicion of that existing member is then treated as fully confirmed.
    pub fn answered(&mut self, id: &NodeId, now: Instant) -> bool {
        let is_claimant = self.name_conflicts.on_ack(id, now);
        if is_claimant {
            self.suspicions.change(id.shared_name(), now, |suspicion| suspicion.claim(now));
        }
        is_claimant
    }
}

#[cfg(test)]
mod tests;
