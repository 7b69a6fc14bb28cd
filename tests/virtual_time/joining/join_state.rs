//! The join state that a node reports, including failure reasons, and waiting with `ready`.

use std::time::Duration;

use actix_memberlist::discover::{JoinError, JoinState};
use actix_memberlist::network::memory::Link;
use actix_memberlist::{Config, NodeEvent, View};
use memberlist_tests::recorder::record;
use memberlist_tests::{World, addr, ms, paused, secs, seed};
use tokio::time::{Instant, sleep};

const TIMEOUT: Duration = secs(10);

/// Returns the join state of a node without seeds.
fn first() -> JoinState {
    JoinState::Alone { failed: Vec::new(), was_joined: false }
}

/// Returns a condition that holds once node `i` has joined.
fn joined(i: usize) -> impl Fn(&World) -> bool {
    move |world| world.nodes[i].join_state() == JoinState::Joined
}

#[test]
fn join_state_reports_success_or_the_failure_reason() {
    paused(async {
        let mut world = World::new(3, Config::lan());
        let (events, event) = record::<NodeEvent>();
        let node = world.builder(0).subscribe_node(event.recipient());
        world.add(node.seeds([seed(1), "10.9.9.9".into()])).await;
        assert_eq!(world.nodes[0].join_state(), JoinState::Joining);
        let tried = |world: &World| world.nodes[0].join_state() != JoinState::Joining;
        world.wait_until(TIMEOUT, tried).await.expect("the first join attempt finishes");
        let state = world.nodes[0].join_state();
        let JoinState::Alone { failed, was_joined: false } = &state else { panic!("{state}") };
        assert!(failed.iter().map(|(seed, _)| seed).eq(&[seed(1), "10.9.9.9".into()]), "{failed:?}");
        assert!(matches!(failed[0].1, JoinError::Unreachable(..)), "{failed:?}");
        let text = state.to_string();
        assert!(text.starts_with(&format!("alone: {} ", seed(1))), "{text}");
        sleep(secs(60)).await;
        assert!(matches!(&events.borrow()[..], [NodeEvent::Alone { failed }] if failed.len() == 2));

        world.add(world.builder(1)).await;
        assert_eq!(world.nodes[1].join_state(), first(), "the node has no seeds");
        world.wait_until(secs(20), joined(0)).await.expect("the join succeeds");
        assert!(matches!(events.borrow()[1], NodeEvent::Joined { members: 2 }));
        world.nodes[1].shutdown().await;
        let dead = |world: &World| world.nodes[0].view().alive_count() == 1;
        world.wait_until(secs(60), dead).await.expect("the peer is declared dead");
        let state = world.nodes[0].join_state();
        assert!(state.is_ready(), "the last remaining node stays ready: {state}");
        world.nodes[0].leave(TIMEOUT).await.expect("the node is running");
        assert_eq!(world.nodes[0].join_state(), JoinState::Left);
    });
}

#[test]
fn new_nodes_that_know_only_each_other_are_neither_ready_nor_oldest() {
    paused(async {
        let mut world = World::new(14, Config::lan());
        world.start(1).await;
        sleep(secs(2)).await;
        // Links to the seed are slow, but the link between the two joining nodes is fast.
        for i in 1..3 {
            let slow = Link { latency: ms(900)..ms(901), ..Link::default() };
            world.network.set_link(addr(i), addr(0), slow.clone());
            world.network.set_link(addr(0), addr(i), slow);
        }
        for i in 1..3 {
            world.add(world.builder(i).seeds(seed(0))).await;
        }
        world.nodes[1].join(&[&seed(2)]).await.expect("the two new nodes join each other");
        let start = Instant::now();
        while world.nodes[2].view().alive_count() < 3 {
            assert!(!world.nodes[2].join_state().is_ready());
            assert!(start.elapsed() < TIMEOUT);
            sleep(ms(10)).await;
        }
        world.wait_until(TIMEOUT, joined(2)).await.expect("the join succeeds");
        assert_eq!(world.nodes[2].view().oldest().map(|member| member.name()), Some("n000"));
    });
}

#[test]
fn leave_stops_seed_discovery() {
    paused(async {
        let mut world = World::new(16, Config::lan());
        world.add(world.builder(0).seeds(seed(9))).await;
        sleep(secs(5)).await;
        let looks = |world: &World| world.nodes[0].metrics().discoveries;
        let before = looks(&world);
        world.nodes[0].leave(TIMEOUT).await.expect("the node is running");
        sleep(secs(60)).await;
        assert!(before > 1 && looks(&world) == before, "{before}, then {}", looks(&world));
    });
}

#[test]
fn invalid_seed_fails_the_start() {
    paused(async {
        let world = World::new(4, Config::lan());
        for bad in ["127.0.0.1:99999", "10.0.0.1:7946, no_port:", "http://a"] {
            let error = world.builder(0).seeds(bad).start().await.expect_err(bad).to_string();
            assert!(error.contains("seeds is \"") && error.contains("10.0.0.1:7946"), "{error}");
        }
        let error = world.builder(0).bind_addr("127.0.0.1:").start().await.expect_err("the port is missing");
        assert!(error.to_string().contains("bind is \"127.0.0.1:\"; allowed: an address"), "{error}");
        for node in [world.builder(0).bind_addr(("10.0.0.1", 7946)), world.builder(0).bind_addr("10.0.0.1")] {
            let node = node.seeds("").start().await.expect("the node starts without seeds");
            assert_eq!((node.view().local().addr, node.join_state()), (addr(0), first()));
            node.shutdown().await;
        }
    });
}

#[test]
fn ready_waits_for_any_condition() {
    paused(async {
        let mut world = World::cluster(5, Config::lan(), 2).await;
        world.add(world.builder(2).tag("role", "db").seeds(seed(0))).await;
        let has_database = |view: &View| view.alive().any(|member| member.tags().contains_key("role"));
        assert!(world.nodes[1].ready(has_database, TIMEOUT).await.unwrap().is_met());
        assert!(!world.nodes[1].ready(|view: &View| view.alive_count() > 9, secs(1)).await.unwrap().is_met());
    });
}
