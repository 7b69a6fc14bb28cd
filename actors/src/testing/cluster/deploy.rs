//! Simulated deploys, which replace the replicas of a test cluster as a deployment platform would.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;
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
    /// A tag and its value, such as a role. The deploy then replaces only the replicas that have it. Default: none.
    pub only_tagged: Option<(String, String)>,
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
            only_tagged: None,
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

/// One step of a deploy: a replica to stop, and the application that its successor runs.
pub(super) struct Replacement {
    pub(super) old: Replica,
    pub(super) application: Application,
}

impl TestCluster {
    /// Replaces the replicas one at a time with replicas that run `app`, using [`Deploy::default`]. Returns
    /// the `LeaveReport` of each replica that was stopped. A deploy of three replicas takes about 10 s of
    /// virtual time, during which timers run.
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
    /// Panics if the batch size is 0, if no replica has the selected tag, or under the same conditions as [`start`](Self::start).
    pub async fn deploy<T: 'static>(
        &self,
        deploy: &Deploy,
        app: impl AsyncFn(Cluster) -> T + 'static,
    ) -> Vec<LeaveReport> {
        self.deploy_erased(deploy, replica::erase(app)).await
    }

    /// The non-generic part of [`deploy`](Self::deploy).
    async fn deploy_erased(&self, deploy: &Deploy, app: Application) -> Vec<LeaveReport> {
        assert!(deploy.batch_size > 0, "the batch size of a deploy must be at least 1");
        let mut old_replicas = self.replicas();
        if let Some((tag, value)) = &deploy.only_tagged {
            old_replicas.retain(|replica| replica.node().view().local().tags().get(tag) == Some(value));
            assert!(!old_replicas.is_empty(), "no replica has the tag {tag}={value}");
        }
        if deploy.rollback_halfway {
            old_replicas.truncate(old_replicas.len().div_ceil(2));
        }
        self.0.dns.set_returns_only_oldest(deploy.single_seed);

        let mut reports = Vec::new();
        let rollout: Vec<_> = old_replicas
            .iter()
            .map(|old| Replacement { old: old.clone(), application: app.clone() })
            .collect();
        let new_replicas = self.replace(deploy, &rollout, &mut reports).await;

        if deploy.rollback_halfway {
            // The rollback replaces each new replica with one that runs the application of its predecessor.
            let rollback: Vec<_> = new_replicas
                .into_iter()
                .zip(&old_replicas)
                .map(|(new, predecessor)| Replacement { old: new, application: predecessor.application() })
                .collect();
            self.replace(deploy, &rollback, &mut reports).await;
        }

        self.0.dns.set_returns_only_oldest(false);
        reports
    }

    /// Carries out the replacements batch by batch, and returns the new replicas. Appends the report of each stopped
    /// replica to `reports`.
    pub(super) async fn replace(
        &self,
        deploy: &Deploy,
        replacements: &[Replacement],
        reports: &mut Vec<LeaveReport>,
    ) -> Vec<Replica> {
        let starts_first = deploy.order == DeployOrder::StartFirst;
        let mut new_replicas = Vec::new();
        for batch in replacements.chunks(deploy.batch_size) {
            if !starts_first {
                reports.extend(terminate_old_replicas(batch, deploy.grace_period).await);
            }

            new_replicas.extend(self.start_successors(deploy, batch).await);
            sleep(deploy.ready_delay).await;

            if starts_first {
                reports.extend(terminate_old_replicas(batch, deploy.grace_period).await);
            }
        }
        new_replicas
    }

    async fn start_successors(&self, deploy: &Deploy, batch: &[Replacement]) -> Vec<Replica> {
        let mut successors = Vec::new();
        for Replacement { old, application } in batch {
            let identity = match deploy.order {
                DeployOrder::InPlace => old.identity(),
                DeployOrder::StartFirst | DeployOrder::StopFirst => self.0.dns.new_identity("replica"),
            };
            successors.push((identity, application.clone()));
        }
        self.start_replicas(successors, deploy.startup_fault).await
    }

    /// Generates random deploy options from the random seed of this test run.
    ///
    /// The deploy has a random order and batch size, a `ready_delay` of up to a minute, and a grace period of
    /// 1 to 30 seconds. Some deploys also use a single seed node, a startup fault or a rollback. The options
    /// keep at least one replica running at all times, unless the cluster has only one replica.
    pub fn random_deploy(&self) -> Deploy {
        use DeployOrder::{InPlace, StartFirst, StopFirst};

        let replica_count = self.replicas().len();
        let rng = &mut *self.0.rng.borrow_mut();

        let order = choose(rng, &[StartFirst, StartFirst, StopFirst, InPlace]);
        // Favour short delays, because they expose the most bugs.
        let max_delay_ms: usize = choose(rng, &[0, 0, 100, 100, 1000, 1000, 5000, 60_000]);

        // If old replicas stop first, one of them must be spared in order to keep the cluster running.
        let replaceable_count =
            if order == StartFirst { replica_count } else { replica_count.saturating_sub(1) };
        let max_batch_size = replaceable_count.max(1);
        let any_batch_size = 1 + rng.random_range(0..max_batch_size);
        let batch_size = choose(rng, &[1, 1, any_batch_size, max_batch_size]);

        let delay_ms = rng.random_range(0..max_delay_ms + 1);
        let grace_period_secs = choose(rng, &[1, 2, 5, 5, 10, 30]);
        Deploy {
            order,
            batch_size,
            ready_delay: Duration::from_millis(delay_ms as u64),
            grace_period: Duration::from_secs(grace_period_secs),
            single_seed: one_in(rng, 3),
            startup_fault: choose(rng, &[None, None, Some(StartupFault::Dial), Some(StartupFault::Lookup)]),
            rollback_halfway: one_in(rng, 5),
            only_tagged: None,
        }
    }
}

/// Terminates the old replicas of a batch concurrently.
async fn terminate_old_replicas(batch: &[Replacement], grace_period: Duration) -> Vec<LeaveReport> {
    let terminations = batch.iter().map(|replacement| replacement.old.terminate(grace_period));
    join_all(terminations).await
}

/// Returns a random element. An element that is listed twice is twice as likely.
fn choose<T: Copy>(rng: &mut Xoshiro256PlusPlus, choices: &[T]) -> T {
    choices[rng.random_range(0..choices.len())]
}

/// Returns true in one of `cases` cases, on average.
fn one_in(rng: &mut Xoshiro256PlusPlus, cases: usize) -> bool {
    rng.random_range(0..cases) == 0
}
