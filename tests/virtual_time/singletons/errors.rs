//! A singleton task that returns an error.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use actix_memberlist::testing::TestCluster;
use actix_memberlist_services::{MemoryLeaseStore, Services};
use memberlist_tests::campaign::spawn;
use memberlist_tests::log::Log;
use memberlist_tests::secs;
use tokio::time::{Instant, sleep};

use super::NAME;

#[derive(Default)]
struct Database {
    is_down: Cell<bool>,
    writes: Cell<u32>,
    failures: RefCell<Vec<Instant>>,
}

impl Database {
    async fn relay(&self) -> Result<(), &'static str> {
        while !self.is_down.get() {
            self.writes.update(|writes| writes + 1);
            sleep(secs(1)).await;
        }
        self.failures.borrow_mut().push(Instant::now());
        Err("the database is down")
    }
}

async fn start(cluster: &TestCluster, replicas: usize, is_fenced: bool) -> Rc<Database> {
    let database = Rc::<Database>::default();
    let shared = database.clone();
    let lease_store = MemoryLeaseStore::default();
    let app = async move |node| {
        let services = Services::start(&node).await.unwrap();
        let fenced = services.fenced(lease_store.clone());
        let database = shared.clone();
        spawn(async move {
            if is_fenced {
                fenced.while_claimed(NAME, async |_| database.relay().await).await
            } else {
                services.while_claimed(NAME, async || database.relay().await).await
            }
        });
    };
    cluster.start(replicas, app).await;
    cluster.run_for(secs(10)).await;
    database
}

#[test]
fn singleton_runs_again_after_an_outage_and_each_error_is_logged() {
    for (replicas, is_fenced) in [(1, false), (3, false), (1, true), (3, true)] {
        Log::during(|log| {
            TestCluster::run(1, async |cluster| {
                let database = start(&cluster, replicas, is_fenced).await;
                database.is_down.set(true);
                cluster.run_for(secs(60)).await;
                database.is_down.set(false);
                cluster.run_for(secs(70)).await;

                database.writes.set(0);
                cluster.run_for(secs(10)).await;
                assert_eq!(database.writes.get(), 10, "{replicas} replicas; fenced: {is_fenced}");

                let lines = log.with("singleton job failed");
                assert_eq!(lines.len(), database.failures.borrow().len());
                assert!(lines.iter().all(|line| line.fields.contains("the database is down")));
            });
        });
    }
}

#[test]
fn delay_after_an_error_doubles_up_to_a_minute() {
    TestCluster::run(1, async |cluster| {
        let database = start(&cluster, 1, false).await;
        database.is_down.set(true);
        cluster.run_for(secs(200)).await;

        let failures = database.failures.take();
        let delays: Vec<_> =
            failures.array_windows().map(|[first, next]| (*next - *first).as_secs()).collect();
        assert_eq!(delays, [1, 2, 4, 8, 16, 32, 60, 60]);
    });
}
