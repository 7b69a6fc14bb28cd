//! The findings about a job that cannot run, long before the job is overdue.

use std::cell::Cell;
use std::rc::Rc;

use actix_memberlist::testing::{Deploy, TestCluster};
use actix_memberlist::{Cluster, MapOptions};
use actix_memberlist_admin::Admin;
use actix_memberlist_services::{LeaseStore, LeaseStoreError, MemoryLeaseStore, Schedule, Services};
use memberlist_tests::{cluster_test, ms, secs};

use crate::flapping::get;

const NONE: [&str; 0] = [];

fn yearly() -> Schedule {
    Schedule::cron("@yearly").unwrap()
}

async fn billing(node: Cluster) {
    let services = Services::start(&node).await.unwrap();
    services.by_majority().schedule("billing", yearly()).start(async |_| ()).await.unwrap().detach();
}

/// Returns the reasons why the job cannot run after some more seconds.
async fn reasons_after(seconds: u64, admin: &Admin) -> Vec<String> {
    tokio::time::sleep(secs(seconds)).await;
    let doctor = get(admin, "/v1/doctor").await;
    let found =
        doctor["findings"].as_array().unwrap().iter().filter(|found| found["about"] == "job_cannot_run");
    found
        .map(|found| found["summary"].as_str().unwrap().split_once("because ").unwrap().1.to_owned())
        .collect()
}

#[cluster_test]
async fn blocked_owner_is_a_finding_after_five_seconds(cluster: TestCluster) {
    cluster.start(1, billing).await;
    let admin = Admin::new(&cluster.node(0)).unwrap();
    assert_eq!(reasons_after(30, &admin).await, NONE);

    let check = async {
        assert_eq!(reasons_after(3, &admin).await, NONE);
        assert_eq!(reasons_after(3, &admin).await, ["its thread is blocked"]);
        assert_eq!(reasons_after(50, &admin).await, ["its thread is blocked"]);
    };
    tokio::join!(cluster.block(0, secs(60)), check);
    assert_eq!(reasons_after(1, &admin).await, NONE);
}

#[cluster_test]
async fn job_without_an_owner_is_a_finding_after_ten_seconds(cluster: TestCluster) {
    cluster.start(1, billing).await;
    cluster.run_for(secs(30)).await;
    cluster.start(1, billing).await;
    let admin = Admin::new(&cluster.node(1)).unwrap();

    let check = async {
        cluster.terminate(0, secs(5)).await;
        assert_eq!(reasons_after(7, &admin).await, NONE);
        assert_eq!(reasons_after(4, &admin).await, ["no replica owns it"]);
    };
    tokio::join!(biased; cluster.block(1, secs(30)), check);
    assert_eq!(reasons_after(2, &admin).await, NONE);
}

#[cluster_test]
async fn unwritable_record_is_a_finding_until_the_job_is_unscheduled(cluster: TestCluster) {
    cluster.start(1, async |_| ()).await;
    let admin = Admin::new(&cluster.node(0)).unwrap();
    let services = Services::start(&cluster.node(0)).await.unwrap();
    let job = services.schedule("billing", yearly()).progress_options(MapOptions::new().max_bytes(1));
    let job = job.start(async |_| ()).await.unwrap();
    assert_eq!(reasons_after(20, &admin).await, ["its record cannot be read or written"]);

    drop(job);
    assert_eq!(reasons_after(5, &admin).await, NONE);
}

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    Down,
    ReadOnly,
    DamagedRecord,
}

#[derive(Clone, Default)]
struct FaultyStore {
    rows: MemoryLeaseStore,
    fault: Rc<Cell<Option<Fault>>>,
}

impl LeaseStore for FaultyStore {
    async fn read(&self, name: &str) -> Result<(u64, Vec<u8>), LeaseStoreError> {
        match self.fault.get() {
            Some(Fault::Down) => Err("connection refused".into()),
            Some(Fault::DamagedRecord) if name.ends_with("schedule/billing") => Ok((1, b"{".into())),
            _ => self.rows.read(name).await,
        }
    }

    async fn compare_and_swap(
        &self,
        name: &str,
        number: u64,
        value: Vec<u8>,
    ) -> Result<bool, LeaseStoreError> {
        if matches!(self.fault.get(), Some(Fault::Down | Fault::ReadOnly)) {
            return Err("cannot write".into());
        }
        self.rows.compare_and_swap(name, number, value).await
    }
}

fn fenced_billing(store: FaultyStore) -> impl AsyncFn(Cluster) + Clone {
    async move |node| {
        let fenced = Services::start(&node).await.unwrap().fenced(store.clone());
        fenced.schedule("billing", yearly()).start(async |_, _| ()).await.unwrap().detach();
    }
}

#[test]
fn faulty_lease_store_is_a_finding_until_it_is_repaired() {
    for (fault, reason) in [
        (Fault::Down, "calls of its lease store fail"),
        (Fault::ReadOnly, "calls of its lease store fail"),
        (Fault::DamagedRecord, "its record cannot be read or written"),
    ] {
        TestCluster::run(1, async |cluster| {
            let store = FaultyStore::default();
            store.fault.set(Some(fault));
            cluster.start(1, fenced_billing(store.clone())).await;
            let admin = Admin::new(&cluster.node(0)).unwrap();
            for _ in 0..10 {
                assert_eq!(reasons_after(7, &admin).await, [reason]);
            }

            store.fault.set(None);
            assert_eq!(reasons_after(20, &admin).await, NONE);
        });
    }
}

#[test]
fn deploy_is_no_obstacle() {
    async fn check(cluster: TestCluster, release: impl AsyncFn(Cluster) + Clone + 'static) {
        let deploy = async {
            cluster.start(3, release.clone()).await;
            cluster.deploy(&Deploy::default(), release).await;
            cluster.run_for(secs(30)).await;
        };
        let watch = async {
            loop {
                let jobs =
                    cluster.replicas().into_iter().flat_map(|replica| replica.node().metrics().schedules);
                assert_eq!(Vec::from_iter(jobs.filter_map(|(_, job)| job.obstacle)), NONE);
                cluster.run_for(ms(250)).await;
            }
        };
        tokio::select! {
            biased;
            () = deploy => {}
            () = watch => {}
        }
    }
    TestCluster::run(1, async |cluster| check(cluster, billing).await);
    TestCluster::run(1, async |cluster| check(cluster, fenced_billing(FaultyStore::default())).await);
}
