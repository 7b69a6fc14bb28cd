//! Joining a cluster: seeds, discovery, DNS, on-demand push/pull, the advertised address, and the rejoin file
//! that a node reads after a restart.
//!
//! [`discover`] repeatedly queries the seed sources, and [`join`] dials the seeds that they list. [`attempts`] collects
//! the results, from which [`decision`] derives whether the node has found its cluster.
//!
//! A *search* is one attempt to join all seeds of one seed source. A node is *searching* only until it has found its
//! cluster, although its searches usually continue after that.

pub(crate) mod absent;
pub(crate) mod advertise;
pub(crate) mod attempts;
pub(crate) mod decision;
pub mod discover;
pub(crate) mod drain;
pub(crate) mod health;
pub(crate) mod join;
pub(crate) mod lookup;
mod peer_file;
pub(crate) mod push_pull_now;
pub(crate) mod resolve;
mod search_result;
pub(crate) mod seed;
pub(crate) mod snapshot;

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use memberlist_protocol::internal::{SortedSet, lock};
use memberlist_protocol::membership::{Evidence, Member, Name};
use memberlist_protocol::sync::reconnect::Seeds;
use tokio::sync::{Notify, watch};

use crate::context::NodeShared;
use crate::network::Network;
use crate::runtime::Core;

use advertise::route::AutoAddress;
use attempts::Attempts;
use resolve::Resolver;

/// A node, together with the seeds and former members through which it can find peers.
pub(crate) struct JoiningContext {
    pub(crate) core: Arc<Core>,
    pub(crate) shared: Arc<NodeShared>,
    network: Arc<dyn Network>,
    resolver: Arc<dyn Resolver>,
    /// The default port for seeds that do not specify a port.
    seed_port: u16,
    /// The advertised address, if the node chooses it automatically.
    address: Option<AutoAddress>,
    /// The results of the most recent join attempts.
    pub(crate) attempts: Attempts,
    /// The seeds that this node has joined or intends to join. The node also contacts these seeds to heal a
    /// network partition.
    seeds: Mutex<Seeds>,
    /// The names of the members that the rejoin file listed at startup. This field is set only if the node
    /// tries to rejoin the cluster through those members.
    pub(crate) members_before_restart: OnceLock<SortedSet<Name>>,
    /// The names of the members in the latest version of the rejoin file. An operator may force them to leave, even if
    /// they are not in the membership table.
    remembered: Mutex<SortedSet<Name>>,
    /// Dead members that are known to peers but missing from this node's membership table. The list is
    /// refreshed whenever this node asks its peers for their dead members.
    pub(crate) unknown_dead_members: Mutex<Vec<Arc<Member>>>,
    /// The members that this node knew before its restart. Read the list with
    /// [`absent::missing`], which removes those that have been seen since.
    pub(crate) missing: Mutex<Vec<Arc<Member>>>,
    /// Notified when an operator declares that a member listed in the rejoin file is permanently gone.
    pub(crate) forgotten: Notify,
    /// The source address of the most recent ping that was meant for this node's previous instance. The
    /// previous instance is the one that ran before the restart.
    pub(crate) former_peer: watch::Sender<Option<SocketAddr>>,
    pub(crate) drain: drain::OperatorDrain,
}

impl JoiningContext {
    pub(crate) fn new(
        shared: Arc<NodeShared>,
        network: Arc<dyn Network>,
        resolver: Arc<dyn Resolver>,
        seed_port: u16,
        address: Option<AutoAddress>,
    ) -> Self {
        Self {
            core: shared.core.clone(),
            shared,
            network,
            resolver,
            seed_port,
            address,
            attempts: Attempts::default(),
            seeds: Mutex::default(),
            members_before_restart: OnceLock::new(),
            remembered: Mutex::default(),
            unknown_dead_members: Mutex::default(),
            missing: Mutex::default(),
            forgotten: Notify::new(),
            former_peer: watch::Sender::new(None),
            drain: drain::OperatorDrain::default(),
        }
    }

    pub(crate) fn seeds(&self) -> MutexGuard<'_, Seeds> {
        lock(&self.seeds)
    }

    pub(crate) fn remembered(&self) -> MutexGuard<'_, SortedSet<Name>> {
        lock(&self.remembered)
    }

    /// Describes the address at which peers fail to reach this node. `port` is the port on which the node listens.
    pub(crate) fn unreachable_address(&self, port: u16) -> Evidence {
        let advertised = self.core.view.borrow().local().addr;
        let interfaces = self.network.host().interfaces;
        // If the interfaces are unknown, nothing shows that the address is foreign.
        let is_on_this_host = interfaces.is_empty()
            || interfaces.iter().any(|interface| interface.ip.to_canonical() == advertised.ip());
        Evidence::Unreachable { at: advertised, here: is_on_this_host, port }
    }
}
