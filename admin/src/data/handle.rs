//! The handle through which an application exposes its data, and through which operators use it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};

use actix_memberlist::internal::{LocalCopy, lock};
use actix_memberlist::{Cluster, Shareable, SharedMap};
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
/// let flags = node.shared_map_with::<String, bool>("flags", MapOptions::new()).await?;
/// server.admin().data().expose_map(&flags);
/// # Ok(())
/// # }
/// ```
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
        lock(&self.maps).insert(LocalCopy::of_map(map).name().to_owned(), Arc::new(map.clone()));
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
        let why = "this node has not started `Services`; run the command beside a replica of the application";
        running_services(&self.node).ok_or_else(|| DataError::Refused(why.to_owned()))
    }
}
