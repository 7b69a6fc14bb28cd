//! A node's copies of the shared maps, and their limits.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::Hasher;
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, SystemTime};

use memberlist_protocol::sync::lww_map::{LwwMap, NoRoom, Write};
use memberlist_protocol::wire::schema::Schema;
use memberlist_protocol::wire::schema::compare::compare;
use siphasher::sip::SipHasher13;
use tokio::sync::Notify;

use super::changes::Outgoing;
use super::pull::Pulls;
use crate::api::handle::HandleNode;
use crate::core::{Latest, LogLine, log};
use crate::metrics::DropReason;
use crate::supervisor::lock;
use crate::types::{SendError, ShareError};

/// The most maps, sets, cells and counters of a node.
const MAX_REPLICAS: usize = 256;

/// The longest name, in bytes.
const MAX_NAME: usize = 64;

/// The largest entry, in bytes.
const MAX_ENTRY: usize = 1 << 20;

/// The bytes of entries in one message. Merging them holds up the node for a millisecond or two.
const PAGE: usize = 256 << 10;

/// The most types of other nodes that are remembered for one map.
const COMPARED: usize = 8;

/// The copies of a node. One lock has them all, since they share one limit.
#[derive(Default)]
pub(crate) struct Replicas {
    contents: RwLock<Contents>,
    /// Notified when there are writes to broadcast.
    pub(super) written: Notify,
    pub(super) outgoing: Outgoing,
    pub(super) pulls: Pulls,
}

/// The part of [`Replicas`] that changes.
#[derive(Default)]
pub(super) struct Contents {
    by_name: BTreeMap<Arc<str>, Arc<Replica>>,
    /// The replicas by their numbers.
    pub(super) replicas: Vec<Arc<Replica>>,
    /// Their maps, by the same numbers.
    maps: Vec<LwwMap>,
    /// The keys that this node has written and not broadcast yet, each with the number of its replica.
    pub(super) unsent: BTreeSet<(usize, Vec<u8>)>,
    /// The sum of the sizes of the maps.
    size: usize,
    /// The number of leaves that are under way.
    pub(super) leaves: usize,
}

/// A node's copy of one map.
pub(super) struct Replica {
    pub(super) number: usize,
    pub(super) name: Arc<str>,
    /// The shape of the keys, as its message, and that of the values, as its result.
    pub(super) types: Schema,
    /// A hash of `types`.
    pub(super) fingerprint: u32,
    /// The last fingerprints of other nodes' types that were compared with these, and whether they fit.
    compared: Mutex<VecDeque<(u32, bool)>>,
    /// Whether the first pull has ended. Until then the copy is not offered to others.
    pub(super) is_filled: Latest<bool>,
    pub(super) changed: Latest<()>,
}

impl Replicas {
    pub(super) fn read(&self) -> RwLockReadGuard<'_, Contents> {
        self.contents.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn write(&self) -> RwLockWriteGuard<'_, Contents> {
        self.contents.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn find(&self, name: &str) -> Option<Arc<Replica>> {
        self.read().by_name.get(name).cloned()
    }

    pub(super) fn all(&self) -> Vec<Arc<Replica>> {
        self.read().replicas.clone()
    }

    /// The replica of that name, and whether it is new.
    pub(super) fn open(&self, name: &str, types: Schema) -> Result<(Arc<Replica>, bool), ShareError> {
        if name.is_empty() || name.len() > MAX_NAME {
            return Err(ShareError::Name { len: name.len(), max: MAX_NAME });
        }
        let mut contents = self.write();
        if let Some(known) = contents.by_name.get(name) {
            return if known.types == types { Ok((known.clone(), false)) } else { Err(ShareError::Taken) };
        }
        if contents.maps.len() == MAX_REPLICAS {
            return Err(ShareError::TooMany(MAX_REPLICAS));
        }
        let mut hasher = SipHasher13::new();
        hasher.write(&types.to_bytes());
        let replica = Arc::new(Replica {
            number: contents.maps.len(),
            name: name.into(),
            types,
            fingerprint: hasher.finish() as u32,
            is_filled: Latest::new(false),
            changed: Latest::new(()),
            compared: Mutex::default(),
        });
        contents.maps.push(LwwMap::default());
        contents.replicas.push(replica.clone());
        contents.by_name.insert(replica.name.clone(), replica.clone());
        Ok((replica, true))
    }
}

impl Contents {
    /// The map of the replica with that number.
    pub(super) fn map(&self, number: usize) -> &LwwMap {
        &self.maps[number]
    }

    /// Whether the node leaves, or has left.
    pub(super) fn is_leaving(&self, node: &HandleNode) -> bool {
        self.leaves > 0 || node.links.is_leaving()
    }

    /// Merges a write into a map, unless all maps would grow beyond `max` bytes.
    fn merge(&mut self, number: usize, write: Write, max: usize) -> Result<bool, NoRoom> {
        let map = &mut self.maps[number];
        let others = self.size - map.size();
        let is_new = map.merge(write, max.saturating_sub(self.size))?;
        self.size = others + map.size();
        Ok(is_new)
    }

    fn expire(&mut self, node: &HandleNode) {
        let before = node.microseconds().saturating_sub(microseconds(node.config.dead_retention));
        self.maps.iter_mut().for_each(|map| map.expire(before));
        self.size = self.maps.iter().map(LwwMap::size).sum();
    }
}

impl Replica {
    pub(super) fn read<R>(&self, node: &HandleNode, look: impl FnOnce(&LwwMap) -> R) -> R {
        look(node.replicas.read().map(self.number))
    }

    pub(super) fn checksum(&self, node: &HandleNode) -> u64 {
        self.read(node, LwwMap::checksum)
    }

    /// Writes to a key what `value` makes of its present value, and queues that for the others.
    pub(super) fn write(
        &self,
        node: &HandleNode,
        key: &[u8],
        value: impl FnOnce(Option<&[u8]>) -> Option<Vec<u8>>,
    ) -> Result<(), ShareError> {
        if node.is_stopped() {
            return Err(SendError::Stopped.into());
        }
        let now = node.microseconds();
        let mut contents = node.replicas.write();
        if contents.is_leaving(node) {
            return Err(SendError::Leaving.into());
        }
        let map = contents.map(self.number);
        let value = value(map.get(key).as_ref().and_then(Write::value));
        let write = map.write(key, value.as_deref(), now);
        let (len, max) = (write.size(), MAX_ENTRY.min(node.max_message() / 4));
        if len > max {
            return Err(ShareError::TooLarge { len, max });
        }
        let max = node.config.max_shared_state;
        // A node that is alone has no push/pull, at which tombstones expire otherwise.
        let merged = contents.merge(self.number, write.clone(), max).or_else(|_| {
            contents.expire(node);
            contents.merge(self.number, write, max)
        });
        if merged.is_err() {
            node.counters.drop(DropReason::Unshared);
            return Err(ShareError::Full {
                max,
                tombstones: contents.maps.iter().map(LwwMap::tombstones).sum(),
            });
        }
        let is_first = contents.unsent.is_empty();
        contents.unsent.insert((self.number, key.to_vec()));
        drop(contents);
        if is_first {
            node.replicas.written.notify_one();
        }
        self.changed.replace(());
        Ok(())
    }

    /// Merges the writes of other nodes. Nodes that write at the same time can exceed the limit together,
    /// and still have to agree: so these have twice the room.
    pub(super) fn merge(&self, node: &HandleNode, writes: Vec<Write>) {
        let max = node.config.max_shared_state.saturating_mul(2);
        let (mut contents, mut is_changed, mut refused) = (node.replicas.write(), false, 0);
        for write in writes {
            match contents.merge(self.number, write, max) {
                Ok(is_new) => is_changed |= is_new,
                Err(NoRoom(_)) => refused += 1,
            }
        }
        drop(contents);
        if is_changed {
            self.changed.replace(());
        }
        if refused > 0 {
            let name = &*self.name;
            node.counters.drop_many(DropReason::Unshared, refused);
            log!(
                node,
                LogLine::Unshared,
                warn,
                name,
                refused,
                "writes of others have no room: raise max_shared_state"
            );
        }
    }

    /// Whether the types with that fingerprint fit, if that is known.
    pub(super) fn fits(&self, fingerprint: u32) -> Option<bool> {
        if fingerprint == self.fingerprint {
            return Some(true);
        }
        lock(&self.compared).iter().find(|(known, _)| *known == fingerprint).map(|(_, fits)| *fits)
    }

    /// Remembers whether the types with that fingerprint fit.
    pub(super) fn remember(&self, fingerprint: u32, fits: bool) {
        if self.fits(fingerprint).is_none() {
            let mut compared = lock(&self.compared);
            compared.push_front((fingerprint, fits));
            compared.truncate(COMPARED);
        }
    }

    /// The reason why entries of this copy and of one with these types cannot be exchanged.
    pub(super) fn mismatch(&self, other: &Schema) -> Option<String> {
        let differs = |what, own, other| {
            let why = compare(other, own).refused.or_else(|| compare(own, other).refused)?;
            Some(format!("in the {what} {why}"))
        };
        differs("keys", &self.types.message, &other.message)
            .or_else(|| differs("values", &self.types.result, &other.result))
    }
}

impl HandleNode {
    /// The bytes of entries in one message.
    pub(super) fn page_size(&self) -> usize {
        PAGE.min(self.max_message() / 4)
    }

    /// The time of day, in microseconds since 1970.
    fn microseconds(&self) -> u64 {
        microseconds(self.network.time_of_day().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default())
    }

    /// The name and the checksum of each map.
    pub(super) fn checksums(&self) -> Vec<(String, u64)> {
        self.expire_tombstones();
        self.replicas.all().iter().map(|replica| (replica.name.to_string(), replica.checksum(self))).collect()
    }

    /// Forgets the tombstones that are older than `dead_retention`.
    pub(super) fn expire_tombstones(&self) {
        self.replicas.write().expire(self);
    }
}

fn microseconds(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
