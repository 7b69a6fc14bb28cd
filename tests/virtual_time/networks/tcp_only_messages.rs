//! Casts, broadcasts and pings in TCP-only mode.

use actix_memberlist::Broadcast;
use actix_memberlist::delegate_hooks::UserBytes;
use bytes::Bytes;
use memberlist_tests::campaign::seeds;
use memberlist_tests::networks::Environment::{MeshTcpOnly, TcpOnly};
use memberlist_tests::recorder::user_bytes;
use memberlist_tests::{addr, ms, paused, secs};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{sleep, timeout};

use super::{Events, SEEDS, cluster, cluster_with, key};

fn received(inbox: &mut UnboundedReceiver<UserBytes>) -> Vec<Bytes> {
    std::iter::from_fn(|| inbox.try_recv().ok()).map(|message| message.bytes).collect()
}

#[test]
fn casts_broadcasts_and_pings_arrive_without_a_datagram() {
    for (environment, seed) in
        [TcpOnly, MeshTcpOnly].into_iter().flat_map(|e| seeds(SEEDS).map(move |s| (e, s)))
    {
        paused(async {
            let case = format!("{environment:?}, seed {seed}");
            let world = cluster_with(environment, 5, seed, |_, node| node.key(key(1))).await;
            let mut inboxes: Vec<_> = world.nodes[1..].iter().map(user_bytes).collect();

            let casts: Vec<_> = (0..20).map(|n| Bytes::from(vec![n; 1 + 50 * usize::from(n)])).collect();
            for peer in world.nodes[0].peers() {
                casts.iter().for_each(|cast| peer.cast_bytes(cast.clone()).expect("the cast is queued"));
            }
            sleep(ms(100)).await;
            inboxes.iter_mut().for_each(|inbox| assert_eq!(received(inbox), casts, "{case}"));

            for payload in [Bytes::from("small"), Bytes::from(vec![7; 5000])] {
                let spread = world.nodes[0].broadcast_bytes(Broadcast::new(payload.clone()));
                assert_eq!(timeout(secs(10), spread.expect("the broadcast is queued")).await, Ok(Ok(())));
                sleep(secs(1)).await;
                for inbox in &mut inboxes {
                    assert_eq!(received(inbox), std::slice::from_ref(&payload), "{case}");
                }
            }

            for to in 1..5 {
                let rtt = world.nodes[0].ping(&format!("n{to:03}"), addr(to)).await;
                assert!(rtt.as_ref().is_ok_and(|rtt| *rtt < ms(20)), "{case}: {rtt:?}");
                assert!(world.peer(0, to).ping().await.is_ok(), "{case}");
            }
            assert_eq!(world.network.stats().datagrams, 0, "{case}");
        });
    }
}

#[test]
fn flood_to_a_stalled_peer_is_bounded_and_delays_no_other_peer() {
    for seed in seeds(SEEDS) {
        paused(async {
            let world = cluster(TcpOnly, 4, seed).await;
            let events = Events::record(&world);
            let mut inbox = user_bytes(&world.nodes[2]);
            let (stalled, healthy) = (world.peer(0, 1), world.peer(0, 2));
            let payload = Bytes::from(vec![0; 1000]);
            let mut refused = 0;

            world.network.stop(addr(1));
            for round in 0..100 {
                refused += (0..100).filter(|_| stalled.cast_bytes(payload.clone()).is_err()).count();
                healthy.cast_bytes(Bytes::from("on time")).expect("the cast is queued");
                sleep(ms(15)).await;
                assert_eq!(received(&mut inbox).len(), 1, "seed {seed}, round {round}");
            }
            let dropped = world.nodes[0].metrics().dropped.get("packet_stream_full").copied();
            assert!(refused > 0 || dropped > Some(0), "seed {seed}: 10 MB were queued for a stalled peer");

            world.network.continue_process(addr(1));
            sleep(secs(10)).await;
            assert_eq!(events.false_death(&[]), None, "seed {seed}");
            assert!(world.nodes[0].ping("n001", addr(1)).await.is_ok(), "seed {seed}");
        });
    }
}
