//! Leaving, force-leaving a dead member, and rejoining as a new instance.

use std::collections::BTreeMap;

use actix_memberlist::MemberState::{Alive, Dead, Left};
use actix_memberlist::discover::JoinError;
use actix_memberlist::member_info::{AccusationOutcome, Evidence, UpdateError};
use actix_memberlist::node_actor::{ForceLeave, SetTags};
use actix_memberlist::{Broadcast, Cluster, Config, MemberEvent, MemberState, NodeId, Phase, Replay, Sender};
use memberlist_tests::recorder::user_bytes;
use memberlist_tests::{IMMEDIATE, World, addr, drain, events, paused, secs, seed};
use tokio::time::{Instant, sleep};

#[test]
fn leave_returns_when_its_message_is_sent() {
    paused(async {
        let world = World::cluster(16, Config::lan(), 12).await;
        for _ in 0..2 {
            let start = Instant::now();
            let report = world.nodes[11].leave(secs(10)).await.expect("the node is running");
            assert!(report.announced);
            // Waiting for all retransmissions would take several gossip rounds of 200 ms.
            assert!(start.elapsed() < IMMEDIATE, "{:?}", start.elapsed());
        }
        let told = world.wait_until(IMMEDIATE, |w| w.all_hold(0..11, 11, MemberState::Left)).await;
        assert!(told.is_some(), "{}", world.disagreements(12));
    });
}

#[test]
fn leave_without_peers_returns_immediately() {
    paused(async {
        let world = World::cluster(16, Config::lan(), 2).await;
        world.kill(1).await;
        assert!(world.wait_until(secs(60), |w| w.state(0, 1) == Some(MemberState::Dead)).await.is_some());
        let alone = world.builder(5).start().await.expect("a node starts");
        for node in [&alone, &world.nodes[0]] {
            let start = Instant::now();
            assert!(node.leave(secs(10)).await.expect("the node is running").announced);
            assert!(start.elapsed() < IMMEDIATE);
            assert_eq!(node.view().local().state, MemberState::Left);
        }
    });
}

#[test]
fn leave_message_that_the_network_refuses_is_not_reported_as_sent() {
    paused(async {
        let world = World::cluster(16, Config::lan(), 3).await;
        world.network.pause(addr(0));
        let before = world.network.stats().datagrams;
        for _ in 0..2 {
            let report = world.nodes[0].leave(secs(1)).await.expect("the node is running");
            assert_eq!(world.network.stats().datagrams, before, "no datagram was sent");
            assert!(!report.announced, "{report:?}");
        }
    });
}

fn id(node: &Cluster) -> NodeId {
    node.view().local().id.clone()
}

/// Returns whether all observers see the current instance of `node` as alive.
fn all_know(world: &World, observers: impl IntoIterator<Item = usize>, node: usize) -> bool {
    let id = world.id(node);
    observers.into_iter().all(|observer| {
        let view = world.nodes[observer].view();
        view.get(id.name()).is_some_and(|member| member.id == id && member.state == Alive)
    })
}

#[test]
fn force_leave_of_a_live_or_unknown_member_is_refused() {
    paused(async {
        let world = World::cluster(5, Config::lan(), 2).await;
        let operator = &world.nodes[0];
        assert_eq!(operator.force_leave("n001").await, Err(UpdateError::StillAlive));
        assert_eq!(operator.force_leave("n000").await, Err(UpdateError::StillAlive), "oneself");
        assert_eq!(operator.force_leave("nobody").await, Err(UpdateError::Unknown));
    });
}

#[test]
fn force_leave_of_a_dead_member_reaches_all_and_lets_it_come_back() {
    paused(async {
        let world = World::cluster(5, Config::lan(), 6).await;
        world.all_serve().await;
        let operator = &world.nodes[0];
        let name = "n005";
        world.kill(5).await;
        let dead = |w: &World| w.all_hold(0..5, 5, Dead);
        assert!(world.wait_until(secs(60), dead).await.is_some(), "{}", world.disagreements(5));
        let mut watches: Vec<_> = (0..5).map(|i| events(&world.nodes[i], Replay::None)).collect();

        let word = ForceLeave { name: name.into() };
        assert_eq!(operator.addr().send(word).await.expect("the node is running"), Ok(()));
        assert_eq!(world.state(0, 5), Some(Left), "the view is updated before the call returns");
        let left = |w: &World| w.all_hold(0..5, 5, Left);
        assert!(world.wait_until(secs(5), left).await.is_some(), "{}", world.disagreements(5));
        assert_eq!(operator.force_leave(name).await, Ok(()), "force_leave is idempotent");
        // Push/pull must not revert the state to dead.
        sleep(secs(120)).await;
        assert!(left(&world), "{}", world.disagreements(5));
        for (i, watch) in watches.iter_mut().enumerate() {
            let told = drain(watch).await;
            let [MemberEvent::Left { member, why, .. }] = &told[..] else { panic!("n{i:03}: {told:?}") };
            assert_eq!((member.name(), &*why.by, why.evidence), (name, "n000", Evidence::ForceLeave));
            let why = world.nodes[i].why(name).expect("the member has a suspicion history");
            let [.., (first, first_end), (last, last_end)] = &why.accusations[..] else { panic!("{why:?}") };
            assert!(matches!(first_end, AccusationOutcome::Dead(_)), "{why:?}");
            assert!(!matches!(first.evidence, Evidence::ForceLeave), "{why:?}");
            assert_eq!((&*last.by, last.evidence), ("n000", Evidence::ForceLeave));
            assert!(matches!(last_end, AccusationOutcome::Left(_)), "{why:?}");
        }

        let again = world.builder(5).bind_addr(addr(9)).rng_seed(5).start().await.expect("the node starts");
        again.join(&[&seed(2)]).await.expect("the node can rejoin");
        let back = |w: &World| w.all_hold(0..5, 5, Alive);
        assert!(world.wait_until(secs(5), back).await.is_some(), "{}", world.disagreements(5));
    });
}

#[test]
fn force_leave_on_one_side_of_a_partition_ends_when_the_sides_meet() {
    paused(async {
        let world = World::cluster(6, Config::lan(), 6).await;
        let runs: Vec<_> = world.nodes.iter().map(id).collect();
        let side = |from: usize| -> Vec<_> { (from..from + 3).map(addr).collect() };
        world.network.partition(&side(0), &side(3));
        let apart = |w: &World| (3..6).all(|i| w.all_hold(0..3, i, Dead) && w.all_hold(3..6, i - 3, Dead));
        assert!(world.wait_until(secs(120), apart).await.is_some(), "{}", world.disagreements(6));
        assert_eq!(world.nodes[0].force_leave("n005").await, Ok(()));
        let left = |w: &World| w.all_hold(0..3, 5, Left);
        assert!(world.wait_until(secs(5), left).await.is_some(), "{}", world.disagreements(6));
        assert!(world.all_hold(3..6, 5, Alive), "the other side has not received the update");

        world.network.heal();
        world.nodes[0].join(&[&seed(3)]).await.expect("the seed is reachable");
        let one = |w: &World| (0..6).all(|i| w.all_hold(0..6, i, Alive));
        assert!(world.wait_until(secs(60), one).await.is_some(), "{}", world.disagreements(6));
        sleep(secs(60)).await;
        assert!(one(&world), "{}", world.disagreements(6));
        assert_eq!(world.nodes.iter().map(id).collect::<Vec<_>>(), runs, "no node needed a new instance");
    });
}

#[test]
fn node_that_left_answers_with_errors_and_rejoins_as_a_new_instance() {
    paused(async {
        let world = World::cluster(7, Config::lan(), 5).await;
        let node = &world.nodes[4];
        let tags = BTreeMap::from([("rack".to_owned(), "7".to_owned())]);
        node.set_meta("meta".into()).await.expect("the node is running");
        let set = SetTags { tags: tags.clone() };
        node.addr().send(set).await.expect("the node is running").expect("within the size limit");
        sleep(secs(5)).await;
        let mut watch = events(&world.nodes[0], Replay::None);
        let mut own = events(node, Replay::None);
        let old = node.view().local().clone();

        for _ in 0..2 {
            assert!(node.leave(secs(5)).await.expect("the node is running").announced);
        }
        assert!(world.wait_until(secs(5), |w| w.all_hold(0..5, 4, Left)).await.is_some());
        sleep(secs(60)).await;
        assert_eq!(node.view().local().state, Left);
        assert_eq!(node.set_meta("late".into()).await, Err(UpdateError::Left));
        assert_eq!(node.set_tags(BTreeMap::new()).await, Err(UpdateError::Left));
        assert_eq!(node.force_leave("n001").await, Err(UpdateError::Left));
        assert!(node.ping("n001", addr(1)).await.is_ok(), "ping works after a leave");
        // A join without a valid seed does not create a new instance.
        assert_eq!(node.join(&[]).await.err(), Some(JoinError::NoSeeds));
        assert!(matches!(node.join(&["a:b"]).await, Err(JoinError::BadSeed { .. })));
        assert_eq!(id(node), old.id);

        node.join(&[&seed(1)]).await.expect("the join succeeds");
        let new = node.view().local().clone();
        assert_ne!(new.id, old.id);
        assert_eq!((new.state, &*new.tags, &new.meta[..], new.addr), (Alive, &tags, &b"meta"[..], old.addr));
        assert!(new.incarnation > old.incarnation);
        let back = |w: &World| all_know(w, 0..5, 4);
        assert!(world.wait_until(secs(5), back).await.is_some(), "{}", world.disagreements(5));
        node.set_meta("again".into()).await.expect("the node has rejoined");
        // Stale gossip about the old instance has no effect.
        for _ in 0..60 {
            sleep(secs(1)).await;
            assert!(back(&world), "{}", world.disagreements(5));
        }
        for (mut told, updates) in [(drain(&mut watch).await, 1), (drain(&mut own).await, 1)] {
            // The leave message can overtake the gossip about the phase.
            told.retain(|event| {
                event.kind() != "updated" || event.member().unwrap().phase() != Phase::Leaving
            });
            let [MemberEvent::Left { member: left, why, .. }, MemberEvent::Joined { member, .. }, rest @ ..] =
                &told[..]
            else {
                panic!("{told:?}")
            };
            assert_eq!((&left.id, &*why.by, why.evidence), (&old.id, "n004", Evidence::Announced));
            assert_eq!((&member.id, &*member.tags), (&new.id, &tags));
            assert_eq!(rest.len(), updates, "{told:?}");
        }
        let why = world.nodes[0].why("n004").expect("the leave is recorded");
        let Some((said, AccusationOutcome::Left(_))) = why.accusations.last() else { panic!("{why:?}") };
        assert_eq!(said.evidence, Evidence::Announced);
        assert_eq!(node.metrics().refutations, 0);
    });
}

#[test]
fn later_call_wins_when_leave_and_join_run_concurrently() {
    paused(async {
        let world = World::cluster(8, Config::lan(), 4).await;
        let node = &world.nodes[3];
        let to = [&*seed(0)];
        let old = id(node);
        let (left, joined) = tokio::join!(node.leave(secs(5)), node.join(&to));
        assert!(left.is_ok_and(|report| report.announced) && joined.is_ok());
        assert_ne!(id(node), old);
        let back = |w: &World| all_know(w, 0..4, 3);
        assert!(world.wait_until(secs(5), back).await.is_some(), "{}", world.disagreements(4));
        sleep(secs(60)).await;
        assert!(back(&world), "{}", world.disagreements(4));

        let again = id(node);
        let (joined, left) = tokio::join!(node.join(&to), node.leave(secs(5)));
        assert!(left.is_ok_and(|report| report.announced) && joined.is_ok());
        assert_eq!(id(node), again);
        let gone = |w: &World| w.all_hold(0..4, 3, Left);
        assert!(world.wait_until(secs(5), gone).await.is_some(), "{}", world.disagreements(4));
        sleep(secs(60)).await;
        assert!(gone(&world), "{}", world.disagreements(4));
    });
}

#[test]
fn node_that_left_comes_back_to_known_members_though_no_seed_answers() {
    paused(async {
        let world = World::cluster(9, Config::lan(), 4).await;
        let node = &world.nodes[3];
        node.leave(secs(5)).await.expect("the node is running");
        sleep(secs(5)).await;
        assert!(node.join(&[&seed(99)]).await.is_err());
        assert_eq!(node.view().local().state, Alive);
        let back = |w: &World| all_know(w, 0..4, 3);
        assert!(world.wait_until(secs(10), back).await.is_some(), "{}", world.disagreements(4));
    });
}

#[test]
fn broadcasts_name_the_instance_that_sent_them_after_a_rejoin() {
    paused(async {
        let world = World::cluster(10, Config::lan(), 6).await;
        let node = &world.nodes[5];
        let mut heard: Vec<_> = world.nodes.iter().map(user_bytes).collect();
        let old = id(node);
        for i in 0..20 {
            drop(node.broadcast_bytes(Broadcast::new(format!("old {i}"))).expect("the queue has capacity"));
        }
        node.leave(secs(5)).await.expect("the node is running");
        node.join(&[&seed(0)]).await.expect("the join succeeds");
        let new = id(node);
        drop(node.broadcast_bytes(Broadcast::new("new")).expect("the queue has capacity"));
        sleep(secs(30)).await;
        for (i, heard) in heard.iter_mut().enumerate() {
            let mut by_run = BTreeMap::new();
            while let Ok(bytes) = heard.try_recv() {
                // The old instance's last broadcasts arrive after the new instance has replaced it.
                let (Sender::Member(from) | Sender::Stranger(from)) = bytes.from else { panic!() };
                *by_run.entry(from).or_insert(0) += 1;
            }
            let expected =
                if i == 5 { BTreeMap::new() } else { [(old.clone(), 20), (new.clone(), 1)].into() };
            assert_eq!(by_run, expected, "n{i:03}");
        }
    });
}
