//! The ways in which an address ends, and the polls that detect its end.

use actix::Actor;
use actix_memberlist::testing::TestCluster;
use actix_memberlist::{Cluster, Remote, channel};
use futures_util::future::join_all;
use memberlist_tests::campaign::spawn;
use memberlist_tests::recorder::record_slowly;
use memberlist_tests::{ms, secs, seed, wakeups_during};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::addresses::{GONE, NO_HANDLER, expose_worker};
use super::work::{Item, TIMEOUT, Worker, with_workers};

/// Watches an address, and checks that it has not ended yet.
async fn watch(remote: &Remote<Item>) -> JoinHandle<()> {
    let ended = spawn(remote.ended());
    sleep(secs(5)).await;
    assert!(!ended.is_finished());
    ended
}

async fn assert_ends_with_the_next_poll(ended: JoinHandle<()>) {
    timeout(ms(300), ended).await.expect("the address should end").unwrap();
}

fn polls(node: &Cluster) -> u64 {
    node.metrics().lanes["urgent"].delivered
}

#[test]
fn address_ends_with_its_guard_and_its_actor_gets_the_accepted_messages() {
    with_workers(async |world, _| {
        for watcher in &world.nodes {
            let (items, recorder) = record_slowly::<Item>(ms(10));
            let exposed = world.nodes[0].expose(recorder.recipient()).unwrap();
            let remote = watcher.resolve(&exposed.address());
            let ended = watch(&remote).await;
            join_all((0..300).map(|number| remote.send(&Item(number)).unwrap())).await;

            drop(exposed);
            assert_ends_with_the_next_poll(ended).await;
            assert_eq!(remote.ask(&Item(0), TIMEOUT).await, Err(NO_HANDLER));
            sleep(secs(5)).await;
            assert_eq!(items.borrow().len(), 300);
        }
    });
}

#[test]
fn address_ends_with_its_actor_and_not_with_another_watcher() {
    with_workers(async |world, _| {
        let (recipient, receiver) = channel();
        let exposed = world.nodes[0].expose(recipient).unwrap();
        let remote = world.nodes[1].resolve(&exposed.address());
        let ended = watch(&remote).await;
        watch(&remote).await.abort();
        sleep(secs(1)).await;
        assert!(!ended.is_finished());

        drop(receiver);
        assert_ends_with_the_next_poll(ended).await;
    });
}

#[test]
fn rejoin_ends_an_address_and_the_guard_has_a_new_one() {
    for watcher in [0, 1] {
        with_workers(async |world, _| {
            let watcher = &world.nodes[watcher];
            let exposed = expose_worker(&world.nodes[0]);
            let old = exposed.address();
            let ended = watch(&watcher.resolve(&old)).await;

            world.nodes[0].leave(secs(5)).await.unwrap();
            world.nodes[0].join(&[&seed(1)]).await.unwrap();
            assert_ends_with_the_next_poll(ended).await;
            assert_eq!(watcher.resolve(&old).ask(&Item(0), TIMEOUT).await, Err(GONE));
            assert_eq!(watcher.resolve(&exposed.address()).ask(&Item(0), TIMEOUT).await, Ok(()));
        });
    }
}

#[test]
fn watch_ends_when_its_own_node_leaves_or_stops() {
    with_workers(async |world, _| {
        let exposed = expose_worker(&world.nodes[0]);
        let ended = watch(&world.nodes[1].resolve(&exposed.address())).await;
        world.nodes[1].leave(secs(5)).await.unwrap();
        assert_ends_with_the_next_poll(ended).await;

        let ended = watch(&world.nodes[2].resolve(&exposed.address())).await;
        world.nodes[2].shutdown().await;
        assert_ends_with_the_next_poll(ended).await;
        assert!(world.nodes[2].expose::<Item>(Worker.start().recipient()).is_err());
    });
}

#[test]
fn only_a_partition_that_makes_the_node_dead_ends_the_watch() {
    TestCluster::run(1, async |cluster| {
        cluster.start(3, async |_| ()).await;
        let exposed = expose_worker(&cluster.node(0));
        let remote = cluster.node(1).resolve(&exposed.address());
        let ended = watch(&remote).await;

        // As long as the third node reaches both, no node is declared dead, although the polls time out.
        for (cut_off, has_ended) in [(&[1][..], false), (&[1, 2], true)] {
            cluster.partition(&[0], cut_off);
            sleep(secs(70)).await;
            assert_eq!(ended.is_finished(), has_ended);
            cluster.heal();
            sleep(secs(60)).await;
            assert_eq!(remote.ask(&Item(0), TIMEOUT).await, Ok(()));
        }
    });
}

#[test]
fn one_poll_covers_4096_addresses_and_further_addresses_take_turns() {
    for (count, expected_polls) in [(4096, 1), (4097, 2)] {
        with_workers(async |world, _| {
            let worker = Worker.start().recipient::<Item>();
            let mut exposed: Vec<_> =
                (0..count).map(|_| world.nodes[0].expose(worker.clone()).unwrap()).collect();
            exposed.sort_by_cached_key(|exposed| exposed.address());
            let watches = exposed.iter().map(|exposed| world.nodes[1].resolve(&exposed.address()).ended());
            let mut watches: Vec<_> = watches.map(spawn).collect();

            drop(exposed.pop());
            timeout(TIMEOUT, watches.pop().unwrap()).await.unwrap().unwrap();
            assert_eq!(polls(&world.nodes[1]), expected_polls);
            assert!(!watches.iter().any(JoinHandle::is_finished));
        });
    }
}

#[test]
fn idle_and_unwatched_addresses_cause_no_traffic_and_no_wakeups() {
    with_workers(async |world, _| {
        let messages = || -> u64 {
            world.nodes.iter().flat_map(|node| node.metrics().lanes).map(|(_, lane)| lane.delivered).sum()
        };
        sleep(secs(60)).await;
        let idle_wakeups = wakeups_during(secs(60)).await;
        let before = messages();

        let exposed: Vec<_> = (0..100).map(|_| expose_worker(&world.nodes[0])).collect();
        let remote = world.nodes[1].resolve(&exposed[0].address());
        let _recipient = remote.recipient().unwrap();
        assert!(wakeups_during(secs(60)).await < idle_wakeups + 60);
        assert_eq!(messages(), before);

        watch(&remote).await.abort();
        let after_watch = messages();
        sleep(secs(60)).await;
        assert!(after_watch > before);
        assert_eq!(messages(), after_watch);
    });
}
