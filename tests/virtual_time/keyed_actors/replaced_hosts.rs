//! Fenced hosts whose threads are blocked for longer than their lease, so that their watchdogs replace them.

use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::Cluster;
use actix_memberlist::testing::TestCluster;
use actix_memberlist_services::{Keyed, MemoryLeaseStore, Services};
use futures_util::future::join_all;
use memberlist_tests::secs;

const LEASE: Duration = secs(30);

struct Idle;

impl Actor for Idle {
    type Context = Context<Self>;
}

async fn start_hosts(cluster: &TestCluster, count: usize) {
    let store = MemoryLeaseStore::default();
    let app = async move |node: Cluster| {
        let services = Services::start(&node).await.unwrap();
        let fenced = services.fenced(store.clone()).lease(LEASE);
        fenced.keyed("idle", async |_, _| Ok(Idle)).start().unwrap()
    };
    cluster.start(count, app).await;
    cluster.run_for(3 * LEASE).await;
}

#[test]
fn replacements_of_all_listed_hosts_do_not_wait_for_their_heartbeat() {
    for count in [1, 3] {
        TestCluster::run(1, async |cluster| {
            start_hosts(&cluster, count).await;

            join_all((0..count).map(|number| cluster.block(number, LEASE + secs(5)))).await;
            cluster.run_for(secs(5)).await;

            let stats: Vec<_> =
                (0..count).map(|number| cluster.app::<Keyed>(number).stats().unwrap()).collect();
            assert!(stats.iter().all(|host| host.restarts == 1), "{stats:?}");
            assert!(stats.iter().all(|host| host.open_slots > 0), "{stats:?}");
            assert_eq!(stats.iter().map(|host| host.open_slots).sum::<usize>(), 1024);
        });
    }
}
