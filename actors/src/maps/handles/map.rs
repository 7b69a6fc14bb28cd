//! The handle of a shared map.

use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use memberlist_protocol::sync::lww_map::{LwwMap, Write};
use serde::Serialize;

use super::encoding::{self, Shareable, decode, encode, encode_readable};
use super::replication::replication_methods;
use super::watch::MapEvents;
use crate::maps::local_map::LocalMap;
use crate::public_types::ShareError;

/// An eventually consistent map that is replicated to every node that opens it. Open it with
/// [`Cluster::shared_map_with`](crate::Cluster::shared_map_with). Clones refer to the same map.
///
/// Reads and writes use the local copy, and never wait for the network. Writes reach the other *holders*
/// (nodes that have the map open) in the background, or after a partition heals. Use [`flush`](Self::flush)
/// to wait for replication.
///
/// If two nodes write a key concurrently, the last write wins according to the hosts' clocks. A new write
/// always overrides any write that the writing node has already seen. A map is unsuitable for a rate limit, because
/// concurrent writes to a key overwrite each other.
///
/// A node defers a received write to an unknown key if the write is dated more than an hour in the future. The
/// receiver logs the sender, and the sender's flushes fail. Once both clocks agree again, the receiver fetches the
/// write with its original timestamp.
///
/// Removing a key leaves a tombstone, which counts towards the map's size limit for one TTL, or for
/// [`Config::dead_retention`](crate::Config::dead_retention) if the map has no TTL. Without a TTL, older tombstones stay
/// in the unused part of the budget, up to a quarter of it, and the oldest are dropped first. A node that has missed a
/// removal can bring the entry back only after the tombstone was dropped.
///
/// Keys are compared by their encoding, so they must not contain `Json`, a `HashMap` or a `HashSet`.
///
/// Holders compare checksums periodically and after a failure, and fetch the entries that differ. The log, the
/// metrics and `memberlist doctor` report a holder that has been rejecting writes or failing to serve entries for a
/// minute.
///
/// A node can have 256 shared values open, and the name of a value is limited to 64 bytes.
///
/// # Handoff
///
/// `Cluster::leave` rejects further writes to shared values. It then waits for one of the remaining holders
/// to confirm receipt of all of this node's entries. Actors hand off their work first, and the handlers of
/// accepted messages finish. The handoff of shared values may then use half of the remaining time. The
/// leaving node may be the last holder of a value. If the cluster has other members, the node then spends
/// that time waiting for one of them to open the value.
///
/// A non-empty value is lost if no other holder confirms the handoff and the value is not saved to a file.
/// The node then logs a warning, counts a `lost_map` event, and lists the value's name in
/// `LeaveReport::lost_maps`. Such a loss has these possible causes:
///
/// - All holders stop at the same time.
/// - The new replicas have not opened the value.
/// - The memory limits of the new replicas are too low for the value.
pub struct SharedMap<K, V> {
    pub(crate) local_map: Arc<LocalMap>,
    /// Whether insertions must check that equal keys have the same encoding.
    may_key_be_unordered: bool,
    types: PhantomData<fn() -> (K, V)>,
}

impl<K, V> SharedMap<K, V> {
    pub(crate) fn new(local_map: Arc<LocalMap>) -> Self {
        // A map's schema describes the keys as its message, and the values as its result.
        let may_key_be_unordered = encoding::may_be_unordered(&local_map.types.schema().message);
        Self { local_map, may_key_be_unordered, types: PhantomData }
    }

    pub(crate) fn local_map(&self) -> &Arc<LocalMap> {
        &self.local_map
    }
}

impl<K: Shareable, V: Shareable> SharedMap<K, V> {
    /// Returns the value of a key. Expired entries are never returned.
    ///
    /// If this node cannot decode the value, it logs the failure and returns `None`; see [`try_get`](Self::try_get).
    pub fn get<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&self, key: &Q) -> Option<V> {
        self.try_get(key).ok().flatten()
    }

    /// Returns the value of a key, and distinguishes an unreadable value from an absent one.
    ///
    /// # Errors
    /// Returns [`ShareError::Unreadable`] if this node cannot decode the value, such as an enum variant that a newer
    /// release added. [`to_vec`](Self::to_vec) omits such an entry, but `len` and `contains_key` include it.
    pub fn try_get<Q: ToOwned<Owned = K> + Serialize + ?Sized>(
        &self,
        key: &Q,
    ) -> Result<Option<V>, ShareError> {
        self.value_of(&encode(key)?)
    }

    fn value_of(&self, key: &[u8]) -> Result<Option<V>, ShareError> {
        let write = self.local_map.read(|map| map.get(key));
        write.as_ref().and_then(Write::value).map(|value| self.decode_value(value)).transpose()
    }

    fn decode_value(&self, value: &[u8]) -> Result<V, ShareError> {
        decode(&self.local_map, value).ok_or_else(|| {
            self.local_map.has_hidden_values.store(true, Relaxed);
            ShareError::Unreadable
        })
    }

    /// Returns whether the map contains a value for the key.
    pub fn contains_key<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&self, key: &Q) -> bool {
        let Ok(key) = encode(key) else { return false };
        let write = self.local_map.read(|map| map.get(&key));
        write.is_some_and(|write| write.value().is_some())
    }

    /// Sets the value of a key, and restarts its TTL.
    ///
    /// # Errors
    /// The map is unchanged if the call fails.
    /// - [`ShareError::Full`] if the write would exceed the map's size limit.
    /// - [`ShareError::TooLarge`] if the entry exceeds 1 MiB, or a quarter of `max_message_size`.
    /// - [`ShareError::Send`] if the value cannot be encoded or decoded, or the node is leaving or has
    ///   stopped. A key or value can be nested at most 128 levels deep.
    /// - [`ShareError::Closed`] after [`close`](Self::close).
    /// - [`ShareError::Unreadable`] if this node cannot decode the current value, and a read of this map has met such a
    ///   value. The caller may have taken the value for absent.
    pub fn insert(&self, key: K, value: V) -> Result<(), ShareError> {
        let (key, value) = self.encode_entry(&key, &value)?;
        if self.local_map.has_hidden_values.load(Relaxed) {
            self.value_of(&key)?;
        }
        self.local_map.write(&key, |_| Some(value))
    }

    /// Gives a key a default value, unless the key has a value or a tombstone.
    ///
    /// A default loses against every [`insert`](Self::insert) and [`remove`](Self::remove) on any node, even an
    /// earlier one that this node has not received yet. Every replica can therefore call this at startup, whether or
    /// not its copy is synced. If nodes write different defaults concurrently, the same one wins on all nodes.
    ///
    /// A default does not replace a default that this copy already has. Use `insert` to change the value. A
    /// removed key can get a default again once its tombstone was dropped.
    ///
    /// The first default therefore stays, even if its release never became ready. The default of a later release
    /// can replace it only if that release writes it before its copy is synced.
    ///
    /// # Errors
    /// Returns the errors of [`insert`](Self::insert). Returns [`ShareError::Options`] if the map has a TTL, because
    /// a default counts as older than any other write, and would expire immediately.
    /// Use `get(..).unwrap_or(..)` for such a map.
    #[doc(alias = "or_insert", alias = "insert_if_absent")]
    pub fn insert_default(&self, key: K, value: V) -> Result<(), ShareError> {
        let (key, value) = self.encode_entry(&key, &value)?;
        self.local_map.write_default(&key, &value)
    }

    fn encode_entry(&self, key: &K, value: &V) -> Result<(Vec<u8>, Vec<u8>), ShareError> {
        let key = encode_readable(key)?;
        let value = encode_readable(value)?;
        if self.may_key_be_unordered && self.local_map.should_check_key() {
            encoding::warn_if_unordered::<K>(&self.local_map, &key);
        }
        Ok((key, value))
    }

    /// Removes a key. The removal also overrides earlier writes to the key that this node has not seen yet.
    ///
    /// # Errors
    /// The same errors as [`insert`](Self::insert). A key can be removed even if the map is full, or its value is
    /// unreadable.
    pub fn remove<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&self, key: &Q) -> Result<(), ShareError> {
        self.local_map.write(&encode(key)?, |_| None)
    }

    /// Removes all keys that are currently in the local copy, and replicates the removals to the other nodes.
    /// Each removed key leaves a tombstone. Keys that this node has not received yet are not removed.
    ///
    /// A map of more than 256 KiB is cleared in several steps, between which other threads can read and write.
    ///
    /// # Errors
    /// Returns the same errors as [`remove`](Self::remove).
    pub fn clear(&self) -> Result<(), ShareError> {
        self.local_map.clear()
    }

    /// Returns all entries. Their order is unspecified, but the same on all nodes.
    ///
    /// A map of more than 1 MiB is read in several steps, so the result may include only some concurrent changes.
    pub fn to_vec(&self) -> Vec<(K, V)> {
        self.local_map.entries().iter().filter_map(|write| self.decode_entry(write)).collect()
    }

    fn decode_entry(&self, write: &Write) -> Option<(K, V)> {
        let key = decode(&self.local_map, write.key())?;
        let value = self.decode_value(write.value()?).ok()?;
        Some((key, value))
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.local_map.read(LwwMap::len)
    }

    /// Returns whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Subscribes to future changes of the local copy. Each event contains the changed key.
    ///
    /// A write that changes nothing produces no event. If you do not need the key, use
    /// [`watch`](Self::watch).
    #[doc(alias = "subscribe")]
    pub fn events(&self) -> MapEvents<K> {
        MapEvents::new(self.local_map.clone())
    }
}

replication_methods!(SharedMap<K, V>);

impl<K, V> Clone for SharedMap<K, V> {
    fn clone(&self) -> Self {
        Self { local_map: self.local_map.clone(), ..*self }
    }
}
