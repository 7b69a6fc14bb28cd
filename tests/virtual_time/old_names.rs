//! The names of earlier releases must keep compiling, without warnings, and mean the same as the current names.
//! The programs in `tests/programs` also run with the old names.

#![deny(deprecated)]

use std::net::SocketAddr;
use std::time::Duration;

use actix_memberlist::network::faulty::{Faults, NoSuchPeer, Way};
use actix_memberlist::network::memory::MemoryNetwork;
use actix_memberlist::store::MemoryStore;
use actix_memberlist::testing::TestCluster;
use actix_memberlist::{BroadcastSent, MapOptions, Rare, Sparse, Spread};
use actix_memberlist_services::prelude::*;
use actix_memberlist_services::{
    Key, LeaseStoreError, MemoryRegister, Numbered, Register, RegisterError, RegisterFailure, Term,
};
use memberlist_tests::{cluster_test, secs};
use tokio::sync::mpsc::unbounded_channel;

/// An application's own implementation of the released trait.
struct OwnRegister(MemoryRegister);

impl Register for OwnRegister {
    async fn read(&self, name: &str) -> Result<(u64, Vec<u8>), RegisterFailure> {
        self.0.read(name).await
    }

    async fn compare_and_swap(
        &self,
        name: &str,
        number: u64,
        value: Vec<u8>,
    ) -> Result<bool, RegisterFailure> {
        self.0.compare_and_swap(name, number, value).await
    }
}

#[expect(dead_code, reason = "compiling this function is the test")]
fn types_are_the_same(
    old: (Key, Numbered, Term, MemoryRegister, RegisterError, RegisterFailure, Spread, Rare<u8>),
) -> (
    ActorKey,
    Fenced,
    FencingToken,
    MemoryLeaseStore,
    ServicesError,
    LeaseStoreError,
    BroadcastSent,
    Sparse<u8>,
) {
    let _: fn(&MemoryNetwork, SocketAddr, SocketAddr) = MemoryNetwork::mend;
    let _: fn(&MemoryNetwork, SocketAddr) = MemoryNetwork::go_on;
    let _: fn(&Faults, &str) -> Result<(), NoSuchPeer> = Faults::mend::<str>;
    let _: fn(&Way) -> &Way = Way::mend;
    old
}

#[cluster_test]
async fn jobs_run_with_the_released_builder_methods(cluster: TestCluster) {
    cluster.start(1, async |node| Services::start(&node).await.unwrap()).await;
    let (services, schedule) = (cluster.app::<Services>(0), Schedule::every(Duration::from_secs(60)));
    let (plain, mut runs) = unbounded_channel();
    let fenced = plain.clone();

    let options = MapOptions::new().persist_in_memory(MemoryStore::default());
    let builder = services.schedule("plain", schedule.clone()).persist_with(options).await.unwrap();
    let _plain = builder.run(async move |_| plain.send("plain")).unwrap();
    let builder = services.numbered(OwnRegister(MemoryRegister::default())).schedule("fenced", schedule);
    let _fenced = builder.run(async move |_, _: Term| fenced.send("fenced")).unwrap();

    tokio::time::sleep(secs(90)).await;
    let runs: Vec<_> = std::iter::from_fn(|| runs.try_recv().ok()).collect();
    assert!(runs.contains(&"plain") && runs.contains(&"fenced"), "{runs:?}");
}
