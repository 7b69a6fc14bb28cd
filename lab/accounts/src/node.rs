//! A process that hosts accounts. The process also makes deposits, so that its actors have work during a
//! partition.

use std::cell::Cell;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use actix_memberlist::{Cluster, ClusterBuilder, Config, GracefulShutdown};
use actix_memberlist_raft::RaftLeaseStore;
use actix_memberlist_services::{KubernetesLeaseStore, MemoryLeaseStore, PostgresLeaseStore, Services};
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::cut::{self, RunLeaseStore};
use crate::notes::Asker;
use crate::process::Report;
use crate::storage::Storage;

/// The number of deposits that each node makes per second.
const RATE: u32 = 20;

/// Timeout for a graceful leave, including the handoff of the accounts.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The startup settings that the harness passes to a node.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Settings {
    /// The name of the run.
    pub(crate) run: String,
    pub(crate) name: String,
    /// The process number. A restarted node keeps its name but gets a new number.
    pub(crate) process: u32,
    pub(crate) bind: SocketAddr,
    pub(crate) seed: SocketAddr,
    pub(crate) storage: SocketAddr,
    pub(crate) authority: Authority,
    pub(crate) accounts: u32,
}

/// The mechanism that decides which node owns an account.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Authority {
    View,
    /// A PostgreSQL lease store, with its connection string.
    Postgres(String),
    Kubernetes(Kubernetes),
    /// A Raft lease store with these voters. The node runs a voter or a spare that stores its state in
    /// `file`.
    Raft {
        voters: Vec<String>,
        file: PathBuf,
    },
}

/// The API server of a Kubernetes lease store.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Kubernetes {
    pub(crate) url: String,
    pub(crate) credentials: PathBuf,
}

impl Kubernetes {
    pub(crate) fn lease_store(&self) -> std::io::Result<KubernetesLeaseStore> {
        KubernetesLeaseStore::with_server("chaos", &self.url, &self.credentials)
    }
}

/// Returns a builder for a member of the run's cluster. The label excludes nodes of other runs, which may
/// reuse this run's ports.
pub(crate) fn builder(run: &str, name: &str, bind: SocketAddr) -> ClusterBuilder {
    Cluster::builder(name).config(Config::local()).label(run).bind_addr(bind).network(cut::network())
}

/// Runs a node until SIGTERM makes it leave.
pub(crate) async fn run(settings: Settings) -> Result<(), Error> {
    let Settings { run, name, process, bind, seed, storage, authority, accounts } = settings;
    let node = builder(&run, &name, bind).seeds(seed).start().await?;
    // With best-effort placement, a node that has not yet joined would host all accounts itself.
    node.join(&[&seed.to_string()]).await?;
    let services = Services::start(&node).await?;
    let storage = Storage { addr: storage, node: process };
    let (keyed, _voter) = match authority {
        Authority::View => (crate::host(&services, storage, None::<MemoryLeaseStore>)?, None),
        Authority::Postgres(url) => {
            let lease_store = RunLeaseStore { run, shared: PostgresLeaseStore::new(&url)? };
            (crate::host(&services, storage, Some(lease_store))?, None)
        }
        Authority::Kubernetes(kubernetes) => {
            let lease_store = RunLeaseStore { run, shared: kubernetes.lease_store()? };
            (crate::host(&services, storage, Some(lease_store))?, None)
        }
        Authority::Raft { voters, file } => {
            let lease_store = RaftLeaseStore::new(&node, voters);
            let voter = lease_store.voter(file).start().await?;
            (crate::host(&services, storage, Some(lease_store))?, Some(voter))
        }
    };
    Report::Listening(node.view().local().addr).send();

    let (asker, stop) = (Asker { process, accounts, per_second: RATE }, Cell::new(false));
    let asking = asker.run(&keyed, &stop, |note| Report::Note(note).send());
    let shutdown = GracefulShutdown::on_signal(&node)?.deadline(LEAVE_TIMEOUT).drain_delay(Duration::ZERO);
    let serving = async {
        shutdown.stop_serving().await;
        stop.set(true);
        Ok(())
    };
    let leaving = async {
        let left = shutdown.run(serving).await;
        stop.set(true);
        left
    };
    tokio::join!(asking, leaving).1?;
    Ok(())
}
