//! A session store that does no work, and so shows the most that any store could achieve.

use actix_session::storage::{LoadError, SaveError, SessionKey, SessionStore, UpdateError};
use actix_web::cookie::time::Duration;
use serde_json::{Map, Value};

pub(super) const USER: &str = "user-0000000001";

/// The length of the keys of both real stores, so that a cookie takes equally long to decrypt.
const KEY_LEN: usize = 64;

type State = Map<String, Value>;

/// Discards all writes, and returns the same state for every key.
pub(super) struct NoStore;

impl SessionStore for NoStore {
    async fn load(&self, _: &SessionKey) -> Result<Option<State>, LoadError> {
        Ok(Some(State::from_iter([("user".to_owned(), USER.into()), ("visits".to_owned(), 0.into())])))
    }

    async fn save(&self, _: State, _: &Duration) -> Result<SessionKey, SaveError> {
        SessionKey::try_from("k".repeat(KEY_LEN)).map_err(|error| SaveError::Other(error.into()))
    }

    async fn update(&self, key: SessionKey, _: State, _: &Duration) -> Result<SessionKey, UpdateError> {
        Ok(key)
    }

    async fn update_ttl(&self, _: &SessionKey, _: &Duration) -> anyhow::Result<()> {
        Ok(())
    }

    async fn delete(&self, _: &SessionKey) -> anyhow::Result<()> {
        Ok(())
    }
}
