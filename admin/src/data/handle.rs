//! The handle through which an application exposes its data, and through which operators use it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};

use actix_memberlist::internal::{LocalCopy, lock};
use actix_memberlist::shared_values::Shareable;
use actix_memberlist::{Cluster, SharedMap};
use actix_memberlist_services::Services;
use actix_memberlist_services::internal::running_services;
use actix_memberlist_services::rate_limit::RateLimiter;
use actix_memberlist_services::session::ClusterSessionStore;

use super::error::DataError;
use super::exposed_map::ExposedMap;

/// The methods behind `memberlist maps`, `jobs`, `sessions`, `rate-limits`, `actors` and `topics`. Get it from
/// [`Admin::data`](crate::Admin::data).
///
/// Operators always see names, sizes and counters. The contents of a map and the sessions are private until the
/// application exposes them:
///
/// ```no_run
/// use actix_memberlist::{ClusterBuilder, MapOptions};
/// use actix_memberlist_admin::AdminServer;
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let node = ClusterBuilder::from_env()?.start().await?;
/// let server = AdminServer::start(&node)?;
/// let options = MapOptions::new();
/// let flags = node.shared_map_with::<String, bool>("flags", options).await?;
/// server.admin().data().expose_map(&flags);
/// # Ok(())
/// # }
/// ```
///
/// # Commands and routes
///
/// | command of the CLI | route | method |
/// |---|---|---|
/// | `maps` | `GET /v1/maps` | `maps` |
/// | `maps flags`, `maps flags get KEY` | `GET /v1/maps/flags`, with `?key=KEY` | `entries`, `entry` |
/// | `maps flags set KEY VALUE`, `maps flags delete KEY` | `POST /v1/maps/flags/set`, `../delete`, with `{"key":"beta","value":true}` or only the key | `set_entry`, `delete_entry` |
/// | `maps flags export`, `maps flags import FILE` | `GET /v1/maps/flags/export`; `POST ../import?replace=false&dry_run=false`, with the file | `export`, `import`, `check_import` |
/// | `jobs` | `GET /v1/jobs` | `jobs` |
/// | `jobs run NAME`, `jobs pause NAME --for 2h`, `jobs resume NAME` | `POST /v1/jobs/NAME/run`, `../resume`; `../pause`, with `{"seconds":7200}` or `{}` | `run_job`, `pause_job`, `resume_job` |
/// | `sessions` | `GET /v1/sessions` | `sessions` |
/// | `sessions end user=ann` | `POST /v1/sessions/end`, with `{"field":"user","value":"ann"}` | `end_sessions` |
/// | `sessions end --all` | `POST /v1/sessions/end-all` | `end_all_sessions` |
/// | `rate-limits` | `GET /v1/rate-limits` | `rate_limiters` |
/// | `rate-limits logins ann` | `GET /v1/rate-limits/logins?key=ann` | `rate_limit` |
/// | `rate-limits logins ann --reset` | `POST /v1/rate-limits/logins/reset`, with `{"key":"ann"}` | `reset_rate_limit` |
/// | `actors` | `GET /v1/actors` | `actors` |
/// | `actors cart user-42` | `GET /v1/actors/cart?key=user-42` | `owner_of` |
/// | `actors cart user-42 --delete` | `POST /v1/actors/cart/delete`, with `{"key":"user-42"}` | `delete_state` |
/// | `topics` | `GET /v1/topics` | `topics` |
pub struct ClusterData {
    pub(super) node: Cluster,
    pub(super) maps: Mutex<BTreeMap<String, Arc<dyn ExposedMap>>>,
    pub(super) session_stores: Mutex<BTreeMap<String, ClusterSessionStore>>,
    pub(super) rate_limiters: Mutex<BTreeMap<String, RateLimiter>>,
}

impl fmt::Debug for ClusterData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ClusterData").field(&self.node).finish()
    }
}

impl ClusterData {
    pub(crate) fn new(node: &Cluster) -> Self {
        Self {
            node: node.clone(),
            maps: Mutex::default(),
            session_stores: Mutex::default(),
            rate_limiters: Mutex::default(),
        }
    }

    /// Lets the operators of this node read, change, export and import the entries of a map. Keys and values
    /// appear as JSON.
    ///
    /// An operator can store any value of the type `V`, so the application's own checks do not apply.
    pub fn expose_map<K: Shareable + Clone, V: Shareable>(&self, map: &SharedMap<K, V>) {
        let name = LocalCopy::of_map(map).name().to_owned();
        lock(&self.maps).insert(name, Arc::new(map.clone()));
    }

    /// Lets the operators of this node count and end the sessions of a store. They can see the names of the
    /// fields, but no value.
    pub fn expose_sessions(&self, store: &ClusterSessionStore) {
        lock(&self.session_stores).insert(store.name().to_owned(), store.clone());
    }

    /// Lets the operators of this node show and reset any key of a rate limiter. This keeps a clone of the limiter,
    /// so dropping the application's clones no longer stops it.
    pub fn expose_rate_limiter(&self, limiter: &RateLimiter) {
        lock(&self.rate_limiters).insert(limiter.name().to_owned(), limiter.clone());
    }

    pub(super) fn services(&self) -> Result<Services, DataError> {
        let message =
            "this node has not started `Services`; run the command beside a replica of the application";
        running_services(&self.node).ok_or_else(|| DataError::Refused(message.to_owned()))
    }
}
