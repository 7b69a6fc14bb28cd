//! The open maps of a node, and the requests that map handles send to the Replicator actor.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use memberlist_protocol::internal::{SortedMap, btree_map, lock};
use memberlist_protocol::membership::Name;
use memberlist_protocol::sync::lww_map::Write;
use memberlist_protocol::wire::schema::description::Description;
use tokio::sync::oneshot;

use super::local_map::contents::Phase;
use super::local_map::options::MapOptions;
use super::local_map::{Common, LocalMap};
use crate::context::actor_messages::ToReplicator;
use crate::messaging::context::MessagingContext;
use crate::metrics::MapMetrics;
use crate::network::Network;
use crate::public_types::{FlushReport, SendError, ShareError, SyncState};
use crate::runtime::ResponseSender;

/// Maximum number of open maps, sets, cells and counters.
const MAX_MAPS: usize = 256;

/// Maximum length of a map's name, in bytes.
const MAX_NAME_LEN: usize = 64;

/// Maximum number of times that a map handle sends one request to Replicator. A request is retried if
/// Replicator panics before it responds.
const MAX_ATTEMPTS: usize = 3;

pub(crate) struct LocalMaps {
    common: Arc<Common>,
    by_name: Mutex<SortedMap<Name, Arc<LocalMap>>>,
}

/// A guard that makes all maps refuse writes until it is dropped.
pub(crate) struct WritesRefused<'a> {
    common: &'a Common,
}

impl Drop for WritesRefused<'_> {
    fn drop(&mut self) {
        self.common.leaves_in_progress.fetch_sub(1, SeqCst);
    }
}

impl LocalMaps {
    /// Returns whether a leave has begun to hand over the shared values.
    pub(crate) fn refuses_writes(&self) -> bool {
        self.common.is_leaving()
    }

    pub(crate) fn new(node: Arc<MessagingContext>, clock: Arc<dyn Network>) -> Self {
        let common = Common { node, clock, leaves_in_progress: 0.into(), is_shutting_down: false.into() };
        Self { common: Arc::new(common), by_name: Mutex::default() }
    }

    /// Opens the named map. If the map is already open, returns the existing copy. In that case, the
    /// `options` must equal the options of that copy.
    pub(crate) async fn open(
        &self,
        name: &str,
        types: Description,
        options: MapOptions,
    ) -> Result<Arc<LocalMap>, ShareError> {
        if name.is_empty() || name.len() > MAX_NAME_LEN {
            return Err(ShareError::Name { len: name.len(), max: MAX_NAME_LEN });
        }

        let mut closing = self.common.node.core.closing.follow();
        tokio::select! {
            biased;
            _ = closing.until(|closing| *closing) => Err(SendError::Stopped.into()),
            opened = self.wait_until_open(name, &types, &options) => opened,
        }
    }

    async fn wait_until_open(
        &self,
        name: &str,
        types: &Description,
        options: &MapOptions,
    ) -> Result<Arc<LocalMap>, ShareError> {
        loop {
            let local_map = self.find_or_add(name, types, options)?;
            let mut status = local_map.status.follow();
            // A copy that is being closed must release the name before a new copy can be added.
            if local_map.contents().phase != Phase::Running {
                let _ = status.until(|status| status.is_closed).await;
                continue;
            }

            if local_map.types != *types {
                return Err(ShareError::Taken);
            }
            if *options != local_map.options {
                return Err(ShareError::Options(
                    "the name is already open on this node with different options",
                ));
            }

            let _ = status.until(|status| status.opened.is_some()).await;
            let opened = status.borrow().opened.clone();
            return match opened {
                Some(Ok(())) => Ok(local_map),
                Some(Err(error)) => Err(error),
                None => Err(ShareError::Closed),
            };
        }
    }

    fn find_or_add(
        &self,
        name: &str,
        types: &Description,
        options: &MapOptions,
    ) -> Result<Arc<LocalMap>, ShareError> {
        let mut by_name = lock(&self.by_name);
        if let Some(local_map) = by_name.get(name) {
            return Ok(local_map.clone());
        }
        if by_name.len() == MAX_MAPS {
            return Err(ShareError::TooMany(MAX_MAPS));
        }

        let local_map = Arc::new(LocalMap::new(self.common.clone(), name, types.clone(), options.clone()));
        by_name.insert(local_map.name.clone(), local_map.clone());
        local_map.schedule();
        Ok(local_map)
    }

    pub(super) fn all(&self) -> Vec<Arc<LocalMap>> {
        lock(&self.by_name).values().cloned().collect()
    }

    /// Shortens the timeout for opening maps, because a graceful shutdown has begun. Otherwise an application
    /// that is still starting could spend the whole shutdown period waiting for a map to open.
    pub(crate) fn begin_shutdown(&self) {
        self.common.is_shutting_down.store(true, SeqCst);
        for local_map in &self.all() {
            local_map.schedule();
        }
    }

    /// Closes this node's copy of a map and frees its memory, so that the name can be opened again.
    pub(super) fn remove(&self, local_map: &LocalMap) {
        lock(&self.by_name).retain(|_, other| other.map_id != local_map.map_id);
        local_map.free();
        // Replicator forgets the closed map in its next turn.
        local_map.schedule();
    }

    pub(crate) fn metrics(&self) -> BTreeMap<Name, MapMetrics> {
        btree_map(self.all().iter().map(|local_map| (local_map.name.clone(), local_map.metrics())))
    }

    /// Disables local writes, and hands off all maps to other members. Returns a guard and a list of map
    /// names. The guard keeps writes disabled. The list names the maps whose entries will be lost.
    pub(crate) async fn hand_over(&self, timeout: Duration) -> (WritesRefused<'_>, Vec<String>) {
        self.common.leaves_in_progress.fetch_add(1, SeqCst);
        let guard = WritesRefused { common: &self.common };

        let local_maps = self.all();
        if local_maps.is_empty() {
            return (guard, Vec::new());
        }

        let response =
            request(&self.common.node, |responder| ToReplicator::HandOver { timeout, responder }).await;
        let lost_names = match response {
            Some(lost_names) => lost_names,
            // Without a response, no handoff is confirmed.
            None => local_maps.iter().map(|local_map| local_map.name.to_string()).collect(),
        };
        (guard, lost_names)
    }
}

impl LocalMap {
    pub(crate) async fn flush(&self, timeout: Duration) -> FlushReport {
        self.report(|responder| ToReplicator::Flush { map_id: self.map_id, timeout, responder }).await
    }

    pub(crate) async fn refresh(&self, timeout: Duration) -> FlushReport {
        self.report(|responder| ToReplicator::Refresh { map_id: self.map_id, timeout, responder }).await
    }

    pub(crate) async fn look_up(&self, keys: Vec<Vec<u8>>) -> Option<Vec<Write>> {
        let message = |responder| ToReplicator::LookUp { map_id: self.map_id, keys: keys.clone(), responder };
        request(self.node(), message).await.flatten()
    }

    pub(crate) async fn close(&self, timeout: Duration) -> FlushReport {
        self.report(|responder| ToReplicator::Close { map_id: self.map_id, timeout, responder }).await
    }

    async fn report(&self, message: impl Fn(ResponseSender<FlushReport>) -> ToReplicator) -> FlushReport {
        request(self.node(), message).await.unwrap_or(FlushReport::empty(SyncState::Unsynced))
    }
}

/// Sends an idempotent request to Replicator, and repeats it if its response channel is dropped, as in a panic. Returns
/// `None` if the node has stopped, or the map is closed.
async fn request<T>(
    node: &MessagingContext,
    message: impl Fn(ResponseSender<T>) -> ToReplicator,
) -> Option<T> {
    for _ in 0..MAX_ATTEMPTS {
        let (responder, response) = oneshot::channel();
        node.shared.mailboxes.replicator.push_unbounded(message(responder)).ok()?;
        if let Ok(response) = response.await {
            return Some(response);
        }
        if node.core.stopped.load(Relaxed) {
            break;
        }
    }
    None
}
