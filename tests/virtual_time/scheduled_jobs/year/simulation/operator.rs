//! The operator of the simulated year, who pauses the job and requests manual runs.

use std::time::{Duration, SystemTime};

use actix_memberlist::Cluster;
use actix_memberlist_services::Services;
use memberlist_tests::campaign::{narrate, spawn};
use memberlist_tests::secs;
use rand::RngExt;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::{REPLICAS, Simulation};
use crate::scheduled_jobs::year::billing::NAME;
use crate::scheduled_jobs::year::calendar::occurrence;
use crate::scheduled_jobs::year::plan::{DuringPause, Night};

async fn services(node: Cluster) -> Services {
    Services::start(&node).await.unwrap()
}

impl Simulation {
    fn any_node(&mut self) -> Cluster {
        self.cluster.node(self.rng.random_range(0..REPLICAS))
    }

    pub(super) async fn paused_night(&mut self, number: usize, night: &Night, event: DuringPause) {
        let due = occurrence(number);
        services(self.any_node()).await.pause_job(NAME, None).await.unwrap();
        self.begin_evening(due, night).await;
        match event {
            DuringPause::Deploy => self.deploy().await,
            DuringPause::CrashOfOwner => {
                let owner =
                    services(self.any_node()).await.pause_job(NAME, None).await.unwrap().owner.unwrap();
                let is_owner = |replica: &_| super::id(replica).name() == owner;
                self.cluster.kill(self.cluster.replicas().iter().position(is_owner).unwrap()).await;
                self.cluster.start(1, self.billing.app()).await;
            }
            DuringPause::StopOfAll | DuringPause::CrashOfAll => {
                self.stop_all(event == DuringPause::StopOfAll).await;
                self.cluster.start(REPLICAS, self.billing.app()).await;
            }
        }
        while let Some(time) = self.time_until_next_clock_reaches(due) {
            self.cluster.advance_clocks(time);
        }
        sleep(secs(60)).await;
        services(self.any_node()).await.resume_job(NAME).await.unwrap();
        sleep(secs(5)).await;
        assert!(self.billing.ledger.runs().iter().all(|run| run.occurrence != due), "a paused job ran");
        self.audit.borrow_mut().expected_skips.insert(number, "paused");
        self.audit.borrow_mut().check(&self.cluster, &self.billing, number);
        self.hit(format!("pause through {event:?}"));
    }

    /// Requests a manual run after `delay`. The task returns whether a scheduled run was in progress then, or `None`
    /// if a fault or a long run has defeated the request.
    pub(super) fn request_run(&mut self, delay: Duration) -> JoinHandle<Option<bool>> {
        let (node, billing) = (self.any_node(), self.billing.clone());
        spawn(async move {
            sleep(delay).await;
            let was_running = billing.ledger.active().is_some();
            let result = Services::start(&node).await.ok()?.run_job(NAME).await;
            narrate(|| format!("manual run: {:?}", result.as_ref().map(|status| &status.owner)));
            result.ok().map(|_| was_running)
        })
    }

    pub(super) async fn await_manual_run(&mut self, request: JoinHandle<Option<bool>>, due: SystemTime) {
        let was_running = request.await.unwrap();
        self.wait_until("the manual run ends", due, || self.billing.manual_runs.active().is_none()).await;
        let run = self.billing.manual_runs.runs().last().cloned();
        if was_running == Some(true) {
            self.hit("manual run that waits for a scheduled run");
        } else if run.is_some_and(|run| run.is_complete() && run.clock < due && due < run.clock + secs(2)) {
            self.hit("manual run that delays an occurrence");
        }
    }
}
