//! The messages to Replicator. Each names a shared map by the number that it got when it was opened.

use std::time::Duration;

use crate::public_types::FlushReport;
use crate::runtime::inbox::{Item, Named, messages};
use crate::runtime::{Inbox, Reply};

use super::{Addressed, Mailboxes};

messages! {
    /// A message to Replicator.
    ToReplicator => replicator;

    /// From a handle or a finished task: the map was opened or has changed, so work may be due.
    "advance" Advance { map: u64 },
    /// From a handle: wait until the holders and the file have this node's writes.
    "flush" Flush { map: u64, within: Duration, reply: Reply<FlushReport> },
    /// From a handle: read every reachable holder.
    "refresh" Refresh { map: u64, within: Duration, reply: Reply<FlushReport> },
    /// From a handle: hand the map over, and free it.
    "close" Close { map: u64, within: Duration, reply: Reply<FlushReport> },
    /// From a leave: hand all maps over. The reply names those that are lost.
    "hand_over" HandOver { within: Duration, reply: Reply<Vec<String>> },
}

impl Item for ToReplicator {}
