//! An ordered map that is cheap to compile.

mod iter;

use std::borrow::Borrow;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::{fmt, mem};

use self::iter::{Iter, IterMut};

/// The maximum number of entries in a chunk. An insertion or a removal moves at most this many entries.
const MAX_CHUNK: usize = 32;
const HALF_CHUNK: usize = MAX_CHUNK / 2;

/// A map that iterates in the order of its keys. Its methods behave like those of `BTreeMap`.
///
/// The compiler generates a whole B-tree for each combination of key and value types, and a node has dozens
/// of such combinations. This map is a list of short sorted vectors, called *chunks*, which needs a fraction
/// of that code. A hash map is no alternative, because simulations need a reproducible order.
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

impl Position {
    const FIRST: Self = Self { chunk: 0, index: 0 };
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
        if self.is_empty() {
            return None;
        }
        let mut position = Position::FIRST;
        Some(self.remove_at(&mut position))
    }

    /// Removes the entries for which `keep` returns false. It visits the entries in ascending order.
    pub fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        // Entries are removed one at a time, so that the map stays valid if `keep` panics.
        let mut position = Position::FIRST;
        while let Some(chunk) = self.chunks.get_mut(position.chunk) {
            let Some((key, value)) = chunk.get_mut(position.index) else {
                position = Position { chunk: position.chunk + 1, index: 0 };
                continue;
            };
            if keep(key, value) {
                position.index += 1;
            } else {
                // This also moves `position` on to the next entry, even if chunks are merged.
                self.remove_at(&mut position);
            }
        }
    }

    fn value_at(&mut self, position: Position) -> &mut V {
        let (_, value) = &mut self.chunks[position.chunk][position.index];
        value
    }

    fn insert_at(&mut self, mut position: Position, key: K, value: V) -> &mut V {
        let needs_chunk = self.chunks.get(position.chunk).is_none_or(|chunk| chunk.len() == MAX_CHUNK);
        if needs_chunk {
            position = self.add_chunk(position);
        }

        self.chunks[position.chunk].insert(position.index, (key, value));
        self.len += 1;
        self.value_at(position)
    }

    /// Creates the first chunk, or splits the full chunk at `position`. Returns where `position` is
    /// afterwards.
    fn add_chunk(&mut self, position: Position) -> Position {
        let Some(full_chunk) = self.chunks.get_mut(position.chunk) else {
            self.chunks = vec![Vec::new()];
            return position;
        };

        let upper_half = full_chunk.split_off(HALF_CHUNK);
        self.chunks.insert(position.chunk + 1, upper_half);
        if position.index > HALF_CHUNK {
            Position { chunk: position.chunk + 1, index: position.index - HALF_CHUNK }
        } else {
            position
        }
    }

    /// Removes an entry. Afterwards `position` is the place between the entry's former neighbours.
    fn remove_at(&mut self, position: &mut Position) -> (K, V) {
        let Position { chunk, index } = *position;
        let entry = self.chunks[chunk].remove(index);
        self.len -= 1;

        // Try to merge the chunk with the previous chunk, or else with the next chunk.
        // Only the first kind of merge moves this chunk's entries.
        if chunk > 0
            && let Some(previous_len) = self.merge_if_sparse(chunk - 1)
        {
            *position = Position { chunk: chunk - 1, index: previous_len + index };
        } else {
            self.merge_if_sparse(chunk);
        }
        entry
    }

    /// Appends the next chunk to `chunk` if either is empty, or if both together are at most half full.
    /// Returns the former length of `chunk` in that case. This keeps memory use proportional to the length.
    fn merge_if_sparse(&mut self, chunk: usize) -> Option<usize> {
        let lower_len = self.chunks[chunk].len();
        let upper_len = self.chunks.get(chunk + 1)?.len();
        let is_sparse = lower_len == 0 || upper_len == 0 || lower_len + upper_len <= HALF_CHUNK;
        if !is_sparse {
            return None;
        }

        let mut upper = self.chunks.remove(chunk + 1);
        self.chunks[chunk].append(&mut upper);
        Some(lower_len)
    }
}

impl<K: Ord, V> SortedMap<K, V> {
    /// Returns the position of `key`, or the position at which to insert it as an error.
    fn search<Q: Ord + ?Sized>(&self, key: &Q) -> Result<Position, Position>
    where
        K: Borrow<Q>,
    {
        // A key that comes after all other chunks belongs in the last chunk.
        let Some((_, other_chunks)) = self.chunks.split_last() else { return Err(Position::FIRST) };
        let chunk = other_chunks.partition_point(|entries| {
            let (highest_key, _) = &entries[entries.len() - 1];
            highest_key.borrow() < key
        });

        match self.chunks[chunk].binary_search_by(|(stored_key, _)| stored_key.borrow().cmp(key)) {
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
        let (_, value) = self.get_key_value(key)?;
        Some(value)
    }

    /// Returns the entry for `key`.
    pub fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        let Ok(position) = self.search(key) else { return None };
        let (key, value) = &self.chunks[position.chunk][position.index];
        Some((key, value))
    }

    /// Returns a mutable reference to the value for `key`.
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let Ok(position) = self.search(key) else { return None };
        Some(self.value_at(position))
    }

    /// Returns the entries whose keys are at least `start`, in ascending order.
    pub fn iter_from(&self, start: &K) -> Iter<'_, K, V> {
        let (Ok(position) | Err(position)) = self.search(start);
        let mut chunks = self.chunks[position.chunk..].iter();
        let entries = match chunks.next() {
            Some(first_chunk) => first_chunk[position.index..].iter(),
            None => [].iter(),
        };
        Iter { entries, chunks }
    }

    /// Sets the value for `key`, and returns the previous value. An existing key is not replaced.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.search(&key) {
            Ok(position) => Some(mem::replace(self.value_at(position), value)),
            Err(position) => {
                self.insert_at(position, key, value);
                None
            }
        }
    }

    /// Looks `key` up, so that a missing value can be inserted without a second search.
    pub fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        Entry { position: self.search(&key), key, map: self }
    }

    /// Removes the entry for `key`, and returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let (_, value) = self.remove_entry(key)?;
        Some(value)
    }

    /// Removes the entry for `key`, and returns it.
    pub(crate) fn remove_entry<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<(K, V)>
    where
        K: Borrow<Q>,
    {
        let Ok(mut position) = self.search(key) else { return None };
        Some(self.remove_at(&mut position))
    }
}

/// A key of a [`SortedMap`] that may have no value yet.
pub struct Entry<'a, K, V> {
    map: &'a mut SortedMap<K, V>,
    key: K,
    /// The position of the key's entry, or the position at which to insert it as an error.
    position: Result<Position, Position>,
}

impl<'a, K, V> Entry<'a, K, V> {
    /// Returns the key's value, after inserting the result of `create` if there was none.
    pub fn or_insert_with(self, create: impl FnOnce() -> V) -> &'a mut V {
        match self.position {
            Ok(position) => self.map.value_at(position),
            Err(position) => self.map.insert_at(position, self.key, create()),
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

// Public types contain this map, and need the auto traits that a `BTreeMap` would give them.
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
