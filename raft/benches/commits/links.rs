//! Voters and writers that use the public API over cluster links.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use actix_memberlist::{Cluster, Until};
use actix_memberlist_raft::RaftLeaseStore;
use actix_memberlist_raft::RowChange::{self, CompareAndSwap};
use memberlist_tests::directory::Directory;

use crate::process::{Process, greet_and_wait};
use crate::{Error, VALUE, VOTERS, Writer};

const TIMEOUT: Duration = Duration::from_secs(30);

async fn node(name: &str) -> Result<Cluster, Error> {
    Ok(Cluster::builder(name).bind_addr("127.0.0.1:0").start().await?)
}

pub(crate) async fn voter(name: &str, file: PathBuf) -> Result<(), Error> {
    let node = node(name).await?;
    let _voter = RaftLeaseStore::new(&node, VOTERS).voter(file).start().await?;
    greet_and_wait(node.view().local().addr).await
}

pub(crate) struct Group {
    processes: Vec<Process>,
    node: Cluster,
    pub(crate) register: RaftLeaseStore,
}

impl Group {
    pub(crate) async fn start(directory: &Directory) -> Result<Self, Error> {
        let (processes, node) = (Process::start_all("--links-voter", directory)?, node("client").await?);
        node.join(&processes.iter().map(|process| &*process.greeting).collect::<Vec<_>>()).await?;
        assert!(node.ready(Until::Members(4), TIMEOUT).await?.is_met());
        let register = RaftLeaseStore::new(&node, VOTERS);
        register.read(&String::new(), TIMEOUT).await?;
        Ok(Self { processes, node, register })
    }

    pub(crate) async fn end(self) {
        self.node.shutdown().await;
    }

    /// Sends a signal to the leader, and measures the time until the next write is committed.
    #[cfg(unix)]
    pub(crate) async fn failover(&self, signal: nix::sys::signal::Signal) -> Result<Duration, Error> {
        let write = async || self.register.write(&CompareAndSwap(String::new(), 1, VALUE), TIMEOUT).await;
        let start = Instant::now();
        while start.elapsed() < Duration::from_millis(500) {
            write().await?;
        }
        let leader = self.register.voters().status(TIMEOUT).await.leader;
        let leader = VOTERS.iter().position(|name| Some(*name) == leader.as_deref()).ok_or("no leader")?;
        let pid = nix::unistd::Pid::from_raw(self.processes[leader].child.id().try_into()?);
        let start = Instant::now();
        nix::sys::signal::kill(pid, signal)?;
        // The first write may complete before the signal arrives.
        for _ in 0..2 {
            while let Err(error) = write().await {
                if start.elapsed() > TIMEOUT {
                    return Err(error.into());
                }
            }
        }
        Ok(start.elapsed())
    }
}

impl Writer for RaftLeaseStore {
    async fn swap(&mut self, command: RowChange) -> Result<Option<bool>, Error> {
        Ok(self.write(&command, TIMEOUT).await?)
    }
}
