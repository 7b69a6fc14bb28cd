//! Encryption, labels and compression in a cluster: which nodes can join, and how both sides report a
//! refusal.

use actix_memberlist::cluster_keys::EncryptionMode;
use actix_memberlist::delegate_hooks::UserBytes;
use actix_memberlist::discover::{JoinError, Refusal};
use actix_memberlist::{Cluster, ClusterBuilder, Config, Key, Keyring};
use bytes::Bytes;
use memberlist_tests::log::Log;
use memberlist_tests::recorder::record;
use memberlist_tests::{World, addr, paused, secs, seed};

use super::sealed_cluster::{agree, key, sealed, unsealed, with_key};

fn refused(joined: Result<actix_memberlist::discover::Joined, JoinError>) -> Refusal {
    match joined {
        Err(JoinError::Refused(refusal)) => refusal,
        other => panic!("{other:?}"),
    }
}

#[test]
fn an_encrypted_cluster_forms_and_none_of_its_traffic_is_readable() {
    paused(async {
        let world = sealed(1, 5).await;
        tokio::time::sleep(secs(60)).await;
        for node in &world.nodes {
            let metrics = node.metrics();
            assert!(metrics.packets_received > 10 && metrics.packets_unsealed == 0);
            for reason in ["seal", "sealed", "unsealed", "replayed", "reflected", "unaddressed"] {
                assert_eq!(metrics.dropped[reason], 0, "{reason}");
            }
        }
    });
}

#[test]
fn a_node_with_another_key_or_label_is_refused_and_both_sides_can_read_why() {
    Log::of(|log| async move {
        let world = sealed(2, 3).await;
        world.all_serve().await;
        let before = world.nodes[0].view().rev();
        let plain = |i: usize| world.builder(i).plaintext();
        let cases: [(ClusterBuilder, Refusal, &str); 4] = [
            (with_key(&world, 3, 2), Refusal::Key, "sealed"),
            (plain(4), Refusal::Key, "unsealed"),
            (with_key(&world, 5, 1).label("other"), Refusal::Label, "label"),
            (plain(6).label("other"), Refusal::Label, "label"),
        ];
        for (builder, why, reason) in cases {
            let stranger = builder.start().await.expect("the node should start");
            let counted = |node: &Cluster| node.metrics().dropped[reason];
            let (here, there) = (counted(&world.nodes[0]), stranger.metrics().dropped["stream_refused"]);
            assert_eq!(refused(stranger.join(&[&seed(0)]).await), why, "the outsider dials the cluster");
            assert_eq!(counted(&world.nodes[0]), here + 1, "{reason}");
            assert_eq!(stranger.metrics().dropped["stream_refused"], there + 1);
            // Test the opposite direction, and datagrams.
            let at = stranger.view().local().addr;
            assert_eq!(
                refused(world.nodes[1].join(&[&at.to_string()]).await),
                why,
                "the cluster dials the outsider"
            );
            assert!(world.nodes[1].ping("stranger", at).await.is_err());
            assert!(stranger.ping("n000", addr(0)).await.is_err());
            assert_eq!(stranger.view().all().count(), 1);
            stranger.shutdown().await;
        }
        assert_eq!(world.nodes[0].view().rev(), before, "the view should be unchanged");
        for hint in ["have the same keys", "gossip_verify_outgoing", "have the same label"] {
            assert!(!log.with(hint).is_empty(), "{hint}: {:?}", log.lines());
        }
        assert!(log.with("0101010101").is_empty() && log.with("0202020202").is_empty());
    });
}

#[test]
fn bytes_for_an_address_arrive_at_each_step_towards_encryption() {
    paused(async {
        let mut world = sealed(11, 2).await;
        // This node has not joined the cluster.
        world.add(with_key(&world, 2, 1)).await;
        let sender = &world.nodes[0];
        for (i, node) in world.nodes.iter().enumerate().skip(1) {
            let (heard, ear) = record::<UserBytes>();
            node.serve_bytes(ear.recipient()).expect("the node should be running").detach();
            let mut sent = Vec::new();
            for sealing in [EncryptionMode::Required, EncryptionMode::Outgoing, EncryptionMode::Off] {
                node.set_sealing(sealing);
                sender.set_sealing(sealing.max(EncryptionMode::Outgoing));
                sent.push(Bytes::from(format!("{i} {sealing:?}")));
                sender
                    .send_to_address(addr(i), sent[sent.len() - 1].clone())
                    .expect("the send should succeed");
                world
                    .wait_until(secs(5), |_| heard.borrow().len() == sent.len())
                    .await
                    .expect("the message should arrive");
            }
            assert!(heard.borrow().iter().map(|message| &message.bytes).eq(&sent), "{sent:?}");
        }
        // A message to an address without a node is lost, and counted.
        sender.send_to_address(addr(9), Bytes::from_static(b"x")).expect("the send should succeed");
        let counted = |w: &World| w.nodes[0].metrics().dropped["nobody_there"] == 1;
        world.wait_until(secs(5), counted).await.expect("the drop should be counted");
    });
}

#[test]
fn streams_are_compressed_if_that_saves_space() {
    paused(async {
        let mut sizes = Vec::new();
        for compress_streams in [false, true] {
            let mut world = World::new(3, Config { compress_streams, ..Config::lan() });
            world.start(2).await;
            for node in &world.nodes {
                node.set_meta(vec![7; 500].into()).await.expect("the value should be within the size limit");
            }
            world.nodes[1].join(&[&seed(0)]).await.expect("the join should succeed");
            assert!(agree(&world, 2).await);
            sizes.push(world.nodes[1].metrics().stream_bytes_sent);
        }
        assert!(sizes[1] + 300 < sizes[0], "{sizes:?}");
    });
}

#[test]
fn compressed_messages_of_every_length_arrive() {
    paused(async {
        for with_seals in [false, true] {
            let mut world = World::new(13, Config { max_ordered_size: 1024, ..Config::lan() });
            for i in 0..2 {
                world.add(if with_seals { with_key(&world, i, 1) } else { world.builder(i) }).await;
            }
            world.join_to(1, 0).await;
            let (_, ear) = record::<UserBytes>();
            world.nodes[0]
                .serve_bytes(ear.recipient())
                .expect("no handler should be registered yet")
                .detach();
            let peer = world.nodes[1].peers().into_iter().next().expect("the peer should have joined");
            for len in [17_000, 40_000, 64 << 10, 70_000, 1 << 20, 20 << 20] {
                let text: Vec<u8> = (0..len).map(|i| b"a member, "[i % 10] ^ (i / 500) as u8 & 3).collect();
                let before = world.nodes[1].metrics().stream_bytes_sent;
                let sent = peer.send_bytes(text.into()).expect("the queue should have capacity").await;
                assert!(sent.is_ok(), "{len}: {sent:?}");
                assert!(world.nodes[1].metrics().stream_bytes_sent - before < len as u64 / 2);
            }
            assert_eq!(world.nodes[0].metrics().dropped["stream_timeout"], 0);
        }
    });
}

#[test]
fn concurrent_key_installs_lose_no_key() {
    let ring = Keyring::new(key(1));
    std::thread::scope(|scope| {
        for n in 2..=15 {
            let ring = &ring;
            scope.spawn(move || {
                for _ in 0..100 {
                    ring.install(key(n)).expect("the keyring should have capacity");
                    ring.use_key(&key(n)).expect("the key should be installed");
                    assert!(ring.list().contains(&key(n)));
                    ring.install(key(1)).expect("reinstalling a key should succeed");
                }
            });
        }
    });
    let mut ids: Vec<_> = ring.list().iter().map(Key::id).collect();
    ids.sort();
    ids.dedup();
    assert_eq!(ids.len(), 15);
}

#[test]
fn plaintext_is_counted_during_migration_and_then_refused() {
    paused(async {
        let world = unsealed(12, 3).await;
        let unencrypted = |i: usize| {
            let metrics = world.nodes[i].metrics();
            metrics.packets_unsealed + metrics.streams_unsealed
        };
        // Two nodes start encrypting, and count the plaintext that they still receive.
        for node in &world.nodes[..2] {
            node.set_sealing(EncryptionMode::Outgoing);
        }
        let minute = secs(60);
        let streams = || world.nodes[..2].iter().map(|n| n.metrics().streams_unsealed).sum::<u64>();
        let before = (unencrypted(0), streams());
        tokio::time::sleep(minute).await;
        assert!(
            unencrypted(0) > before.0 && streams() > before.1,
            "the third node should still send plaintext"
        );
        world.nodes[2].set_sealing(EncryptionMode::Outgoing);
        tokio::time::sleep(secs(1)).await;
        let before = [0, 1, 2].map(unencrypted);
        tokio::time::sleep(minute).await;
        assert_eq!([0, 1, 2].map(unencrypted), before, "no node should send plaintext");
        for node in &world.nodes {
            node.set_sealing(EncryptionMode::Required);
        }
        let plain = world.builder(3).start().await.expect("the node should start");
        assert_eq!(refused(plain.join(&[&seed(0)]).await), Refusal::Key);
        assert!(plain.ping("n000", addr(0)).await.is_err());
        let metrics = world.nodes[0].metrics();
        assert_eq!((unencrypted(0), metrics.dropped["unsealed"]), (before[0], 2));
        assert!(agree(&world, 3).await);
    });
}

#[test]
fn a_keyring_that_several_nodes_share_changes_for_all_of_them() {
    paused(async {
        let mut world = World::new(9, Config::lan());
        let ring = Keyring::new(key(1));
        for i in 0..2 {
            world.add(world.builder(i).keyring(ring.clone())).await;
        }
        ring.install(key(2)).expect("the keyring should have capacity");
        ring.use_key(&key(2)).expect("the key should be installed");
        world.nodes[1].join(&[&seed(0)]).await.expect("the join should succeed");
        assert!(agree(&world, 2).await);
    });
}
