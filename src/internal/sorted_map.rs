//! An ordered map that is cheap to compile.

mod iter;

use std::borrow::Borrow;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::{fmt, mem};

use self::iter::{Iter, IterMut};

/// The maximum number of entries in a chunk. An insertion or a removal moves at most this many entries.
const MAX_CHUNK: usize = 32;

/// A map that iterates in the order of its keys. Its methods behave like those of `BTreeMap`.
///
/// The compiler generates a whole B-tree for each combination of key and value types, and a node has dozens
/// of such combinations. This map is a list of short sorted vectors, which needs a fraction of that code. A
/// hash map is no alternative, because simulations need a reproducible order.
///
/// Splitting a full chunk shifts the list of chunks, so use `BTreeMap` for millions of entries.
#[derive(Clone)]
pub struct SortedMap<K, V> {
    /// No chunk is empty, unless it is the only one.
    chunks: Vec<Vec<(K, V)>>,
    len: usize,
}

/// The place where an entry is, or where it would be inserted.
#[derive(Clone, Copy)]
struct Position {
    chunk: usize,
    index: usize,
}

impl<K, V> SortedMap<K, V> {
    /// Creates an empty map, without allocating.
    pub const fn new() -> Self {
        Self { chunks: Vec::new(), len: 0 }
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the map has no entries.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Removes all entries, and frees the map's memory.
    pub fn clear(&mut self) {
        *self = Self::new();
    }

    /// Returns the entries in ascending order of their keys.
    pub fn iter(&self) -> Iter<'_, K, V> {
        Iter { entries: [].iter(), chunks: self.chunks.iter() }
    }

    /// Returns the entries in ascending order of their keys, with mutable values.
    pub fn iter_mut(&mut self) -> IterMut<'_, K, V> {
        IterMut { entries: [].iter_mut(), chunks: self.chunks.iter_mut() }
    }

    /// Returns the keys in ascending order.
    pub fn keys(&self) -> impl Iterator<Item = &K> + Clone {
        self.iter().map(|(key, _)| key)
    }

    /// Returns the values in ascending order of their keys.
    pub fn values(&self) -> impl Iterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }

    /// Returns mutable values in ascending order of their keys.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.iter_mut().map(|(_, value)| value)
    }

    /// Consumes the map, and returns the values in ascending order of their keys.
    pub fn into_values(self) -> impl Iterator<Item = V> {
        self.into_iter().map(|(_, value)| value)
    }

    /// Returns the entry with the lowest key.
    pub fn first_key_value(&self) -> Option<(&K, &V)> {
        let (key, value) = self.chunks.first()?.first()?;
        Some((key, value))
    }

    /// Returns the entry with the highest key.
    pub fn last_key_value(&self) -> Option<(&K, &V)> {
        let (key, value) = self.chunks.last()?.last()?;
        Some((key, value))
    }

    /// Removes the entry with the lowest key.
    pub fn pop_first(&mut self) -> Option<(K, V)> {
        if self.is_empty() { None } else { Some(self.remove_at(&mut Position { chunk: 0, index: 0 })) }
    }

    /// Removes the entries for which `keep` returns false. It visits the entries in ascending order.
    pub fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        // Entries are removed one at a time, so that the map stays valid if `keep` panics.
        let mut at = Position { chunk: 0, index: 0 };
        while let Some(chunk) = self.chunks.get_mut(at.chunk) {
            if let Some((key, value)) = chunk.get_mut(at.index) {
                if keep(key, value) { at.index += 1 } else { drop(self.remove_at(&mut at)) }
            } else {
                at = Position { chunk: at.chunk + 1, index: 0 };
            }
        }
    }

    fn value_at(&mut self, at: Position) -> &mut V {
        &mut self.chunks[at.chunk][at.index].1
    }

    fn insert_at(&mut self, mut at: Position, key: K, value: V) -> &mut V {
        if self.chunks.get(at.chunk).is_none_or(|chunk| chunk.len() == MAX_CHUNK) {
            at = self.add_chunk(at);
        }
        self.chunks[at.chunk].insert(at.index, (key, value));
        self.len += 1;
        self.value_at(at)
    }

    /// Creates the first chunk, or splits the full chunk at `at`. Returns where `at` is afterwards.
    fn add_chunk(&mut self, at: Position) -> Position {
        const HALF: usize = MAX_CHUNK / 2;
        let Some(full) = self.chunks.get_mut(at.chunk) else {
            self.chunks = vec![Vec::new()];
            return at;
        };
        let upper = full.split_off(HALF);
        self.chunks.insert(at.chunk + 1, upper);
        if at.index > HALF { Position { chunk: at.chunk + 1, index: at.index - HALF } } else { at }
    }

    /// Removes an entry. Afterwards `at` is the place between the entry's former neighbours.
    fn remove_at(&mut self, at: &mut Position) -> (K, V) {
        let entry = self.chunks[at.chunk].remove(at.index);
        self.len -= 1;
        if at.chunk > 0
            && let Some(offset) = self.merge_if_sparse(at.chunk - 1)
        {
            *at = Position { chunk: at.chunk - 1, index: offset + at.index };
        } else {
            self.merge_if_sparse(at.chunk);
        }
        entry
    }

    /// Appends the next chunk to `chunk` if either is empty, or if both together are at most half full.
    /// Returns the former length of `chunk` in that case. This keeps memory use proportional to the length.
    fn merge_if_sparse(&mut self, chunk: usize) -> Option<usize> {
        let (lower, upper) = (self.chunks[chunk].len(), self.chunks.get(chunk + 1)?.len());
        if lower > 0 && upper > 0 && lower + upper > MAX_CHUNK / 2 {
            return None;
        }
        let mut moved = self.chunks.remove(chunk + 1);
        self.chunks[chunk].append(&mut moved);
        Some(lower)
    }
}

impl<K: Ord, V> SortedMap<K, V> {
    /// Returns the position of `key`, or the position at which to insert it as an error.
    fn search<Q: Ord + ?Sized>(&self, key: &Q) -> Result<Position, Position>
    where
        K: Borrow<Q>,
    {
        let Some((_, lower)) = self.chunks.split_last() else { return Err(Position { chunk: 0, index: 0 }) };
        let chunk = lower.partition_point(|chunk| chunk[chunk.len() - 1].0.borrow() < key);
        match self.chunks[chunk].binary_search_by(|(other, _)| other.borrow().cmp(key)) {
            Ok(index) => Ok(Position { chunk, index }),
            Err(index) => Err(Position { chunk, index }),
        }
    }

    /// Returns whether the map has an entry for `key`.
    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.search(key).is_ok()
    }

    /// Returns the value for `key`.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        Some(self.get_key_value(key)?.1)
    }

    /// Returns the entry for `key`.
    pub fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        let Ok(at) = self.search(key) else { return None };
        let (key, value) = &self.chunks[at.chunk][at.index];
        Some((key, value))
    }

    /// Returns a mutable reference to the value for `key`.
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let Ok(at) = self.search(key) else { return None };
        Some(self.value_at(at))
    }

    /// Returns the entries whose keys are at least `start`, in ascending order.
    pub fn iter_from(&self, start: &K) -> Iter<'_, K, V> {
        let (Ok(at) | Err(at)) = self.search(start);
        let mut chunks = self.chunks[at.chunk..].iter();
        Iter { entries: chunks.next().map_or([].iter(), |chunk| chunk[at.index..].iter()), chunks }
    }

    /// Sets the value for `key`, and returns the previous value. An existing key is not replaced.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.search(&key) {
            Ok(at) => Some(mem::replace(self.value_at(at), value)),
            Err(at) => {
                self.insert_at(at, key, value);
                None
            }
        }
    }

    /// Looks `key` up, so that a missing value can be inserted without a second search.
    pub fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        Entry { at: self.search(&key), key, map: self }
    }

    /// Removes the entry for `key`, and returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        Some(self.remove_entry(key)?.1)
    }

    /// Removes the entry for `key`, and returns it.
    pub fn remove_entry<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<(K, V)>
    where
        K: Borrow<Q>,
    {
        let Ok(mut at) = self.search(key) else { return None };
        Some(self.remove_at(&mut at))
    }
}

/// A key of a [`SortedMap`] that may have no value yet.
pub struct Entry<'a, K, V> {
    map: &'a mut SortedMap<K, V>,
    key: K,
    at: Result<Position, Position>,
}

impl<'a, K, V> Entry<'a, K, V> {
    /// Returns the key's value, after inserting the result of `create` if there was none.
    pub fn or_insert_with(self, create: impl FnOnce() -> V) -> &'a mut V {
        match self.at {
            Ok(at) => self.map.value_at(at),
            Err(at) => self.map.insert_at(at, self.key, create()),
        }
    }

    /// Returns the key's value, after inserting `value` if there was none.
    pub fn or_insert(self, value: V) -> &'a mut V {
        self.or_insert_with(|| value)
    }

    /// Returns the key's value, after inserting the default value if there was none.
    pub fn or_default(self) -> &'a mut V
    where
        V: Default,
    {
        self.or_insert_with(V::default)
    }
}

// Released types contain this map, and must keep the auto traits that they had with a `BTreeMap`.
impl<K, V> Unpin for SortedMap<K, V> {}
impl<K: RefUnwindSafe, V: RefUnwindSafe> UnwindSafe for SortedMap<K, V> {}

impl<K, V> Default for SortedMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SortedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for SortedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.iter().eq(other)
    }
}

impl<K: Eq, V: Eq> Eq for SortedMap<K, V> {}

impl<K: Ord, V> Extend<(K, V)> for SortedMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for SortedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::new();
        map.extend(entries);
        map
    }
}

#[cfg(test)]
mod tests;
