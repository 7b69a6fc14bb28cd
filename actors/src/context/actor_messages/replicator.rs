//! Messages for the Replicator actor, which keeps shared maps in sync with peers and with their files.
//!
//! In the messages, `map_id` is the ID that a shared map is assigned when it is opened.

use std::time::Duration;

use memberlist_protocol::sync::lww_map::Write;

use crate::public_types::FlushReport;
use crate::runtime::inbox::{Item, Named, messages};
use crate::runtime::{Inbox, ResponseSender};

use super::{Addressed, Mailboxes};

messages! {
    /// A message to Replicator. The string before each variant is its name in traces and fail points.
    ToReplicator => replicator;

    /// Reports that a shared map was opened or has changed, so the map may need to be replicated. Sent by a
    /// handle to the map, or by one of the map's background tasks when it finishes.
    "advance" RunTurn { map_id: u64 },
    /// Waits until this node's writes to a shared map have been replicated to the other nodes and saved to
    /// the map's file, and then responds. Sent by a handle to the map.
    "flush" Flush { map_id: u64, timeout: Duration, responder: ResponseSender<FlushReport> },
    /// Fetches the latest entries from every reachable node that holds a replica of the map. Sent by a handle
    /// to the map.
    "refresh" Refresh { map_id: u64, timeout: Duration, responder: ResponseSender<FlushReport> },
    /// Asks another node for entries that this node's copy of the map may have evicted. Sent by the session store.
    "look_up" LookUp { map_id: u64, keys: Vec<Vec<u8>>, responder: ResponseSender<Option<Vec<Write>>> },
    /// Hands off the map's entries to other nodes, and then releases the local replica. Sent by a handle to
    /// the map.
    "close" Close { map_id: u64, timeout: Duration, responder: ResponseSender<FlushReport> },
    /// Hands off all shared maps to other nodes. The response lists the maps whose entries will be lost when
    /// this node stops. Sent while the node is leaving the cluster.
    "hand_over" HandOver { timeout: Duration, responder: ResponseSender<Vec<String>> },
}

impl Item for ToReplicator {}
