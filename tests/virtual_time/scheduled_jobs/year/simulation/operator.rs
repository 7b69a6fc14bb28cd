//! The operator of the simulated year, who pauses the job and requests manual runs.

use std::time::{Duration, SystemTime};

use actix_memberlist::Cluster;
use actix_memberlist_services::Services;
use memberlist_tests::campaign::{narrate, spawn};
use memberlist_tests::run_ledger::RunRecord;
use memberlist_tests::secs;
use rand::RngExt;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::{REPLICAS, Simulation, id};
use crate::scheduled_jobs::year::billing::NAME;
use crate::scheduled_jobs::year::calendar::occurrence;
use crate::scheduled_jobs::year::plan::{DuringPause, Night};

impl Simulation {
    fn any_node(&mut self) -> Cluster {
        self.cluster.node(self.rng.random_range(0..REPLICAS))
    }

    async fn any_services(&mut self) -> Services {
        let node = self.any_node();
        Services::start(&node).await.unwrap()
    }

    /// Pauses the job over one occurrence, and checks that the pause outlasts `event`.
    pub(super) async fn paused_night(&mut self, number: usize, night: &Night, event: DuringPause) {
        let due = occurrence(number);
        self.any_services().await.pause_job(NAME, None).await.unwrap();
        self.begin_evening(due, night).await;

        match event {
            DuringPause::Deploy => self.deploy().await,
            DuringPause::CrashOfOwner => self.replace_owner().await,
            DuringPause::StopOfAll | DuringPause::CrashOfAll => {
                let is_graceful = event == DuringPause::StopOfAll;
                self.stop_all(is_graceful).await;
                self.cluster.start(REPLICAS, self.billing.app()).await;
            }
        }

        self.advance_all_clocks_to(due);
        sleep(secs(60)).await;
        self.any_services().await.resume_job(NAME).await.unwrap();
        sleep(secs(5)).await;

        assert!(self.billing.ledger.runs().iter().all(|run| run.occurrence != due), "a paused job ran");
        self.audit.borrow_mut().expected_skips.insert(number, "paused");
        self.audit.borrow_mut().check(&self.cluster, &self.billing, number);
        self.hit(format!("pause through {event:?}"));
    }

    /// Kills the replica that owns the paused job, and starts a new one.
    async fn replace_owner(&mut self) {
        // The job is already paused. The response names its owner.
        let status = self.any_services().await.pause_job(NAME, None).await.unwrap();
        let owner_name = status.owner.unwrap();
        let owner = self.cluster.replicas().iter().position(|replica| id(replica).name() == owner_name);

        self.cluster.kill(owner.unwrap()).await;
        self.cluster.start(1, self.billing.app()).await;
    }

    /// Requests a manual run after `delay`. The task returns whether a scheduled run was in progress then, or `None`
    /// if a fault or a long run has defeated the request.
    pub(super) fn request_run(&mut self, delay: Duration) -> JoinHandle<Option<bool>> {
        let node = self.any_node();
        let billing = self.billing.clone();
        spawn(async move {
            sleep(delay).await;
            let was_running = billing.ledger.active().is_some();

            let services = Services::start(&node).await.ok()?;
            let result = services.run_job(NAME).await;
            narrate(|| format!("manual run: {:?}", result.as_ref().map(|status| &status.owner)));
            result.is_ok().then_some(was_running)
        })
    }

    pub(super) async fn await_manual_run(&mut self, request: JoinHandle<Option<bool>>, due: SystemTime) {
        let was_running = request.await.unwrap();
        self.wait_until("the manual run ends", due, || self.billing.manual_runs.active().is_none()).await;

        let delays_occurrence =
            |run: &RunRecord| run.is_complete() && run.clock < due && due < run.clock + secs(2);
        let was_occurrence_delayed = self.billing.manual_runs.runs().last().is_some_and(delays_occurrence);
        if was_running == Some(true) {
            self.hit("manual run that waits for a scheduled run");
        } else if was_occurrence_delayed {
            self.hit("manual run that delays an occurrence");
        }
    }
}
