//! The voters of `--register raft`. They are three of the nodes that host accounts, so the chaos hits them too; the
//! other nodes run spares.

use std::cell::RefCell;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use actix_memberlist::Cluster;
use actix_memberlist_raft::{RaftRegister, Role};
use tokio::time::sleep;

use crate::Error;
use crate::harness::{Node, Run};
use crate::node::Authority;

/// The longest wait for three voters that work.
const PATIENCE: Duration = Duration::from_secs(60);

/// The group of a run, with the folder of its files, which is removed at the end.
pub(crate) struct Voters {
    register: RaftRegister,
    names: RefCell<Vec<String>>,
    folder: PathBuf,
}

impl Voters {
    pub(crate) fn new(member: &Cluster, run: &str) -> Self {
        let names: Vec<_> = (1..=3).map(|number| format!("node-{number}")).collect();
        let folder = std::env::temp_dir().join(run);
        Self { register: RaftRegister::new(member, &names), names: RefCell::new(names), folder }
    }

    /// The authority that the node with that name is started with.
    pub(crate) fn authority(&self, node: &str) -> Authority {
        Authority::Raft { voters: self.names.borrow().clone(), file: self.folder.join(node) }
    }

    pub(crate) fn lose_file(&self, node: &Node) -> std::io::Result<()> {
        std::fs::remove_file(self.folder.join(&node.name))
    }

    /// Does what an operator would: replaces voters that are not among these nodes, and waits until all three work.
    pub(crate) async fn keep_among(&self, run: &Run, nodes: &[Node]) -> Result<(), Error> {
        let (voters, began) = (self.register.voters(), Instant::now());
        loop {
            let status = voters.status(Duration::from_secs(1)).await;
            let seated: Vec<_> = status.voters.iter().filter(|voter| voter.lag.is_some()).collect();
            let old = seated.iter().find(|voter| nodes.iter().all(|node| node.name != voter.name));
            let new = nodes.iter().find(|node| seated.iter().all(|voter| voter.name != node.name));
            let mut refusal = None;
            if let (Some(old), Some(new), 3) = (old, new, seated.len()) {
                run.tell("new_voter", Some(new));
                refusal = voters.replace(&old.name, &new.name, PATIENCE).await.err();
            } else if seated.len() == 3
                && seated.iter().all(|voter| matches!(voter.role, Role::Leader | Role::Follower))
            {
                self.names.replace(seated.iter().map(|voter| voter.name.clone()).collect());
                return Ok(());
            }
            if began.elapsed() > PATIENCE {
                return Err(format!("the voters do not work: {refusal:?}, {status:?}").into());
            }
            sleep(Duration::from_millis(200)).await;
        }
    }
}

impl Drop for Voters {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.folder);
    }
}
