//! Direct calls of each adapter's `SessionStore`, for the keys, states and errors that a middleware hides.

use std::error::Error;

use actix_session::storage::SessionStore as Actix;
use tower_sessions::SessionStore as Tower;
use tower_sessions::cookie::time::OffsetDateTime;
use tower_sessions::session::{Id, Record};
use tower_sessions::session_store::Error as TowerError;

use crate::sessions::*;

pub type State = serde_json::Map<String, serde_json::Value>;

/// The TTL that tests pass to the store, unless the TTL is their subject.
pub const TTL: Ttl = Ttl::HOUR;

type Outcome<T> = Result<T, Box<dyn Error>>;

/// A store, which is called through the `SessionStore` trait of `adapter`.
#[derive(Debug)]
pub struct Calls {
    pub adapter: Adapter,
    pub store: ClusterSessionStore,
}

fn key_from<K: TryFrom<String, Error: Debug>>(key: &str) -> K {
    key.to_owned().try_into().expect("a short key")
}

fn record(id: Id, state: State, ttl: &Ttl) -> Record {
    let expiry_date = OffsetDateTime::now_utc().saturating_add(*ttl);
    Record { id, data: state.into_iter().collect(), expiry_date }
}

impl Calls {
    pub fn of(cluster: &TestCluster, store: ClusterSessionStore) -> Self {
        Self { adapter: Adapter::of(cluster), store }
    }

    pub async fn save(&self, state: State, ttl: &Ttl) -> Outcome<String> {
        Ok(match self.adapter {
            Adapter::Actix => Actix::save(&self.store, state, ttl).await?.into(),
            Adapter::Tower => {
                let mut record = record(Id(0), state, ttl);
                Tower::create(&self.store, &mut record).await?;
                record.id.to_string()
            }
        })
    }

    pub async fn load(&self, key: &str) -> Outcome<Option<State>> {
        Ok(match self.adapter {
            Adapter::Actix => Actix::load(&self.store, &key_from(key)).await?,
            Adapter::Tower => {
                // The middleware ignores a malformed ID.
                let Ok(id) = key.parse() else { return Ok(None) };
                let record = Tower::load(&self.store, &id).await?;
                record.map(|record| record.data.into_iter().collect())
            }
        })
    }

    pub async fn update(&self, key: &str, state: State, ttl: &Ttl) -> Outcome<String> {
        Ok(match self.adapter {
            Adapter::Actix => Actix::update(&self.store, key_from(key), state, ttl).await?.into(),
            Adapter::Tower => {
                let record = record(key.parse().unwrap(), state, ttl);
                Tower::save(&self.store, &record).await?;
                key.to_owned()
            }
        })
    }

    pub async fn update_ttl(&self, key: &str, ttl: &Ttl) -> Outcome<()> {
        let result = match self.adapter {
            Adapter::Actix => Actix::update_ttl(&self.store, &key_from(key), ttl).await,
            Adapter::Tower => {
                let state = self.load(key).await?.unwrap_or_default();
                self.update(key, state, ttl).await?;
                return Ok(());
            }
        };
        Ok(result.map_err(|error| error.downcast::<SessionError>().expect("a SessionError"))?)
    }

    pub async fn delete(&self, key: &str) -> Outcome<()> {
        let result = match self.adapter {
            Adapter::Actix => Actix::delete(&self.store, &key_from(key)).await,
            Adapter::Tower => return Ok(Tower::delete(&self.store, &key.parse().unwrap()).await?),
        };
        Ok(result.map_err(|error| error.downcast::<SessionError>().expect("a SessionError"))?)
    }
}

/// Returns the message of the store's error. `actix-session` gets that error itself, and `tower-sessions` its message.
#[track_caller]
pub fn cause<T: Debug>(result: Outcome<T>) -> String {
    let error = result.expect_err("the call fails");
    if let Some(TowerError::Backend(message)) = error.downcast_ref() {
        return message.clone();
    }

    let cause = error.downcast_ref::<SessionError>().or_else(|| error.source()?.downcast_ref());
    cause.expect("a SessionError").to_string()
}

pub async fn start<const N: usize>(cluster: &TestCluster) -> [Calls; N] {
    start_with(cluster, SessionOptions::new()).await
}

pub async fn start_with<const N: usize>(cluster: &TestCluster, options: SessionOptions) -> [Calls; N] {
    browser::start_with(cluster, options).await.map(|site| Calls::of(cluster, site.store))
}

pub fn state(user: &str) -> State {
    State::from_iter([("user".to_owned(), user.into())])
}

pub async fn login(store: &Calls, user: &str) -> String {
    store.save(state(user), &TTL).await.expect("the session is saved")
}

pub async fn update(store: &Calls, key: &str, user: &str) -> String {
    store.update(key, state(user), &TTL).await.expect("the session is updated")
}

pub async fn load(store: &Calls, key: &str) -> Option<State> {
    store.load(key).await.expect("the store is readable")
}

/// Like [`browser::assert_everywhere`], but with a key instead of a cookie.
#[track_caller]
pub fn assert_everywhere(cluster: &TestCluster, key: &str, user: Option<&str>) {
    let stores = ready_stores(cluster);
    assert!(!stores.is_empty(), "no replica is ready");
    for (number, store) in stores.into_iter().enumerate() {
        let store = Calls::of(cluster, store);
        let loaded = load(&store, key).now_or_never().expect("a synced replica does not wait");
        assert_eq!(loaded, user.map(state), "on ready replica {number}, with {:?}", store.adapter);
    }
}
