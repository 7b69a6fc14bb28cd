//! Byte broadcasts. Small broadcasts use gossip, and large broadcasts use a stream to each member.

use std::time::Duration;

use actix_memberlist::network::memory::Link;
use actix_memberlist::{Broadcast, Cause, Config, NotSent, SendError, Sender};
use bytes::Bytes;
use memberlist_tests::campaign::seeds;
use memberlist_tests::members::with_cluster;
use memberlist_tests::recorder::user_bytes;
use memberlist_tests::{World, ms, paused, secs};
use tokio::time::{sleep, timeout};

use super::listener::{CRASH_TIMEOUT, TIMEOUT, broadcast, listen, until};

#[test]
fn small_cluster_delivers_many_concurrent_broadcasts() {
    for seed in seeds(0..8) {
        with_cluster(seed, Config::lan(), 3 + seed as usize % 2, async |world| {
            let recorders: Vec<_> = world.nodes.iter().map(listen).collect();
            for node in &world.nodes {
                for n in 0..100 {
                    broadcast(node, format!("{n:.<40}"));
                }
            }
            for heard in &recorders {
                until(heard, 100 * (recorders.len() - 1)).await;
            }
        });
    }
}

#[test]
fn broadcast_too_large_for_gossip_goes_to_each_member_once_by_stream() {
    with_cluster(8, Config::lan(), 40, async |world| {
        let recorders: Vec<_> = world.nodes[1..].iter().map(listen).collect();
        let large = Bytes::from(vec![5; 100_000]);
        let spread = broadcast(&world.nodes[0], large.clone());
        assert_eq!(timeout(TIMEOUT, spread).await.expect("no timeout"), Ok(()));
        for heard in &recorders {
            until(heard, 1).await;
        }
        sleep(TIMEOUT).await;
        for heard in &recorders {
            let heard = heard.borrow();
            assert_eq!((heard.len(), &heard[0].bytes, heard[0].reliable), (1, &large, true));
            assert_eq!(heard[0].from, Sender::Member(world.id(0)));
        }
        assert_eq!(world.nodes[0].metrics().dropped["undelivered"], 0);
    });
}

#[test]
fn large_broadcast_counts_unreached_members_and_yields_to_a_newer_one() {
    with_cluster(9, Config::lan(), 5, async |world| {
        let recorders: Vec<_> = world.nodes.iter().map(listen).collect();
        world.kill(4).await;
        let named = |byte: u8| Broadcast { name: Some("table".into()), ..Broadcast::new(vec![byte; 10_000]) };
        let old = world.nodes[0].broadcast_bytes(named(1)).expect("the message is accepted");
        let new = world.nodes[0].broadcast_bytes(named(2)).expect("the message is accepted");
        assert_eq!(timeout(TIMEOUT, old).await.expect("no timeout"), Err(NotSent::Never(Cause::Invalidated)));
        // The outcome for the crashed member is known once its crash is detected.
        assert_eq!(timeout(CRASH_TIMEOUT, new).await.expect("no timeout"), Ok(()));
        for heard in &recorders[1..4] {
            until(heard, 1).await;
            assert_eq!(heard.borrow()[0].bytes[0], 2);
        }
        assert!(world.nodes[0].metrics().dropped["undelivered"] >= 1, "the dead member is counted");
        // Small and large broadcasts with the same name replace each other too.
        let large = world.nodes[0].broadcast_bytes(named(3)).expect("the message is accepted");
        let small = Broadcast { name: Some("table".into()), ..Broadcast::new("small") };
        let small = world.nodes[0].broadcast_bytes(small).expect("the message is accepted");
        assert_eq!(
            timeout(TIMEOUT, large).await.expect("no timeout"),
            Err(NotSent::Never(Cause::Invalidated))
        );
        let last = world.nodes[0].broadcast_bytes(named(4)).expect("the message is accepted");
        assert_eq!(
            timeout(TIMEOUT, small).await.expect("no timeout"),
            Err(NotSent::Never(Cause::Invalidated))
        );
        assert_eq!(timeout(TIMEOUT, last).await.expect("no timeout"), Ok(()));
    });
}

#[test]
fn large_broadcast_is_not_delayed_by_crashed_members() {
    with_cluster(11, Config::lan(), 30, async |world| {
        let recorders: Vec<_> = world.nodes.iter().map(listen).collect();
        for i in (1..30).step_by(3) {
            world.kill(i).await;
        }
        let dead = |i: usize| i % 3 == 1;
        let spread = broadcast(&world.nodes[0], vec![5; 100_000]);
        sleep(secs(1)).await;
        for (i, heard) in recorders.iter().enumerate().skip(1).filter(|(i, _)| !dead(*i)) {
            assert_eq!(heard.borrow().len(), 1, "dead members must not delay n{i:03}");
        }
        assert_eq!(
            timeout(CRASH_TIMEOUT, spread)
                .await
                .expect("the broadcast completes once the crashes are detected"),
            Ok(())
        );
        assert_eq!(world.nodes[0].metrics().dropped["undelivered"], 10);
    });
}

#[test]
fn broadcast_reaches_each_node_once_and_a_newer_one_replaces_it() {
    with_cluster(2, Config { max_message_size: 4000, ..Config::lan() }, 20, async |world| {
        let mut heard: Vec<_> = world.nodes.iter().map(user_bytes).collect();
        sleep(secs(1)).await;
        let named = |text: &'static str| Broadcast { name: Some("n".into()), ..Broadcast::new(text) };
        let old = world.nodes[0].broadcast_bytes(named("old")).expect("within the size limit");
        let new = world.nodes[0].broadcast_bytes(named("new")).expect("within the size limit");
        assert!(old.await.is_err(), "the broadcast is replaced before it is sent");
        assert_eq!(new.await, Ok(()));
        sleep(secs(5)).await;
        for (i, heard) in heard.iter_mut().enumerate() {
            let all: Vec<Bytes> = std::iter::from_fn(|| heard.try_recv().ok()).map(|m| m.bytes).collect();
            let expected: &[&[u8]] = if i == 0 { &[] } else { &[b"new"] };
            assert_eq!(all, expected, "node {i}");
        }
        // The sender's address precedes the payload and counts towards the limit.
        let error = world.nodes[0].broadcast_bytes(Broadcast::new(vec![0; 5000])).unwrap_err();
        assert!(error.to_string().contains("5000 bytes (max 39"), "{error}");
    });
}

#[test]
fn broadcast_of_a_lone_node_is_done_soon() {
    with_cluster(9, Config::lan(), 1, async |world| {
        let spread = broadcast(&world.nodes[0], "hello?");
        assert_eq!(timeout(TIMEOUT, spread).await.expect("no timeout"), Ok(()));
        assert_eq!(world.nodes[0].metrics().broadcasts_queued, 0);
    });
}

/// Sends more broadcasts than a packet's message count field can represent.
#[test]
fn three_hundred_concurrent_tiny_broadcasts_all_complete() {
    with_cluster(6, Config { udp_buffer_size: 65_000, ..Config::lan() }, 3, async |world| {
        let recorders: Vec<_> = world.nodes[1..].iter().map(user_bytes).collect();
        sleep(TIMEOUT).await;
        let tiny = |i: u16| i.to_be_bytes().to_vec();
        let broadcasts: Vec<_> = (0..300).map(|i| broadcast(&world.nodes[0], tiny(i))).collect();
        for done in futures_util::future::join_all(broadcasts).await {
            assert_eq!(done, Ok(()));
        }
        sleep(secs(2)).await;
        for mut ear in recorders {
            let mut heard: Vec<_> =
                std::iter::from_fn(|| ear.try_recv().ok()).map(|heard| heard.bytes).collect();
            heard.sort();
            assert_eq!(heard, (0..300).map(tiny).collect::<Vec<_>>());
        }
    });
}

#[test]
fn broadcasts_beyond_the_bounds_push_out_the_oldest_and_are_counted() {
    paused(async {
        // Test the count limit and the byte limit. 64 KiB holds 49 broadcasts of 1,300 bytes with their
        // headers.
        for (max_user_broadcasts, len, fit) in [(16, 10, 16), (1000, 1300, 49)] {
            let config = Config {
                max_user_broadcasts,
                max_user_broadcast_bytes: 64 << 10,
                gossip_interval: TIMEOUT,
                probe_interval: Duration::ZERO,
                gossiped_broadcast_size: 1400,
                // Allow packets large enough that these broadcasts use gossip instead of links.
                udp_buffer_size: 1500,
                ..Config::lan()
            };
            let world = World::cluster(7, config, 2).await;
            let node = &world.nodes[0];
            let spreads: Vec<_> = (0..fit + 5).map(|_| broadcast(node, vec![0; len])).collect();
            for spread in spreads.into_iter().take(5) {
                assert_eq!(spread.await, Err(NotSent::Unknown(Cause::Busy)));
            }
            assert_eq!(node.metrics().dropped["pruned"], 5);
        }
    });
}

/// Returns the number of broadcast payloads received, summed over all nodes.
fn payloads(world: &World) -> u64 {
    world.nodes.iter().map(|node| node.metrics().messages_received["user"]).sum()
}

#[test]
fn broadcast_is_relayed_immediately_with_one_copy_per_member() {
    with_cluster(21, Config::lan(), 100, async |world| {
        let recorders: Vec<_> = world.nodes.iter().map(listen).collect();
        for n in 0..10 {
            let spread = broadcast(&world.nodes[n * 7], vec![n as u8]);
            // Relaying takes five hops of at most 2 ms. Gossip would take up to 200 ms, and a retransmission
            // 100 ms.
            sleep(ms(30)).await;
            let heard = recorders.iter().filter(|heard| heard.borrow().iter().any(|m| m.bytes[0] == n as u8));
            assert_eq!(heard.count(), 99, "broadcast {n}");
            assert_eq!(timeout(ms(30), spread).await.expect("all relays are acknowledged"), Ok(()));
        }
        sleep(TIMEOUT).await;
        assert_eq!(payloads(&world), 10 * 99);
        assert!(
            recorders.iter().all(|heard| (9..=10).contains(&heard.borrow().len())),
            "each broadcast is delivered once"
        );
    });
}

#[test]
fn broadcast_relays_repair_lost_datagrams_and_dead_relays() {
    for (loss, dead) in [(0.3, 0), (0.0, 10), (0.1, 5)] {
        with_cluster(22, Config::lan(), 100, async |world| {
            let recorders: Vec<_> = world.nodes.iter().map(listen).collect();
            world.network.set_default(Link { loss, ..Link::default() });
            for i in 0..dead {
                world.kill(99 - i * 9).await;
            }
            let lives = |i: usize| !(0..dead).any(|dead| i == 99 - dead * 9);
            for n in 0..10 {
                broadcast(&world.nodes[0], vec![n as u8]);
                sleep(ms(200)).await;
            }
            sleep(secs(5)).await;
            for (i, heard) in recorders.iter().enumerate().skip(1).filter(|(i, _)| lives(*i)) {
                assert_eq!(heard.borrow().len(), 10, "n{i:03}, loss {loss}, {dead} dead");
            }
            let least = 10 * (99 - dead as u64);
            assert!((least..=3 * least).contains(&payloads(&world)), "{} payloads", payloads(&world));
        });
    }
}

#[test]
fn broadcasts_beyond_the_relay_rate_go_by_gossip() {
    with_cluster(24, Config::lan(), 3, async |world| {
        let recorders: Vec<_> = world.nodes.iter().map(listen).collect();
        for n in 0..2500_u32 {
            let broadcast = Broadcast::new(n.to_be_bytes().to_vec());
            while world.nodes[0].broadcast_bytes(broadcast.clone()).is_err() {
                sleep(ms(1)).await;
            }
        }
        for heard in &recorders[1..] {
            until(heard, 2500).await;
        }
        assert!((400..=500).contains(&world.nodes[0].metrics().broadcasts_held_back));
    });
}

#[test]
fn broadcast_whose_names_exceed_their_limit_is_refused() {
    with_cluster(1, Config::lan(), 2, async |world| {
        let received = listen(&world.nodes[1]);
        let send = |text: &'static str, name_len: usize| {
            let name = Some("n".repeat(name_len));
            let replaces = vec!["r".repeat(2047)];
            world.nodes[0].broadcast_bytes(Broadcast { name, replaces, ..Broadcast::new(text) })
        };

        // Each name counts one extra byte.
        assert_eq!(send("refused", 2048).err(), Some(SendError::TooLarge { len: 4097, max: 4096 }));
        assert_eq!(send("accepted", 2047).unwrap().await, Ok(()));
        sleep(secs(5)).await;

        let texts: Vec<_> = received.borrow().iter().map(|message| message.bytes.clone()).collect();
        assert_eq!(texts, ["accepted"]);
    });
}
