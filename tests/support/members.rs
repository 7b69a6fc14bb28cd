//! Helpers that add, join and identify the nodes of a [`World`] by index.

use std::time::Duration;

use actix_memberlist::{Cluster, ClusterBuilder, Config, NodeId, Peer, Phase, Until};

use crate::{World, paused, secs, seed};

/// Runs a test in virtual time, with a cluster of `n` nodes.
pub fn with_cluster<T>(seed: u64, config: Config, n: usize, test: impl AsyncFnOnce(World) -> T) -> T {
    paused(async { test(World::cluster(seed, config, n).await).await })
}

impl World {
    /// Starts a node from `builder`, and gives it the next index.
    ///
    /// # Panics
    ///
    /// Panics if the node fails to start.
    pub async fn add(&mut self, builder: ClusterBuilder) {
        self.nodes.push(builder.start().await.expect("the node failed to start"));
    }

    /// Returns the ID of the current instance of node `i`.
    pub fn id(&self, i: usize) -> NodeId {
        self.nodes[i].view().local().id.clone()
    }

    /// Returns node `from`'s handle for peer `to`.
    ///
    /// # Panics
    ///
    /// Panics if node `from` does not consider node `to` a member.
    pub fn peer(&self, from: usize, to: usize) -> Peer {
        self.nodes[from].peer(&self.id(to)).expect("the peer should be a member")
    }

    /// Joins the given nodes to node 0, one at a time.
    ///
    /// # Panics
    ///
    /// Panics if a join fails.
    pub async fn join(&self, who: impl IntoIterator<Item = usize>) {
        for i in who {
            self.join_to(i, 0).await;
        }
    }

    /// Joins node `i` to node `to`.
    ///
    /// # Panics
    ///
    /// Panics if the join fails.
    pub async fn join_to(&self, i: usize, to: usize) {
        self.nodes[i].join(&[&seed(to)]).await.expect("join failed");
    }

    /// Joins all nodes to node 0, and waits until every node sees all members.
    ///
    /// # Panics
    ///
    /// Panics if a node needs longer than a minute.
    pub async fn meet(&self) {
        self.join(1..self.nodes.len()).await;
        self.all_see(self.nodes.len(), secs(60)).await;
    }

    /// Waits until each node sees all of its members as serving, so that no further update is due.
    ///
    /// # Panics
    ///
    /// Panics if that takes longer than a minute.
    pub async fn all_serve(&self) {
        let sees_all_serving =
            |node: &Cluster| node.view().alive().all(|member| member.phase() == Phase::Serving);
        let has_settled = |world: &Self| world.nodes.iter().all(sees_all_serving);
        self.wait_until(secs(60), has_settled).await.expect("the members should be serving");
    }

    /// Waits until each node sees `n` members.
    ///
    /// # Panics
    ///
    /// Panics if a node needs longer than `within`.
    pub async fn all_see(&self, n: usize, within: Duration) {
        for node in &self.nodes {
            assert!(
                node.ready(Until::Members(n), within).await.unwrap().is_met(),
                "{}",
                self.disagreements(n)
            );
        }
    }
}
