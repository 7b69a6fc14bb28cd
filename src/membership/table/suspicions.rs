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

/// A running suspicion and the accusation that it began with.
#[derive(Clone, Debug)]
pub(super) struct RunningSuspicion {
    pub(super) suspicion: Suspicion,
    accusation: Accusation,
    /// Whether it was restarted because this node itself had been out of reach.
    renewed: bool,
    /// Until when a silent host can answer this node's first reminder.
    answer_due: Option<Instant>,
}

impl RunningSuspicion {
    pub(super) fn new(suspicion: Suspicion, accusation: Accusation) -> Self {
        Self { suspicion, accusation, renewed: false, answer_due: None }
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
        if self.suspicion.is_silent() {
            let pause = config.nack_delay() / 4;
            return (left > pause).then(|| now + (left / 2).max(pause));
        }
        // Timers are late rather than early, so a little less than two intervals is enough.
        (2 * left >= 3 * interval).then(|| now + gone.clamp(interval, SELDOM * interval).min(left / 2))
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
                running.answer_due = None;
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
            // If this node did not run when a reminder was due, that comes first.
            if !self.await_answer(&name, now) {
                return Some(name);
            }
        }
    }

    /// Leaves a silent host the time to answer its first reminder, however late that is. Returns
    /// false for other suspects, and for a host that has had this time.
    fn await_answer(&mut self, name: &Name, now: Instant) -> bool {
        let Some(running) = self.running.get_mut(name) else { return false };
        let RunningSuspicion { suspicion, answer_due, .. } = running;
        let is_first = suspicion.is_silent() && !suspicion.is_refused() && answer_due.is_none();
        if is_first {
            *answer_due = Some(now + self.config.nack_delay() / 2);
            self.deadlines.set(name.clone(), running.deadline());
        }
        is_first
    }

    /// Drops a deadline that does not lead to a decision.
    pub(super) fn drop_deadline(&mut self, name: &Name) {
        self.deadlines.cancel(name);
    }

    /// The next suspect whose reminder is due.
    pub(super) fn next_reminder(&mut self, now: Instant) -> Option<Name> {
        self.reminders.pop_due(now)
    }

    /// Whether a suspect is to be reminded now. If this node alone accuses it, that happens again
    /// and again: the others may ignore this node, the message may have been lost, and the missing
    /// answers may have been this node's own fault.
    ///
    /// A suspect that has enough accusers with full evidence is not reminded: hardly any node reaches
    /// it, and through the one that does it would refute again and again. But a silent host always
    /// is: it may have stood still, and has too little time to rely on gossip.
    pub(super) fn remind(&mut self, name: &Name, now: Instant) -> bool {
        self.await_answer(name, now);
        let Some(running) = self.running.get(name) else { return false };
        if let Some(next) = running.reminder_after(&self.config, running.accusation.at, now) {
            self.reminders.set(name.clone(), next);
        }
        running.suspicion.is_silent()
            || self.is_alone(name)
            || self.running.len() <= MAX_REMINDED && !running.suspicion.is_proven()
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
    /// long ago, which this node has missed. It is reminded shortly before its time is up, twice,
    /// since the message or the answer may be lost.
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
