//! The active suspicions, with their deadlines and the reminders that are sent to suspects.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::config::Config;
use crate::internal::SortedMap;
use crate::membership::suspicion::Suspicion;
use crate::membership::{Accusation, Name};
use crate::util::timer_queue::TimerQueue;

/// Maximum number of concurrent suspicions for which this node reminds every suspect to refute. More
/// suspicions than this indicate a network outage, which extra packets would worsen. Above the limit, a
/// suspect is reminded only if its host is unreachable or no other node has accused it.
pub(super) const MAX_REMINDED: usize = 64;

/// Maximum time between two reminders that prompt a suspected member to refute, in probe intervals.
const MAX_REMINDER_INTERVALS: u32 = 8;

/// A message sent to a suspect before its suspicion times out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reminder {
    /// Repeats the suspect message, so that the suspect can refute.
    Accusation,
    /// Asks whether the suspect has already refuted, in case this node missed the refutation.
    Question,
}

/// An active suspicion and the accusation that started it.
#[derive(Clone, Debug)]
pub(super) struct RunningSuspicion {
    pub(super) suspicion: Suspicion,
    accusation: Accusation,
    /// Whether the suspicion was restarted because this node itself was unreachable.
    renewed: bool,
    /// Time until which this node waits for the suspect to respond to the final reminders. Those reminders
    /// are sent just before the suspicion times out. `None` until they have started.
    answer_due: Option<Instant>,
    /// The last reminder that this node sent to the suspected member.
    pub(super) reminded: Option<Reminder>,
}

impl RunningSuspicion {
    pub(super) fn new(suspicion: Suspicion, accusation: Accusation) -> Self {
        Self { suspicion, accusation, renewed: false, answer_due: None, reminded: None }
    }

    /// Returns the time at which the suspect is declared dead unless it refutes.
    fn deadline(&self) -> Instant {
        let deadline = self.suspicion.deadline();
        self.answer_due.map_or(deadline, |due| due.max(deadline))
    }

    /// Returns the accusation, including all confirmations so far.
    pub(super) fn accusation(&self) -> Accusation {
        let confirmed_by = self.suspicion.confirmed_by().to_vec();
        let evidence = self.suspicion.silence().unwrap_or(self.accusation.evidence);
        Accusation { confirmed_by, evidence, ..self.accusation.clone() }
    }

    fn is_accuser(&self, name: &Name) -> bool {
        self.accusation.by == *name || self.suspicion.confirmed_by().contains(name)
    }

    /// Returns the time at which the suspect should next be reminded to refute. The suspicion started at
    /// `since`.
    ///
    /// The interval between reminders is short at first and then grows. It becomes short again just before
    /// the deadline, while the suspect still has time to respond. The interval is capped for two reasons: a
    /// partition may heal at any time, and a reminder or its response may be lost.
    fn reminder_after(&self, config: &Config, since: Instant, now: Instant) -> Option<Instant> {
        let (interval, elapsed) = (config.suspicion_base(), now.saturating_duration_since(since));
        let left = self.deadline().saturating_duration_since(now);
        // Timers tend to fire late, so accept slightly less than two intervals.
        if 2 * left >= 3 * interval {
            return Some(now + elapsed.clamp(interval, MAX_REMINDER_INTERVALS * interval).min(left / 2));
        }
        let pause = config.nack_delay() / 4;
        let has_more = self.has_final_reminders(config) && !pause.is_zero() && left > pause;
        has_more.then(|| now + left.saturating_sub(2 * pause).max(pause))
    }

    /// Returns `true` if the suspect should be sent two final reminders just before the deadline. These give
    /// the suspect a chance to repeat a refutation that this node has missed.
    fn has_final_reminders(&self, config: &Config) -> bool {
        !self.suspicion.is_refused() && (self.suspicion.is_silent() || config.own_verdicts)
    }
}

/// The active suspicions, by the suspect's name.
#[derive(Debug)]
pub(super) struct Suspicions {
    config: Arc<Config>,
    /// The local node's name.
    local: Name,
    running: SortedMap<Name, RunningSuspicion>,
    deadlines: TimerQueue<Name>,
    reminders: TimerQueue<Name>,
    /// The suspects whose hosts are unreachable.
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

    /// Marks the suspect `name` as unreachable if enough members have failed to reach its host. Returns the
    /// accusation against the suspect if this call marked it. Returns `None` if too few members have reported
    /// the failure, or if the suspect was already marked.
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

    /// Returns the next time at which a suspicion times out or a suspect must be sent a reminder.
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
            // An emptied map keeps one allocation. Free it, because there are usually no suspects.
            self.running = SortedMap::new();
        }
        Some(ended)
    }

    /// Modifies a member's suspicion, if there is one, and reschedules its deadline.
    pub(super) fn change(&mut self, name: &Name, now: Instant, change: impl FnOnce(&mut Suspicion)) {
        let Some(running) = self.running.get_mut(name) else { return };
        let was_silent = running.suspicion.is_silent();
        change(&mut running.suspicion);
        let is_silent = running.suspicion.is_silent();
        self.deadlines.set(name.clone(), running.deadline());
        let is_waiting = running.answer_due.is_none() && self.reminders.get(name).is_some();
        if is_silent && !was_silent || is_waiting && !self.is_sole_accuser(name) {
            self.schedule_first_reminder(name, now);
        }
    }

    /// Extends all suspicions by `stall`, the time during which this node was stalled and could not receive
    /// refutations.
    pub(super) fn postpone(&mut self, stall: Duration, now: Instant) {
        // Add one interval for responses that are still unread.
        let grace = self.config.suspicion_base();
        self.restart_each(now, |running| {
            running.suspicion.postpone(stall, grace, now);
            true
        });
    }

    /// Restarts the timeout of every suspicion that has not been restarted before. Called when this node
    /// learns that it was itself unreachable, which may explain why the suspects did not respond.
    pub(super) fn renew(&mut self, now: Instant) {
        self.restart_each(now, |running| {
            let first = !std::mem::replace(&mut running.renewed, true);
            if first {
                running.suspicion.renew(now);
            }
            first
        });
    }

    /// Applies `changes` to every suspicion and reschedules the deadlines.
    ///
    /// If `changes` returns `true` for a suspicion, its reminders start over too. The suspect may not have
    /// received the earlier reminders.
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

    /// Returns how long ago the earliest suspicion deadline passed, or `None` if no deadline has passed.
    pub(super) fn overdue(&self, now: Instant) -> Option<Duration> {
        now.checked_duration_since(self.deadlines.next_due()?)
    }

    /// Returns the next suspect whose deadline has passed. The suspect stays queued until its suspicion ends.
    pub(super) fn expired(&mut self, now: Instant) -> Option<Name> {
        loop {
            let name = self.deadlines.first_due(now)?.clone();
            // Always send the final reminders first, even if a local stall or a late confirmation left no
            // time for them.
            if !self.await_answer(&name, now) {
                return Some(name);
            }
        }
    }

    /// Returns `true` if the final reminders to the suspect are about to start. In that case, this also
    /// extends the suspicion's deadline. The extension gives the suspect time to respond even if the
    /// reminders are sent late.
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

    /// Cancels the deadline timer of a suspicion that expired without the member being declared dead.
    pub(super) fn drop_deadline(&mut self, name: &Name) {
        self.deadlines.cancel(name);
    }

    /// Returns the next suspect whose reminder is due.
    pub(super) fn next_reminder(&mut self, now: Instant) -> Option<Name> {
        self.reminders.pop_due(now)
    }

    /// Returns the reminder to send to a suspect now, if any.
    ///
    /// If this node is the only accuser, it keeps repeating the suspect message. Peers may be ignoring this
    /// node, the message may have been lost, or the failed probe may have been this node's fault.
    ///
    /// If enough members have confirmed the suspicion with conclusive evidence, the suspect gets only
    /// [`Reminder::Question`]. Few nodes can reach such a suspect. If they repeated the accusation, the
    /// suspect could refute through them and stay in the cluster.
    ///
    /// For the same reason, only the accusers repeat the suspect message if the suspect's host is
    /// unreachable. They still repeat it because the host may merely have been paused.
    pub(super) fn remind(&mut self, name: &Name, now: Instant) -> Option<Reminder> {
        self.await_answer(name, now);
        let (is_sole_accuser, too_many) = (self.is_sole_accuser(name), self.running.len() > MAX_REMINDED);
        let running = self.running.get_mut(name)?;
        if let Some(next) = running.reminder_after(&self.config, running.accusation.at, now) {
            self.reminders.set(name.clone(), next);
        }
        let accuses = if is_sole_accuser || running.suspicion.is_silent() {
            running.is_accuser(&self.local)
        } else if too_many {
            return None;
        } else {
            !running.suspicion.is_proven()
        };
        running.reminded = Some(if accuses { Reminder::Accusation } else { Reminder::Question });
        running.reminded
    }

    /// Returns `true` if this node is the suspect's only accuser.
    fn is_sole_accuser(&self, name: &str) -> bool {
        self.running.get(name).is_some_and(|running| {
            running.accusation.by == self.local && running.suspicion.confirmed_by().is_empty()
        })
    }

    /// Schedules the first reminder to the suspected member `name`. Called when a suspicion starts, restarts
    /// or gains confirmations.
    ///
    /// If other nodes have accused the member, those nodes notify it of the suspicion. This node then needs
    /// reminders only in case it misses the member's refutation. It sends them shortly before the deadline,
    /// and repeats them in case of packet loss.
    fn schedule_first_reminder(&mut self, name: &Name, now: Instant) {
        let Some(running) = self.running.get(name) else { return };
        let left = running.suspicion.deadline().saturating_duration_since(now);
        let first = if running.suspicion.is_silent() {
            // The accusers send their reminders first. The suspect's response spreads by gossip, so most
            // other nodes do not need to ask.
            let share = if running.is_accuser(&self.local) { 1 } else { 2 };
            Some(now + left.saturating_sub(self.config.nack_delay() / share))
        } else if self.is_sole_accuser(name) {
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
