//! An operator's pause of a scheduled job.

use serde::{Deserialize, Serialize};

use super::time::{HOUR, Millis};

/// The latest pause of a job. It is kept after its end, because its occurrences may not have been skipped yet.
///
/// When two copies of the job's record are merged, the greater `Pause` wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Pause {
    /// Orders the commands to pause and resume. It is the time of the latest command, or the previous revision plus
    /// one if that is greater. A plain counter would start again if a replica did not know of the earlier commands.
    pub(super) revision: u64,
    end: End,
}

/// How a pause ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum End {
    /// An operator has resumed the job, and the pause ended at this time.
    Resumed(Millis),
    /// The pause ends by itself at this time.
    Planned(Millis),
    /// The pause lasts until an operator resumes the job.
    Open,
}

impl Pause {
    /// Returns the pause that replaces `previous`, for a command at the time `now`.
    pub(super) fn after(previous: Option<Self>, end: End, now: Millis) -> Self {
        let min_revision = previous.map_or(0, |previous| previous.revision.saturating_add(1));
        Self { revision: now.max(min_revision), end }
    }

    /// Returns the age of a pause without a limit, or zero for any other pause. The revision serves as the time at
    /// which the pause began.
    pub(super) fn age_if_open(self, now: Millis) -> Millis {
        if self.end == End::Open { now.saturating_sub(self.revision) } else { 0 }
    }

    /// Returns the time up to which occurrences are skipped.
    pub(super) fn end(self, now: Millis) -> Millis {
        match self.end {
            // The job was resumed by a replica whose clock was far ahead. It must not stay paused until that time.
            End::Resumed(time) if time.saturating_sub(now) > HOUR => 0,
            End::Resumed(time) | End::Planned(time) => time,
            End::Open => Millis::MAX,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_command_wins_despite_a_slow_clock_or_an_unknown_history() {
        let resumed = Pause::after(None, End::Resumed(5000), 5000);
        assert!(Pause::after(Some(resumed), End::Planned(20), 10) > resumed);
        assert!(Pause::after(None, End::Open, 5001) > resumed);
        assert!(Pause::after(None, End::Open, 5000) > resumed);
    }

    #[test]
    fn resume_with_a_wrong_clock_does_not_extend_the_pause() {
        let resumed = Pause::after(None, End::Resumed(5 * HOUR), 5 * HOUR);
        assert_eq!([HOUR, 6 * HOUR].map(|now| resumed.end(now)), [0, 5 * HOUR]);
    }
}
