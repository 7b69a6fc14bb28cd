//! Clusters that use HashiCorp's wire protocol, in virtual time. For tests against Go's memberlist, see
//! `tests/real_time/slow/interop`.

use std::collections::BTreeMap;
use std::io::Write;
use std::process::{Command, Stdio};
use std::thread;

use actix::Message;
use actix_memberlist::delegate_hooks::{Admit, UserBytes};
use actix_memberlist::testing::memory::Tap;
use actix_memberlist::{Broadcast, Config, Key, Keyring, MemberState, PeerMessage, SendError, Sender, Wire};
use bytes::Bytes;
use memberlist_tests::programs;
use memberlist_tests::recorder::{Recorder, record};
use memberlist_tests::{World, addr, paused, secs};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::{Instant, sleep};

fn config() -> Config {
    Config { wire: Wire::HashiCorp, ..Config::lan() }
}

#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Typed;

impl PeerMessage for Typed {
    const KIND: &'static str = "typed/1";
}

#[test]
fn membership_works_over_the_hashicorp_protocol() {
    paused(async {
        let world = World::cluster(1, config(), 8).await;
        let nodes = &world.nodes;
        assert!(
            nodes.iter().all(|node| node.view().local().id.run() == 0),
            "HashiCorp's wire protocol has no instance IDs"
        );

        let tags = BTreeMap::from([("role".into(), "cache".into())]);
        // Each set of tags uses more than half of the size limit, so the second set must replace the first.
        let long = |text: &str| BTreeMap::from([("long".into(), text.repeat(300))]);
        nodes[1].set_tags(long("a")).await.unwrap();
        nodes[1].set_tags(long("b")).await.unwrap();
        nodes[1].set_tags(tags.clone()).await.unwrap();
        nodes[2].set_meta("plain".into()).await.unwrap();
        let seen = |world: &World| {
            world.nodes.iter().all(|node| {
                let view = node.view();
                view.get("n001").unwrap().tags == tags && view.get("n002").unwrap().meta == "plain"
            })
        };
        assert!(world.wait_until(secs(5), seen).await.is_some());

        // One node crashes and another leaves. Both rejoin under their old names.
        world.kill(3).await;
        nodes[4].leave(secs(5)).await.unwrap();
        let others = [0, 1, 2, 5, 6, 7];
        let gone =
            |w: &World| w.all_hold(others, 3, MemberState::Dead) && w.all_hold(others, 4, MemberState::Left);
        assert!(world.wait_until(secs(60), gone).await.is_some(), "{}", world.disagreements(8));
        let again = world.builder(3).start().await.unwrap();
        again.join(&["10.0.0.1:7946"]).await.unwrap();
        nodes[4].join(&["10.0.0.1:7946"]).await.unwrap();
        let back = |w: &World| {
            w.all_hold(others, 3, MemberState::Alive) && w.all_hold(others, 4, MemberState::Alive)
        };
        assert!(world.wait_until(secs(30), back).await.is_some(), "{}", world.disagreements(8));

        sleep(secs(60)).await;
        let refuted: u64 = nodes.iter().map(|node| node.metrics().refutations).sum();
        assert_eq!(refuted, 0, "no healthy node should be suspected");
        assert_eq!(nodes[0].view().alive_count(), 8);
    });
}

#[test]
fn user_bytes_are_delivered_and_typed_messages_are_refused() {
    paused(async {
        let world = World::cluster(2, config(), 3).await;
        let (heard, ear) = record::<UserBytes>();
        let _serving = world.nodes[1].serve_bytes(ear.recipient()).unwrap();
        let view = world.nodes[0].view();
        let peer = world.nodes[0].peer(&view.get("n001").unwrap().id).unwrap();

        peer.cast_bytes("best effort".into()).unwrap();
        let large = Bytes::from(vec![7; 180_000]);
        for message in ["one".into(), "two".into(), large.clone()] {
            peer.send_bytes(message).unwrap().await.unwrap();
        }
        world.nodes[0].broadcast_bytes(Broadcast::new("to all")).unwrap().await.unwrap();
        sleep(secs(1)).await;
        let heard = heard.take();
        let of = |reliable| heard.iter().filter(move |m| m.reliable == reliable).map(|m| &m.bytes[..]);
        assert!(of(true).eq([b"one", b"two", &large[..]]), "reliable messages should arrive in order");
        assert!(of(false).any(|bytes| bytes == b"best effort") && of(false).any(|bytes| bytes == b"to all"));
        // A datagram identifies its sender only by address.
        assert!(heard.iter().all(|m| m.reliable || m.from == Sender::Address(addr(0))));

        let refused = SendError::Untyped("typed/1");
        assert_eq!(peer.send(&Typed).err(), Some(refused.clone()));
        assert_eq!(peer.cast(&Typed), Err(refused.clone()));
        assert_eq!(world.nodes[0].broadcast(&Typed).err(), Some(refused));
        assert_eq!(peer.status().sent, 3);

        // A message to a member that is gone is reported as not delivered.
        world.kill(1).await;
        let told = peer.send_bytes("anybody?".into()).unwrap().await;
        assert!(told.is_err());
    });
}

#[test]
fn manual_key_rotation_loses_no_member() {
    paused(async {
        let key = |n| Key::from_bytes(&[n; 32]).unwrap();
        let mut world = World::new(3, config());
        let rings: Vec<_> = (0..5).map(|_| Keyring::new(key(1))).collect();
        for (i, ring) in rings.iter().enumerate() {
            world.add(world.builder(i).keyring(ring.clone()).label("town")).await;
        }
        world.meet().await;
        for step in 0..3 {
            for ring in &rings {
                match step {
                    0 => ring.install(key(2)).unwrap(),
                    1 => ring.use_key(&key(2)).unwrap(),
                    _ => ring.remove(&key(1)).unwrap(),
                }
                sleep(secs(2)).await;
            }
        }
        sleep(secs(30)).await;
        for node in &world.nodes {
            assert_eq!((node.view().alive_count(), node.metrics().refutations), (5, 0));
            assert_eq!(node.metrics().dropped["sealed"] + node.metrics().dropped["unsealed"], 0);
        }
        // Nodes with only the old key or with a different label cannot join.
        let old = world.builder(5).key(key(1)).label("town").start().await.unwrap();
        assert!(old.join(&["10.0.0.1:7946"]).await.is_err());
        let elsewhere = world.builder(6).key(key(2)).label("village").start().await.unwrap();
        assert!(elsewhere.join(&["10.0.0.1:7946"]).await.is_err());
        assert!(world.nodes[0].view().get("n005").is_none());
        // This wire protocol does not support cluster-wide key rotation.
        let refused = rings[0].rotate_cluster(&world.nodes[0], key(3), secs(5)).await.unwrap_err();
        assert!(refused.to_string().contains("HashiCorp"), "{refused}");
    });
}

#[test]
fn node_with_a_taken_name_is_refused_until_the_old_one_is_forgotten() {
    paused(async {
        let world = World::cluster(5, config(), 3).await;
        world.kill(2).await;
        let again = world.renamed(7, "n002").start().await.unwrap();
        let refused = again.join(&["10.0.0.1:7946"]).await.unwrap_err();
        assert!(refused.to_string().contains("another member of that name"), "{refused}");
        let start = Instant::now();
        while again.join(&["10.0.0.1:7946"]).await.is_err() || world.state(0, 2) != Some(MemberState::Alive) {
            assert!(start.elapsed() < secs(120), "{:?}", world.nodes[0].view());
            sleep(secs(1)).await;
        }
        assert_eq!(world.nodes[1].view().get("n002").unwrap().addr, addr(7));
    });
}

#[test]
fn tags_and_metadata_together_are_refused_before_a_node_starts() {
    paused(async {
        let world = World::new(4, config());
        let started = world.builder(0).tag("role", "cache").meta("meta".into()).start().await;
        let error = started.err().unwrap().to_string();
        assert_eq!(
            error,
            "bad setting: meta is set together with tags; allowed: either meta or tags, because HashiCorp's wire \
             protocol stores tags in the metadata"
        );
    });
}

mod real_time {
    use super::*;

    #[test]
    fn go_memberlist_captures_round_trip() {
        let rows = include_str!("../../support/vectors/hashicorp-memberlist-0.6.jsonl");
        // A recording can also contain an empty stream, and a packet that is not encrypted yet.
        let others = r#"{"kind":"stream","hex":"","reply":null}
    {"kind":"packet","hex":"0b81a55365714e6f06","key":"000102030405060708090a0b0c0d0e0f"}
    {"kind":"packet","hex":"0b81"}
    "#;
        let mut wire = Command::new(programs::binary("wire"));
        let wire = wire.args(["--wire", "hashicorp"]);
        let mut wire = wire.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut input = wire.stdin.take().unwrap();
        let writer = thread::spawn(move || write!(input, "{rows}{others}"));
        let output = wire.wait_with_output().unwrap();
        writer.join().unwrap().unwrap();
        assert!(!output.status.success(), "the last row is broken");
        let told = String::from_utf8(output.stdout).unwrap();
        let told: Vec<Value> = told.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let (broken, sound) = told.split_last().unwrap();
        assert_eq!((broken["ok"].clone(), sound.len()), (false.into(), rows.lines().count() + 2));
        for row in sound {
            assert!(row["ok"] == true && row["reencoded"] == true, "{row}");
        }
        for text in
            ["meta-1-updated", "user-broadcast", "best-effort", "reliable", "local-state", "ack-payload"]
        {
            assert!(sound.iter().any(|row| row["messages"].to_string().contains(text)), "{text}");
        }
    }
}

#[test]
fn node_with_the_name_of_its_seed_is_refused_and_stays_unready() {
    for size in [1, 3] {
        paused(async {
            let world = World::cluster(5, config(), size).await;
            let namesake = world.renamed(7, "n000").seeds("10.0.0.1:7946").start().await.unwrap();
            let refused = namesake.join(&["10.0.0.1:7946"]).await.unwrap_err();
            assert!(refused.to_string().contains("another member of that name"), "{size}: {refused}");

            sleep(secs(60)).await;
            assert!(!namesake.readiness().is_ready(), "{size}");
            assert_eq!(namesake.view().alive_count(), 1, "{size}");
        });
    }
}

#[test]
fn veto_is_named_once_in_the_error() {
    paused(async {
        let world = World::new(5, config());
        let gate = Recorder::spawn(|_: Admit| Err("no guests".to_owned()));
        let _seed = world.builder(0).admit(gate.recipient()).start().await.unwrap();
        let guest = world.builder(1).start().await.unwrap();

        let refused = guest.join(&["10.0.0.1:7946"]).await.unwrap_err().to_string();
        assert!(refused.ends_with("refused: vetoed: no guests"), "{refused}");
    });
}

#[test]
fn packets_to_members_have_a_checksum_unless_it_is_turned_off() {
    const HAS_CHECKSUM: u8 = 12;
    for packet_checksum in [true, false] {
        paused(async {
            let world = World::cluster(5, Config { packet_checksum, ..config() }, 3).await;
            let tap = Tap::default();
            world.network.tap(tap.clone());
            world.nodes[0].peers()[0].cast_bytes(Bytes::from_static(b"cast")).unwrap();
            sleep(secs(5)).await;

            let datagrams = tap.datagrams();
            assert!(datagrams.len() > 10);
            assert!(datagrams.iter().all(|datagram| (datagram.bytes[0] == HAS_CHECKSUM) == packet_checksum));
        });
    }
}
