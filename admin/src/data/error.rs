//! The error of the methods that read or change the application's data.

use actix_memberlist_services::JobCommandError;
use actix_memberlist_services::rate_limit::ResetError;
use actix_memberlist_services::session::SessionError;

/// The reason why a method of [`ClusterData`](super::ClusterData) failed. The message says what to do.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DataError {
    /// The map, key, job, store, rate limiter or group of actors does not exist. The routes return status 404.
    #[error("{0}")]
    NotFound(String),
    /// The application has not exposed the map, session store or rate limiter. The routes return status 403.
    #[error("{0}")]
    NotExposed(String),
    /// A key, a value or a file is invalid, and nothing has changed. The routes return status 400.
    #[error("{0}")]
    Invalid(String),
    /// The current state does not allow the request, and nothing has changed. The routes return status 409.
    #[error("{0}")]
    Refused(String),
    /// The change may have taken effect, but is not confirmed everywhere. The routes return status 503.
    #[error("{0}")]
    Incomplete(String),
}

actix_memberlist::internal::debug_as_display!(DataError);

impl From<JobCommandError> for DataError {
    fn from(error: JobCommandError) -> Self {
        match error {
            JobCommandError::Unknown(_) => Self::NotFound(error.to_string()),
            JobCommandError::TimedOut(_) | JobCommandError::Unconfirmed(_) => {
                Self::Incomplete(error.to_string())
            }
            _ => Self::Refused(error.to_string()),
        }
    }
}

impl From<ResetError> for DataError {
    fn from(error: ResetError) -> Self {
        match error {
            ResetError::Stopped => Self::Refused(error.to_string()),
            _ => Self::Incomplete(error.to_string()),
        }
    }
}

impl From<SessionError> for DataError {
    fn from(error: SessionError) -> Self {
        match error {
            SessionError::Unsynced => Self::Refused(error.to_string()),
            _ => Self::Incomplete(format!("some sessions may remain valid, so repeat the command: {error}")),
        }
    }
}
