//! A bulk transfer leaves capacity for other messages, to the same peer and to other peers.

use std::time::Duration;

use actix::Message;
use actix_memberlist::{Config, Peer, PeerMessage, SendError, channel, handler_fn};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::join_all;
use memberlist_tests::members::with_cluster;
use memberlist_tests::{ms, secs};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Chunk(Bytes);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Unrelated(Bytes);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Call {
    SendWait,
    AskWait,
    /// `send`, which is retried each millisecond while the queue is full.
    Send,
}

async fn transfer(peer: Peer, call: Call, chunk: &Chunk) {
    let mut responses = Vec::new();
    loop {
        match call {
            Call::SendWait => drop(peer.send_wait(chunk).await.unwrap()),
            Call::AskWait => responses.push(peer.ask_wait(chunk, secs(60)).await.unwrap()),
            Call::Send if peer.send(chunk).err() == Some(SendError::Full) => sleep(ms(1)).await,
            Call::Send => {}
        }
    }
}

/// Sends chunks to three of four peers. Concurrent requests go to one of the three and to the fourth.
fn assert_unrelated_requests_succeed(call: Call, size: usize, delay: Duration, period: Duration) {
    let config = Config { peer_queue_bytes: 2 << 20, total_queue_bytes: 4 << 20, ..Config::lan() };
    with_cluster(1, config, 5, async |world| {
        for node in &world.nodes {
            node.serve(handler_fn(async |_: Unrelated| ())).unwrap().detach();
            let handler = handler_fn(async move |_: Chunk| {
                if !delay.is_zero() {
                    sleep(delay).await;
                }
            });
            node.serve(handler).unwrap().detach();
        }

        let request = Unrelated(vec![0; 20_000].into());
        let requests = join_all((0..20).map(async |number| {
            sleep(period * number).await;
            let peer = world.peer(0, if number % 2 == 0 { 1 } else { 4 });
            assert_eq!(peer.ask(&request, secs(1)).await, Ok(()), "beside {call:?} of {size} bytes");
            assert_eq!(peer.ask_wait(&request, secs(1)).await.unwrap().await, Ok(()), "beside {call:?}");
        }));

        let chunk = Chunk(vec![0; size].into());
        let transfers = join_all((1..=3).map(|to| transfer(world.peer(0, to), call, &chunk)));
        tokio::select! {
            biased;
            _ = transfers => {}
            _ = requests => {}
        }
    });
}

#[test]
fn transfer_to_a_fast_handler_fails_no_unrelated_request() {
    for call in [Call::SendWait, Call::AskWait, Call::Send] {
        assert_unrelated_requests_succeed(call, 16, Duration::ZERO, ms(1));
    }
}

#[test]
fn transfer_to_slow_handlers_fails_no_unrelated_request() {
    for (call, size) in
        [Call::SendWait, Call::AskWait, Call::Send].into_iter().flat_map(|call| [(call, 16), (call, 4000)])
    {
        assert_unrelated_requests_succeed(call, size, ms(5), ms(20));
    }
}

#[test]
fn waiting_sender_gets_capacity_beside_senders_that_do_not_wait() {
    with_cluster(2, Config::lan(), 2, async |world| {
        let (peer, chunk) = (world.peer(0, 1), Chunk(Bytes::new()));
        (0..3000).for_each(|_| drop(peer.send(&chunk).unwrap()));
        assert!(peer.send_wait(&chunk).now_or_never().is_some());
    });
}

#[test]
fn request_that_waits_for_capacity_fails_when_its_peer_dies() {
    with_cluster(3, Config { peer_queue_depth: 8, ..Config::lan() }, 2, async |world| {
        let (recipient, _unanswered) = channel::<Chunk>();
        world.nodes[1].serve(recipient).unwrap().detach();
        let (peer, chunk, mut responses) = (world.peer(0, 1), Chunk(Bytes::new()), Vec::new());
        for _ in 0..8 {
            responses.push(peer.ask_wait(&chunk, secs(600)).await.unwrap());
            sleep(ms(100)).await;
        }
        let crash = async {
            sleep(secs(1)).await;
            world.kill(1).await;
        };
        let (queued, ()) = tokio::join!(timeout(secs(60), peer.ask_wait(&chunk, secs(600))), crash);
        assert_eq!(queued.unwrap().err(), Some(SendError::Gone));
    });
}
