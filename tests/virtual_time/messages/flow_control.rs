//! Flow control: senders that outpace a handler must wait, and other senders are unaffected.

use std::time::Duration;

use actix::Message;
use actix_memberlist::{Cause, Cluster, Config, NotSent, PeerMessage, SendError};
use bytes::Bytes;
use memberlist_tests::members::with_cluster;
use memberlist_tests::recorder::{Records, record, record_slowly};
use memberlist_tests::{World, ms, paused, secs};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

const TIMEOUT: Duration = secs(5);

/// A numbered message with padding.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Slow(usize, Bytes);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Quick;

/// Serves each message kind with a separate actor.
fn serve(node: &Cluster, pause: Duration) -> Records<Slow> {
    let (heard, slow) = record_slowly(pause);
    node.serve::<Slow>(slow.recipient()).expect("the node is running").detach();
    node.serve::<Quick>(record().1.recipient()).expect("the node is running").detach();
    heard
}

fn refused(world: &World) -> u64 {
    world.nodes.iter().map(|node| node.metrics().dropped["handler_busy"]).sum()
}

/// Sends `count` messages of `len` bytes as fast as the queue accepts them, and asserts that all arrive in
/// order. Resets the connection after every `reset_after` messages.
async fn all_arrive(seed: u64, count: usize, len: usize, pause: Duration, reset_after: Option<usize>) {
    let world = World::cluster(seed, Config::lan(), 2).await;
    let heard = serve(&world.nodes[1], pause);
    let peer = world.peer(0, 1);
    let bytes = Bytes::from(vec![7; len]);
    let mut all = Vec::new();
    for number in 0..count {
        if reset_after.is_some_and(|every| number % every == every - 1) {
            world.nodes[0].faults().to(&peer).expect("the peer is known").reset();
        }
        all.push(peer.send_wait(&Slow(number, bytes.clone())).await.expect("the peer is there"));
    }
    for sent in all {
        assert_eq!(sent.await, Ok(()));
    }
    let arrived = world.wait_until(5 * count as u32 * pause, |_| heard.borrow().len() == count).await;
    assert!(
        arrived.is_some() && heard.borrow().is_sorted_by_key(|m| m.0),
        "{} of {count}",
        heard.borrow().len()
    );
    assert_eq!(refused(&world), 0);
}

#[test]
fn sender_that_is_faster_than_a_handler_waits_and_is_never_refused() {
    paused(all_arrive(1, 20_000, 10, ms(1), None));
}

#[test]
fn handler_queue_is_bounded_in_bytes_too() {
    paused(all_arrive(2, 1_000, 60_000, ms(20), None));
}

#[test]
fn large_messages_wait_for_their_handler_as_well() {
    paused(all_arrive(3, 100, 400_000, ms(100), None));
}

#[test]
fn stuck_handler_delays_no_other_kind_and_no_other_peer() {
    with_cluster(4, Config::lan(), 3, async |world| {
        world.nodes.iter().for_each(|node| drop(serve(node, secs(1_000_000))));
        let (stuck, other) = (world.peer(0, 1), world.peer(0, 2));
        let mut waiting = Vec::new();
        for _ in 0..10 {
            loop {
                match stuck.send(&Slow(0, Bytes::new())) {
                    Ok(sent) => waiting.push(sent),
                    Err(SendError::Full) => break,
                    Err(error) => panic!("{error}"),
                }
            }
            // Give the link time to learn that the handler is stuck, rather than the connection.
            sleep(ms(100)).await;
            for peer in [&stuck, &other] {
                let sent = peer.send(&Quick).expect("the queue has capacity for other kinds");
                assert_eq!(timeout(TIMEOUT, sent).await, Ok(Ok(())));
            }
        }
        let start = Instant::now();
        let (mut taken, mut busy) = (0, 0);
        for sent in waiting {
            match sent.await {
                Ok(()) => taken += 1,
                Err(NotSent::Never(Cause::Busy)) => busy += 1,
                other => panic!("{other:?}"),
            }
        }
        // Messages fail after waiting for the length of the link window.
        let seconds = start.elapsed().as_secs();
        assert!((25..45).contains(&seconds) && taken >= 1024 && busy >= 1024, "{taken}, {busy}, {seconds} s");
    });
}

#[test]
fn connection_that_breaks_under_flow_control_loses_and_repeats_nothing() {
    paused(all_arrive(5, 6_000, 0, ms(2), Some(700)));
}
