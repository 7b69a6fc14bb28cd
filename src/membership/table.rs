//! The membership table and its rules: what a message about a member changes, and what follows from it.
//!
//! Each rule first *decides*, without touching the table. The decision is then [*carried
//! out*](Members::carry_out) in a few steps that cannot fail. A panic in between leaves the table
//! unchanged.
//!
//! ```text
//!             alive, higher incarnation (refutes)
//!          ┌────────────────────────────────────┐
//!          ▼      suspect                       │  time is up, or dead
//!        Alive ───────────────────────────► Suspect ─────────────────► Dead ──┐
//!          │ │                                  │                      ▲ │    │ retention
//!          │ └──────────────── dead ────────────┼──────────────────────┘ │    ▼
//!          │                                    │              left  ┌───┘ forgotten
//!          │              left                  │                    ▼    (tombstone)
//!          └────────────────────────────────────┴────────────────► Left ──────▲
//!
//! left: a leave message, or an operator's command. Alive again: a higher incarnation, or another instance.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::Rng;
use smallvec::SmallVec;

use crate::config::Config;
use crate::membership::tombstones::Tombstones;
use crate::membership::{
    Accusation, Evidence, Member, MemberMap, MemberState, Name, NodeId, View, canonical,
};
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
mod suspect;
mod suspicions;
mod unconfirmed;

pub use carry_out::{Effects, MembershipAction};
use change::RuleResult;
pub use change::{Change, Decision, ForceLeaveError, UpdateDropReason};
use flap_damping::FlapDamping;
use name_conflicts::NameConflicts;
use oldest::OldestMember;
use suspicions::{Reminder, Suspicions};
use unconfirmed::UnconfirmedDeaths;

old_names!(membership::table);

/// The shortest time between two reports of one name conflict, and between two answers to one node
/// with an outdated state.
const ANSWER_INTERVAL: Duration = Duration::from_secs(1);

/// The time between two searches for expired tombstones.
const SWEEP: Duration = Duration::from_secs(60);

/// The table of one node.
#[derive(Debug)]
pub struct Members {
    config: Arc<Config>,
    local: Arc<Member>,
    /// When this node was started, also in seconds of Unix time.
    start: (Instant, u32),
    members: MemberMap,
    oldest: OldestMember,
    suspicions: Suspicions,
    /// When dead and left members are forgotten.
    reaping: TimerQueue<Name>,
    tombstones: Tombstones,
    unconfirmed_deaths: UnconfirmedDeaths,
    flaps: FlapDamping,
    conflict_reports: KeyedRateLimit<Name>,
    answers: KeyedRateLimit<Name>,
    name_conflicts: NameConflicts,
    /// When a member has left last, until the leaves are repeated for one that has missed them.
    last_leave: Option<Instant>,
    leaving: bool,
    rev: u64,
    version: u64,
    /// When the present members will not have changed for as long as updates take to spread.
    settled: Instant,
    next_sweep: Instant,
}

impl Members {
    /// The table of a node that knows no other member. `key` is the secret key of the hash of names.
    pub fn new(config: Arc<Config>, mut local: Member, key: u64) -> Self {
        local.addr = canonical(local.addr);
        let since = local.since;
        let local = Arc::new(local);
        let mut members = MemberMap::new(key);
        members.put(local.clone());
        // The interval is short enough that a node which accuses again after a probe interval gets
        // another answer.
        let answers = KeyedRateLimit::new(ANSWER_INTERVAL.min(config.suspicion_base() / 2));
        Self {
            tombstones: Tombstones::new(config.max_tombstones, config.tombstone_retention),
            flaps: FlapDamping::new(&config),
            suspicions: Suspicions::new(config.clone(), local.id.shared_name().clone()),
            config,
            start: (since, local.start()),
            local,
            oldest: OldestMember::of(&members),
            members,
            reaping: TimerQueue::default(),
            unconfirmed_deaths: UnconfirmedDeaths::default(),
            conflict_reports: KeyedRateLimit::new(ANSWER_INTERVAL),
            answers,
            name_conflicts: NameConflicts::default(),
            last_leave: None,
            leaving: false,
            rev: 1,
            version: 1,
            settled: since,
            next_sweep: since + SWEEP,
        }
    }

    /// This node itself.
    pub fn local(&self) -> &Arc<Member> {
        &self.local
    }

    /// Whether this node has left.
    pub fn is_leaving(&self) -> bool {
        self.leaving
    }

    /// The settings.
    pub fn config(&self) -> &Arc<Config> {
        &self.config
    }

    /// The members.
    pub fn members(&self) -> &MemberMap {
        &self.members
    }

    /// [`Members::members`] by its earlier name.
    pub fn roster(&self) -> &MemberMap {
        self.members()
    }

    /// A snapshot of the table.
    pub fn view(&self) -> View {
        View::new(self.rev, self.local.clone(), self.members.clone())
            .with_probations(self.flaps.probations().clone())
            .with_unreachable(self.suspicions.unreachable().clone())
            .with_oldest(self.oldest.get().cloned())
            .settled(self.config.compare_views.then_some(self.settled))
    }

    /// A number that grows with each change of a record, also with changes that are no events.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// When [`Members::on_time`] has something to do.
    pub fn due(&self) -> Instant {
        let (suspicions, reaping) = (self.suspicions.next_due(), self.reaping.next_due());
        [suspicions, reaping, self.unconfirmed_deaths.due(), self.flaps.due()]
            .into_iter()
            .flatten()
            .fold(self.next_sweep, Instant::min)
    }

    /// The next decision that is due: about a suspect whose time is up, a member whose probation is
    /// over, or one that has been gone for long enough. Call it until it returns `None`.
    ///
    /// When this node itself did not run for a while, suspects could not reach it: they get that
    /// time back.
    pub fn on_time(&mut self, now: Instant, rng: &mut impl Rng) -> Option<Decision> {
        let base = self.config.suspicion_base();
        let stood = self.config.frozen_limit().map_or(base, |limit| base.min(limit / 4));
        if let Some(late) = self.suspicions.overdue(now).filter(|late| *late > stood) {
            self.suspicions.postpone(late, now);
        }
        while let Some(name) = self.suspicions.expired(now) {
            match self.expire(&name, now, rng) {
                Ok(decision) => return Some(decision),
                Err(_) => self.suspicions.drop_deadline(&name),
            }
        }
        while let Some(name) = self.suspicions.next_reminder(now) {
            if let Some(decision) = self.remind_suspect(&name, now) {
                return Some(decision);
            }
        }
        while let Some((name, death)) = self.unconfirmed_deaths.next(now) {
            if let Some(decision) = self.resolve_unconfirmed(&name, death, now, rng) {
                return Some(decision);
            }
        }
        while let Some(alive) = self.flaps.next(now) {
            self.version += 1;
            let record = self.members.get(alive.id.name());
            let waits = |record: &&Arc<Member>| {
                record.id == alive.id
                    && record.state == MemberState::Dead
                    && record.incarnation < alive.incarnation
            };
            if let Some(record) = record.filter(waits) {
                return Some(self.accept_alive(record, alive, now));
            }
        }
        while let Some(name) = self.reaping.pop_due(now) {
            if let Some(old) = self.members.get(&name).filter(|m| m.state.is_gone()) {
                return Some(Decision {
                    changes: SmallVec::from_iter([Change::Reaped(old.id.clone())]),
                    evict: Some(name),
                    ..Decision::default()
                });
            }
        }
        if self.next_sweep <= now {
            self.tombstones.expire(now);
            self.next_sweep = now + SWEEP;
        }
        None
    }

    fn expire(&self, name: &Name, now: Instant, rng: &mut impl Rng) -> RuleResult {
        let record = self.members.get(name).ok_or(UpdateDropReason::Unknown)?;
        let running = self.suspicions.get(name).ok_or(UpdateDropReason::Unknown)?;
        let accusation = running.accusation();
        let evidence = match accusation.evidence {
            _ if running.suspicion.is_refused() => Evidence::Refused,
            // Only a few of many accusers were refused, so the verdict does not rest on that.
            Evidence::Refused => Evidence::Hearsay,
            other => other,
        };
        let verdict = self.own_verdict(record, Accusation { evidence, ..accusation }, record.incarnation);
        self.dead(&verdict, now, rng)
    }

    /// Sends a suspect the reminder that is due.
    fn remind_suspect(&mut self, name: &Name, now: Instant) -> Option<Decision> {
        let record = self.members.get(name).filter(|_| !self.leaving)?;
        let mut suspect = self.suspicion_message(record);
        if self.suspicions.remind(name, now)? == Reminder::Question {
            // Nodes of all versions answer an outdated accusation with their present incarnation.
            suspect.incarnation = suspect.incarnation.saturating_sub(1);
        }
        let send = Some((record.addr, record.id.run(), Message::Suspect(suspect)));
        Some(Decision { send, ..Decision::default() })
    }

    /// When a dead or left member is forgotten.
    fn reap_at(&self, member: &Member) -> Option<Instant> {
        let kept_for = match member.state {
            MemberState::Dead => self.config.dead_retention,
            MemberState::Left => self.config.left_retention,
            _ => return None,
        };
        Some(member.since + kept_for)
    }

    /// Notes that the instance `id` has answered a ping. Returns whether it claims the name of a
    /// member that still counts as present. Then its claim counts as all confirmations that this
    /// member is gone.
    pub fn answered(&mut self, id: &NodeId, now: Instant) -> bool {
        let is_claimant = self.name_conflicts.answered(id, now);
        if is_claimant {
            self.suspicions.change(id.shared_name(), now, |suspicion| suspicion.claim(now));
        }
        is_claimant
    }
}

#[cfg(test)]
mod tests;
