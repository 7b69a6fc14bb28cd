//! Startup and shutdown. A failed start leaves no socket bound, and nothing runs after a shutdown.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::task::Poll;

use actix::Arbiter;
use actix_memberlist::discover::JoinError;
use actix_memberlist::member_info::UpdateError;
use actix_memberlist::network::Network;
use actix_memberlist::network::memory::Stats;
use actix_memberlist::node_actor::{Join, Leave, Members, SetMeta};
use actix_memberlist::{
    AskError, Broadcast, Cause, Cluster, ClusterBuilder, Config, Key, MemberEvent, MemberState, NodeEvent,
    NotSent, Replay, SendError, StartError, Stopped, Until,
};
use futures_util::{FutureExt, StreamExt};
use memberlist_tests::recorder::record;
use memberlist_tests::{IMMEDIATE, World, addr, events, ms, paused, secs, seed, silent};
use tokio::time::{sleep, timeout};

use super::events_and_views::all_seen;

#[test]
fn failed_start_names_the_setting_and_leaves_nothing_bound() {
    paused(async {
        let world = World::new(29, Config::lan());
        let slow = Config { probe_timeout: secs(2), ..Config::lan() };
        let node = || world.builder(0);
        let any: SocketAddr = "0.0.0.0:7946".parse().expect("an address");
        let nobody: SocketAddr = "255.255.255.255:7946".parse().expect("an address");
        let group: SocketAddr = "224.0.0.1:7946".parse().expect("an address");
        let half = Config { gossip_verify_incoming: false, ..Config::lan() };
        let key = || Key::from_bytes(&[7; 32]).expect("a valid key length");
        let named = |name: &str| {
            Cluster::builder(name)
                .network(world.network.clone())
                .arbiter(actix::Arbiter::current())
                .bind_addr(addr(0))
        };
        let cases: Vec<(ClusterBuilder, &str, &str, &str)> = vec![
            (node().config(slow), "probe_timeout", "2s", "at most probe_interval, 1s"),
            (node().meta(vec![0; 513].into()), "meta", "513 bytes long", "512 bytes"),
            (node().meta(vec![0; 500].into()).tag("key", "values"), "meta", "513", "512 bytes"),
            (named("").plaintext(), "name", "0 bytes", "1 to 255 bytes"),
            (named(&"x".repeat(300)).plaintext(), "name", "300 bytes", "1 to 255 bytes"),
            (named("a\nb").plaintext(), "name", "3 bytes", "control"),
            (node().label("x".repeat(256)), "label", "256", "255"),
            (node().bind_addr(any), "advertise", "0.0.0.0:7946", ".advertise_addr(..)"),
            (node().advertise_addr(any), "advertise", "0.0.0.0:7946", "a unicast address"),
            (node().advertise_addr(group), "advertise", "224.0.0.1:7946", "a unicast address"),
            (node().advertise_addr(nobody), "advertise", "255.255.255.255:7946", "a unicast address"),
            (named("n"), "key", "10.0.0.1:7946", ".plaintext()"),
            (named("n").bind_addr(any).advertise_addr(addr(0)), "key", "10.0.0.1:7946", ".key(..)"),
            (named("n").key(key()).config(half), "gossip_verify_incoming", "10.0.0.1:7946", ".plaintext()"),
        ];
        for (builder, field, value, limit) in cases {
            match builder.start().await {
                Err(StartError::Config(error)) => {
                    assert_eq!(error.field, field);
                    assert!(error.value.contains(value), "{error}");
                    assert!(error.limit.contains(limit), "{error}");
                }
                other => panic!("{field}: {other:?}"),
            }
            for at in [addr(0), any] {
                drop(world.network.bind(at).await.expect("nothing is left bound"));
            }
        }
    });
}

#[test]
fn cancelled_start_leaves_nothing_bound() {
    paused(async {
        let world = World::new(29, Config::lan());
        assert!(world.builder(0).start().now_or_never().is_none());
        sleep(ms(10)).await;
        world.builder(0).start().await.expect("the address is free");
    });
}

#[test]
fn address_is_in_use_until_its_node_shuts_down() {
    paused(async {
        let world = World::new(29, Config::lan());
        let node = world.builder(0).start().await.expect("the address is free");
        let error = world.builder(0).start().await.expect_err("the address is in use");
        assert!(matches!(&error, StartError::Bind(at, _) if *at == addr(0)), "{error}");

        node.shutdown().await;
        drop(world.network.bind(addr(0)).await.expect("the address is free again"));
    });
}

#[test]
fn calls_after_a_shutdown_are_errors_and_the_view_is_the_last() {
    paused(async {
        let mut world = World::cluster(5, Config::lan(), 3).await;
        let node = world.nodes.remove(0);
        let last = node.view();
        let addr = node.addr();
        let waiting = node.broadcast_bytes(Broadcast::new("never sent")).expect("the node is running");
        let joining = node.join(&["10.0.9.9:7946"]);
        // Shut down twice concurrently, then once more.
        tokio::join!(node.shutdown(), node.shutdown());
        node.shutdown().await;

        let calls = async {
            assert_eq!(waiting.await, Err(NotSent::Unknown(Cause::Stopped)));
            assert_eq!(joining.await.err(), Some(JoinError::Stopped));
            assert_eq!(node.join(&[&seed(1)]).await.err(), Some(JoinError::Stopped));
            assert_eq!(node.set_meta("new".into()).await, Err(UpdateError::Stopped));
            assert_eq!(node.set_tags(BTreeMap::new()).await, Err(UpdateError::Stopped));
            assert_eq!(node.set_ping_payload("x".into()), Err(UpdateError::Stopped));
            assert_eq!(node.force_leave("n001").await, Err(UpdateError::Stopped));
            let asked = node.ping("n001", self::addr(1)).await;
            assert_eq!(asked, Err(AskError::Send(SendError::Stopped)));
            assert_eq!(node.leave(secs(1)).await, Err(Stopped));
            assert_eq!(node.ready(Until::Members(1), secs(1)).await, Err(Stopped));
            assert!(node.subscribe(record().1.recipient(), Replay::Snapshot).is_err());
            assert!(node.subscribe_node(record().1.recipient()).is_err());
            assert!(node.serve_bytes(record().1.recipient()).is_err());
            assert!(events(&node, Replay::Snapshot).next().await.is_none());
            let refused = node.broadcast_bytes(Broadcast::new("x")).expect_err("the node has stopped");
            assert_eq!(refused, SendError::Stopped);
            assert!(addr.send(Members).await.is_err());
            assert!(addr.send(Leave { within: secs(1) }).await.is_err());
            assert!(addr.send(Join { seeds: vec![seed(1)] }).await.is_err());
            assert!(addr.send(SetMeta { meta: "new".into() }).await.is_err());
        };
        timeout(secs(1), calls).await.expect("no call hangs");
        assert_eq!(node.view().rev(), last.rev());
        assert_eq!(all_seen(node.view().all()), all_seen(last.all()));
        assert_eq!((node.health(), node.why("n001").is_none()), (0, true));
        assert!(node.metrics().packets_sent > 0);
    });
}

#[test]
fn calls_that_wait_at_the_shutdown_are_answered() {
    paused(async {
        let world = World::cluster(6, Config::lan(), 2).await;
        world.network.cut(addr(0), addr(9));
        let node = &world.nodes[0];
        let to = seed(9);
        let to = [to.as_str()];
        let calls = async {
            tokio::join!(
                node.join(&to),
                node.ready(Until::Members(9), secs(600)),
                node.ready(Until::Settled { quiet: secs(600) }, secs(900)),
                async {
                    sleep(secs(1)).await;
                    node.shutdown().await;
                }
            )
        };
        let (joined, members, settled, ()) = timeout(secs(2), calls).await.expect("no call hangs");
        assert_eq!(joined.err(), Some(JoinError::Stopped));
        assert_eq!((members, settled), (Err(Stopped), Err(Stopped)));
    });
}

#[test]
fn dropping_the_last_handle_stops_the_node_and_peers_declare_it_dead() {
    paused(async {
        let mut world = World::cluster(7, Config::lan(), 4).await;
        world.all_serve().await;
        let mut own = events(&world.nodes[3], Replay::None);
        let (first, second) = (world.nodes[3].clone(), world.nodes.remove(3));
        drop(first);
        sleep(secs(30)).await;
        assert!(world.all_hold(0..3, 3, MemberState::Alive), "one handle keeps the node running");
        assert!(world.network.bind(addr(3)).await.is_err());
        drop(second);
        assert_eq!(timeout(ms(10), own.next()).await.ok().map(|event| event.is_none()), Some(true));
        drop(world.network.bind(addr(3)).await.expect("the address is free"));
        let dead = |w: &World| w.all_hold(0..3, 3, MemberState::Dead);
        assert!(world.wait_until(secs(60), dead).await.is_some(), "{}", world.disagreements(3));
    });
}

/// Shuts down all nodes, and asserts that they stop sending.
async fn assert_quiet_after_shutdown(world: &World) {
    for node in &world.nodes {
        node.shutdown().await;
    }
    // Wait for in-flight packets to arrive.
    sleep(secs(1)).await;
    let said = || {
        let Stats { datagrams, bytes, dials, chunks, .. } = world.network.stats();
        (datagrams, bytes, dials, chunks)
    };
    let before = said();
    // Make unreachable peers reachable again, to expose pending retries.
    world.network.heal();
    sleep(secs(120)).await;
    assert_eq!(said(), before);
}

#[test]
fn node_with_push_pull_alone_runs_and_stops() {
    paused(async {
        let config = Config { push_pull_interval: secs(2), ..silent() };
        let world = World::cluster(20, config, 4).await;
        world.nodes[3].set_meta("new".into()).await.expect("the node is running");
        let knows = |w: &World, i: usize| w.nodes[i].view().get("n003").is_some_and(|m| m.meta == "new");
        assert!(world.wait_until(secs(60), |w| (0..3).all(|i| knows(w, i))).await.is_some());
        let dials = world.network.stats().dials;
        sleep(secs(60)).await;
        assert!(world.network.stats().dials > dials + 4 * 20, "periodic push/pull has stopped");
        assert_quiet_after_shutdown(&world).await;
    });
}

/// Returns a configuration that ignores refused connections, so that a stopped node stays suspect for a
/// while.
fn ignore_refusals() -> Config {
    Config { count_refusals: false, ..Config::lan() }
}

#[test]
fn shutdown_leaves_nothing_of_a_node_running() {
    paused(async {
        let world = World::cluster(28, ignore_refusals(), 5).await;
        // Probes, gossip, a suspicion, a push/pull and a join are all in flight.
        world.kill(3).await;
        assert!(world.wait_until(secs(30), |w| w.state(0, 3) == Some(MemberState::Suspect)).await.is_some());
        world.network.cut(addr(0), addr(1));
        let _ = timeout(ms(100), world.nodes[0].join(&[&seed(1)])).await;
        // This endpoint becomes reachable only after the node has stopped.
        let _listening = world.network.bind(addr(50)).await.expect("a free address");
        world.network.cut(addr(0), addr(50));
        let joiner = world.nodes[0].clone();
        Arbiter::current().spawn(async move { drop(joiner.join(&[&seed(50)]).await) });
        sleep(ms(10)).await;
        world.nodes[4].set_meta("news".into()).await.expect("the node is running");
        world.nodes[4].broadcast_bytes(Broadcast::new("more news")).expect("the node is running");
        assert_quiet_after_shutdown(&world).await;
    });
}

#[test]
fn suspicion_that_runs_at_the_shutdown_never_fires() {
    paused(async {
        let world = World::cluster(28, ignore_refusals(), 4).await;
        world.all_serve().await;
        let (member_events, listener) = record::<MemberEvent>();
        world.nodes[0].subscribe(listener.recipient(), Replay::None).expect("the node is running").detach();
        let (node_events, listener) = record::<NodeEvent>();
        world.nodes[0].subscribe_node(listener.recipient()).expect("the node is running").detach();
        let mut stream = events(&world.nodes[0], Replay::None);
        world.kill(2).await;
        let suspected = |_: &World| matches!(member_events.borrow()[..], [MemberEvent::Suspected { .. }]);
        assert!(world.wait_until(secs(30), suspected).await.is_some());
        world.kill(0).await;
        let last = world.nodes[0].view();
        // A running peer still declares node 2 dead.
        assert!(world.wait_until(secs(120), |w| w.state(1, 2) == Some(MemberState::Dead)).await.is_some());
        sleep(secs(120)).await;

        let mut told = Vec::new();
        while let Some(event) = timeout(IMMEDIATE, stream.next()).await.expect("the stream ends") {
            told.push(event);
        }
        assert!(matches!(&told[..], [MemberEvent::Suspected { .. }]), "{told:?}");
        assert!(suspected(&world), "{:?}", member_events.borrow());
        assert!(matches!(node_events.borrow()[..], [NodeEvent::Stopped]), "{:?}", node_events.borrow());
        assert_eq!(world.nodes[0].view().rev(), last.rev());
        assert_eq!(world.state(0, 2), Some(MemberState::Suspect));
    });
}

#[test]
fn a_start_that_is_dropped_leaves_nothing_bound() {
    paused(async {
        let world = World::new(8, Config::lan());
        let mut start = Box::pin(world.builder(0).start());
        let pending = std::future::poll_fn(|cx| Poll::Ready(start.as_mut().poll(cx).is_pending()));
        assert!(pending.await);
        sleep(secs(1)).await;
        drop(start);
        sleep(secs(1)).await;
        assert!(world.builder(0).start().await.is_ok(), "the address is free");
    });
}
