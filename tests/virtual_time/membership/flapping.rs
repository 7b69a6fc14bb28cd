//! Members that fail repeatedly: probation, crash loops, and what is not flapping.

use actix_memberlist::{Config, MemberState};
use memberlist_tests::log::Log;
use memberlist_tests::members::with_cluster;
use memberlist_tests::{World, addr, secs, seed};
use tokio::time::sleep;

/// Returns the members that the metrics of node `i` report in `state`.
fn named(world: &World, i: usize, state: &str) -> Vec<String> {
    let states = world.nodes[i].metrics().member_states;
    let names = states.get(state).into_iter().flatten();
    names.filter(|(_, is_so)| **is_so == 1).map(|(name, _)| name.to_string()).collect()
}

fn nobody_is_flapping(world: &World) -> bool {
    world.nodes.iter().all(|node| node.view().flapping().count() == 0 && node.on_probation_at().is_none())
}

/// Waits until the peers of node 0 list it as dead, without probation.
async fn until_dead(world: &World) {
    let is_dead = |w: &World| (1..w.nodes.len()).all(|i| named(w, i, "dead") == ["n000"]);
    world.wait_until(secs(60), is_dead).await.expect("the member is reported as dead");
}

/// Pauses node 0 until it is declared dead, and then lets it run for four seconds.
async fn pause_until_dead(world: &World) {
    world.network.pause(addr(0));
    until_dead(world).await;
    world.network.resume(addr(0));
    sleep(secs(4)).await;
}

async fn put_on_probation(world: &World) {
    pause_until_dead(world).await;
    assert!(nobody_is_flapping(world), "one death is not flapping");
    pause_until_dead(world).await;
    assert!(world.nodes[1..].iter().all(|node| node.view().is_on_probation("n000")));
}

async fn start_again(world: &mut World) {
    world.nodes[0] = world.builder(0).seeds([seed(1)]).start().await.expect("the node starts");
    sleep(secs(4)).await;
    assert!(world.all_hold(1..world.nodes.len(), 0, MemberState::Alive));
}

#[test]
fn member_that_dies_on_probation_is_dead_and_stays_dead() {
    for is_crash in [true, false] {
        with_cluster(41, Config::lan(), 5, async |world| {
            put_on_probation(&world).await;
            if is_crash {
                world.kill(0).await;
            } else {
                world.network.unplug(addr(0));
            }
            until_dead(&world).await;
            let changes = |w: &World| (1..5).any(|i| named(w, i, "dead") != ["n000"]);
            assert_eq!(world.wait_until(secs(45), changes).await, None);
            assert!((1..5).all(|i| named(&world, i, "flapping").is_empty()));
            if !is_crash {
                world.network.plug_in(addr(0));
                let is_back = |w: &World| w.nodes[1].view().is_on_probation("n000");
                world.wait_until(secs(60), is_back).await.expect("the next return starts another probation");
            }
        });
    }
}

#[test]
fn member_on_probation_is_told_once_and_is_not_listed_as_refused() {
    Log::of(async |log| {
        let world = World::cluster(42, Config::lan(), 5).await;
        put_on_probation(&world).await;
        assert!(world.nodes[0].on_probation_at().is_some());
        let refusals = || world.nodes[1].metrics().dropped["refused_other"];
        let before = refusals();
        let _ = world.peer(0, 1).ask(&Hello, secs(10)).await.expect_err("the peer refuses the link");
        assert!(refusals() > before);
        assert_eq!((world.nodes[1].refused_peers(), named(&world, 1, "refused")), (vec![], vec![]));
        assert!(world.nodes[0].on_probation_at().is_some());

        world.wait_until(secs(60), nobody_is_flapping).await.expect("the probation ends");
        assert!(world.all_hold(1..5, 0, MemberState::Alive));
        assert_eq!(log.with("this node is flapping").len(), 1);
    });
}

#[derive(actix::Message, actix_memberlist::PeerMessage, serde::Serialize, serde::Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "flapping.hello/1")]
struct Hello;

#[test]
fn flapping_member_of_a_small_cluster_is_reported_and_stays_alive() {
    for n in 2..=4 {
        with_cluster(43, Config::lan(), n, async |world| {
            pause_until_dead(&world).await;
            assert!(nobody_is_flapping(&world), "one death is not flapping");
            pause_until_dead(&world).await;
            assert!(world.all_hold(1..n, 0, MemberState::Alive));
            assert!((1..n).all(|i| named(&world, i, "flapping") == ["n000"]), "{n} members");
            sleep(secs(56)).await;
            assert!(nobody_is_flapping(&world) && named(&world, 1, "flapping").is_empty());
        });
    }
}

#[test]
fn crash_loop_is_reported_between_the_crashes() {
    // A quick restart replaces the old instance before it is declared dead.
    for is_quick in [false, true] {
        with_cluster(44, Config::lan(), 4, async |mut world| {
            for crash in 1..=4 {
                world.kill(0).await;
                if !is_quick {
                    until_dead(&world).await;
                    assert!(named(&world, 1, "flapping").is_empty());
                }
                start_again(&mut world).await;
                let expected = if crash < 3 { vec![] } else { vec!["n000"] };
                assert!((1..4).all(|i| named(&world, i, "flapping") == expected), "crash {crash}");
            }
            sleep(secs(56)).await;
            assert!(nobody_is_flapping(&world));
        });
    }
}

#[test]
fn deploys_are_not_flapping() {
    with_cluster(45, Config::lan(), 4, async |mut world| {
        for _ in 0..5 {
            world.nodes[0].leave(secs(5)).await.expect("the node is running");
            world.kill(0).await;
            start_again(&mut world).await;
            assert!(nobody_is_flapping(&world));
        }
    });
}

#[test]
fn sides_of_a_healed_partition_are_not_flapping() {
    with_cluster(46, Config::lan(), 4, async |world| {
        let all: Vec<_> = (0..4).map(addr).collect();
        for _ in 0..3 {
            world.network.partition(&all[..2], &all[2..]);
            let is_split = |w: &World| w.nodes.iter().all(|node| node.view().alive_count() == 2);
            world.wait_until(secs(120), is_split).await.expect("both sides detect the partition");
            world.network.heal();
            world.all_see(4, secs(120)).await;
            assert!(nobody_is_flapping(&world));
        }
    });
}
