//! Tracks a node's recent problems. Counters never decrease, but a finding must disappear when its problem
//! ends.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use actix_memberlist::metrics::Metrics;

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
    /// Number of changes that would have dropped unknown fields from a kept state.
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

/// The values of the counters at one time.
#[derive(Debug)]
struct Sample {
    taken_at: Instant,
    counters: Counters,
}

impl Sample {
    fn is_recent(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.taken_at) < RECENT_WINDOW
    }
}

/// A recent pause of the process.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Pause {
    pub(super) duration: Duration,
    pub(super) time_since_end: Duration,
}

/// The recent history of a node's counters, network paths and pauses.
#[derive(Debug, Default)]
pub(crate) struct Recent {
    /// The counter values recorded by previous checks, oldest first. Of the samples older than
    /// [`RECENT_WINDOW`], only the newest is kept, as the baseline.
    samples: VecDeque<Sample>,
    /// The value of the `file_saves` counter at the time of the last failure to read or write the rejoin
    /// file.
    saves_at_last_failure: Option<u64>,
    last_tick: Option<Instant>,
    /// The time of the last tick that triggered the node's periodic self-check.
    last_check: Option<Instant>,
    /// The duration and end time of the last pause of the process.
    last_pause: Option<(Duration, Instant)>,
    /// When a peer last answered a ping.
    last_response: Option<Instant>,
    /// The last time at which the node was isolated.
    last_isolation: Option<Instant>,
    /// The last time at which the process had no free file descriptor.
    pub(super) last_descriptor_shortage: Option<Instant>,
    pub(super) paths: Paths,
    pub(super) pings: Pings,
}

impl Recent {
    /// Records a timer tick. If the previous tick was too long ago, also records a process pause. Returns
    /// whether the node's periodic self-check is due.
    pub(super) fn tick(&mut self, now: Instant) -> bool {
        if let Some(last_tick) = self.last_tick {
            let gap = now.saturating_duration_since(last_tick);
            if gap > PAUSE_THRESHOLD {
                self.last_pause = Some((gap, now));
            }
        }
        self.last_tick = Some(now);

        let is_check_due =
            self.last_check.is_none_or(|last| now.saturating_duration_since(last) >= CHECK_INTERVAL);
        if is_check_due {
            self.last_check = Some(now);
        }
        is_check_due
    }

    /// Returns the last pause of the process, unless the node has had time to recover from it.
    pub(super) fn last_pause(&self, now: Instant) -> Option<Pause> {
        let (duration, end) = self.last_pause?;
        let time_since_end = now.saturating_duration_since(end);
        (time_since_end < RECOVERY_TIME).then_some(Pause { duration, time_since_end })
    }

    /// Records that the node is isolated.
    pub(super) fn record_isolation(&mut self, now: Instant) {
        self.last_isolation = Some(now);
    }

    /// Returns whether the node is isolated, or was so recently that its health score is still poor.
    pub(super) fn is_recovering(&self, now: Instant) -> bool {
        self.last_isolation.is_some_and(|last| now.saturating_duration_since(last) < RECOVERY_TIME)
    }

    /// Records that a peer responded to a ping.
    pub(super) fn record_response(&mut self, now: Instant) {
        self.last_response = Some(now);
    }

    /// Returns the time since a peer last answered, or `None` if no peer ever has.
    pub(super) fn time_since_last_response(&self, now: Instant) -> Option<Duration> {
        self.last_response.map(|last| now.saturating_duration_since(last))
    }

    pub(super) fn record_counters(&mut self, now: Instant, counters: Counters) {
        let previous_failures = self.samples.back().map_or(0, |sample| sample.counters.file_failures);
        if counters.file_failures > previous_failures {
            self.saves_at_last_failure = Some(counters.file_saves);
        }

        self.samples.push_back(Sample { taken_at: now, counters });
        // The oldest sample is no longer needed once the second oldest can serve as the baseline.
        while self.samples.get(1).is_some_and(|second_oldest| !second_oldest.is_recent(now)) {
            self.samples.pop_front();
        }
    }

    /// Returns how much each counter has increased recently. Rejoin file failures are an exception: they are
    /// reported until the file is next written successfully.
    pub(super) fn increase(&self) -> Counters {
        let Some(newest) = self.samples.back() else { return Counters::default() };
        let oldest = &self.samples[0];
        // Until a sample is old enough to serve as the baseline, all events count as recent.
        let baseline = if oldest.is_recent(newest.taken_at) { Counters::default() } else { oldest.counters };

        let current = newest.counters;
        // The file is failing if no write has succeeded since the last failure.
        let is_file_failing = self.saves_at_last_failure == Some(current.file_saves);
        Counters {
            udp_lost: current.udp_lost - baseline.udp_lost,
            panics: current.panics - baseline.panics,
            file_failures: if is_file_failing { current.file_failures } else { 0 },
            file_saves: current.file_saves,
            unreadable_states: current.unreadable_states - baseline.unreadable_states,
            erased_fields: current.erased_fields - baseline.erased_fields,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_stop_being_findings_a_minute_after_the_last_event() {
        let mut recent = Recent::default();
        let start = Instant::now();
        let mut increase = |seconds: u64, udp_lost| {
            recent.record_counters(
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
        let mut recent = Recent::default();
        let start = Instant::now();
        let mut failures = |hours: u64, file_failures, file_saves| {
            let counters = Counters { file_failures, file_saves, ..Counters::default() };
            recent.record_counters(start + Duration::from_secs(3600 * hours), counters);
            recent.increase().file_failures
        };
        assert_eq!(
            [failures(0, 0, 1), failures(1, 2, 1), failures(9, 2, 1), failures(10, 2, 2)],
            [0, 2, 2, 0]
        );
    }

    #[test]
    fn checks_are_paced_and_a_pause_of_the_process_is_reported_for_45_seconds() {
        let mut recent = Recent::default();
        let start = Instant::now();
        let second = Duration::from_secs(1);
        assert_eq!(
            [0, 1, 9, 10, 11].map(|n| recent.tick(start + n * second)),
            [true, false, false, true, false]
        );
        recent.tick(start + 20 * second);
        recent.tick(start + 21 * second);
        let pause = Pause { duration: 9 * second, time_since_end: 44 * second };
        assert_eq!(recent.last_pause(start + 64 * second), Some(pause));
        assert_eq!(recent.last_pause(start + 65 * second), None);
    }
}
