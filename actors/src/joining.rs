//! The ways into a cluster: seeds, discovery and DNS, push/pull at once, the advertised address, and
//! the snapshot from which a node rejoins after a restart.

pub(crate) mod advertise;
pub(crate) mod attempts;
pub mod discover;
pub(crate) mod join;
pub(crate) mod lookup;
pub(crate) mod push_pull_now;
pub(crate) mod resolve;
pub(crate) mod seed;
pub(crate) mod snapshot;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use memberlist_protocol::membership::Name;
use memberlist_protocol::sync::reconnect::Seeds;
use tokio::sync::{Notify, watch};

use crate::node_context::NodeShared;
use crate::supervisor::lock;

use attempts::Attempts;
use resolve::Resolver;

/// A node with the seeds and former members that it may find others by.
pub(crate) struct JoiningNode {
    pub(crate) node: Arc<NodeShared>,
    resolver: Arc<dyn Resolver>,
    /// The port of seeds that name none.
    seed_port: u16,
    /// The results of the last attempts to join.
    pub(crate) attempts: Attempts,
    /// The seeds that were joined, or are to be: a reconnect after a partition tries them too.
    seeds: Mutex<Seeds>,
    /// The members in the snapshot of the node's last instance, if this one looks for them.
    pub(crate) last_run: OnceLock<BTreeSet<Name>>,
    /// The names of the members in the rejoin file.
    remembered: Mutex<BTreeSet<Name>>,
    /// The signal that an operator has declared one of them gone.
    pub(crate) forgotten: Notify,
    /// The sender of the latest ping for an earlier instance of this node.
    pub(crate) former_peer: watch::Sender<Option<SocketAddr>>,
}

impl Deref for JoiningNode {
    type Target = Arc<NodeShared>;

    fn deref(&self) -> &Arc<NodeShared> {
        &self.node
    }
}

impl JoiningNode {
    pub(crate) fn new(node: Arc<NodeShared>, resolver: Arc<dyn Resolver>, seed_port: u16) -> Self {
        Self {
            node,
            resolver,
            seed_port,
            attempts: Attempts::default(),
            seeds: Mutex::default(),
            last_run: OnceLock::new(),
            remembered: Mutex::default(),
            forgotten: Notify::new(),
            former_peer: watch::Sender::new(None),
        }
    }

    pub(crate) fn seeds(&self) -> MutexGuard<'_, Seeds> {
        lock(&self.seeds)
    }

    pub(crate) fn remembered(&self) -> MutexGuard<'_, BTreeSet<Name>> {
        lock(&self.remembered)
    }
}
