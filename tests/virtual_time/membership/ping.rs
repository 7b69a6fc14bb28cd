//! Manual pings, round-trip times and ping payloads.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use actix_memberlist::MemberState::Alive;
use actix_memberlist::member_info::UpdateError;
use actix_memberlist::node_actor::{Ping, SetPingPayload};
use actix_memberlist::{AskError, Cluster, Config, MemberState, NodeId, SendError, StartError};
use futures_util::future::join_all;
use memberlist_tests::recorder::forward;
use memberlist_tests::{World, addr, ms, paused, secs, seed, silent};
use tokio::time::{Instant, sleep, timeout};

/// Returns the ID, state and incarnation of each known member, by name.
fn table(node: &Cluster) -> BTreeMap<String, (NodeId, MemberState, u32)> {
    node.view().all().map(|m| (m.name().to_owned(), (m.id.clone(), m.state, m.incarnation))).collect()
}

/// Runs `pings` with node 0, and asserts that no node's state changes. Node 1 is a member of its cluster, and
/// node 2 is not.
fn assert_changes_no_state(pings: impl AsyncFnOnce(&Cluster)) {
    paused(async {
        let mut world = World::new(1, silent());
        world.start(3).await;
        world.all_serve().await;
        world.nodes[1].join(&[&seed(0)]).await.expect("the join succeeds");
        sleep(secs(1)).await;
        let before: Vec<_> = world.nodes.iter().map(table).collect();

        let node = &world.nodes[0];
        pings(node).await;

        assert_eq!(world.nodes.iter().map(table).collect::<Vec<_>>(), before);
        assert_eq!((node.health(), node.why("n001").is_none()), (0, true));
    });
}

#[test]
fn a_ping_measures_members_and_unknown_nodes_and_changes_no_state() {
    assert_changes_no_state(async |node| {
        for i in [0, 1, 2] {
            let start = Instant::now();
            let rtt = node.ping(&format!("n{i:03}"), addr(i)).await.expect("the peer answers");
            assert!(rtt <= start.elapsed() && rtt < ms(50), "{rtt:?}");
            assert!(i == 0 || rtt > Duration::ZERO);
        }

        let request = Ping { name: "n002".into(), addr: addr(2) };
        assert!(node.addr().send(request).await.expect("the node is running").is_ok());
        let mapped: SocketAddr = "[::ffff:10.0.0.2]:7946".parse().expect("an address");
        assert!(node.ping("n001", mapped).await.is_ok());
    });
}

#[test]
fn ping_with_the_wrong_name_or_address_times_out() {
    let probe_timeout = silent().probe_timeout;
    assert_changes_no_state(async |node| {
        for (name, at) in [("n001", 2), ("n009", 1), ("n001", 99)] {
            let start = Instant::now();
            let result = timeout(secs(60), node.ping(name, addr(at))).await.expect("no ping hangs");
            assert_eq!(result.expect_err("the ping times out"), AskError::Timeout, "{name} at {at}");
            let waited = start.elapsed();
            assert!(probe_timeout <= waited && waited < probe_timeout + ms(10), "{waited:?}");
        }
    });
}

#[test]
fn ping_with_an_invalid_name_or_address_is_refused() {
    assert_changes_no_state(async |node| {
        for (name, at) in [("", "10.0.0.2:1"), (&*"x".repeat(256), "10.0.0.2:1"), ("x", "10.0.0.2:0")] {
            let result = node.ping(name, at.parse().expect("an address")).await;
            assert!(matches!(result, Err(AskError::Target(_))), "{result:?}");
        }
    });
}

#[test]
fn waiting_pings_are_bounded_and_all_answered_though_the_node_stops() {
    paused(async {
        let mut world = World::new(2, Config::lan());
        world.start(1).await;
        let node = &world.nodes[0];
        let ask = |n: usize| futures_util::future::join_all((0..n).map(|_| node.ping("nobody", addr(9))));
        let answers = timeout(secs(5), ask(1500)).await.expect("no ping hangs");
        let full = answers.iter().filter(|a| **a == Err(AskError::Send(SendError::Full))).count();
        let late = answers.iter().filter(|a| **a == Err(AskError::Timeout)).count();
        assert_eq!((late, full), (1024, 476));
        let stop = async {
            sleep(ms(100)).await;
            node.shutdown().await;
        };
        let (answers, ()) =
            timeout(ms(300), async { tokio::join!(ask(10), stop) }).await.expect("no ping hangs");
        assert!(answers.iter().all(|a| matches!(a, Err(AskError::NotSent(_)))), "{answers:?}");
        assert_eq!(node.ping("nobody", addr(9)).await, Err(AskError::Send(SendError::Stopped)));
        assert_eq!(node.set_ping_payload("x".into()), Err(UpdateError::Stopped));
        assert_eq!(node.force_leave("n000").await, Err(UpdateError::Stopped));
        let (_pinged, recorder) = forward();
        assert!(node.subscribe_pings(recorder.recipient()).is_err());
    });
}

#[test]
fn ping_payload_reaches_subscribers_with_each_answer() {
    paused(async {
        let mut world = World::new(3, Config::lan());
        world.start(2).await;
        world.add(world.builder(2).ping_payload("from the start")).await;
        world.meet().await;
        let too_long = vec![0; 513];
        let refused = Err(UpdateError::TooLarge { len: 513, max: 512 });
        assert_eq!(world.nodes[1].set_ping_payload(too_long.clone().into()), refused);
        let start = world.builder(5).ping_payload(too_long).start().await;
        assert!(matches!(start, Err(StartError::Config(error)) if error.field == "ping_payload"));
        let load = vec![7; 512];
        let set = SetPingPayload { payload: load.clone().into() };
        assert_eq!(world.nodes[1].addr().send(set).await.expect("the node is running"), Ok(()));

        let (mut heard, recorder) = forward();
        let listening = world.nodes[0].subscribe_pings(recorder.recipient()).expect("the node is running");
        let mut payloads = BTreeMap::new();
        while payloads.len() < 2 {
            let pinged =
                timeout(secs(10), heard.recv()).await.expect("no timeout").expect("the channel is open");
            assert!(Duration::ZERO < pinged.rtt && pinged.rtt < ms(50), "{pinged:?}");
            payloads.insert(pinged.member.name().to_owned(), pinged.payload);
        }
        assert_eq!(payloads["n001"], load);
        assert_eq!(payloads["n002"], "from the start");

        // Only probe acks are reported, and only while the subscription exists.
        assert!(world.nodes[0].ping("n001", addr(1)).await.is_ok());
        drop(listening);
        let ended = async { while heard.recv().await.is_some() {} };
        timeout(secs(5), ended).await.expect("the subscription ends");
        assert_eq!(world.nodes[0].metrics().dropped["ping_unheard"], 0);
    });
}

#[test]
fn indirect_and_tcp_acks_are_not_reported_as_round_trip_times() {
    paused(async {
        let world = World::cluster(4, Config::lan(), 4).await;
        // Direct datagrams between nodes 0 and 1 take longer than the probe timeout.
        let slow =
            actix_memberlist::network::memory::Link { latency: ms(400)..ms(401), ..Default::default() };
        for (a, b) in [(0, 1), (1, 0)] {
            world.network.set_link(addr(a), addr(b), slow.clone());
        }
        sleep(secs(2)).await;
        let (mut heard, recorder) = forward();
        let _listening = world.nodes[0].subscribe_pings(recorder.recipient()).expect("the node is running");
        sleep(secs(60)).await;
        let mut names: Vec<String> = Vec::new();
        while let Ok(pinged) = heard.try_recv() {
            names.push(pinged.member.name().to_owned());
        }
        assert!(names.len() > 20, "{names:?}");
        assert!(!names.contains(&"n001".into()), "{names:?}");
        assert_eq!(world.state(0, 1), Some(Alive), "indirect probes keep the member alive");
    });
}

#[test]
fn pings_above_the_limit_are_refused_until_the_earlier_pings_end() {
    assert_changes_no_state(async |node| {
        // No node has this address, so each ping stays in flight until its timeout.
        let pings = (0..1030).map(|n| async move {
            sleep(ms(n / 10)).await;
            node.ping("n099", addr(99)).await
        });
        let results = join_all(pings).await;

        let count = |error: AskError| results.iter().filter(|result| result.as_ref() == Err(&error)).count();
        assert_eq!([AskError::Timeout, AskError::Send(SendError::Full)].map(count), [1024, 6]);
        assert!(node.ping("n001", addr(1)).await.is_ok());
    });
}
