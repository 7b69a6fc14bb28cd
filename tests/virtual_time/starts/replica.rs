//! One process, and what the campaign has observed of it.

use std::cell::OnceCell;
use std::fmt;
use std::rc::Rc;

use actix_memberlist::testing::TaskSet;
use actix_memberlist::{Cluster, ClusterBuilder, Readiness};
use actix_memberlist_services::MemoryLeaseStore;
use memberlist_tests::secs;
use tokio::time::Instant;

use super::application::Application;
use super::jobs::{Jobs, Occurrences};
use super::plan::Defect;

pub struct Replica {
    pub host: usize,
    pub defect: Option<Defect>,
    pub node: Cluster,
    /// Empty until the startup of the application has ended.
    pub application: Rc<OnceCell<Application>>,
    pub jobs: Rc<Jobs>,
    pub started: Instant,
    pub was_ready: bool,
    /// Whether an earlier process has left a rejoin file with members on this host.
    pub has_rejoin_file: bool,
    /// Whether the rules have allowed this replica to found a cluster at some time.
    pub may_found: bool,
    /// Whether there was a time at which no running seed could be expected to refuse this replica.
    pub may_go_unnoticed: bool,
    /// Whether DNS has hidden running replicas from this replica for a whole search period.
    pub was_misled: bool,
    tasks: TaskSet,
}

impl Replica {
    pub async fn start(builder: ClusterBuilder, host: usize, defect: Option<Defect>) -> Self {
        Self {
            host,
            defect,
            started: Instant::now(),
            node: builder.start().await.unwrap(),
            application: Rc::default(),
            jobs: Rc::default(),
            was_ready: false,
            has_rejoin_file: false,
            may_found: false,
            may_go_unnoticed: false,
            was_misled: false,
            tasks: TaskSet::start(),
        }
    }

    pub fn start_jobs(&self, occurrences: Occurrences) {
        self.tasks.spawn(self.jobs.clone().run(self.node.clone(), self.host, occurrences));
    }

    pub fn start_application(&self, keeps_state: bool, leases: Option<MemoryLeaseStore>) {
        let startup = Application::start(self.node.clone(), keeps_state, leases);
        let application = self.application.clone();
        self.tasks.spawn(async move { _ = application.set(startup.await) });
    }

    pub async fn stop(self, is_graceful: bool) {
        if is_graceful {
            self.node.leave(secs(5)).await.unwrap();
        }

        self.tasks.set_paused(true);
        self.node.shutdown().await;
        self.tasks.kill();
    }

    pub fn is_ready(&self) -> bool {
        self.node.readiness().is_ready()
    }

    /// Returns whether the replica has passed all checks except the one that waits for its share of the keys.
    pub fn awaits_only_its_keys(&self) -> bool {
        let is_for_keys = |check: &String| check.starts_with("the keyed actors");
        matches!(self.node.readiness(), Readiness::Waiting(checks) if checks.iter().all(is_for_keys))
    }

    pub fn has_worked(&self) -> bool {
        self.jobs.runs() > 0 || self.application.get().is_some_and(|application| application.open_slots() > 0)
    }

    /// Returns whether `other` is a live member in this replica's view.
    pub fn sees(&self, other: &Self) -> bool {
        let view = other.node.view();
        self.node.view().alive().any(|member| member.id == view.local().id)
    }
}

impl fmt::Display for Replica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, defect, node, started, .. } = self;
        let age = started.elapsed();
        let members = node.view().alive_count();
        write!(f, "n{host} (defect {defect:?}, age {age:.1?}, {members} members, {})", node.join_state())
    }
}
