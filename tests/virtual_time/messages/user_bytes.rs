//! Bytes from one node to another, in datagrams and over streams.

use std::time::Duration;

use actix_memberlist::{Cause, Config, MemberState, NotSent, SendError, Sender, channel};
use bytes::Bytes;
use memberlist_tests::members::with_cluster;
use memberlist_tests::{World, addr, paused, secs};
use tokio::time::{sleep, timeout};

use super::listener::{CRASH_TIMEOUT, TIMEOUT, listen, listen_slowly, until};

fn text(n: usize) -> Bytes {
    Bytes::from(format!("message {n}"))
}

#[test]
fn user_datagram_arrives_and_its_sender_is_known() {
    with_cluster(1, Config::lan(), 3, async |mut world| {
        world.start(1).await;
        let heard = listen(&world.nodes[2]);
        let to = world.peer(0, 2);
        to.cast_bytes(text(0)).expect("the call is accepted");
        world.nodes[1].send_to_address(addr(2), text(1)).expect("the call is accepted");
        until(&heard, 2).await;
        // This sender is not a member.
        world.nodes[3].send_to_address(addr(2), text(2)).expect("the call is accepted");
        until(&heard, 3).await;
        let heard = heard.borrow();
        let id = |i: usize| Sender::Member(world.id(i));
        let mut known: Vec<_> = heard[..2].iter().map(|m| (m.from.clone(), m.bytes.clone())).collect();
        known.sort_by_key(|(_, bytes)| bytes.clone());
        assert_eq!(known, [(id(0), text(0)), (id(1), text(1))]);
        assert_eq!((&heard[2].from, &heard[2].bytes), (&Sender::Address(addr(3)), &text(2)));
        assert!(heard.iter().all(|m| !m.reliable));
    });
}

#[test]
fn oversized_datagram_reports_the_exact_limit() {
    with_cluster(2, Config::lan(), 2, async |world| {
        let heard = listen(&world.nodes[1]);
        let to = world.peer(0, 1);
        let Err(SendError::TooLarge { len: 5000, max }) = to.cast_bytes(vec![7; 5000].into()) else {
            panic!()
        };
        assert!(
            matches!(to.cast_bytes(vec![7; max + 1].into()), Err(SendError::TooLarge { max: m, .. }) if m == max)
        );
        to.cast_bytes(vec![7; max].into()).expect("within the size limit");
        until(&heard, 1).await;
        assert_eq!(heard.borrow()[0].bytes.len(), max);
    });
}

#[test]
fn small_datagrams_of_one_turn_share_packets() {
    with_cluster(3, Config { gossip_interval: Duration::ZERO, ..Config::lan() }, 2, async |world| {
        let heard = listen(&world.nodes[1]);
        let before = world.nodes[0].metrics().packets_sent;
        let to = world.peer(0, 1);
        for n in 0..100 {
            to.cast_bytes(text(n)).expect("the call is accepted");
        }
        until(&heard, 100).await;
        let packets = world.nodes[0].metrics().packets_sent - before;
        assert!(packets <= 10, "{packets} packets");
    });
}

#[test]
fn messages_over_streams_arrive_in_order_and_each_has_its_answer() {
    with_cluster(4, Config::lan(), 2, async |world| {
        let heard = listen(&world.nodes[1]);
        let to = world.peer(0, 1);
        let mut deliveries: Vec<_> =
            (0..500).map(|n| to.send_bytes(text(n)).expect("the queue has capacity")).collect();
        let large = Bytes::from(vec![9; 3 << 20]);
        deliveries.push(to.send_bytes(large.clone()).expect("the queue has capacity"));
        for delivery in deliveries {
            assert_eq!(timeout(TIMEOUT, delivery).await.expect("no timeout"), Ok(()));
        }
        until(&heard, 501).await;
        let heard = heard.borrow();
        for (n, m) in heard[..500].iter().enumerate() {
            assert_eq!((&m.bytes, m.reliable), (&text(n), true));
        }
        assert_eq!(heard[500].bytes, large);
        assert_eq!(heard[500].from, Sender::Member(world.id(0)));
        assert!(world.nodes[0].metrics().streams_dialled < 100, "messages share connections");
    });
}

#[test]
fn undelivered_messages_report_the_reason() {
    paused(async {
        let config = Config { max_message_size: 2000, peer_queue_depth: 3, ..Config::lan() };
        let world = World::cluster(5, config, 3).await;
        let to = world.peer(0, 1);
        let sent = |bytes: Bytes| async {
            timeout(TIMEOUT, to.send_bytes(bytes).expect("the message is accepted"))
                .await
                .expect("no timeout")
        };
        assert_eq!(sent(text(0)).await, Err(NotSent::Never(Cause::NoHandler)));
        assert!(matches!(
            to.send_bytes(vec![0; 2001].into()),
            Err(SendError::TooLarge { len: 2001, max: 2000 })
        ));
        // The task has not yielded, so no message has left the queue yet.
        let deliveries: Vec<_> = (0..4).map(|n| to.send_bytes(text(n))).collect();
        assert!(matches!(deliveries[3], Err(SendError::Full)));
        drop(deliveries);

        // A message to a crashed peer waits until the crash is detected.
        let refusing = world.peer(0, 2);
        world.kill(2).await;
        let waiting = refusing.send_bytes(text(1)).expect("the peer is still considered alive");
        let dead = world.wait_until(secs(60), |w| w.state(0, 2) == Some(MemberState::Dead));
        dead.await.expect("the crash is detected");
        assert_eq!(
            timeout(TIMEOUT, waiting).await.expect("no timeout"),
            Err(NotSent::Never(Cause::PeerDead))
        );
        assert!(matches!(refusing.send_bytes(text(2)), Err(SendError::Gone)));
        assert!(matches!(refusing.cast_bytes(text(2)), Err(SendError::Gone)));
        assert!(refusing.member().is_none());
        assert!(world.nodes[0].metrics().dropped["undelivered"] >= 2);

        // A shutdown ends the messages that are still waiting.
        let waiting = to.send_bytes(text(3)).expect("the message is accepted");
        world.nodes[0].shutdown().await;
        let outcome = timeout(TIMEOUT, waiting).await.expect("no timeout");
        assert!(matches!(outcome, Err(NotSent::Unknown(Cause::Stopped) | NotSent::Never(_))), "{outcome:?}");
        assert!(matches!(to.send_bytes(text(4)), Err(SendError::Stopped)));
    });
}

#[test]
fn message_for_an_old_instance_does_not_reach_the_new_instance() {
    with_cluster(6, Config::lan(), 2, async |mut world| {
        let old = world.peer(0, 1);
        world.kill(1).await;
        // A new instance takes over the address before node 0 notices.
        let again = world.builder(1).rng_seed(77).start().await.expect("the node starts");
        let heard = listen(&again);
        old.cast_bytes(text(1)).expect("the message is accepted");
        let delivery = old.send_bytes(text(0)).expect("the peer is still considered alive");
        world.nodes[1] = again;
        let counted = |w: &World| {
            ["not_for_us", "refused_other"].iter().all(|why| w.nodes[1].metrics().dropped[why] > 0)
        };
        world.wait_until(TIMEOUT, counted).await.expect("both are counted");
        // The cause depends on whether node 0 first learns of the old instance's death or of the new
        // instance.
        let outcome = timeout(CRASH_TIMEOUT, delivery).await.expect("no timeout");
        assert!(matches!(outcome, Err(NotSent::Never(Cause::PeerDead | Cause::Replaced))), "{outcome:?}");
        assert!(heard.borrow().is_empty());
    });
}

#[test]
fn stuck_bytes_handler_causes_backpressure_but_no_suspicion() {
    with_cluster(7, Config::lan(), 3, async |world| {
        let heard = listen_slowly(&world.nodes[1], secs(1000));
        let to = world.peer(0, 1);
        let (mut taken, mut busy, mut full) = (0, 0, 0);
        for _ in 0..3 {
            let mut deliveries = Vec::new();
            for n in 0..2000 {
                match to.send_bytes(text(n)) {
                    Ok(delivery) => deliveries.push(delivery),
                    Err(SendError::Full) => full += 1,
                    Err(error) => panic!("{error}"),
                }
                let _ = to.cast_bytes(text(n));
            }
            for delivery in deliveries {
                // A message waits for the handler only for a limited time.
                match timeout(CRASH_TIMEOUT, delivery).await.expect("no timeout") {
                    Ok(()) => taken += 1,
                    Err(NotSent::Never(Cause::Busy)) => busy += 1,
                    other => panic!("{other:?}"),
                }
            }
            sleep(secs(2)).await;
        }
        assert!(taken > 0 && busy > 1000, "{taken} accepted, {busy} busy, {full} full");
        assert!(heard.borrow().len() == 1, "the handler is stuck");
        for node in &world.nodes {
            assert_eq!((node.view().alive_count(), node.health()), (3, 0));
            let metrics = node.metrics();
            assert_eq!(metrics.messages_received["suspect"], 0);
            assert!(metrics.inboxes.iter().all(|(_, inbox)| inbox.refused == 0), "{:?}", metrics.inboxes);
        }
    });
}

#[test]
fn stopped_handler_does_not_affect_the_other_handlers_of_bytes() {
    with_cluster(1, Config::lan(), 2, async |world| {
        let (handler, mut stopping) = channel();
        world.nodes[1].serve_bytes(handler).unwrap().detach();
        let received = listen(&world.nodes[1]);
        let peer = world.peer(0, 1);
        assert_eq!(peer.send_bytes(text(0)).unwrap().await, Ok(()));
        assert_eq!(stopping.recv().await.unwrap().0.bytes, text(0));

        drop(stopping);
        for n in 1..4 {
            assert_eq!(peer.send_bytes(text(n)).unwrap().await, Ok(()));
        }
        sleep(secs(1)).await;

        let texts: Vec<_> = received.borrow().iter().map(|message| message.bytes.clone()).collect();
        assert_eq!(texts, [0, 1, 2, 3].map(text));
    });
}
