//! The handle of a shared map.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use memberlist_protocol::sync::lww_map::LwwMap;
use serde::Serialize;

use super::encoding::{self, Shareable, decode, encode, encode_readable};
use super::replication::replication_methods;
use super::watch::MapEvents;
use crate::public_types::{FlushReport, ShareError};
use crate::replicator::Replica;

/// A map that is replicated to all nodes that open it: see
/// [`Cluster::shared_map_with`](crate::Cluster::shared_map_with). Clones refer to the same map.
///
/// Reads and writes use this node's copy, and wait for no other node. Writes reach the other holders within moments,
/// or when a partition heals; [`flush`](Self::flush) waits for that. Of two concurrent writes to a key, the later one
/// wins, by the clocks of their hosts. A write always wins over those that its node has seen.
///
/// A removal leaves a tombstone for one TTL, or else for [`Config::dead_retention`](crate::Config::dead_retention).
/// Tombstones count towards the map's budget.
///
/// Keys are compared by their encoding, so they must not contain a `HashMap` or a `HashSet`.
pub struct SharedMap<K, V> {
    replica: Arc<Replica>,
    checks: Checks,
    types: PhantomData<fn() -> (K, V)>,
}

/// The checks that each insertion needs, because of the types.
#[derive(Clone, Copy)]
struct Checks {
    is_key_recursive: bool,
    is_value_recursive: bool,
    may_key_be_unordered: bool,
}

impl<K, V> SharedMap<K, V> {
    pub(super) fn new(replica: Arc<Replica>) -> Self {
        let (key, value) = (&replica.types.message, &replica.types.result);
        let checks = Checks {
            is_key_recursive: encoding::may_be_recursive(key),
            is_value_recursive: encoding::may_be_recursive(value),
            may_key_be_unordered: encoding::may_be_unordered(key),
        };
        Self { replica, checks, types: PhantomData }
    }

    pub(super) fn replica(&self) -> &Arc<Replica> {
        &self.replica
    }
}

impl<K: Shareable, V: Shareable> SharedMap<K, V> {
    /// Returns the value of a key. Expired entries are never returned.
    ///
    /// A value that this release cannot read, such as a new variant of an enum, is logged and returned as `None`.
    /// [`to_vec`](Self::to_vec) leaves it out too, but `len` and `contains_key` count it.
    pub fn get<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&self, key: &Q) -> Option<V> {
        let key = encode(key).ok()?;
        decode(&self.replica, self.replica.read(|map| map.get(&key))?.value()?)
    }

    /// Returns whether a key has a value.
    pub fn contains_key<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&self, key: &Q) -> bool {
        let write = encode(key).ok().and_then(|key| self.replica.read(|map| map.get(&key)));
        write.is_some_and(|write| write.value().is_some())
    }

    /// Sets the value of a key, and restarts its TTL.
    ///
    /// # Errors
    /// Nothing has changed after an error.
    /// - [`ShareError::Full`] beyond the map's budget, and [`ShareError::TooLarge`] for an entry over 1 MiB.
    /// - [`ShareError::Send`] for a value that cannot be encoded or read back, and once the node leaves or has stopped.
    /// - [`ShareError::Closed`] after [`close`](Self::close).
    pub fn insert(&self, key: K, value: V) -> Result<(), ShareError> {
        let key = encode_readable(&key, self.checks.is_key_recursive)?;
        let value = encode_readable(&value, self.checks.is_value_recursive)?;
        if self.checks.may_key_be_unordered && self.replica.should_check_key() {
            encoding::warn_if_unordered::<K>(&self.replica, &key);
        }
        self.replica.write(&key, |_| Some(value))
    }

    /// Removes a key. This also overrides earlier writes to it that this node has not seen yet.
    ///
    /// # Errors
    /// The same errors as [`insert`](Self::insert). A full map can still remove the keys that it has.
    pub fn remove<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&self, key: &Q) -> Result<(), ShareError> {
        self.replica.write(&encode(key)?, |_| None)
    }

    /// Removes, on all holders, every key that this node's copy has now. Each key leaves a tombstone. Keys that this
    /// node has not seen yet stay.
    ///
    /// # Errors
    /// The same errors as [`remove`](Self::remove).
    pub fn clear(&self) -> Result<(), ShareError> {
        self.replica.clear()
    }

    /// Returns all entries. Their order is unspecified, but the same on all nodes.
    pub fn to_vec(&self) -> Vec<(K, V)> {
        let writes: Vec<_> = self.replica.read(|map| map.entries().collect());
        writes
            .iter()
            .filter_map(|write| {
                Some((decode(&self.replica, write.key())?, decode(&self.replica, write.value()?)?))
            })
            .collect()
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.replica.read(LwwMap::len)
    }

    /// Returns whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the changes of this node's copy from now on, each with its key.
    #[doc(alias = "subscribe")]
    pub fn events(&self) -> MapEvents<K> {
        MapEvents::new(self.replica.clone())
    }

    /// Fetches the writes of every reachable holder, for the services crate. In the report, `confirmed` lists the
    /// holders that were read.
    #[doc(hidden)]
    pub async fn refresh(&self, within: Duration) -> FlushReport {
        self.replica.refresh(within).await
    }
}

replication_methods!(SharedMap<K, V>);

impl<K, V> Clone for SharedMap<K, V> {
    fn clone(&self) -> Self {
        Self { replica: self.replica.clone(), checks: self.checks, types: PhantomData }
    }
}
