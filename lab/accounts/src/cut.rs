//! Simulates partitions by wrapping this process's network and lease store. Datagrams are dropped and streams
//! stall, as with an unplugged cable. Storage always stays reachable.

use std::net::SocketAddr;
use std::sync::LazyLock;

use actix_memberlist::network::faulty::{Everyone, Faulty};
use actix_memberlist::network::{Network, SystemNetwork};
use actix_memberlist_services::{LeaseStore, LeaseStoreError};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

static NETWORK: LazyLock<Faulty<SystemNetwork>> = LazyLock::new(|| Faulty::new(SystemNetwork, 0));

static CURRENT: LazyLock<watch::Sender<Cut>> = LazyLock::new(|| watch::Sender::new(Cut::NONE));

/// The network faults that currently apply to this process.
#[derive(Serialize, Deserialize)]
pub(crate) struct Cut {
    pub(crate) all_nodes: bool,
    /// Individual peers to block. Each peer must also block this node, because the sender of an accepted stream
    /// is unknown at first.
    pub(crate) nodes: Vec<SocketAddr>,
    pub(crate) lease_store: bool,
    /// The delay added to this process's storage requests, in milliseconds.
    pub(crate) storage_delay_ms: u64,
}

impl Cut {
    pub(crate) const NONE: Self =
        Self { all_nodes: false, nodes: Vec::new(), lease_store: false, storage_delay_ms: 0 };
}

/// Returns the network that obeys the current partition.
pub(crate) fn network() -> impl Network {
    NETWORK.clone()
}

/// Replaces the current partition.
pub(crate) fn set(cut: Cut) {
    // These calls fail only for a peer that is identified by its name.
    let faults = NETWORK.faults();
    let _ = faults.heal(&Everyone);
    if cut.all_nodes {
        let _ = faults.cut(&Everyone);
    }
    for node in &cut.nodes {
        let _ = faults.cut(node);
    }

    CURRENT.send_replace(cut);
}

pub(crate) fn storage_delay_ms() -> u64 {
    CURRENT.borrow().storage_delay_ms
}

async fn wait_until_lease_store_is_reachable() {
    // The wait cannot fail, because the sender is never dropped.
    let _ = CURRENT.subscribe().wait_for(|cut| !cut.lease_store).await;
}

/// A lease store that obeys the current partition. Names are prefixed with the run's name, so that runs can
/// share a server.
pub(crate) struct RunLeaseStore<R> {
    pub(crate) run: String,
    pub(crate) shared: R,
}

impl<R: LeaseStore> LeaseStore for RunLeaseStore<R> {
    async fn read(&self, name: &str) -> Result<(u64, Vec<u8>), LeaseStoreError> {
        wait_until_lease_store_is_reachable().await;
        self.shared.read(&format!("{}/{name}", self.run)).await
    }

    async fn compare_and_swap(
        &self,
        name: &str,
        number: u64,
        value: Vec<u8>,
    ) -> Result<bool, LeaseStoreError> {
        wait_until_lease_store_is_reachable().await;
        self.shared.compare_and_swap(&format!("{}/{name}", self.run), number, value).await
    }
}
