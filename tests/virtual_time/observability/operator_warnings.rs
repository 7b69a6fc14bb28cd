//! Operator warnings must identify the node, its address, and the mismatch.

use std::io;
use std::net::SocketAddr;

use actix_memberlist::discover::{Discover, Seeds};
use actix_memberlist::network::Network;
use actix_memberlist::store::MemoryStore;
use actix_memberlist::testing::Strikes;
use actix_memberlist::{Config, Key, MemberState};
use bytes::Bytes;
use futures_util::future::join_all;
use memberlist_protocol::keyring::EncryptionMode;
use memberlist_protocol::membership::Evidence;
use memberlist_protocol::wire::message::{Dead, Message, Nack};
use memberlist_protocol::wire::packet::packing::Packer;
use memberlist_protocol::wire::packet::{Labels, PacketCodec};
use memberlist_tests::forged::packet;
use memberlist_tests::log::{Line, Log};
use memberlist_tests::loopback::started;
use memberlist_tests::{World, addr, ms, secs};
use tokio::time::sleep;
use tracing::Level;

fn key(n: u8) -> Key {
    Key::from_bytes(&[n; 32]).expect("a key")
}

/// Returns the warnings and errors of node `i` that contain `words`.
fn warnings(log: &Log, i: usize, words: &str) -> Vec<Line> {
    let node = format!("node=n{i:03} ");
    log.with(words).into_iter().filter(|l| l.level <= Level::WARN && l.fields.contains(&node)).collect()
}

/// Asserts that each of ten nodes, starting at `first`, has exactly one line with its address in `field`.
fn one_for_each(lines: &[Line], first: usize, field: &str, port: &str) {
    for i in first..first + 10 {
        let who = format!("{field}{}{port}", addr(i).ip());
        let about = lines.iter().filter(|l| l.fields.contains(&who)).count();
        assert_eq!(about, 1, "{who}: {lines:#?}");
    }
}

#[test]
fn nodes_with_another_key_or_label_are_each_named_on_both_sides() {
    Log::of(|log| async move {
        let mut world = World::new(50, Config::lan());
        world.nodes.push(started(world.builder(0).key(key(1)).label("shop")).await);
        let seed = ["10.0.0.1:7946"];
        let (ours, theirs) = (key(1).id(), key(2).id());
        for i in 1..21 {
            let other = world.builder(i).label(if i < 11 { "shop" } else { "bank" });
            world.nodes.push(started(other.key(key(if i < 11 { 2 } else { 1 }))).await);
        }
        join_all(world.nodes[1..].iter().map(|node| node.join(&seed))).await;
        join_all(world.nodes[1..].iter().map(|node| node.ping("n000", addr(0)))).await;
        let with = format!(
            "the sender encrypts with key {theirs}, which this node does not have (installed keys: \
            {ours})"
        );
        one_for_each(&warnings(&log, 0, "stream dropped: encrypted with an unknown key"), 1, "from=", ":");
        one_for_each(
            &warnings(&log, 0, "packet dropped: encrypted with an unknown key"),
            1,
            "from=",
            ":7946",
        );
        assert_eq!(warnings(&log, 0, &with).len(), 20, "{:#?}", log.lines());
        let labels = r#"the sender uses the label "bank", but this node accepts the label "shop""#;
        one_for_each(&warnings(&log, 0, "stream dropped: cluster label mismatch"), 11, "from=", ":");
        one_for_each(&warnings(&log, 0, "packet dropped: cluster label mismatch"), 11, "from=", ":7946");
        assert_eq!(warnings(&log, 0, labels).len(), 20, "{:#?}", log.lines());
        for i in 1..21 {
            let own =
                if i < 11 { format!("uses key {theirs};") } else { r#"uses the label "bank"; "#.into() };
            let told = warnings(&log, i, &own);
            assert!(told.len() == 1 && told[0].fields.contains("addr=10.0.0.1:7946"), "{told:#?}");
        }
        assert!(log.with("0101010101").is_empty() && log.with("0202020202").is_empty());
    });
}

#[test]
fn nodes_of_another_version_are_each_named_with_their_versions() {
    Log::of(|log| async move {
        let mut world = World::new(51, Config::lan());
        world.start(1).await;
        let mut config = Config::lan();
        (config.delegate_version.min, config.delegate_version.max, config.delegate_version.current) =
            (2, 4, 3);
        for i in 1..11 {
            world.nodes.push(started(world.builder(i).config(config.clone())).await);
        }
        join_all(world.nodes[1..].iter().map(|node| node.join(&["10.0.0.1:7946"]))).await;
        let refused = warnings(&log, 0, "refused a peer");
        one_for_each(&refused, 1, "addr=", ":7946");
        for (i, line) in refused.iter().enumerate() {
            assert!(line.fields.contains("peer=n0"), "{i}: {line:?}");
            let versions = "the peer uses protocol 1 (supports 1 to 6), delegate 3 (supports 2 to 4); this node \
                uses protocol 1 (supports 1 to 6), delegate 0";
            assert!(line.fields.contains(versions), "{line:?}");
        }
    });
}

#[test]
fn flood_from_many_addresses_is_rate_limited_and_steady_sender_is_logged() {
    Log::of(|log| async move {
        let mut world = World::new(52, Config::lan());
        world.start(1).await;
        let steady = world.network.bind(addr(1)).await.expect("a free address");
        log.clear();
        let dropped = |log: &Log| warnings(log, 0, "unknown protocol");
        for minute in 0..3_u16 {
            steady.try_send(b"GET /", addr(0)).expect("the queue has capacity");
            for i in 0..1000_u16 {
                let from = SocketAddr::from(([10, 9, (i / 250) as u8, (i % 250) as u8], 1000 + minute));
                let stranger = world.network.bind(from).await.expect("a free address");
                stranger.try_send(b"GET /", addr(0)).expect("the queue has capacity");
                sleep(ms(1)).await;
            }
            steady.try_send(b"GET /", addr(0)).expect("the queue has capacity");
            sleep(secs(60)).await;
            let lines = dropped(&log);
            log.clear();
            assert!((1..=17).contains(&lines.len()), "{} lines in minute {minute}", lines.len());
            let told = lines.iter().find(|l| l.text.starts_with("suppressed")).expect("a summary");
            assert!(told.text.contains("(10.0.0.2:7946") && told.text.ends_with(" and others)"), "{told:?}");
            assert!(told.text.len() < 1500, "{told:?}");
        }
    });
}

#[test]
fn seed_sources_are_named_as_they_were_configured() {
    struct Broken;
    impl Discover for Broken {
        fn seeds(&mut self) -> Seeds<'_> {
            Box::pin(std::future::ready(Err(io::Error::other("no answer"))))
        }
    }
    Log::of(|log| async move {
        let world = World::new(53, Config::lan());
        let builder = world.builder(0).seeds(["10.0.0.77:7946", "10.0.0.78:7946"]).seeds(Broken);
        let node = started(builder).await;
        for source in ["source=the list 10.0.0.77:7946 and 10.0.0.78:7946 ", "source=the source Broken "] {
            let told = async {
                while warnings(&log, 0, source).is_empty() {
                    sleep(secs(1)).await
                }
            };
            let told = tokio::time::timeout(secs(75), told).await;
            assert!(told.is_ok(), "{source}: {:#?}", log.lines());
        }
        assert!(log.with("alloc::").is_empty() && log.with("&str").is_empty(), "{:#?}", log.lines());
        node.shutdown().await;
    });
}

#[test]
fn stopping_node_logs_whether_it_has_left() {
    Log::of(|log| async move {
        let world = World::cluster(54, Config::lan(), 3).await;
        world.nodes[1].shutdown().await;
        let _ = world.nodes[2].leave(secs(5)).await;
        world.nodes[2].shutdown().await;
        let said = |i: usize, words: &str| {
            let node = format!("node=n{i:03} ");
            log.with(words).into_iter().filter(|l| l.level == Level::INFO && l.fields.contains(&node)).count()
        };
        assert_eq!(said(1, "has stopped without leaving"), 1, "{:#?}", log.lines());
        assert_eq!((said(2, "has stopped"), said(2, "without leaving")), (1, 0), "{:#?}", log.lines());
    });
}

#[test]
fn node_whose_system_ends_logs_an_error() {
    let (log, node) = Log::of(|log| async move {
        let world = World::new(55, Config::lan());
        (log, started(world.builder(0)).await)
    });
    let ended: Vec<_> = log.with("the node's actix system has stopped before the node left");
    assert!(ended.len() == 1 && ended[0].level == Level::ERROR, "{:#?}", log.lines());
    drop(node);
}

#[test]
fn node_that_gives_up_logs_an_error() {
    Log::of(|log| async move {
        let world = World::new(56, Config::lan());
        let strikes = Strikes::default();
        let mut config = Config::lan();
        config.restarts.immediate = 1;
        config.restarts.delayed_before_all = 1;
        let node = started(world.builder(0).config(config).strikes(strikes.clone())).await;
        while node.is_running() {
            strikes.arm(("NodeState", "update"));
            let _ = node.set_meta(Bytes::new()).await;
            sleep(ms(1)).await;
        }
        let gave_up = log.with("too many panics; the node is stopping");
        assert!(gave_up.len() == 1 && gave_up[0].level == Level::ERROR, "{:#?}", log.lines());
        assert_eq!(log.with("the node has stopped").len(), 1);
    });
}

#[test]
fn node_that_was_declared_dead_logs_by_whom_and_why() {
    Log::of(|log| async move {
        let world = World::cluster(57, Config::lan(), 2).await;
        let local = world.nodes[0].view().local().clone();
        let dead = Dead {
            id: local.id.clone(),
            incarnation: local.incarnation,
            from: "n001".into(),
            by: "n001".into(),
            confirmed_by: Vec::new(),
            evidence: Evidence::Refused,
        };
        let packet = packet("", &Message::Dead(dead));
        world.network.forge(&packet, addr(9), addr(0)).expect("the queue has capacity");
        sleep(secs(5)).await;
        let told = warnings(&log, 0, "peers declared this node dead");
        assert_eq!(told.len(), 1, "{:#?}", log.lines());
        assert!(told[0].fields.contains("by=n001 evidence=its host refused the connection"), "{told:?}");
    });
}

#[test]
fn restarted_node_warns_only_about_forged_packets() {
    for remembers in [true, false] {
        restarted(remembers);
    }
}

/// Restarts a node, with the rejoin file of its previous instance if `remembers` is set.
fn restarted(remembers: bool) {
    Log::of(|log| async move {
        let mut world = World::new(58, Config::lan());
        let store = MemoryStore::new();
        for i in 0..5 {
            let builder = world.builder(i).key(key(1));
            let builder = if i == 1 { builder.memory_store(&store) } else { builder };
            world.nodes.push(started(builder).await);
        }
        let seed = ["10.0.0.1:7946"];
        join_all(world.nodes[1..].iter().map(|node| node.join(&seed))).await;
        world.all_see(5, secs(30)).await;
        sleep(secs(30)).await;

        let previous_run = world.id(1).run();
        world.kill(1).await;
        log.clear();
        let builder = world.builder(1).rng_seed(99).key(key(1));
        let builder = if remembers { builder.memory_store(&store) } else { builder };
        world.nodes[1] = started(builder).await;

        // Peers ping the old instance as soon as its connections close. Only a node with a rejoin file can
        // recognize these packets.
        sleep(secs(3)).await;
        let _ = world.nodes[1].join(&seed).await;
        sleep(secs(15)).await;
        assert_eq!(world.state(0, 1), Some(MemberState::Alive));
        assert!(world.nodes[1].metrics().dropped["seal"] > 0);
        assert_eq!(log.with("decryption failed shortly after startup").is_empty(), remembers);

        assert_only_a_forged_packet_causes_a_warning(&world, &log, previous_run).await;
    });
}

/// Sends node 1 a delayed packet for its previous instance, and then a packet that was modified after encryption.
async fn assert_only_a_forged_packet_causes_a_warning(world: &World, log: &Log, previous_run: u64) {
    let mut buffer = [0; 100];
    let mut packer = Packer::body(&mut buffer);
    assert!(packer.push(&Message::Nack(Nack { seq: 1 })));
    let body = packer.finish().expect("a message");

    let keys = [key(1)];
    let mut codec = PacketCodec::new(&Config::lan(), Labels::new(""), Some(&keys), EncryptionMode::Required)
        .expect("a valid codec configuration");
    let mut late = Vec::new();
    codec.wrap(7, Some(previous_run), &body, &mut late).expect("a key");
    let mut forged = Vec::new();
    codec.wrap(7, Some(world.id(1).run()), &body, &mut forged).expect("a key");
    *forged.last_mut().expect("a byte") ^= 1;

    let sender = world.network.bind(addr(9)).await.expect("a free address");
    let late_packets = || log.with("addressed to a previous instance of this node").len();
    let late_packets_before = late_packets();
    sender.try_send(&late, addr(1)).expect("the queue has capacity");
    sleep(secs(1)).await;
    assert_eq!(late_packets(), late_packets_before + 1, "{:#?}", log.lines());
    assert_eq!(warnings(log, 1, "packet dropped").len(), 0, "{:#?}", log.lines());

    sender.try_send(&forged, addr(1)).expect("the queue has capacity");
    sleep(secs(1)).await;
    assert_eq!(warnings(log, 1, "decryption failed").len(), 1, "{:#?}", log.lines());
}
