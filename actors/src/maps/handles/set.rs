//! The handle of a shared set.

use std::sync::Arc;

use serde::Serialize;

use super::encoding::Shareable;
use super::map::SharedMap;
use super::replication::replication_methods;
use super::watch::MapEvents;
use crate::maps::local_map::LocalMap;
use crate::public_types::ShareError;

/// A replicated set. Open it with [`Cluster::shared_set_with`](crate::Cluster::shared_set_with).
///
/// A set behaves like a [`SharedMap`] without values. If an insertion and a removal conflict, the later
/// operation wins.
pub struct SharedSet<T> {
    pub(crate) map: SharedMap<T, ()>,
}

impl<T: Shareable> SharedSet<T> {
    /// Returns whether the set contains the element.
    pub fn contains<Q: ToOwned<Owned = T> + Serialize + ?Sized>(&self, element: &Q) -> bool {
        self.map.contains_key(element)
    }

    /// Adds an element, and restarts its TTL.
    ///
    /// # Errors
    /// The same errors as [`SharedMap::insert`].
    pub fn insert(&self, element: T) -> Result<(), ShareError> {
        self.map.insert(element, ())
    }

    /// Removes an element.
    ///
    /// # Errors
    /// The same errors as [`SharedMap::remove`].
    pub fn remove<Q: ToOwned<Owned = T> + Serialize + ?Sized>(&self, element: &Q) -> Result<(), ShareError> {
        self.map.remove(element)
    }

    /// Removes all elements, as [`SharedMap::clear`] does.
    ///
    /// # Errors
    /// The same errors as [`SharedMap::remove`].
    pub fn clear(&self) -> Result<(), ShareError> {
        self.map.clear()
    }

    /// Returns all elements. Their order is unspecified, but the same on all nodes.
    pub fn to_vec(&self) -> Vec<T> {
        self.map.to_vec().into_iter().map(|(element, ())| element).collect()
    }

    /// Returns the number of elements.
    pub fn len(&self) -> usize {
        self.map.len()
    }

    /// Returns whether there are no elements.
    pub fn is_empty(&self) -> bool {
        self.map.is_empty()
    }

    /// Subscribes to future changes of the local copy. Each event contains the changed element.
    pub fn events(&self) -> MapEvents<T> {
        self.map.events()
    }
}

impl<T> SharedSet<T> {
    fn local_map(&self) -> &Arc<LocalMap> {
        self.map.local_map()
    }
}

replication_methods!(SharedSet<T>);

impl<T> Clone for SharedSet<T> {
    fn clone(&self) -> Self {
        Self { map: self.map.clone() }
    }
}
