//! The running suspicions: when each suspect is declared dead unless it refutes, and when it gets
//! the accusation again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::config::Config;
use crate::membership::suspicion::Suspicion;
use crate::membership::{Accusation, Name};
use crate::util::timer_queue::TimerQueue;

/// Most suspects at which all are reminded. If there are more, the network is down and needs no
/// further packets, and only silent hosts and suspects that this node alone accuses are reminded.
pub(super) const MAX_REMINDED: usize = 64;

/// Most probe intervals between two reminders.
const SELDOM: u32 = 8;

/// A message to a suspect before its time is up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reminder {
    /// The accusation, so that it can refute.
    Accusation,
    /// The question whether it has refuted, which this node may have missed.
    Question,
}

/// A running suspicion and the accusation that it began with.
#[derive(Clone, Debug)]
pub(super) struct RunningSuspicion {
    pub(super) suspicion: Suspicion,
    accusation: Accusation,
    /// Whether it was restarted because this node itself had been out of reach.
    renewed: bool,
    /// Until when the suspect can answer, once the final reminders have begun.
    answer_due: Option<Instant>,
    /// The last reminder that was sent.
    pub(super) reminded: Option<Reminder>,
}

impl RunningSuspicion {
    pub(super) fn new(suspicion: Suspicion, accusation: Accusation) -> Self {
        Self { suspicion, accusation, renewed: false, answer_due: None, reminded: None }
    }

    /// When the suspect is declared dead unless it refutes.
    fn deadline(&self) -> Instant {
        let deadline = self.suspicion.deadline();
        self.answer_due.map_or(deadline, |due| due.max(deadline))
    }

    /// The accusation, with all members that have confirmed it.
    pub(super) fn accusation(&self) -> Accusation {
        let confirmed_by = self.suspicion.confirmed_by().to_vec();
        let evidence = self.suspicion.silence().unwrap_or(self.accusation.evidence);
        Accusation { confirmed_by, evidence, ..self.accusation.clone() }
    }

    fn is_accuser(&self, name: &Name) -> bool {
        self.accusation.by == *name || self.suspicion.confirmed_by().contains(name)
    }

    /// When the suspect is reminded next, if its time began at `since`: soon at first, then rarely,
    /// and soon again before the end, while there is still time for its answer. It is never too
    /// rarely: a partition may have ended, and a reminder or its answer may be lost.
    fn reminder_after(&self, config: &Config, since: Instant, now: Instant) -> Option<Instant> {
        let (interval, gone) = (config.suspicion_base(), now.saturating_duration_since(since));
        let left = self.deadline().saturating_duration_since(now);
        // Timers are late rather than early, so a little less than two intervals is enough.
        if 2 * left >= 3 * interval {
            return Some(now + gone.clamp(interval, SELDOM * interval).min(left / 2));
        }
        let pause = config.nack_delay() / 4;
        let has_more = self.has_final_reminders(config) && !pause.is_zero() && left > pause;
        has_more.then(|| now + left.saturating_sub(2 * pause).max(pause))
    }

    /// Whether the suspect is reminded twice just before the verdict, in case this node has missed
    /// its refutation.
    fn has_final_reminders(&self, config: &Config) -> bool {
        !self.suspicion.is_refused() && (self.suspicion.is_silent() || config.own_verdicts)
    }
}

/// The running suspicions, by the name of the suspect.
#[derive(Debug)]
pub(super) struct Suspicions {
    config: Arc<Config>,
    /// The name of this node.
    local: Name,
    running: BTreeMap<Name, RunningSuspicion>,
    deadlines: TimerQueue<Name>,
    reminders: TimerQueue<Name>,
    /// The suspects whose hosts are silent.
    unreachable: Arc<BTreeSet<Name>>,
}

impl Suspicions {
    pub(super) fn new(config: Arc<Config>, local: Name) -> Self {
        let (running, deadlines, reminders, unreachable) = Default::default();
        Self { config, local, running, deadlines, reminders, unreachable }
    }

    pub(super) fn unreachable(&self) -> &Arc<BTreeSet<Name>> {
        &self.unreachable
    }

    /// Notes that a suspect is unreachable, if it is and was not before. Returns the accusation then.
    pub(super) fn became_unreachable(&mut self, name: &Name) -> Option<Accusation> {
        let running = self.running.get(name).filter(|running| running.suspicion.is_silent())?;
        (!self.unreachable.contains(name)).then(|| {
            Arc::make_mut(&mut self.unreachable).insert(name.clone());
            running.accusation()
        })
    }

    pub(super) fn get(&self, name: &str) -> Option<&RunningSuspicion> {
        self.running.get(name)
    }

    /// When a deadline or a reminder is due.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.deadlines.next_due().into_iter().chain(self.reminders.next_due()).min()
    }

    pub(super) fn start(&mut self, name: &Name, suspicion: RunningSuspicion, now: Instant) {
        self.deadlines.set(name.clone(), suspicion.suspicion.deadline());
        self.running.insert(name.clone(), suspicion);
        self.schedule_first_reminder(name, now);
    }

    pub(super) fn end(&mut self, name: &Name) -> Option<RunningSuspicion> {
        let ended = self.running.remove(name)?;
        if self.unreachable.contains(name) {
            Arc::make_mut(&mut self.unreachable).remove(name);
        }
        self.deadlines.cancel(name);
        self.reminders.cancel(name);
        if self.running.is_empty() {
            // An emptied map keeps a node of eleven places, and there is mostly no suspect.
            self.running = BTreeMap::new();
        }
        Some(ended)
    }

    /// Changes the suspicion of a member, if there is one, and updates its deadline.
    pub(super) fn change(&mut self, name: &Name, now: Instant, change: impl FnOnce(&mut Suspicion)) {
        let Some(running) = self.running.get_mut(name) else { return };
        let was_silent = running.suspicion.is_silent();
        change(&mut running.suspicion);
        let is_silent = running.suspicion.is_silent();
        self.deadlines.set(name.clone(), running.deadline());
        let is_waiting = running.answer_due.is_none() && self.reminders.get(name).is_some();
        if is_silent && !was_silent || is_waiting && !self.is_alone(name) {
            self.schedule_first_reminder(name, now);
        }
    }

    /// Gives all suspects the time back in which this node did not run (`stood`), since they could
    /// not reach it.
    pub(super) fn postpone(&mut self, stood: Duration, now: Instant) {
        // Another interval is for answers that are not read yet.
        let grace = self.config.suspicion_base();
        self.restart_each(now, |running| {
            running.suspicion.postpone(stood, grace, now);
            true
        });
    }

    /// Restarts each suspicion once: this node was out of reach for a while, which may be why it
    /// got no answers.
    pub(super) fn renew(&mut self, now: Instant) {
        self.restart_each(now, |running| {
            let first = !std::mem::replace(&mut running.renewed, true);
            if first {
                running.suspicion.renew(now);
            }
            first
        });
    }

    /// Updates the deadlines. Suspects for which `changes` returns true are reminded as at first,
    /// because the accusation may have been lost.
    fn restart_each(&mut self, now: Instant, mut changes: impl FnMut(&mut RunningSuspicion) -> bool) {
        let mut restarted = Vec::new();
        for (name, running) in &mut self.running {
            if changes(running) {
                (running.answer_due, running.reminded) = (None, None);
                restarted.push(name.clone());
            }
            self.deadlines.set(name.clone(), running.deadline());
        }
        restarted.iter().for_each(|name| self.schedule_first_reminder(name, now));
    }

    /// The time since the first deadline.
    pub(super) fn overdue(&self, now: Instant) -> Option<Duration> {
        now.checked_duration_since(self.deadlines.next_due()?)
    }

    /// The next suspect whose time is up. It stays in the queue until its suspicion ends.
    pub(super) fn expired(&mut self, now: Instant) -> Option<Name> {
        loop {
            let name = self.deadlines.first_due(now)?.clone();
            // The final reminders come first, also if this node did not run when they were due, or a
            // late confirmation has left no time for them.
            if !self.await_answer(&name, now) {
                return Some(name);
            }
        }
    }

    /// Leaves a suspect the time to answer its final reminders, however late they begin. Returns
    /// whether they begin now.
    fn await_answer(&mut self, name: &Name, now: Instant) -> bool {
        let Some(running) = self.running.get_mut(name) else { return false };
        let begin = running.answer_due.is_none()
            && running.has_final_reminders(&self.config)
            && running.deadline() <= now + self.config.nack_delay();
        if begin {
            running.answer_due = Some(now + self.config.nack_delay() / 2);
            self.deadlines.set(name.clone(), running.deadline());
        }
        begin
    }

    /// Drops a deadline that does not lead to a decision.
    pub(super) fn drop_deadline(&mut self, name: &Name) {
        self.deadlines.cancel(name);
    }

    /// The next suspect whose reminder is due.
    pub(super) fn next_reminder(&mut self, now: Instant) -> Option<Name> {
        self.reminders.pop_due(now)
    }

    /// The reminder that a suspect gets now, if any. If this node alone accuses it, it gets the
    /// accusation again and again: the others may ignore this node, the message may have been lost,
    /// and the missing answers may have been this node's own fault.
    ///
    /// A suspect that has enough accusers with full evidence gets only the question: hardly any node
    /// reaches it, and through the one that does it would refute again and again. For the same reason
    /// a silent host, which may have stood still, gets the accusation only from its accusers.
    pub(super) fn remind(&mut self, name: &Name, now: Instant) -> Option<Reminder> {
        self.await_answer(name, now);
        let (is_alone, are_many) = (self.is_alone(name), self.running.len() > MAX_REMINDED);
        let running = self.running.get_mut(name)?;
        if let Some(next) = running.reminder_after(&self.config, running.accusation.at, now) {
            self.reminders.set(name.clone(), next);
        }
        let accuses = if is_alone || running.suspicion.is_silent() {
            running.is_accuser(&self.local)
        } else if are_many {
            return None;
        } else {
            !running.suspicion.is_proven()
        };
        running.reminded = Some(if accuses { Reminder::Accusation } else { Reminder::Question });
        running.reminded
    }

    /// Whether this node is the suspect's only accuser.
    fn is_alone(&self, name: &str) -> bool {
        self.running.get(name).is_some_and(|running| {
            running.accusation.by == self.local && running.suspicion.confirmed_by().is_empty()
        })
    }

    /// Sets the first reminder of a suspicion that starts now.
    ///
    /// A suspect that others accuse as well gets the accusation from them, and may have refuted it
    /// long ago, which this node has missed. It is reminded shortly before its time is up, several
    /// times, since the message or the answer may be lost.
    fn schedule_first_reminder(&mut self, name: &Name, now: Instant) {
        let Some(running) = self.running.get(name) else { return };
        let left = running.suspicion.deadline().saturating_duration_since(now);
        let first = if running.suspicion.is_silent() {
            // Its accusers go first, so that gossip of its answer spares most others the question.
            let share = if running.is_accuser(&self.local) { 1 } else { 2 };
            Some(now + left.saturating_sub(self.config.nack_delay() / share))
        } else if self.is_alone(name) {
            running.reminder_after(&self.config, now, now)
        } else {
            self.config.own_verdicts.then(|| now + left.saturating_sub(2 * self.config.suspicion_base()))
        };
        match first {
            Some(at) => self.reminders.set(name.clone(), at),
            None => self.reminders.cancel(name),
        }
    }
}
