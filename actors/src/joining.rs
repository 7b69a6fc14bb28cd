//! Joining a cluster: seeds, discovery, DNS, on-demand push/pull, the advertised address, and the rejoin file
//! that a node reads after a restart.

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

/// A node, together with the seeds and former members through which it can find peers.
pub(crate) struct JoiningNode {
    pub(crate) node: Arc<NodeShared>,
    resolver: Arc<dyn Resolver>,
    /// The default port for seeds that do not specify a port.
    seed_port: u16,
    /// The results of the most recent join attempts.
    pub(crate) attempts: Attempts,
    /// The seeds that were joined or will be joined. Partition healing also tries these seeds.
    seeds: Mutex<Seeds>,
    /// The members in the rejoin file of the previous instance. Set only if this instance searches for them.
    pub(crate) last_run: OnceLock<BTreeSet<Name>>,
    /// The names of the members in the rejoin file.
    remembered: Mutex<BTreeSet<Name>>,
    /// Notified when an operator declares a member of `remembered` gone.
    pub(crate) forgotten: Notify,
    /// The sender of the latest ping addressed to a previous instance of this node.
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
