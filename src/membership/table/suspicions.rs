//! The active suspicions, with their deadlines and the reminders that are sent to suspects.
//!
//! A suspect is declared dead at its deadline unless it refutes. The suspect message or the refutation may be
//! lost, so this node also sends the suspect reminders, to which a running suspect responds. The last two, the
//! final reminders, are sent just before the deadline.
//!
//! A suspicion is called silent if enough members have found the suspect's host unreachable.
//!
//! For example, with the LAN preset (probe interval 1 s, nack delay 0.4 s), a suspicion that starts at 0 s and
//! has its deadline at 8 s gets reminders at these times:
//!
//! | case | earlier reminders | final reminders |
//! |---|---|---|
//! | silent, and this node is an accuser | 7.6 | 7.8, 7.9 |
//! | silent, and this node is no accuser | none | 7.8, 7.9 |
//! | not silent, and this node is the only accuser | 1, 2, 4, 6, 7 | 7.8, 7.9 |
//! | not silent, and other nodes are accusers | 6, 7 | 7.8, 7.9 |
//!
//! `schedule_first_reminder` chooses the first time in a row. Each reminder then schedules the next one with
//! `next_reminder_time`, which leaves the last column to `next_final_reminder_time`. If the reminder for 7.8 s
//! is sent only at 7.95 s, `extend_for_final_reminders` moves the deadline to 8.15 s, so that both still fit.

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
    response_due: Option<Instant>,
    /// The last reminder that this node sent to the suspected member.
    pub(super) reminded: Option<Reminder>,
}

impl RunningSuspicion {
    pub(super) fn new(suspicion: Suspicion, accusation: Accusation) -> Self {
        Self { suspicion, accusation, renewed: false, response_due: None, reminded: None }
    }

    /// Returns the time at which the suspect is declared dead unless it refutes.
    fn deadline(&self) -> Instant {
        let deadline = self.suspicion.deadline();
        self.response_due.map_or(deadline, |due| due.max(deadline))
    }

    /// Returns the accusation, including all confirmations so far. If enough members have found the host
    /// unreachable, the evidence is `Evidence::Silent`, whatever the first accuser reported.
    pub(super) fn accusation(&self) -> Accusation {
        let confirmed_by = self.suspicion.confirmed_by().to_vec();
        let evidence = self.suspicion.silence().unwrap_or(self.accusation.evidence);
        Accusation { confirmed_by, evidence, ..self.accusation.clone() }
    }

    fn have_final_reminders_started(&self) -> bool {
        self.response_due.is_some()
    }

    fn is_accuser(&self, name: &Name) -> bool {
        self.accusation.by == *name || self.suspicion.confirmed_by().contains(name)
    }

    /// Returns the time at which the suspect should next be reminded to refute. The reminders started at
    /// `since`.
    ///
    /// The interval between reminders is short at first and then grows. It becomes short again just before
    /// the deadline, while the suspect still has time to respond. The interval is capped for two reasons: a
    /// partition may heal at any time, and a reminder or its response may be lost.
    fn next_reminder_time(&self, config: &Config, since: Instant, now: Instant) -> Option<Instant> {
        let interval = config.suspicion_base();
        let time_left = self.deadline().saturating_duration_since(now);

        // A regular reminder needs two intervals before the deadline. Timers tend to fire late, so accept one
        // and a half.
        let has_time_for_regular_reminder = 2 * time_left >= 3 * interval;
        if !has_time_for_regular_reminder {
            return self.next_final_reminder_time(config, time_left, now);
        }

        // Waiting for as long as has already elapsed doubles the interval with each reminder.
        let elapsed = now.saturating_duration_since(since);
        let backoff = elapsed.clamp(interval, MAX_REMINDER_INTERVALS * interval);
        Some(now + backoff.min(time_left / 2))
    }

    /// Returns the time of the next final reminder, or `None` if none is left to send.
    fn next_final_reminder_time(
        &self,
        config: &Config,
        time_left: Duration,
        now: Instant,
    ) -> Option<Instant> {
        // The two final reminders are sent `2 * gap` and `gap` before the deadline.
        let gap = config.nack_delay() / 4;
        if !self.has_final_reminders(config) || gap.is_zero() || time_left <= gap {
            return None;
        }
        // If the first final reminder is less than `gap` away or has passed, wait for `gap`.
        let time_until_first = time_left.saturating_sub(2 * gap);
        Some(now + time_until_first.max(gap))
    }

    /// Makes the reminders start over, because the suspect may not have received the earlier ones.
    fn reset_reminders(&mut self) {
        self.response_due = None;
        self.reminded = None;
    }

    /// Returns `true` if the suspect should be sent two final reminders just before the deadline. These give
    /// the suspect a chance to repeat a refutation that this node has missed. A suspect whose host refuses
    /// connections gets no final reminders.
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
        Self {
            config,
            local,
            running: SortedMap::new(),
            deadlines: TimerQueue::default(),
            reminders: TimerQueue::default(),
            unreachable: Arc::default(),
        }
    }

    pub(super) fn unreachable(&self) -> &Arc<BTreeSet<Name>> {
        &self.unreachable
    }

    /// Marks the suspect `name` as unreachable if enough members have failed to reach its host. Returns the
    /// accusation against the suspect if this call marked it. Returns `None` if too few members have reported
    /// the failure, or if the suspect was already marked.
    pub(super) fn mark_if_unreachable(&mut self, name: &Name) -> Option<Accusation> {
        let running = self.running.get(name)?;
        if !running.suspicion.is_silent() || self.unreachable.contains(name) {
            return None;
        }

        Arc::make_mut(&mut self.unreachable).insert(name.clone());
        Some(running.accusation())
    }

    pub(super) fn get(&self, name: &str) -> Option<&RunningSuspicion> {
        self.running.get(name)
    }

    /// Returns the next time at which a suspicion times out or a suspect must be sent a reminder.
    pub(super) fn next_due(&self) -> Option<Instant> {
        let timers = [self.deadlines.next_due(), self.reminders.next_due()];
        timers.into_iter().flatten().min()
    }

    pub(super) fn start(&mut self, name: &Name, running: RunningSuspicion, now: Instant) {
        self.deadlines.set(name.clone(), running.suspicion.deadline());
        self.running.insert(name.clone(), running);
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

    /// Modifies a member's suspicion, if there is one, and reschedules its deadline and its reminders.
    pub(super) fn change(&mut self, name: &Name, now: Instant, change: impl FnOnce(&mut Suspicion)) {
        let Some(running) = self.running.get_mut(name) else { return };
        let was_silent = running.suspicion.is_silent();
        change(&mut running.suspicion);
        self.deadlines.set(name.clone(), running.deadline());

        // Reschedule the reminders in two cases:
        // - The suspicion has just become silent, and silent suspicions have a different schedule.
        // - A regular reminder is waiting, and other nodes are accusers. The reminder is then timed from the
        //   deadline, which may have moved.
        let has_become_silent = !was_silent && running.suspicion.is_silent();
        let has_regular_reminder =
            !running.have_final_reminders_started() && self.reminders.get(name).is_some();
        if has_become_silent || (has_regular_reminder && !self.is_sole_accuser(name)) {
            self.schedule_first_reminder(name, now);
        }
    }

    /// Extends all suspicions by `stall`, the time during which this node was stalled and could not receive
    /// refutations.
    pub(super) fn postpone(&mut self, stall: Duration, now: Instant) {
        // Add one interval for responses that are still unread.
        let grace = self.config.suspicion_base();
        let mut postponed = Vec::new();
        for (name, running) in &mut self.running {
            running.suspicion.postpone(stall, grace, now);
            running.reset_reminders();
            self.deadlines.set(name.clone(), running.deadline());
            postponed.push(name.clone());
        }

        for name in &postponed {
            self.schedule_first_reminder(name, now);
        }
    }

    /// Restarts the timeout of every suspicion that has not been restarted before. Called when this node
    /// learns that it was itself unreachable, which may explain why the suspects did not respond.
    pub(super) fn renew(&mut self, now: Instant) {
        let mut renewed = Vec::new();
        for (name, running) in &mut self.running {
            if !running.renewed {
                running.renewed = true;
                running.suspicion.renew(now);
                running.reset_reminders();
                renewed.push(name.clone());
            }
            self.deadlines.set(name.clone(), running.deadline());
        }

        for name in &renewed {
            self.schedule_first_reminder(name, now);
        }
    }

    /// Returns how long ago the earliest suspicion deadline passed, or `None` if no deadline has passed.
    pub(super) fn lateness(&self, now: Instant) -> Option<Duration> {
        let earliest_deadline = self.deadlines.next_due()?;
        now.checked_duration_since(earliest_deadline)
    }

    /// Returns the next suspect whose deadline has passed. The suspect stays queued until its suspicion ends.
    /// A suspect that is still owed its final reminders gets a later deadline instead.
    pub(super) fn next_expired(&mut self, now: Instant) -> Option<Name> {
        loop {
            let name = self.deadlines.first_due(now)?.clone();
            // Always send the final reminders first, even if a local stall or a late confirmation left no
            // time for them.
            let is_extended = self.extend_for_final_reminders(&name, now);
            if !is_extended {
                return Some(name);
            }
        }
    }

    /// Marks the final reminders as started once the deadline is at most one nack delay away, and returns
    /// whether this call has done so. If less than half a nack delay is left, extends the deadline to that much,
    /// so that the suspect has time to respond even to late reminders.
    fn extend_for_final_reminders(&mut self, name: &Name, now: Instant) -> bool {
        let Some(running) = self.running.get_mut(name) else { return false };
        let are_starting = !running.have_final_reminders_started()
            && running.has_final_reminders(&self.config)
            && running.deadline() <= now + self.config.nack_delay();

        if are_starting {
            // This leaves time for both final reminders, which are a quarter of the nack delay apart.
            running.response_due = Some(now + self.config.nack_delay() / 2);
            self.deadlines.set(name.clone(), running.deadline());
        }
        are_starting
    }

    /// Cancels the deadline timer of a suspicion that expired without the member being declared dead.
    pub(super) fn drop_deadline(&mut self, name: &Name) {
        self.deadlines.cancel(name);
    }

    /// Removes a reminder that is due, and returns the name of its suspect.
    pub(super) fn pop_due_reminder(&mut self, now: Instant) -> Option<Name> {
        self.reminders.pop_due(now)
    }

    /// Schedules the next reminder to a suspect, and returns the reminder to send now, if any. Extends the
    /// deadline if this is the first of the final reminders.
    pub(super) fn remind(&mut self, name: &Name, now: Instant) -> Option<Reminder> {
        self.extend_for_final_reminders(name, now);
        let reminder = self.choose_reminder(name);

        let running = self.running.get_mut(name)?;
        if let Some(next_time) = running.next_reminder_time(&self.config, running.accusation.at, now) {
            self.reminders.set(name.clone(), next_time);
        }
        if reminder.is_some() {
            running.reminded = reminder;
        }
        reminder
    }

    /// Returns the kind of reminder that a suspect gets, or `None` if there are [too many](MAX_REMINDED)
    /// suspects to remind this one.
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
    fn choose_reminder(&self, name: &Name) -> Option<Reminder> {
        let running = self.running.get(name)?;
        let repeats_accusation = if self.is_sole_accuser(name) {
            true
        } else if running.suspicion.is_silent() {
            running.is_accuser(&self.local)
        } else if self.running.len() > MAX_REMINDED {
            return None;
        } else {
            !running.suspicion.is_proven()
        };
        Some(if repeats_accusation { Reminder::Accusation } else { Reminder::Question })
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
        let time_left = running.suspicion.deadline().saturating_duration_since(now);

        let reminder_time = if running.suspicion.is_silent() {
            // The accusers send their reminders first. The suspect's response spreads by gossip, so most
            // other nodes do not need to ask.
            let nack_delay = self.config.nack_delay();
            let lead_time = if running.is_accuser(&self.local) { nack_delay } else { nack_delay / 2 };
            Some(now + time_left.saturating_sub(lead_time))
        } else if self.is_sole_accuser(name) {
            // This node may be the only one to notify the suspect, so the regular reminders count from now.
            running.next_reminder_time(&self.config, now, now)
        } else if self.config.own_verdicts {
            // Only this node's own timeout can declare the suspect dead, so it first checks for a refutation.
            let lead_time = 2 * self.config.suspicion_base();
            Some(now + time_left.saturating_sub(lead_time))
        } else {
            None
        };

        match reminder_time {
            Some(time) => self.reminders.set(name.clone(), time),
            None => self.reminders.cancel(name),
        }
    }
}
