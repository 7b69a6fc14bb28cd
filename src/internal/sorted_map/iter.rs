//! The iterators of a [`SortedMap`]. They do not use `Iterator::flatten`, which generates much more code.
//!
//! In each iterator, `entries` is the rest of the current chunk, and `chunks` has the chunks that follow it.

use std::{slice, vec};

use super::SortedMap;

/// Borrows the entries of a [`SortedMap`].
pub struct Iter<'a, K, V> {
    pub(super) entries: slice::Iter<'a, (K, V)>,
    pub(super) chunks: slice::Iter<'a, Vec<(K, V)>>,
}

/// Borrows the entries of a [`SortedMap`], with mutable values.
pub struct IterMut<'a, K, V> {
    pub(super) entries: slice::IterMut<'a, (K, V)>,
    pub(super) chunks: slice::IterMut<'a, Vec<(K, V)>>,
}

/// Owns the entries of a [`SortedMap`].
pub struct IntoIter<K, V> {
    entries: vec::IntoIter<(K, V)>,
    chunks: vec::IntoIter<Vec<(K, V)>>,
}

impl<'a, K, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            match self.entries.next() {
                Some((key, value)) => return Some((key, value)),
                None => self.entries = self.chunks.next()?.iter(),
            }
        }
    }
}

impl<'a, K, V> Iterator for IterMut<'a, K, V> {
    type Item = (&'a K, &'a mut V);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            match self.entries.next() {
                Some((key, value)) => return Some((key, value)),
                None => self.entries = self.chunks.next()?.iter_mut(),
            }
        }
    }
}

impl<K, V> Iterator for IntoIter<K, V> {
    type Item = (K, V);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            match self.entries.next() {
                Some(entry) => return Some(entry),
                None => self.entries = self.chunks.next()?.into_iter(),
            }
        }
    }
}

impl<K, V> Clone for Iter<'_, K, V> {
    fn clone(&self) -> Self {
        Self { entries: self.entries.clone(), chunks: self.chunks.clone() }
    }
}

impl<'a, K, V> IntoIterator for &'a SortedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<'a, K, V> IntoIterator for &'a mut SortedMap<K, V> {
    type Item = (&'a K, &'a mut V);
    type IntoIter = IterMut<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter_mut()
    }
}

impl<K, V> IntoIterator for SortedMap<K, V> {
    type Item = (K, V);
    type IntoIter = IntoIter<K, V>;

    fn into_iter(self) -> Self::IntoIter {
        IntoIter { entries: vec::IntoIter::default(), chunks: self.chunks.into_iter() }
    }
}
