//! Messages for the Replicator actor. A shared map is identified by the number that it was assigned when it
//! was opened.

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
    /// From a handle: wait until this node's writes have reached the holders and the file.
    "flush" Flush { map: u64, within: Duration, reply: Reply<FlushReport> },
    /// From a handle: read from every reachable holder.
    "refresh" Refresh { map: u64, within: Duration, reply: Reply<FlushReport> },
    /// From a handle: hand off the map and release it.
    "close" Close { map: u64, within: Duration, reply: Reply<FlushReport> },
    /// From a leave: hand off all maps. The reply names the maps that are lost.
    "hand_over" HandOver { within: Duration, reply: Reply<Vec<String>> },
}

impl Item for ToReplicator {}
