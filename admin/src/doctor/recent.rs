//! Tracks a node's recent problems. Counters never decrease, but a finding must disappear when its problem
//! ends.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use actix_memberlist::Metrics;

use super::paths::{CHECK_INTERVAL, Paths};
use super::pings::Pings;

/// How long a finding persists after its problem last occurred.
pub(crate) const RECENT_WINDOW: Duration = Duration::from_secs(60);

/// Interval of the ticks that detect a paused process.
pub(crate) const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// If the gap between two ticks is longer than this, the process is assumed to have been paused rather than
/// just busy.
const PAUSE_THRESHOLD: Duration = Duration::from_secs(3);

/// How long a node takes to recover from a pause or an isolation. The pause is reported for this long, and the
/// health score is not, because the score improves only by one point per successful probe.
const RECOVERY_TIME: Duration = Duration::from_secs(45);

/// The subset of a node's metric counters from which `doctor` derives findings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counters {
    /// Number of probes that were answered only over TCP.
    pub(crate) udp_lost: u64,
    /// Number of panics in the node's actors.
    pub(crate) panics: u64,
    /// Number of failed reads and writes of the rejoin file.
    pub(crate) file_failures: u64,
    /// Number of successful writes of the rejoin file.
    pub(crate) file_saves: u64,
    /// Number of failed attempts to read a kept state.
    pub(crate) unreadable_states: u64,
    /// Number of writes that dropped unknown fields from a kept state.
    pub(crate) erased_fields: u64,
}

impl Counters {
    pub(crate) fn of(metrics: &Metrics) -> Self {
        let keyed_events =
            |event: &str| metrics.keyed.values().filter_map(|keyed| keyed.events.get(event)).sum();
        Self {
            udp_lost: metrics.udp_lost,
            panics: metrics.restarts.values().sum(),
            file_failures: metrics.rejoin_failures,
            file_saves: metrics.rejoin_saves,
            unreadable_states: keyed_events("unreadable_state"),
            erased_fields: keyed_events("erased_fields"),
        }
    }
}

/// The recent history of a node's counters, network paths and pauses.
#[derive(Debug, Default)]
pub(crate) struct Recent {
    /// The counter values recorded by previous checks, oldest first. Of the samples older than
    /// [`RECENT_WINDOW`], only the newest is kept.
    samples: VecDeque<(Instant, Counters)>,
    /// The value of the `file_saves` counter at the time of the last failure to read or write the rejoin
    /// file.
    failed_at: Option<u64>,
    /// The time of the last tick.
    ticked: Option<Instant>,
    /// The time of the last timer tick that triggered the node's periodic self-check.
    checked: Option<Instant>,
    /// The duration and end time of the last pause of the process.
    last_pause: Option<(Duration, Instant)>,
    /// When a peer last answered a ping.
    answered: Option<Instant>,
    /// The last time at which the node was isolated.
    isolated: Option<Instant>,
    pub(crate) paths: Paths,
    pub(crate) pings: Pings,
}

impl Recent {
    /// Records a timer tick. If the previous tick was too long ago, also records a process pause. Returns
    /// whether the node's periodic self-check is due.
    pub(crate) fn tick(&mut self, now: Instant) -> bool {
        let gap = self.ticked.replace(now).map(|last| now.saturating_duration_since(last));
        if let Some(gap) = gap.filter(|gap| *gap > PAUSE_THRESHOLD) {
            self.last_pause = Some((gap, now));
        }
        let is_time = self.checked.is_none_or(|last| now.saturating_duration_since(last) >= CHECK_INTERVAL);
        if is_time {
            self.checked = Some(now);
        }
        is_time
    }

    /// Returns two durations: the length of the last process pause, and the time since that pause ended.
    /// Returns `None` if there was no recent pause.
    pub(crate) fn last_pause(&self, now: Instant) -> Option<(Duration, Duration)> {
        let (span, end) = self.last_pause?;
        let ago = now.saturating_duration_since(end);
        (ago < RECOVERY_TIME).then_some((span, ago))
    }

    /// Records that the node is isolated.
    pub(crate) fn note_isolation(&mut self, now: Instant) {
        self.isolated = Some(now);
    }

    /// Returns whether the node is isolated, or was so recently that its health score is still poor.
    pub(crate) fn is_recovering(&self, now: Instant) -> bool {
        self.isolated.is_some_and(|last| now.saturating_duration_since(last) < RECOVERY_TIME)
    }

    /// Records that a peer answered a ping.
    pub(crate) fn answered(&mut self, now: Instant) {
        self.answered = Some(now);
    }

    /// Returns the time since a peer last answered, or `None` if no peer ever has.
    pub(crate) fn silence(&self, now: Instant) -> Option<Duration> {
        self.answered.map(|last| now.saturating_duration_since(last))
    }

    /// Records the current counters.
    pub(crate) fn note(&mut self, at: Instant, counters: Counters) {
        let before = self.samples.back().map(|(_, before)| *before).unwrap_or_default();
        if counters.file_failures > before.file_failures {
            self.failed_at = Some(counters.file_saves);
        }
        self.samples.push_back((at, counters));
        while self
            .samples
            .get(1)
            .is_some_and(|(next, _)| at.saturating_duration_since(*next) >= RECENT_WINDOW)
        {
            self.samples.pop_front();
        }
    }

    /// Returns how much each counter has increased recently. Rejoin file failures are an exception: they are
    /// reported until the file is next written successfully.
    pub(crate) fn increase(&self) -> Counters {
        let Some((_, last)) = self.samples.back() else { return Counters::default() };
        // Until a check is old enough to serve as the baseline, all events count as recent.
        let is_old = |(at, _): &&(Instant, Counters)| {
            self.samples.back().is_some_and(|(last, _)| last.saturating_duration_since(*at) >= RECENT_WINDOW)
        };
        let first = self.samples.front().filter(is_old).map(|(_, first)| *first).unwrap_or_default();
        let has_failed = self.failed_at == Some(last.file_saves);
        Counters {
            udp_lost: last.udp_lost - first.udp_lost,
            panics: last.panics - first.panics,
            file_failures: if has_failed { last.file_failures } else { 0 },
            file_saves: last.file_saves,
            unreadable_states: last.unreadable_states - first.unreadable_states,
            erased_fields: last.erased_fields - first.erased_fields,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_stop_being_findings_a_minute_after_the_last_event() {
        let (mut recent, start) = (Recent::default(), Instant::now());
        let mut increase = |seconds: u64, udp_lost| {
            recent.note(
                start + Duration::from_secs(seconds),
                Counters { udp_lost, panics: 1, ..Counters::default() },
            );
            (recent.increase().udp_lost, recent.increase().panics)
        };
        assert_eq!(increase(0, 0), (0, 1));
        assert_eq!(increase(30, 3), (3, 1));
        assert_eq!(increase(59, 3), (3, 1));
        assert_eq!(increase(70, 5), (5, 0));
        assert_eq!(increase(100, 5), (2, 0));
        assert_eq!(increase(131, 5), (0, 0));
    }

    #[test]
    fn rejoin_file_failure_lasts_until_the_file_is_written_again() {
        let (mut recent, start) = (Recent::default(), Instant::now());
        let mut failures = |hours: u64, file_failures, file_saves| {
            let counters = Counters { file_failures, file_saves, ..Counters::default() };
            recent.note(start + Duration::from_secs(3600 * hours), counters);
            recent.increase().file_failures
        };
        assert_eq!(
            [failures(0, 0, 1), failures(1, 2, 1), failures(9, 2, 1), failures(10, 2, 2)],
            [0, 2, 2, 0]
        );
    }

    #[test]
    fn checks_are_paced_and_a_pause_of_the_process_is_reported_for_45_seconds() {
        let (mut recent, start, second) = (Recent::default(), Instant::now(), Duration::from_secs(1));
        assert_eq!(
            [0, 1, 9, 10, 11].map(|n| recent.tick(start + n * second)),
            [true, false, false, true, false]
        );
        recent.tick(start + 20 * second);
        recent.tick(start + 21 * second);
        assert_eq!(recent.last_pause(start + 64 * second), Some((9 * second, 44 * second)));
        assert_eq!(recent.last_pause(start + 65 * second), None);
    }
}
