//! Remembers when a node's problems began, and when the settings that `doctor` compares last changed.

use std::collections::BTreeMap;
use std::time::Instant;

use actix_memberlist::internal::Probe;
use serde::{Deserialize, Serialize};

use super::finding::{CauseKey, Finding};

/// The wall clock counts as adjusted if it has moved by this many milliseconds against the monotonic clock.
const CLOCK_STEP: u64 = 2000;

/// The seconds since each setting last changed, or since the node started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SettingAges {
    pub(crate) keys: u64,
    pub(crate) label: u64,
    pub(crate) clock: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Onsets {
    /// When each current problem was first observed.
    problems: BTreeMap<CauseKey, Instant>,
    keys: Option<(Vec<String>, Instant)>,
    label: Option<(String, Instant)>,
    /// A reading of the wall clock, in milliseconds, and the time at which it was taken.
    clock: Option<(u64, Instant)>,
    /// Whether the node is ready and whether it is drained, and since when.
    probe: Option<([bool; 2], Instant)>,
}

impl Onsets {
    /// Gives an age to each finding that has none, and forgets the problems that have ended.
    pub(super) fn date(&mut self, found: &mut [Finding], now: Instant) {
        let before = std::mem::take(&mut self.problems);
        for finding in found.iter_mut().filter(|finding| finding.seconds.is_none()) {
            let cause = finding.cause();
            let start = before.get(&cause).copied().unwrap_or(now);
            finding.seconds = Some(seconds(start, now));
            self.problems.insert(cause, start);
        }
    }

    /// Records the result of the readiness probe, and returns its age in seconds.
    pub(crate) fn note_probe(&mut self, probe: &Probe, now: Instant) -> u64 {
        let result = [probe.is_ready(), probe.is_drained];
        self.probe.take_if(|(before, _)| *before != result);
        seconds(self.probe.get_or_insert((result, now)).1, now)
    }

    /// Records the current settings. `time` is the wall-clock time in milliseconds.
    pub(crate) fn note_settings(
        &mut self,
        keys: &[String],
        label: &str,
        time: u64,
        now: Instant,
    ) -> SettingAges {
        self.keys.take_if(|(before, _)| before != keys);
        self.label.take_if(|(before, _)| before != label);
        self.clock.take_if(|(before, at)| {
            let expected = u128::from(*before) + now.saturating_duration_since(*at).as_millis();
            expected.abs_diff(time.into()) > CLOCK_STEP.into()
        });
        SettingAges {
            keys: seconds(self.keys.get_or_insert_with(|| (keys.to_vec(), now)).1, now),
            label: seconds(self.label.get_or_insert_with(|| (label.to_owned(), now)).1, now),
            clock: seconds(self.clock.get_or_insert((time, now)).1, now),
        }
    }
}

fn seconds(start: Instant, now: Instant) -> u64 {
    now.saturating_duration_since(start).as_secs()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::finding::{Kind, finding};
    use super::*;

    #[test]
    fn problem_keeps_its_start_until_it_ends() {
        let (mut onsets, start) = (Onsets::default(), Instant::now());
        let mut age = |seconds, text: Option<&str>| {
            let mut found: Vec<_> = text.map(|text| finding(Kind::Health, text)).into_iter().collect();
            onsets.date(&mut found, start + Duration::from_secs(seconds));
            found.pop().and_then(|finding| finding.seconds)
        };
        let ages =
            [age(0, Some("score 4")), age(30, Some("score 6")), age(40, None), age(50, Some("score 4"))];
        assert_eq!(ages, [Some(0), Some(30), None, Some(0)]);
    }

    #[test]
    fn each_setting_has_the_age_of_its_last_change() {
        let (mut onsets, start) = (Onsets::default(), Instant::now());
        let mut note = |seconds, key: &str, time| {
            onsets.note_settings(&[key.to_owned()], "", time, start + Duration::from_secs(seconds))
        };
        note(0, "a", 0);
        note(10, "b", 10_000);
        note(20, "b", 90_000);
        assert_eq!(note(25, "b", 95_100), SettingAges { keys: 15, label: 25, clock: 5 });
    }
}
