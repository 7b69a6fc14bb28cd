//! The nodes of a [`World`] by their numbers: how they are added and join, and who they are.

use std::time::Duration;

use actix_memberlist::{ClusterBuilder, Config, NodeId, Peer, Until};

use crate::{World, paused, secs, seed};

/// Runs a test in virtual time, with a cluster of `n` nodes.
pub fn with_cluster<T>(seed: u64, config: Config, n: usize, test: impl AsyncFnOnce(World) -> T) -> T {
    paused(async { test(World::cluster(seed, config, n).await).await })
}

impl World {
    /// Starts a node that the test has configured, as the next one.
    ///
    /// # Panics
    ///
    /// If it does not start.
    pub async fn add(&mut self, builder: ClusterBuilder) {
        self.nodes.push(builder.start().await.expect("a node starts"));
    }

    /// The id of node `i`, which names its present instance.
    pub fn id(&self, i: usize) -> NodeId {
        self.nodes[i].view().local().id.clone()
    }

    /// Node `to` as a peer of node `from`.
    ///
    /// # Panics
    ///
    /// If it is no member to that node.
    pub fn peer(&self, from: usize, to: usize) -> Peer {
        self.nodes[from].peer(&self.id(to)).expect("it is a member")
    }

    /// Has these nodes join the first one, one after the other.
    ///
    /// # Panics
    ///
    /// If a join fails.
    pub async fn join(&self, who: impl IntoIterator<Item = usize>) {
        for i in who {
            self.join_to(i, 0).await;
        }
    }

    /// Has node `i` join node `to`.
    ///
    /// # Panics
    ///
    /// If the join fails.
    pub async fn join_to(&self, i: usize, to: usize) {
        self.nodes[i].join(&[&seed(to)]).await.expect("a node joins");
    }

    /// Has all nodes join the first one, and waits until each sees all.
    ///
    /// # Panics
    ///
    /// If that takes longer than a minute.
    pub async fn meet(&self) {
        self.join(1..self.nodes.len()).await;
        self.all_see(self.nodes.len(), secs(60)).await;
    }

    /// Waits until each node sees `n` members.
    ///
    /// # Panics
    ///
    /// If that takes a node longer.
    pub async fn all_see(&self, n: usize, within: Duration) {
        for node in &self.nodes {
            assert_eq!(node.ready(Until::Members(n), within).await, Ok(true), "{}", self.disagreements(n));
        }
    }
}
