//! The outgoing transfers for which a leave waits although they are in no link's queue, such as uploads.

use std::sync::{Arc, Mutex};

use memberlist_protocol::internal::{SortedSet, lock};

use crate::runtime::Core;

/// The transfers in progress, by their numbers from [`Core::number`].
#[derive(Default)]
pub(crate) struct Transfers(Mutex<SortedSet<u64>>);

impl Transfers {
    pub(crate) fn begin(self: &Arc<Self>, core: &Core) -> Transfer {
        let number = core.number();
        lock(&self.0).insert(number);
        Transfer { transfers: self.clone(), number }
    }

    pub(crate) fn count(&self) -> u64 {
        lock(&self.0).len() as u64
    }

    pub(crate) fn has_older_than(&self, number: u64) -> bool {
        lock(&self.0).iter().next().is_some_and(|oldest| *oldest < number)
    }
}

/// A guard that makes a leave wait for an outgoing transfer.
pub struct Transfer {
    transfers: Arc<Transfers>,
    number: u64,
}

impl std::fmt::Debug for Transfer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Transfer").field(&self.number).finish()
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        lock(&self.transfers.0).remove(&self.number);
    }
}
