//! A node holds the application's broadcasts until it has a peer.

use actix_memberlist::{Broadcast, Cluster, Config, PeerMessage};
use actix_memberlist_services::Services;
use bytes::Bytes;
use memberlist_tests::recorder::record;
use memberlist_tests::{World, ms, paused, secs, seed};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::listener::{broadcast, listen};

/// Runs `send` on a lone node, which joins a peer 2 s later. Returns the sorted payloads that the peer receives,
/// and the number of pruned broadcasts.
fn received_after_join(config: Config, send: impl AsyncFnOnce(&Cluster)) -> (Vec<Bytes>, u64) {
    paused(async {
        let mut world = World::new(1, config);
        world.start(2).await;
        let received = listen(&world.nodes[0]);
        let sender = &world.nodes[1];
        send(sender).await;
        sleep(secs(2)).await;
        assert_eq!(sender.metrics().dropped["pruned"], 0, "a lone node has lost nothing");

        sender.join(&[&seed(0)]).await.unwrap();
        sleep(secs(120)).await;

        let mut payloads: Vec<_> = received.take().into_iter().map(|message| message.bytes).collect();
        payloads.sort();
        (payloads, sender.metrics().dropped["pruned"])
    })
}

#[test]
fn held_broadcasts_reach_each_member_once_whichever_side_joins() {
    #[derive(actix::Message, PeerMessage, Serialize, Deserialize)]
    #[rtype(result = "()")]
    #[peer_message(kind = "broadcasts_before_join.Note/1")]
    struct Note(Vec<u8>);

    for (joiner, target) in [(3, 0), (0, 3)] {
        paused(async {
            let mut world = World::cluster(2, Config::lan(), 3).await;
            world.start(1).await;
            let recorders = [0, 1, 2].map(|i| {
                let (notes, recorder) = record::<Note>();
                world.nodes[i].serve(recorder.recipient()).unwrap().detach();
                notes
            });
            for len in [1, 10_000] {
                let sent = world.nodes[3].broadcast(&Note(vec![0; len])).unwrap();
                assert_eq!(timeout(secs(1), sent).await, Ok(Ok(())));
            }
            sleep(secs(2)).await;

            world.nodes[joiner].join(&[&seed(target)]).await.unwrap();
            sleep(secs(30)).await;

            for notes in recorders {
                let mut lengths: Vec<_> = notes.take().iter().map(|note| note.0.len()).collect();
                lengths.sort();
                assert_eq!(lengths, [1, 10_000], "node {joiner} joins");
            }
        });
    }
}

#[test]
fn broadcast_is_held_for_at_most_the_link_window() {
    let config = Config::lan();
    let (received, pruned) = received_after_join(config.clone(), async |node| {
        node.broadcast_bytes(Broadcast::new("stale")).unwrap();
        sleep(ms(200)).await;
        node.broadcast_bytes(Broadcast::new("recent")).unwrap();
        sleep(config.link_window - ms(2100)).await;
    });
    assert_eq!((received, pruned), (vec![Bytes::from("recent")], 1));
}

#[test]
fn held_broadcasts_beyond_the_limits_evict_the_oldest_and_are_counted() {
    let config = Config { max_user_broadcast_bytes: 64 << 10, ..Config::lan() };
    for (len, capacity) in [(4, config.max_user_broadcasts), (512, 128)] {
        for excess in [0, 1] {
            let payloads: Vec<_> = (0..capacity + excess).map(|n| format!("{n:0len$}")).collect();
            let (received, pruned) = received_after_join(config.clone(), async |node| {
                for payload in &payloads {
                    broadcast(node, payload.clone());
                    sleep(ms(1)).await;
                }
                // The registry's broadcast takes no capacity.
                Services::start(node).await.unwrap();
            });

            assert_eq!((received.len(), pruned), (capacity, excess as u64));
            assert_eq!(received, payloads[excess..]);
        }
    }
}

#[test]
fn broadcast_that_is_too_large_to_hold_evicts_nothing() {
    let config = Config { max_user_broadcast_bytes: 64 << 10, ..Config::lan() };
    let result = received_after_join(config, async |node| {
        broadcast(node, "small");
        broadcast(node, vec![0; (64 << 10) + 1]);
    });
    assert_eq!(result, (vec!["small".into()], 1));
}

#[test]
fn held_broadcasts_are_replaced_by_name() {
    let result = received_after_join(Config::lan(), async |node| {
        let named = |name: &str, text| Broadcast { name: Some(name.into()), ..Broadcast::new(text) };
        let newest = Broadcast { replaces: vec!["b".into()], ..named("a", "new") };
        for broadcast in [named("a", "old"), named("b", "old"), named("c", "kept"), newest] {
            node.broadcast_bytes(broadcast).unwrap().await.unwrap();
        }
    });
    assert_eq!(result, (vec!["kept".into(), "new".into()], 0));
}

#[test]
fn held_broadcast_does_not_delay_a_leave() {
    let result = received_after_join(Config::lan(), async |node| {
        broadcast(node, "held");
        timeout(secs(1), node.leave(secs(60))).await.unwrap().unwrap();
    });
    assert_eq!(result, (vec!["held".into()], 0));
}
