//! Ready-made shared values: a map, a set, a cell and a counter. Each is a typed view of a
//! last-write-wins map of bytes, so no code of the program runs when they are merged.
//!
//! ```text
//!   insert ─► replica ─► changes ══ broadcast ══► replicas of the others
//!                ▲
//!                └── pull of what differs ◄── at the start, and when checksums differ in a push/pull
//! ```

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use memberlist_protocol::sync::lww_map::LwwMap;
use memberlist_protocol::wire::native;
use memberlist_protocol::wire::schema::Schema;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::api::cluster::Cluster;
use crate::api::handle::HandleNode;
use crate::core::{Follower, LogLine, log};
use crate::metrics::DropReason;
use crate::types::message_type::shape;
use crate::types::{SendError, ShareError, Stopped, readable};

mod changes;
mod exchange;
pub(super) mod hand_over;
mod pull;
pub(super) mod replicas;

use self::replicas::Replica;

/// A key or a value of a [`SharedMap`]: any type that serde writes and reads, as in a
/// [`PeerMessage`](trait@crate::PeerMessage). Wrap values in [`Json`](crate::Json) if their type may change between
/// releases.
pub trait Shareable: Serialize + DeserializeOwned + 'static {}

impl<T: Serialize + DeserializeOwned + 'static> Shareable for T {}

impl Cluster {
    /// The map of that name, which all nodes share that open it. It lasts as long as one of them runs.
    ///
    /// This waits, for ten seconds at most, until the node has tried its seeds and has the entries of
    /// another member. If none is reached, or none of 16 has the map, it begins empty and is filled later.
    ///
    /// ```
    /// # async fn example(node: actix_memberlist::Cluster) -> Result<(), actix_memberlist::ShareError> {
    /// let colours = node.shared_map::<String, String>("colours").await?;
    /// colours.insert("sky".into(), "blue".into())?;
    /// assert_eq!(colours.get("sky").as_deref(), Some("blue"));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`ShareError::Name`]; [`ShareError::Taken`] if this node has the name open with other types;
    /// [`ShareError::TooMany`]; [`ShareError::Send`] after a shutdown, and on HashiCorp's wire.
    pub async fn shared_map<K: Shareable, V: Shareable>(
        &self,
        name: &str,
    ) -> Result<SharedMap<K, V>, ShareError> {
        let types = Schema { name: "".into(), message: shape::<K>(), result: shape::<V>() };
        let replica = exchange::open(self.node(), name, types).await?;
        Ok(SharedMap { node: self.node().clone(), replica, types: PhantomData })
    }

    /// The set of that name, as [`shared_map`](Self::shared_map) opens a map.
    ///
    /// # Errors
    /// Those of [`shared_map`](Self::shared_map).
    pub async fn shared_set<T: Shareable>(&self, name: &str) -> Result<SharedSet<T>, ShareError> {
        self.shared_map(name).await.map(SharedSet)
    }

    /// The cell of that name, as [`shared_map`](Self::shared_map) opens a map.
    ///
    /// # Errors
    /// Those of [`shared_map`](Self::shared_map).
    pub async fn shared_cell<T: Shareable>(&self, name: &str) -> Result<SharedCell<T>, ShareError> {
        self.shared_map(name).await.map(SharedCell)
    }

    /// The counter of that name, as [`shared_map`](Self::shared_map) opens a map.
    ///
    /// # Errors
    /// Those of [`shared_map`](Self::shared_map).
    pub async fn shared_counter(&self, name: &str) -> Result<SharedCounter, ShareError> {
        self.shared_map(name).await.map(SharedCounter)
    }
}

/// A map that all nodes share: [`Cluster::shared_map`]. Clones are the same map.
///
/// Reads and writes use this node's copy, and wait for no other node. Writes reach the others within
/// moments, or after a partition when it ends. Of two writes to a key the later one wins, by the clocks
/// of their hosts; a write always wins over those that its node has seen.
///
/// A removal leaves a tombstone for [`Config::dead_retention`](crate::Config::dead_retention), so only a
/// node that was out of reach for longer can bring an entry back. Entries and tombstones of all maps, sets,
/// cells and counters count towards [`Config::max_shared_state`](crate::Config::max_shared_state).
///
/// Two keys are the same if serde writes the same for them, which it may not for equal `HashSet`s.
pub struct SharedMap<K, V> {
    node: Arc<HandleNode>,
    replica: Arc<Replica>,
    types: PhantomData<fn() -> (K, V)>,
}

impl<K: Shareable, V: Shareable> SharedMap<K, V> {
    /// The value of a key. One that this program cannot read, such as a new variant of an enum from a
    /// newer node, is logged, and is `None`. [`to_vec`](Self::to_vec) leaves it out too; `len` and `contains_key` do not.
    pub fn get<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&self, key: &Q) -> Option<V> {
        self.value_at(&encode(key).ok()?)
    }

    /// Whether a key has a value.
    pub fn contains_key<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&self, key: &Q) -> bool {
        encode(key)
            .is_ok_and(|key| self.read(|map| map.get(&key).is_some_and(|write| write.value().is_some())))
    }

    /// Sets the value of a key.
    ///
    /// # Errors
    /// [`ShareError::Full`]; [`ShareError::TooLarge`] for an entry of more than 1 MiB; [`ShareError::Send`] for a
    /// value that cannot be encoded, and once the node leaves or has stopped. Nothing has changed then.
    pub fn insert(&self, key: K, value: V) -> Result<(), ShareError> {
        let (key, value) = (encode_readable(&key)?, encode_readable(&value)?);
        self.replica.write(&self.node, &key, |_| Some(value))
    }

    /// Removes a key, and with it the earlier writes to it that this node has not seen yet.
    ///
    /// # Errors
    /// Those of [`insert`](Self::insert). A full map still has room to remove what it holds.
    pub fn remove<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&self, key: &Q) -> Result<(), ShareError> {
        self.replica.write(&self.node, &encode(key)?, |_| None)
    }

    /// All entries, in an order that means nothing but is the same on all nodes.
    pub fn to_vec(&self) -> Vec<(K, V)> {
        let writes: Vec<_> = self.read(|map| map.entries().collect());
        writes
            .iter()
            .filter_map(|write| Some((self.decode(write.key())?, self.decode(write.value()?)?)))
            .collect()
    }

    /// The number of entries.
    pub fn len(&self) -> usize {
        self.read(LwwMap::len)
    }

    /// Whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// A watcher of the writes from now on, of this node and of others.
    pub fn watch(&self) -> Watcher {
        Watcher { changed: self.replica.changed.follow(), closing: self.node.closing.follow() }
    }

    fn read<R>(&self, look: impl FnOnce(&LwwMap) -> R) -> R {
        self.replica.read(&self.node, look)
    }

    fn value_at(&self, key: &[u8]) -> Option<V> {
        self.decode(self.read(|map| map.get(key))?.value()?)
    }

    fn decode<T: DeserializeOwned>(&self, bytes: &[u8]) -> Option<T> {
        let decoded = native::decode_payload(bytes).ok();
        if decoded.is_none() {
            let (name, read) = (&*self.replica.name, std::any::type_name::<T>());
            self.node.counters.drop(DropReason::Undecodable);
            log!(
                self.node,
                LogLine::Undecodable,
                warn,
                name,
                read,
                why = readable::why_not::<T>(bytes),
                "an entry of a shared value cannot be read"
            );
        }
        decoded
    }
}

/// A watcher of the writes to a shared value: [`SharedMap::watch`].
pub struct Watcher {
    changed: Follower<()>,
    closing: Follower<bool>,
}

impl Watcher {
    /// Waits until there has been a write since the last call. Several may count as one. It is safe to cancel.
    ///
    /// # Errors
    /// [`Stopped`].
    pub async fn changed(&mut self) -> Result<(), Stopped> {
        tokio::select! {
            biased;
            changed = self.changed.changed() => changed.map_err(|_| Stopped),
            _ = self.closing.until(|closing| *closing) => Err(Stopped),
        }
    }
}

impl fmt::Debug for Watcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watcher").finish_non_exhaustive()
    }
}

fn encode<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, SendError> {
    let mut bytes = Vec::new();
    native::encode_payload(&value, &mut bytes).map_err(SendError::Encode)?;
    Ok(bytes)
}

fn encode_readable<T: Shareable>(value: &T) -> Result<Vec<u8>, SendError> {
    let bytes = encode(value)?;
    // As a tuple: `T` may be a message too, whose first check has a meaning for links.
    readable::check::<(T,)>(&bytes).map_err(SendError::Encode)?;
    Ok(bytes)
}

/// A set that all nodes share: [`Cluster::shared_set`]. It is a [`SharedMap`] without values: of an
/// insertion and a removal of an element the later one wins.
pub struct SharedSet<T>(SharedMap<T, ()>);

impl<T: Shareable> SharedSet<T> {
    /// Whether it has an element.
    pub fn contains<Q: ToOwned<Owned = T> + Serialize + ?Sized>(&self, element: &Q) -> bool {
        self.0.contains_key(element)
    }

    /// Adds an element.
    ///
    /// # Errors
    /// Those of [`SharedMap::insert`].
    pub fn insert(&self, element: T) -> Result<(), ShareError> {
        self.0.insert(element, ())
    }

    /// Removes an element.
    ///
    /// # Errors
    /// Those of [`SharedMap::remove`].
    pub fn remove<Q: ToOwned<Owned = T> + Serialize + ?Sized>(&self, element: &Q) -> Result<(), ShareError> {
        self.0.remove(element)
    }

    /// All elements, in an order that means nothing but is the same on all nodes.
    pub fn to_vec(&self) -> Vec<T> {
        self.0.to_vec().into_iter().map(|(element, ())| element).collect()
    }

    /// The number of elements.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are no elements.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// A watcher of changes, as [`SharedMap::watch`].
    pub fn watch(&self) -> Watcher {
        self.0.watch()
    }
}

/// One value that all nodes share, a last-write-wins register: [`Cluster::shared_cell`]. It is a
/// [`SharedMap`] with a single key.
pub struct SharedCell<T>(SharedMap<(), T>);

impl<T: Shareable> SharedCell<T> {
    /// The value that was set last, if any.
    pub fn get(&self) -> Option<T> {
        self.0.get(&())
    }

    /// Sets the value.
    ///
    /// # Errors
    /// Those of [`SharedMap::insert`].
    pub fn set(&self, value: T) -> Result<(), ShareError> {
        self.0.insert((), value)
    }

    /// Removes the value.
    ///
    /// # Errors
    /// Those of [`SharedMap::remove`].
    pub fn clear(&self) -> Result<(), ShareError> {
        self.0.remove(&())
    }

    /// A watcher of changes, as [`SharedMap::watch`].
    pub fn watch(&self) -> Watcher {
        self.0.watch()
    }
}

/// A number that all nodes add to: [`Cluster::shared_counter`]. Additions at the same time, or on both
/// sides of a partition, all count.
///
/// It is a [`SharedMap`] with the sum of each instance of a node that has added to it. Those stay when their
/// nodes are gone, at some 30 bytes each, and [`get`](Self::get) adds them up.
pub struct SharedCounter(SharedMap<u64, i64>);

impl SharedCounter {
    /// The sum of all additions that this node knows of. It stops at the ends of `i64`.
    pub fn get(&self) -> i64 {
        let sum: i128 = self.0.to_vec().into_iter().map(|(_, part)| i128::from(part)).sum();
        i64::try_from(sum).unwrap_or(if sum < 0 { i64::MIN } else { i64::MAX })
    }

    /// Adds a number, which may be negative.
    ///
    /// # Errors
    /// Those of [`SharedMap::insert`].
    pub fn add(&self, number: i64) -> Result<(), ShareError> {
        let SharedMap { node, replica, .. } = &self.0;
        let instance = node.view.borrow().local().id.run();
        replica.write(node, &encode(&instance)?, |own| {
            let own = own.and_then(|own| native::decode_payload::<i64>(own).ok()).unwrap_or_default();
            encode(&own.saturating_add(number)).ok()
        })
    }

    /// A watcher of changes, as [`SharedMap::watch`].
    pub fn watch(&self) -> Watcher {
        self.0.watch()
    }
}

impl<K, V> Clone for SharedMap<K, V> {
    fn clone(&self) -> Self {
        Self { node: self.node.clone(), replica: self.replica.clone(), types: PhantomData }
    }
}

impl<K, V> fmt::Debug for SharedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SharedMap").field(&self.replica.name).finish()
    }
}

/// Implements `Clone` and `Debug`, which derives would ask of the elements too.
macro_rules! like_a_map {
    ($($name:ident$(<$element:ident>)?),*) => {$(
        impl$(<$element>)? Clone for $name$(<$element>)? {
            fn clone(&self) -> Self {
                Self(self.0.clone())
            }
        }

        impl$(<$element>)? fmt::Debug for $name$(<$element>)? {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_tuple(stringify!($name)).field(&self.0.replica.name).finish()
            }
        }
    )*};
}

like_a_map!(SharedSet<T>, SharedCell<T>, SharedCounter);
