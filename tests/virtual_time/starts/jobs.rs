//! The scheduled job and the singletons that every replica has, and the counts of their runs.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use actix_memberlist::Cluster;
use actix_memberlist_services::{Run, Schedule, Services};
use memberlist_tests::secs;

use crate::singletons::{Form, Singletons};

const PERIOD: Duration = secs(10);

/// The hosts that have run each occurrence of the scheduled job.
pub type Occurrences = Rc<RefCell<BTreeMap<SystemTime, Vec<usize>>>>;

#[derive(Default)]
pub struct Jobs {
    pub scheduled_runs: Cell<usize>,
    pub singletons: Singletons,
}

impl Jobs {
    pub async fn run(self: Rc<Self>, node: Cluster, host: usize, occurrences: Occurrences) {
        let services = Services::start(&node).await.unwrap();
        let jobs = self.clone();
        let report = services.schedule("report", Schedule::every(PERIOD)).start(async move |run: Run| {
            jobs.scheduled_runs.set(jobs.scheduled_runs.get() + 1);
            occurrences.borrow_mut().entry(run.scheduled_for()).or_default().push(host);
        });

        let _ended = tokio::join!(report, self.singletons.compete(&services, |_| {}));
    }

    pub fn runs(&self) -> usize {
        let turns: usize = Form::ALL.into_iter().map(|form| self.singletons.turns(form)).sum();
        self.scheduled_runs.get() + turns
    }
}
