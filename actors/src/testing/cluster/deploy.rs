//! Simulated deploys, which replace the replicas of a test cluster as a deployment platform would.

use std::time::Duration;

use rand::RngExt;
use tokio::time::sleep;

use super::TestCluster;
use super::replica::{self, Application, Replica};
use crate::runtime::tasks::join_all;
use crate::{Cluster, LeaveReport};

/// Options that control how [`TestCluster::deploy`] replaces the replicas. Start from `Deploy::default()` and
/// set the fields that you need.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Deploy {
    /// The order of the two steps in each replacement: starting the new replica, and stopping the old
    /// replica. By default, the new replica starts first.
    pub order: DeployOrder,
    /// The number of replicas that are replaced concurrently. `usize::MAX` replaces all in one step. Default: 1.
    pub batch_size: usize,
    /// The delay before the deploy terminates the next old replicas. It is measured from the moment at which
    /// a batch of new replicas is ready. Default: zero.
    pub ready_delay: Duration,
    /// How long a terminated replica may take to leave the cluster before it is killed. Default: 30 s.
    pub grace_period: Duration,
    /// If true, the simulated DNS lookup returns only the oldest running node, so each new replica joins
    /// through a single seed. If false, the lookup returns all replicas. Default: false.
    pub single_seed: bool,
    /// A fault that is injected into the startup of each new replica. Default: none.
    pub startup_fault: Option<StartupFault>,
    /// Whether to roll the deploy back after half of the replicas (rounded up) have been replaced. Default:
    /// false.
    pub rollback_halfway: bool,
}

impl Default for Deploy {
    fn default() -> Self {
        Self {
            order: DeployOrder::StartFirst,
            batch_size: 1,
            ready_delay: Duration::ZERO,
            grace_period: Duration::from_secs(30),
            single_seed: false,
            startup_fault: None,
            rollback_halfway: false,
        }
    }
}

/// The order in which a deploy stops an old replica and starts its replacement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DeployOrder {
    /// The new replica starts before the old replica stops. The new replica has a new name and address, as in
    /// a Kubernetes Deployment.
    StartFirst,
    /// The old replica stops before the new replica starts. The new replica has a new name and address.
    StopFirst,
    /// The old replica stops before the new replica starts. The new replica reuses the old replica's name and
    /// address, as after a restart by systemd.
    InPlace,
}

/// A fault during the startup of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StartupFault {
    /// Connections to and from the replica are refused for the first five seconds, so the application starts
    /// before the node has joined.
    Dial,
    /// The replica's first DNS lookup fails.
    Lookup,
}

impl TestCluster {
    /// Replaces the replicas one at a time with replicas that run `app`, using [`Deploy::default`]. Returns
    /// the `LeaveReport` of each replica that was stopped.
    ///
    /// # Panics
    /// Panics under the same conditions as [`start`](Self::start).
    pub async fn rolling_deploy<T: 'static>(
        &self,
        app: impl AsyncFn(Cluster) -> T + 'static,
    ) -> Vec<LeaveReport> {
        self.deploy(&Deploy::default(), app).await
    }

    /// Replaces the replicas, oldest first, with replicas that run `app`. Returns the `LeaveReport` of each
    /// replica that was stopped.
    ///
    /// # Panics
    /// Panics if the batch size is 0, or under the same conditions as [`start`](Self::start).
    pub async fn deploy<T: 'static>(
        &self,
        deploy: &Deploy,
        app: impl AsyncFn(Cluster) -> T + 'static,
    ) -> Vec<LeaveReport> {
        self.deploy_erased(deploy, replica::erase(app)).await
    }

    async fn deploy_erased(&self, deploy: &Deploy, app: Application) -> Vec<LeaveReport> {
        assert!(deploy.batch_size > 0, "the batch size of a deploy must be at least 1");
        let (mut old, mut reports) = (self.replicas(), Vec::new());
        if deploy.rollback_halfway {
            old.truncate(old.len().div_ceil(2));
        }
        self.0.dns.set_returns_one(deploy.single_seed);
        let forward: Vec<_> = old.iter().map(|replica| (replica.clone(), app.clone())).collect();
        let new = self.replace(deploy, &forward, &mut reports).await;
        if deploy.rollback_halfway {
            let back: Vec<_> = new.into_iter().zip(old.iter().map(Replica::application)).collect();
            self.replace(deploy, &back, &mut reports).await;
        }
        self.0.dns.set_returns_one(false);
        reports
    }

    /// Replaces replicas according to `plan`, and returns the new replicas. Each entry of `plan` holds an old
    /// replica, and the application to run on its replacement.
    pub(super) async fn replace(
        &self,
        deploy: &Deploy,
        plan: &[(Replica, Application)],
        reports: &mut Vec<LeaveReport>,
    ) -> Vec<Replica> {
        let mut new = Vec::new();
        for batch in plan.chunks(deploy.batch_size) {
            let stop = || join_all(batch.iter().map(|(old, _)| old.terminate(deploy.grace_period)));
            if deploy.order != DeployOrder::StartFirst {
                reports.extend(stop().await);
            }
            let successors = batch.iter().map(|(old, app)| match deploy.order {
                DeployOrder::InPlace => (old.identity(), app.clone()),
                _ => (self.0.dns.new_identity("replica"), app.clone()),
            });
            new.extend(self.start_replicas(successors.collect(), deploy.startup_fault).await);
            sleep(deploy.ready_delay).await;
            if deploy.order == DeployOrder::StartFirst {
                reports.extend(stop().await);
            }
        }
        new
    }

    /// Generates random deploy options from the random seed of this test run.
    ///
    /// The deploy has a random order and batch size, a `ready_delay` of up to a minute, and a grace period of
    /// 1 to 30 seconds. Some deploys also use a single seed node, a startup fault or a rollback. The options
    /// keep at least one replica running at all times, unless the cluster has only one replica.
    pub fn random_deploy(&self) -> Deploy {
        use DeployOrder::{InPlace, StartFirst, StopFirst};
        let replicas = self.replicas().len();
        let mut rng = self.0.rng.borrow_mut();
        let mut pick = |choices: usize| rng.random_range(0..choices);
        let order = [StartFirst, StartFirst, StopFirst, InPlace][pick(4)];
        let largest_batch = if order == StartFirst { replicas } else { replicas.saturating_sub(1) }.max(1);
        // Favour short delays, because they expose the most bugs.
        let longest_delay = [0, 0, 100, 100, 1000, 1000, 5000, 60_000][pick(8)];
        Deploy {
            order,
            batch_size: [1, 1, 1 + pick(largest_batch), largest_batch][pick(4)],
            ready_delay: Duration::from_millis(pick(longest_delay + 1) as u64),
            grace_period: Duration::from_secs([1, 2, 5, 5, 10, 30][pick(6)]),
            single_seed: pick(3) == 0,
            startup_fault: [None, None, Some(StartupFault::Dial), Some(StartupFault::Lookup)][pick(4)],
            rollback_halfway: pick(5) == 0,
        }
    }
}
