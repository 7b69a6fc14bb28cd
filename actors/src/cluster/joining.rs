//! The methods of `Cluster` that join a cluster and report readiness.

use super::Cluster;
use crate::cluster::readiness;
use crate::public_types::readiness::{Readiness, ReadinessCheck};
use crate::public_types::{JoinError, JoinState, Joined};

impl Cluster {
    /// Joins a cluster through the given seeds.
    ///
    /// This method makes a single attempt. Most applications should use
    /// [`ClusterBuilder::seeds`](crate::ClusterBuilder::seeds) instead, which retries and keeps discovering
    /// seeds while the node runs.
    ///
    /// | seed format | examples |
    /// |---|---|
    /// | IP address | `10.0.0.1`, `10.0.0.1:7946`, `2001:db8::1`, `[2001:db8::1]`, `[2001:db8::1]:7946` |
    /// | host name | `db`, `db.example`, `db.example:7946`, `db.example.` (without search domains) |
    /// | service name, resolved through SRV records | `_gossip._tcp.example` |
    ///
    /// A seed may be prefixed with a node name, as in `a/10.0.0.1:7946`. The name is informational and is not
    /// checked. The default port is this node's port, or 7946 if the operating system chose this node's port.
    /// One string may contain several seeds, separated by commas or spaces.
    ///
    /// The node's [`Resolver`](crate::discover::Resolver) may use up to three quarters of
    /// [`Config::join_timeout`](crate::Config::join_timeout) to resolve names. All IPv4 and IPv6 addresses of
    /// a name are tried, up to 64 chosen at random.
    ///
    /// All seeds are tried concurrently, within [`Config::join_timeout`](crate::Config::join_timeout). The
    /// join succeeds if at least one seed is reached. The future completes when every attempt has finished.
    /// Dropping the future cancels the remaining attempts.
    ///
    /// After a [`leave`](Cluster::leave), the node rejoins as a new instance with a new [`NodeId`], and keeps
    /// its tags and metadata. Peers see an ordinary join. The node becomes active again even if no seed is
    /// reached, unless every seed is malformed. If a leave and a join overlap, the later call wins: a join
    /// first waits for the end of a leave that is in progress.
    ///
    /// If this call fails on a node that has no seeds and never had a peer, the node is unready until it has a peer. It
    /// then gets no keys, singletons or jobs, unless it was serving before the call.
    ///
    /// [`NodeId`]: crate::NodeId
    ///
    /// # Errors
    /// Returns a [`JoinError`] if no seed was reached. The error lists each seed and why it failed.
    pub async fn join(&self, seeds: &[&str]) -> Result<Joined, JoinError> {
        let seeds = seeds.iter().map(|seed| (*seed).to_owned()).collect();
        self.node().join(seeds).await
    }

    /// Returns whether the node has joined a cluster. If the node is alone, the returned state includes the
    /// error that occurred for each seed.
    ///
    /// Changes are also published as [`NodeEvent::Joined`](crate::NodeEvent::Joined) and
    /// [`NodeEvent::Alone`](crate::NodeEvent::Alone).
    pub fn join_state(&self) -> JoinState {
        self.node().joining.attempts.state(&self.view())
    }

    /// Declares that this node and the members that it sees are the cluster, although its seeds are unreachable,
    /// refuse it or cannot dial it. The node and those members then become ready. Has no effect on a node that has
    /// joined.
    ///
    /// If the seeds belong to a running cluster, this founds a second cluster without the first one's sessions,
    /// shared values and keyed state, and both clusters run every singleton and job. The node keeps trying its seeds.
    #[doc(alias = "force_ready")]
    pub fn bootstrap(&self) {
        let node = self.node();
        node.joining.attempts.bootstrap();
        node.joining.attempts.publish(&node.shared, &node.core.view());
    }

    /// Returns whether a load balancer should send requests to this replica. `/readyz` has the same result.
    ///
    /// The replica is ready if all of these conditions are true:
    ///
    /// - The node has [joined](JoinState::is_ready).
    /// - Every [check](Self::add_readiness_check) has passed.
    /// - The [startup](crate::GracefulShutdown#startup) is over, if the application has a `GracefulShutdown`.
    /// - Neither a [shutdown](crate::GracefulShutdown) nor a leave has begun, and the replica is not drained.
    /// - The node's thread has run within the last 30 s. A log that nobody reads can block that thread.
    /// - The node is not [unreachable](crate::NodeEvent::Unreachable) for the peers that it reaches.
    #[doc(alias = "readyz", alias = "probe")]
    pub fn readiness(&self) -> Readiness {
        readiness::readiness(self)
    }

    /// Adds a condition that must pass before [`readiness`](Self::readiness) reports "ready", for example
    /// that a cache is warm or a Raft voter has caught up. Shared values, keyed actors and the session store add
    /// their own checks.
    ///
    /// Until the check has passed, the replica gets keyed actors, singletons and jobs only if no other replica can take
    /// them.
    ///
    /// A check that has passed once is not run again. Otherwise a fault that affects all replicas, such as a
    /// lost quorum, would remove every replica from the load balancer.
    ///
    /// ```
    /// # use {actix_memberlist::prelude::*, std::sync::{Arc, OnceLock}};
    /// # fn example(node: Cluster, prices: Arc<OnceLock<Vec<u64>>>) {
    /// node.add_readiness_check(ReadinessCheck::new("the price list", move || prices.get().is_some()));
    /// # }
    /// ```
    ///
    /// On a node that only sends requests to keyed actors, pass `&keyed`. That check passes when the node
    /// knows a peer that hosts these actors. The check of a Raft `&voter` passes when the voter has caught up
    /// with a leader.
    pub fn add_readiness_check(&self, check: impl Into<ReadinessCheck>) {
        self.node().checks.add(check.into());
    }
}
