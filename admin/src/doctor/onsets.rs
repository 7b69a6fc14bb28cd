//! Remembers when a node's problems began, and when the settings that `doctor` compares last changed.

use std::collections::BTreeMap;
use std::time::Instant;

use actix_memberlist::Readiness;
use serde::{Deserialize, Serialize};

use super::finding::{CauseKey, Finding};

/// The wall clock counts as adjusted if it has moved by this many milliseconds against the monotonic clock.
const CLOCK_STEP: u128 = 2000;

/// The seconds since each setting last changed, or since the node started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SettingAges {
    pub(crate) keys: u64,
    pub(crate) label: u64,
    pub(crate) clock: u64,
}

/// The time at which each of the node's current problems and settings was first observed.
#[derive(Debug, Default)]
pub(crate) struct Onsets {
    problems: BTreeMap<CauseKey, Instant>,
    keys: Option<Observed<Vec<String>>>,
    label: Option<Observed<String>>,
    /// The first reading of the wall clock since its last adjustment, in milliseconds.
    clock: Option<Observed<u64>>,
    probe: Option<Observed<ProbeResult>>,
}

/// A value, and the time at which it was first observed.
#[derive(Debug)]
struct Observed<T> {
    value: T,
    since: Instant,
}

#[derive(Debug, PartialEq, Eq)]
struct ProbeResult {
    is_ready: bool,
    is_drained: bool,
}

impl Onsets {
    /// Gives an age to each finding that has none, and forgets the problems that have ended.
    pub(super) fn assign_ages(&mut self, findings: &mut [Finding], now: Instant) {
        let previous_problems = std::mem::take(&mut self.problems);
        for finding in findings.iter_mut().filter(|finding| finding.seconds.is_none()) {
            let cause = finding.cause();
            let start = previous_problems.get(&cause).copied().unwrap_or(now);
            finding.seconds = Some(seconds_between(start, now));
            self.problems.insert(cause, start);
        }
    }

    /// Records the result of the readiness probe, and returns its age in seconds.
    pub(crate) fn record_probe(&mut self, readiness: &Readiness, now: Instant) -> u64 {
        let result =
            ProbeResult { is_ready: readiness.is_ready(), is_drained: *readiness == Readiness::Drained };
        observe(&mut self.probe, result, now)
    }

    /// Records the current settings. `wall_time` is the wall-clock time in milliseconds.
    pub(crate) fn record_settings(
        &mut self,
        keys: &[String],
        label: &str,
        wall_time: u64,
        now: Instant,
    ) -> SettingAges {
        SettingAges {
            keys: observe(&mut self.keys, keys.to_vec(), now),
            label: observe(&mut self.label, label.to_owned(), now),
            clock: self.observe_clock(wall_time, now),
        }
    }

    /// Returns the seconds since the wall clock was last adjusted.
    fn observe_clock(&mut self, wall_time: u64, now: Instant) -> u64 {
        if let Some(reading) = &self.clock {
            let elapsed = now.saturating_duration_since(reading.since);
            let expected = u128::from(reading.value) + elapsed.as_millis();
            if expected.abs_diff(wall_time.into()) <= CLOCK_STEP {
                return elapsed.as_secs();
            }
        }

        self.clock = Some(Observed { value: wall_time, since: now });
        0
    }
}

/// Records `value` if it differs from the last observed value. Returns the seconds since it last changed.
fn observe<T: PartialEq>(last: &mut Option<Observed<T>>, value: T, now: Instant) -> u64 {
    match last {
        Some(observed) if observed.value == value => seconds_between(observed.since, now),
        _ => {
            *last = Some(Observed { value, since: now });
            0
        }
    }
}

fn seconds_between(start: Instant, end: Instant) -> u64 {
    end.saturating_duration_since(start).as_secs()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::finding::{Kind, finding};
    use super::*;

    #[test]
    fn problem_keeps_its_start_until_it_ends() {
        let mut onsets = Onsets::default();
        let start = Instant::now();
        let mut age = |seconds, text: Option<&str>| {
            let mut found: Vec<_> = text.map(|text| finding(Kind::Health, text)).into_iter().collect();
            onsets.assign_ages(&mut found, start + Duration::from_secs(seconds));
            found.pop()?.seconds
        };
        let ages =
            [age(0, Some("score 4")), age(30, Some("score 6")), age(40, None), age(50, Some("score 4"))];
        assert_eq!(ages, [Some(0), Some(30), None, Some(0)]);
    }

    #[test]
    fn each_setting_has_the_age_of_its_last_change() {
        let mut onsets = Onsets::default();
        let start = Instant::now();
        let mut note = |seconds, key: &str, time| {
            onsets.record_settings(&[key.to_owned()], "", time, start + Duration::from_secs(seconds))
        };
        note(0, "a", 0);
        note(10, "b", 10_000);
        note(20, "b", 90_000);
        assert_eq!(note(25, "b", 95_100), SettingAges { keys: 15, label: 25, clock: 5 });
    }
}
