//! Work that normally gets a thread of its own stays on the test's thread if the clock is paused.

use std::thread::{self, ThreadId};

use actix::prelude::*;
use actix_memberlist::testing::TestCluster;
use actix_memberlist::{Cluster, Config, PeerMessage};
use actix_memberlist_services::{Schedule, Services};
use memberlist_tests::loopback::{WAIT_LIMIT, real, started};
use memberlist_tests::wall_clock::WallClock;
use memberlist_tests::{World, cluster_test, ms, paused};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

struct Worker;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Start;

impl Actor for Worker {
    type Context = Context<Self>;
}

impl Handler<Start> for Worker {
    type Result = ();

    fn handle(&mut self, _: Start, _: &mut Context<Self>) {}
}

/// Returns the threads of an actor from `keyed_on_threads`, and of a job from `start_on_thread`.
async fn threads(node: &Cluster) -> [ThreadId; 2] {
    let services = Services::start(node).await.unwrap();
    let (sender, mut threads) = mpsc::unbounded_channel();
    let report = move || _ = sender.send(thread::current().id());

    let for_actors = report.clone();
    let build = move |services: &Services| {
        let report = for_actors.clone();
        let start = async move |_| {
            report();
            Ok(Worker)
        };
        services.keyed("worker", start).handles::<Start>()
    };
    let keyed = services.keyed_on_threads(1, build).unwrap();
    keyed.at("key").ask(&Start, WAIT_LIMIT).await.unwrap();
    let actor = threads.recv().await.unwrap();

    let schedule = services.schedule("job", Schedule::every(ms(1000)));
    let _job = schedule.start_on_thread(async move |_| report()).await.unwrap();
    [actor, threads.recv().await.unwrap()]
}

#[cluster_test]
async fn test_cluster_starts_no_threads(cluster: TestCluster) {
    cluster.start(1, async |_| ()).await;
    assert_eq!(threads(&cluster.node(0)).await, [thread::current().id(); 2]);
}

#[test]
fn nodes_on_an_in_memory_or_custom_network_start_no_threads() {
    paused(async {
        let world = World::new(1, Config::lan());
        for builder in [world.builder(0), world.builder(1).network(WallClock::new(&world.network))] {
            assert_eq!(threads(&started(builder).await).await, [thread::current().id(); 2]);
        }
    });
}

mod real_time {
    use super::*;

    #[test]
    fn node_on_an_in_memory_network_starts_threads_in_real_time() {
        real(async {
            let node = started(World::new(1, Config::lan()).builder(0)).await;
            assert!(!threads(&node).await.contains(&thread::current().id()));
        });
    }
}
