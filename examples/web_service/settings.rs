//! The service's own environment variables. The library reads those that start with `MEMBERLIST_`.

use std::env::{self, VarError};
use std::path::PathBuf;
use std::time::Duration;

pub(crate) struct Settings {
    pub(crate) http_addr: String,
    /// Without a directory, the sessions, the flags and the job's record do not survive a stop of all replicas.
    pub(crate) data_dir: Option<PathBuf>,
    pub(crate) job_period: Duration,
    pub(crate) job_work: Duration,
}

impl Settings {
    pub(crate) fn from_env() -> Result<Self, String> {
        let job_period = seconds("JOB_PERIOD_SECS")?.unwrap_or(Duration::from_secs(60));
        if job_period.is_zero() {
            return Err("JOB_PERIOD_SECS must be more than 0".into());
        }

        let data_dir = variable("DATA_DIR")?.map(PathBuf::from);
        if let Some(dir) = &data_dir {
            std::fs::create_dir_all(dir).map_err(|error| format!("DATA_DIR: {}: {error}", dir.display()))?;
        }

        Ok(Self {
            http_addr: variable("HTTP_ADDR")?.unwrap_or_else(|| "127.0.0.1:8080".into()),
            data_dir,
            job_period,
            job_work: seconds("JOB_WORK_SECS")?.unwrap_or(Duration::from_secs(1)),
        })
    }
}

/// Returns `None` if the variable is unset or empty.
fn variable(name: &str) -> Result<Option<String>, String> {
    let value = match env::var(name) {
        Ok(value) => value,
        Err(VarError::NotPresent) => return Ok(None),
        Err(error) => return Err(format!("{name}: {error}")),
    };
    let value = unquoted(value.trim());
    Ok((!value.is_empty()).then(|| value.to_owned()))
}

/// Removes the quotes around a value, which `docker run --env-file` passes on.
fn unquoted(value: &str) -> &str {
    let inside = |quote| value.strip_prefix(quote)?.strip_suffix(quote);
    inside('"').or_else(|| inside('\'')).unwrap_or(value)
}

fn seconds(name: &str) -> Result<Option<Duration>, String> {
    let Some(value) = variable(name)? else { return Ok(None) };
    let duration = value.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    duration.map(Some).ok_or_else(|| format!("{name} must be a number of seconds, but is {value:?}"))
}
