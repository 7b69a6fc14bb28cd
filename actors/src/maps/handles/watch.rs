//! Change notifications for shared values.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use memberlist_protocol::sync::lww_map::Key;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;

use super::encoding::{Shareable, decode};
use crate::maps::local_map::{LocalMap, Status};
use crate::metrics::DropReason;
use crate::public_types::{MapEvent, Stopped};
use crate::runtime::Follower;

/// Reports that a shared value has changed. Created by [`SharedMap::watch`](crate::SharedMap::watch).
///
/// Create the watcher before the first read, and keep it across the rounds of a loop. Otherwise the changes between two
/// rounds go unnoticed.
///
/// ```
/// # async fn apply(_: Option<u64>) {}
/// # async fn example(limits: actix_memberlist::SharedMap<String, u64>) -> Result<(), actix_memberlist::Stopped> {
/// let mut watcher = limits.watch();
/// loop {
///     apply(limits.get("uploads")).await;
///     watcher.changed().await?;
/// }
/// # }
/// ```
pub struct Watcher {
    changed: Follower<()>,
    status: Follower<Status>,
    closing: Follower<bool>,
}

impl Watcher {
    pub(super) fn new(local_map: &LocalMap) -> Self {
        Self {
            changed: local_map.watch(),
            status: local_map.status.follow(),
            closing: local_map.node().core.closing.follow(),
        }
    }

    /// Waits for a change to the shared value since the last call. A change is the write, removal or expiry
    /// of an entry.
    ///
    /// Several changes may be coalesced into one notification. Writes that change nothing are not reported.
    /// This method is cancel safe.
    ///
    /// # Errors
    /// Returns [`Stopped`] once the node has stopped or the value is closed.
    pub async fn changed(&mut self) -> Result<(), Stopped> {
        tokio::select! {
            biased;
            changed = self.changed.changed() => changed.map_err(|_| Stopped),
            _ = self.status.until(|status| status.is_closed) => Err(Stopped),
            _ = self.closing.until(|closing| *closing) => Err(Stopped),
        }
    }
}

impl fmt::Debug for Watcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watcher").finish_non_exhaustive()
    }
}

/// A receiver of change events for a shared map or set. Each event contains the changed key. Created by
/// [`SharedMap::events`](crate::SharedMap::events).
///
/// Events describe the local copy, so several writes to a key on another node may arrive as one event. Up to
/// 1,024 events are buffered. Beyond that, the oldest events are replaced by [`MapEvent::Lagged`].
pub struct MapEvents<K> {
    local_map: Arc<LocalMap>,
    events: Receiver<MapEvent<Key>>,
    closing: Follower<bool>,
    /// Whether the metrics count missed events as a loss.
    pub(crate) counts_lag: bool,
    key: PhantomData<fn() -> K>,
}

impl<K: Shareable> MapEvents<K> {
    pub(super) fn new(local_map: Arc<LocalMap>) -> Self {
        Self {
            events: local_map.subscribe(),
            closing: local_map.node().core.closing.follow(),
            local_map,
            counts_lag: true,
            key: PhantomData,
        }
    }

    /// Returns the next event, or `None` once the node has stopped or the value is closed. This is cancel safe.
    pub async fn recv(&mut self) -> Option<MapEvent<K>> {
        loop {
            let received = tokio::select! {
                biased;
                received = self.events.recv() => received,
                _ = self.closing.until(|closing| *closing) => return None,
            };

            // An event whose key cannot be decoded is skipped.
            let event = match received {
                Ok(MapEvent::Written(key)) => decode(&self.local_map, &key).map(MapEvent::Written),
                Ok(MapEvent::Removed(key)) => decode(&self.local_map, &key).map(MapEvent::Removed),
                Ok(MapEvent::Expired(key)) => decode(&self.local_map, &key).map(MapEvent::Expired),
                Ok(MapEvent::Lagged { missed }) | Err(RecvError::Lagged(missed)) => {
                    self.count_missed_events(missed);
                    Some(MapEvent::Lagged { missed })
                }
                Err(RecvError::Closed) => return None,
            };
            if event.is_some() {
                return event;
            }
        }
    }

    fn count_missed_events(&self, missed: u64) {
        if self.counts_lag {
            let counters = &self.local_map.node().core.counters;
            counters.count_drops(DropReason::SubscriberLagged, missed as usize);
        }
    }
}

impl<K> fmt::Debug for MapEvents<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name: &str = &self.local_map.name;
        f.debug_tuple("MapEvents").field(&name).finish()
    }
}
