//! Tracks outgoing transfers, such as uploads. A leaving node must wait for them, but they are in no link's queue.

use std::sync::{Arc, Mutex};

use memberlist_protocol::internal::{SortedSet, lock};

use crate::runtime::Core;

/// The transfers in progress.
#[derive(Default)]
pub(crate) struct Transfers {
    /// Each transfer has a number from [`Core::next_id`], so an older transfer has a lower number.
    numbers: Mutex<SortedSet<u64>>,
}

impl Transfers {
    /// Records a transfer, which lasts until the returned guard is dropped.
    pub(crate) fn begin(self: &Arc<Self>, core: &Core) -> Transfer {
        let number = core.next_id();
        lock(&self.numbers).insert(number);
        Transfer { transfers: self.clone(), number }
    }

    pub(crate) fn count(&self) -> u64 {
        lock(&self.numbers).len() as u64
    }

    pub(crate) fn has_older_than(&self, number: u64) -> bool {
        lock(&self.numbers).iter().next().is_some_and(|oldest| *oldest < number)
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
        lock(&self.transfers.numbers).remove(&self.number);
    }
}
