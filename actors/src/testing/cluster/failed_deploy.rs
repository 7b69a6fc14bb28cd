//! A simulated rollout of a bad release, which stalls after its first replica and is then rolled back.

use std::future::pending;
use std::time::Duration;

use memberlist_protocol::internal::Backoff;
use memberlist_protocol::keyring::Key;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::deploy::Replacement;
use super::environment::{Identity, WallClock};
use super::replica::{self, Application, Replica};
use super::{Deploy, DeployOrder, TestCluster};
use crate::network::Network;
use crate::network::memory::Link;
use crate::runtime::after;
use crate::{Cluster, ClusterBuilder, LeaveReport};

/// The delay before the platform restarts a process that has exited for the first time.
const INITIAL_RESTART_DELAY: Duration = Duration::from_secs(1);

/// The limit up to which the delay doubles with each restart.
const MAX_RESTART_DELAY: Duration = Duration::from_secs(300);

/// Options for [`TestCluster::failed_deploy`]. Start from `FailedDeploy::default()` and set the fields that
/// you need.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FailedDeploy {
    /// A fault that is injected into the new replica, in addition to the faults of the release itself.
    /// Default: none.
    pub fault: Option<ReleaseFault>,
    /// The time from the start of the new replica until the rollback. Default: 60 s.
    pub duration: Duration,
    /// Whether the new replica keeps its name and address when it is restarted, as a container in a
    /// Kubernetes pod does. Default: true.
    pub keeps_name: bool,
    /// Whether the oldest replica is terminated and replaced after half of the duration. The replacement
    /// runs the old release. Default: false.
    pub evicts_old_replica: bool,
    /// How long a terminated replica may take to stop before it is killed. Default: 30 s.
    pub grace_period: Duration,
}

impl Default for FailedDeploy {
    fn default() -> Self {
        Self {
            fault: None,
            duration: Duration::from_secs(60),
            keeps_name: true,
            evicts_old_replica: false,
            grace_period: Deploy::default().grace_period,
        }
    }
}

/// A fault of the new replica in a [`FailedDeploy`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReleaseFault {
    /// The process crashes this long after each startup.
    CrashesAfter(Duration),
    /// The application's thread is blocked for good, this long after the startup.
    BlocksAfter(Duration),
    /// All traffic to and from the replica has this round-trip time.
    Slow(Duration),
    /// The replica's wall clock is ahead by this much.
    ClockAhead(Duration),
    /// The replica's wall clock is behind by this much.
    ClockBehind(Duration),
    /// The replica has an encryption key that no other replica has.
    WrongKey,
}

impl ReleaseFault {
    /// Applies the faults that a node has from its start.
    pub(super) fn misconfigure(self, builder: ClusterBuilder, clock: &WallClock) -> ClusterBuilder {
        match self {
            Self::ClockAhead(offset) => clock.set(clock.time_of_day() + offset),
            Self::ClockBehind(offset) => clock.set(clock.time_of_day() - offset),
            Self::WrongKey => {
                let key = Key::from_bytes(b"a key that no other replica has.")
                    .unwrap_or_else(|error| panic!("the wrong key is invalid: {error}"));
                return builder.key(key);
            }
            Self::CrashesAfter(_) | Self::BlocksAfter(_) | Self::Slow(_) => {}
        }
        builder
    }
}

impl TestCluster {
    /// Starts one replica of a bad release beside the running replicas, and later rolls the release back by
    /// terminating that replica. Returns the `LeaveReport` of each replica that was terminated.
    ///
    /// The new replica need not become ready. If `app` returns an error or panics, the process exits without
    /// leaving the cluster. A process that has exited is restarted after one second, and that delay doubles
    /// with each restart. [`Replica::app`] returns the `Ok` value of `app`.
    ///
    /// # Panics
    /// Panics if a node cannot start, or if the replacement of an evicted replica does not become ready.
    pub async fn failed_deploy<T: 'static, E>(
        &self,
        deploy: &FailedDeploy,
        app: impl AsyncFn(Cluster) -> Result<T, E> + 'static,
    ) -> Vec<LeaveReport> {
        self.failed_deploy_erased(deploy, replica::erase_fallible(app)).await
    }

    /// The non-generic part of [`failed_deploy`](Self::failed_deploy).
    async fn failed_deploy_erased(&self, deploy: &FailedDeploy, app: Application) -> Vec<LeaveReport> {
        let replica_to_evict =
            if deploy.evicts_old_replica { self.replicas().into_iter().next() } else { None };
        let eviction = async {
            match replica_to_evict {
                Some(replica) => self.evict_halfway(deploy, replica).await,
                None => Vec::new(),
            }
        };
        let bad_release = self.run_bad_release(deploy, app);
        let (rollback_report, mut reports) = tokio::join!(biased; bad_release, eviction);

        if let Some(report) = rollback_report {
            reports.push(report);
        }
        reports
    }

    /// Waits for half of the deploy's duration, and then replaces `old` with a replica of the same application.
    async fn evict_halfway(&self, deploy: &FailedDeploy, old: Replica) -> Vec<LeaveReport> {
        sleep(deploy.duration / 2).await;

        let options =
            Deploy { order: DeployOrder::StopFirst, grace_period: deploy.grace_period, ..Deploy::default() };
        let replacement = Replacement { application: old.application(), old };
        let mut reports = Vec::new();
        self.replace(&options, &[replacement], &mut reports).await;
        reports
    }

    /// Keeps one replica of the release running until the rollback. Returns `None` if the rollback finds the
    /// process between two restarts.
    async fn run_bad_release(&self, deploy: &FailedDeploy, app: Application) -> Option<LeaveReport> {
        let rollback_at = Instant::from_std(after(deploy.duration));
        let mut identity = self.0.dns.new_identity("replica");
        let mut backoff = Backoff::new(INITIAL_RESTART_DELAY, MAX_RESTART_DELAY);
        loop {
            let replica = self.launch_bad_replica(&identity, &app, deploy.fault).await;

            let has_exited = timeout_at(rollback_at, run_until_exit(&replica, deploy.fault)).await.is_ok();
            if !has_exited {
                return Some(replica.terminate(deploy.grace_period).await);
            }

            // The process has exited by itself. The platform restarts it, unless the rollback comes first.
            replica.kill().await;
            let restart_at = Instant::now() + backoff.next_delay();
            sleep_until(restart_at.min(rollback_at)).await;
            if rollback_at <= restart_at {
                return None;
            }
            if !deploy.keeps_name {
                identity = self.0.dns.new_identity("replica");
            }
        }
    }

    /// Starts the node of a bad release's replica, behind a slow link if that is the `fault`.
    async fn launch_bad_replica(
        &self,
        identity: &Identity,
        app: &Application,
        fault: Option<ReleaseFault>,
    ) -> Replica {
        if let Some(ReleaseFault::Slow(round_trip)) = fault {
            let one_way = round_trip / 2;
            let slow_link = Link { latency: one_way..one_way, ..Link::default() };
            self.set_host_link(identity.addr, Some(slow_link));
        }

        let startup_fault = None;
        self.launch(identity.clone(), app.clone(), startup_fault, fault).await
    }
}

/// Runs a replica's startup and its `fault`. Returns only if the process exits by itself.
async fn run_until_exit(replica: &Replica, fault: Option<ReleaseFault>) {
    let has_started = replica.run_startup().await;
    if !has_started {
        return;
    }

    match fault {
        Some(ReleaseFault::CrashesAfter(uptime)) => sleep(uptime).await,
        Some(ReleaseFault::BlocksAfter(uptime)) => {
            sleep(uptime).await;
            // This never returns, because a blocked process does not exit.
            replica.block(Duration::MAX).await;
        }
        _ => pending().await,
    }
}
