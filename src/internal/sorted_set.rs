//! An ordered set that is cheap to compile.

use std::borrow::Borrow;
use std::fmt;

use super::SortedMap;

/// The keys of a [`SortedMap`] without values. Its methods behave like those of `BTreeSet`.
#[derive(Clone, PartialEq, Eq)]
pub struct SortedSet<T> {
    map: SortedMap<T, ()>,
}

impl<T> SortedSet<T> {
    /// Creates an empty set, without allocating.
    pub const fn new() -> Self {
        Self { map: SortedMap::new() }
    }

    /// Returns the number of items.
    pub fn len(&self) -> usize {
        self.map.len()
    }

    /// Returns whether the set has no items.
    pub fn is_empty(&self) -> bool {
        self.map.is_empty()
    }

    /// Removes all items, and frees the set's memory.
    pub fn clear(&mut self) {
        self.map.clear();
    }

    /// Returns the items in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = &T> + Clone {
        self.map.keys()
    }

    /// Returns the lowest item.
    pub fn first(&self) -> Option<&T> {
        let (item, ()) = self.map.first_key_value()?;
        Some(item)
    }

    /// Removes the lowest item.
    pub fn pop_first(&mut self) -> Option<T> {
        let (item, ()) = self.map.pop_first()?;
        Some(item)
    }

    /// Removes the items for which `keep` returns false.
    pub fn retain(&mut self, mut keep: impl FnMut(&T) -> bool) {
        self.map.retain(|item, ()| keep(item));
    }
}

impl<T: Ord> SortedSet<T> {
    /// Returns whether the set has `item`.
    pub fn contains<Q: Ord + ?Sized>(&self, item: &Q) -> bool
    where
        T: Borrow<Q>,
    {
        self.map.contains_key(item)
    }

    /// Returns the stored item that is equal to `item`.
    pub fn get<Q: Ord + ?Sized>(&self, item: &Q) -> Option<&T>
    where
        T: Borrow<Q>,
    {
        let (stored_item, ()) = self.map.get_key_value(item)?;
        Some(stored_item)
    }

    /// Adds an item, and returns whether it is new.
    pub fn insert(&mut self, item: T) -> bool {
        self.map.insert(item, ()).is_none()
    }

    /// Removes an item, and returns whether the set had it.
    pub fn remove<Q: Ord + ?Sized>(&mut self, item: &Q) -> bool
    where
        T: Borrow<Q>,
    {
        self.map.remove(item).is_some()
    }
}

impl<T> Default for SortedSet<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T: fmt::Debug> fmt::Debug for SortedSet<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

impl<T: Ord> Extend<T> for SortedSet<T> {
    fn extend<I: IntoIterator<Item = T>>(&mut self, items: I) {
        for item in items {
            self.insert(item);
        }
    }
}

impl<T: Ord> FromIterator<T> for SortedSet<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        let mut set = Self::new();
        set.extend(items);
        set
    }
}
