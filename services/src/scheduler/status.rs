//! The status of a scheduled job, as operators see it.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

/// The status of a scheduled job according to one replica. In JSON, times follow RFC 3339, and durations are seconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct JobStatus {
    /// The name of the job.
    pub name: String,
    /// The schedule that is in force.
    pub schedule: String,
    /// The name of the replica that runs the job. Only that replica's own status has the name.
    pub owner: Option<String>,
    /// The next occurrence that a pause does not skip.
    #[serde(with = "optional_time")]
    pub next_run: Option<SystemTime>,
    /// Whether an operator has paused the job.
    #[serde(rename = "paused")]
    pub is_paused: bool,
    /// When the current pause ends, if it has an end.
    #[serde(with = "optional_time")]
    pub paused_until: Option<SystemTime>,
    /// How long the job has been overdue. Zero while the job is on time.
    #[serde(rename = "overdue_seconds", with = "seconds")]
    pub overdue: Duration,
    /// The last ten runs, newest first.
    pub runs: Vec<JobRun>,
}

/// One execution of a scheduled job.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JobRun {
    /// The name of the replica that started the run.
    pub node: String,
    /// When the run started.
    #[serde(with = "time")]
    pub started: SystemTime,
    /// The run's occurrence, or `None` for a [manual run](crate::Services::run_job).
    #[serde(with = "optional_time")]
    pub scheduled_for: Option<SystemTime>,
    /// How the run ended.
    pub outcome: JobOutcome,
    /// How long the run took. Zero if the run is in progress or was lost.
    #[serde(rename = "seconds", with = "seconds")]
    pub duration: Duration,
    /// The first 300 characters of the error or panic message.
    pub error: Option<String>,
}

/// How a run of a scheduled job ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum JobOutcome {
    // The order matters: if two replicas have different outcomes for a run, the later variant wins.
    /// The run has not ended.
    Running,
    /// The run's replica crashed or lost the job before it could record a result.
    Lost,
    /// The run was stopped, for example by a deploy.
    Interrupted,
    /// The job returned an error or panicked, or a retry was cancelled for the next occurrence.
    Failed,
    /// The job succeeded.
    Completed,
}

/// Serializes a time as an RFC 3339 string.
mod time {
    use std::time::SystemTime;

    use serde::{Deserialize, Deserializer, Serializer, de};

    pub(super) fn serialize<S: Serializer>(time: &SystemTime, serializer: S) -> Result<S::Ok, S::Error> {
        let timestamp = jiff::Timestamp::try_from(*time).unwrap_or(jiff::Timestamp::MAX);
        serializer.collect_str(&timestamp)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SystemTime, D::Error> {
        let text = String::deserialize(deserializer)?;
        let timestamp: jiff::Timestamp = text.parse().map_err(de::Error::custom)?;
        timestamp.try_into().map_err(de::Error::custom)
    }
}

mod optional_time {
    use std::time::SystemTime;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    #[derive(Serialize, Deserialize)]
    struct Time(#[serde(with = "super::time")] SystemTime);

    pub(super) fn serialize<S: Serializer>(
        time: &Option<SystemTime>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        time.map(Time).serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<SystemTime>, D::Error> {
        let time = Option::<Time>::deserialize(deserializer)?;
        Ok(time.map(|Time(time)| time))
    }
}

/// Serializes a duration as a number of seconds, rounded down to whole milliseconds.
mod seconds {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, Serializer, de};

    pub(super) fn serialize<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_f64(duration.as_millis() as f64 / 1000.0)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        let seconds = f64::deserialize(deserializer)?;
        Duration::try_from_secs_f64(seconds).map_err(de::Error::custom)
    }
}
