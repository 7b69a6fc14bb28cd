//! Counts how often idle hosts access their slots.

use std::cell::Cell;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::testing::TestCluster;
use actix_memberlist::{Cluster, PeerMessage};
use serde::{Deserialize, Serialize};

use crate::{Keyed, KeyedBuilder, MemoryLeaseStore, Services};

const MINUTE: Duration = Duration::from_secs(60);

thread_local! {
    static ACCESSES: Cell<u64> = const { Cell::new(0) };
}

pub(super) fn count_access() {
    ACCESSES.set(ACCESSES.get() + 1);
}

#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Counter(u32);

impl PeerMessage for Counter {
    const KIND: &'static str = "counter";
}

impl Actor for Counter {
    type Context = Context<Self>;
}

impl Handler<Counter> for Counter {
    type Result = ();

    fn handle(&mut self, Counter(amount): Counter, _: &mut Context<Self>) {
        self.0 += amount;
    }
}

/// Starts a host, uses 20 keys, and then starts the other hosts. Returns the accesses in an idle minute afterwards.
fn idle_accesses(hosts: usize, build: impl Fn(&Services) -> KeyedBuilder<Counter> + Clone + 'static) -> u64 {
    let app = async move |node: Cluster| {
        let services = Services::start(&node).await.unwrap();
        build(&services).handles::<Counter>().idle(MINUTE * 60).start().unwrap()
    };

    TestCluster::run(1, async |cluster| {
        cluster.start(1, app.clone()).await;
        for key in 0..20 {
            cluster.app::<Keyed>(0).at(&key.to_string()).ask(&Counter(1), MINUTE).await.unwrap();
        }
        cluster.start(hosts - 1, app).await;
        cluster.run_for(MINUTE).await;
        assert!(ACCESSES.take() > 0, "the accesses are not counted");

        cluster.run_for(MINUTE).await;
        ACCESSES.take()
    })
}

fn by_view(services: &Services) -> KeyedBuilder<Counter> {
    services.keyed("counter", async |_| Ok(Counter(0)))
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn idle_hosts_with_resumed_actors_access_no_slot() {
    assert_eq!(idle_accesses(3, |services| by_view(services).resume_after_move()), 0);
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn idle_hosts_with_kept_states_access_no_slot() {
    for hosts in [1, 3] {
        assert_eq!(idle_accesses(hosts, |services| by_view(services).keep_state()), 0, "{hosts} hosts");
    }
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn idle_fenced_hosts_access_no_slot() {
    let store = MemoryLeaseStore::default();
    let build = move |services: &Services| {
        services.fenced(store.clone()).keyed("counter", async |_, _| Ok(Counter(0))).keep_state()
    };
    assert_eq!(idle_accesses(3, build), 0);
}
