//! The handle of a shared cell.

use std::sync::Arc;

use super::encoding::Shareable;
use super::map::SharedMap;
use super::replication::replication_methods;
use crate::maps::local_map::LocalMap;
use crate::public_types::ShareError;

/// A single value that is replicated across nodes. If writes conflict, the last write wins. Open a cell with
/// [`Cluster::shared_cell_with`](crate::Cluster::shared_cell_with).
///
/// A cell behaves like a [`SharedMap`] with one key.
pub struct SharedCell<T> {
    pub(crate) map: SharedMap<(), T>,
}

impl<T: Shareable> SharedCell<T> {
    /// Returns the current value, or `None` if the cell is empty.
    pub fn get(&self) -> Option<T> {
        self.map.get(&())
    }

    /// Returns the current value, and distinguishes an unreadable value from an empty cell.
    ///
    /// # Errors
    /// The same errors as [`SharedMap::try_get`].
    pub fn try_get(&self) -> Result<Option<T>, ShareError> {
        self.map.try_get(&())
    }

    /// Sets the value, and restarts its TTL.
    ///
    /// # Errors
    /// The same errors as [`SharedMap::insert`].
    pub fn set(&self, value: T) -> Result<(), ShareError> {
        self.map.insert((), value)
    }

    /// Gives the cell a default value, which loses against every [`set`](Self::set) and [`clear`](Self::clear). See
    /// [`SharedMap::insert_default`].
    ///
    /// # Errors
    /// The same errors as [`SharedMap::insert_default`].
    pub fn set_default(&self, value: T) -> Result<(), ShareError> {
        self.map.insert_default((), value)
    }

    /// Removes the value.
    ///
    /// # Errors
    /// The same errors as [`SharedMap::remove`].
    pub fn clear(&self) -> Result<(), ShareError> {
        self.map.remove(&())
    }
}

impl<T> SharedCell<T> {
    fn local_map(&self) -> &Arc<LocalMap> {
        self.map.local_map()
    }
}

replication_methods!(SharedCell<T>);

impl<T> Clone for SharedCell<T> {
    fn clone(&self) -> Self {
        Self { map: self.map.clone() }
    }
}
