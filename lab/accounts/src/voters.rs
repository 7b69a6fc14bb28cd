//! The Raft voters for `--register raft`. Three of the nodes that host accounts are voters, so faults affect
//! the lease store too. The remaining nodes run spares.

use std::cell::RefCell;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use actix_memberlist::Cluster;
use actix_memberlist_raft::{RaftLeaseStore, Role};
use tokio::time::sleep;

use crate::Error;
use crate::harness::{Node, Run};
use crate::node::Authority;

/// Timeout for all three voters to become healthy.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A run's Raft group. The directory with the voters' files is removed on drop.
pub(crate) struct Voters {
    lease_store: RaftLeaseStore,
    names: RefCell<Vec<String>>,
    dir: PathBuf,
}

impl Voters {
    pub(crate) fn new(member: &Cluster, run: &str) -> Self {
        let names: Vec<_> = (1..=3).map(|number| format!("node-{number}")).collect();
        let dir = std::env::temp_dir().join(run);
        Self { lease_store: RaftLeaseStore::new(member, &names), names: RefCell::new(names), dir }
    }

    /// Returns the lease store settings for starting the named node.
    pub(crate) fn authority(&self, node: &str) -> Authority {
        Authority::Raft { voters: self.names.borrow().clone(), file: self.dir.join(node) }
    }

    pub(crate) fn lose_file(&self, node: &Node) -> std::io::Result<()> {
        std::fs::remove_file(self.dir.join(&node.name))
    }

    /// Replaces voters that are not among `nodes`, as an operator would, and waits until all three voters are
    /// healthy.
    pub(crate) async fn keep_among(&self, run: &Run, nodes: &[Node]) -> Result<(), Error> {
        let (voters, began) = (self.lease_store.voters(), Instant::now());
        loop {
            let status = voters.status(Duration::from_secs(1)).await;
            let current: Vec<_> = status.voters.iter().filter(|voter| voter.lag.is_some()).collect();
            let old = current.iter().find(|voter| nodes.iter().all(|node| node.name != voter.name));
            let new = nodes.iter().find(|node| current.iter().all(|voter| voter.name != node.name));
            let mut refusal = None;
            if let (Some(old), Some(new), 3) = (old, new, current.len()) {
                run.tell("new_voter", Some(new));
                refusal = voters.replace(&old.name, &new.name, SETTLE_TIMEOUT).await.err();
            } else if current.len() == 3
                && current.iter().all(|voter| matches!(voter.role, Role::Leader | Role::Follower))
            {
                self.names.replace(current.iter().map(|voter| voter.name.clone()).collect());
                return Ok(());
            }
            if began.elapsed() > SETTLE_TIMEOUT {
                return Err(
                    format!("timed out waiting for three healthy voters: {refusal:?}, {status:?}").into()
                );
            }
            sleep(Duration::from_millis(200)).await;
        }
    }
}

impl Drop for Voters {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}
