//! Metrics that carry member names, for use in alerts.

use actix_memberlist::{Config, Key, MemberState};
use memberlist_tests::members::with_cluster;
use memberlist_tests::{World, addr, paused, secs, seed};

/// Returns the members whose `state` metric on node `i` equals `value`.
fn named(world: &World, i: usize, state: &str, value: u64) -> Vec<String> {
    let states = world.nodes[i].metrics().member_states;
    let names = states.get(state).into_iter().flatten();
    names.filter(|(_, is_so)| **is_so == value).map(|(name, _)| name.to_string()).collect()
}

#[test]
fn dead_and_cut_off_members_are_named_until_they_are_back() {
    with_cluster(31, Config::lan(), 6, async |world| {
        let all: Vec<_> = (0..6).map(addr).collect();
        assert_eq!(
            (named(&world, 0, "joined", 1), named(&world, 0, "cut_off", 0)),
            (vec!["n000".into()], vec!["n000".into()])
        );

        world.network.partition(&all[..5], &all[5..]);
        let is_known =
            |w: &World| w.all_hold(0..5, 5, MemberState::Dead) && named(w, 5, "cut_off", 1) == ["n005"];
        world.wait_until(secs(120), is_known).await.expect("both sides detect the partition");
        for i in 0..5 {
            assert_eq!(named(&world, i, "dead", 1), ["n005"]);
        }
        assert!(named(&world, 5, "joined", 1).is_empty());
        world.network.heal();
        let is_calm = |w: &World| (0..6).all(|i| (0..6).all(|of| w.state(i, of) == Some(MemberState::Alive)));
        world.wait_until(secs(120), is_calm).await.expect("the partition heals");
        assert_eq!((named(&world, 0, "dead", 1), named(&world, 0, "dead", 0)), (vec![], vec!["n005".into()]));
        assert_eq!(
            (named(&world, 5, "joined", 1), named(&world, 5, "cut_off", 1)),
            (vec!["n005".into()], vec![])
        );

        world.network.partition(&all[..3], &all[3..]);
        let is_known = |w: &World| (0..3).all(|i| (3..6).all(|of| w.state(i, of) == Some(MemberState::Dead)));
        world.wait_until(secs(120), is_known).await.expect("the other side is declared dead");
        assert_eq!(named(&world, 0, "dead_together", 1), ["n003", "n004", "n005"]);
        assert_eq!(
            (named(&world, 0, "dead", 1), named(&world, 0, "joined", 1)),
            (vec![], vec!["n000".into()])
        );
    });
}

#[test]
fn refused_former_members_are_named_and_unknown_senders_share_a_label() {
    paused(async {
        let mut world = World::new(32, Config::lan());
        let key = |n: u8| Key::from_bytes(&[n; 32]).expect("a key");
        for i in 0..3 {
            world.nodes.push(world.builder(i).key(key(1)).start().await.expect("the node starts"));
            if i > 0 {
                world.nodes[i].join(&[&seed(0)]).await.expect("the join succeeds");
            }
        }
        let former = world.nodes.pop().expect("the cluster is not empty");
        former.leave(secs(5)).await.expect("the node is running");
        assert!(former.metrics().member_states["joined"].values().all(|is_so| *is_so == 0));
        former.shutdown().await;
        for i in [2, 3] {
            let other = world.builder(i).key(key(2)).start().await.expect("the node starts");
            other.join(&[&seed(0)]).await.expect_err("the keys differ");
            world.nodes.push(other);
        }
        let are_named = |w: &World| named(w, 0, "refused", 1) == ["a stranger", "n002"];
        world.wait_until(secs(5), are_named).await.expect("both are named");
        assert_eq!(named(&world, 3, "refused", 1), ["n003"], "the refused node names itself");
        tokio::time::sleep(secs(61)).await;
        assert_eq!((named(&world, 0, "refused", 1), named(&world, 0, "refused", 0).len()), (vec![], 2));
    });
}

#[test]
fn last_replica_is_not_cut_off_after_its_seeds_have_left_or_after_its_restart() {
    paused(async {
        let mut world = World::new(33, Config::lan());
        let seeds: Vec<_> = (0..3).map(seed).collect();
        for i in 0..3 {
            world.add(world.builder(i).seeds(seeds.clone())).await;
        }
        tokio::time::sleep(secs(10)).await;
        for node in world.nodes.drain(1..) {
            node.leave(secs(5)).await.expect("the node is running");
            node.shutdown().await;
        }
        tokio::time::sleep(secs(120)).await;
        assert_eq!(
            (named(&world, 0, "joined", 1), named(&world, 0, "cut_off", 1)),
            (vec!["n000".into()], vec![])
        );

        world.nodes.remove(0).shutdown().await;
        world.add(world.builder(0).seeds(seeds)).await;
        tokio::time::sleep(secs(5)).await;
        for state in ["joined", "cut_off"] {
            assert_eq!(named(&world, 0, state, 0), ["n000"], "the node is starting");
        }
        tokio::time::sleep(secs(120)).await;
        assert_eq!(
            (named(&world, 0, "joined", 1), named(&world, 0, "cut_off", 1)),
            (vec!["n000".into()], vec![])
        );
    });
}

#[test]
fn joining_node_counts_an_alive_message_for_each_member() {
    paused(async {
        let mut world = World::cluster(1, Config::lan(), 10).await;
        world.start(1).await;
        let joiner = &world.nodes[10];
        let before = joiner.metrics().alive_messages;

        joiner.join(&[&seed(0)]).await.unwrap();

        assert_eq!(joiner.metrics().alive_messages - before, 10);
    });
}
