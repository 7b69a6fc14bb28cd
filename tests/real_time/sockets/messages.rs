//! Messages over real sockets, and between threads.

use actix::{Arbiter, Message};
use actix_memberlist::{Cause, Config, NotSent, PeerMessage, Request, channel, handler_fn};
use bytes::Bytes;
use futures_util::future::join_all;
use memberlist_tests::loopback::{WAIT_LIMIT, local, patient, real, started};
use memberlist_tests::ms;
use memberlist_tests::recorder::Recorder;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

#[derive(Debug, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u32")]
struct Double(u32);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Bytes")]
struct Echo(Bytes);

/// The payloads are too large to be copied, and so many that one write cannot refer to all of them. Only a real socket
/// without encryption accepts such a write as a whole.
#[test]
fn bursts_of_medium_requests_and_responses_arrive_intact() {
    real(async {
        let handler = started(local("handler")).await;
        let caller = started(local("caller")).await;
        handler.serve(handler_fn(async |Echo(payload)| payload)).unwrap().detach();
        caller.join(&[&handler.view().local().addr.to_string()]).await.unwrap();

        let peer = caller.peers().remove(0);
        let echo = async |number: u8| {
            let payload = Bytes::from(vec![number; 5000]);
            let response = peer.ask(&Echo(payload.clone()), WAIT_LIMIT).await.expect("a response");
            assert!(response == payload, "response {number} differs from its request");
        };
        for _ in 0..50 {
            join_all((0..200).map(echo)).await;
        }
    });
}

#[test]
fn refused_messages_are_each_reported_however_many_are_read_at_once() {
    // More refusals than a receiver remembers.
    const MANY: usize = 60_000;
    actix::System::new().block_on(async {
        let config = Config { peer_queue_depth: MANY, ..patient() };
        let node = |name| started(local(name).config(config.clone()));
        let (one, other) = (node("one").await, node("other").await);
        let there = other.view().local().clone();
        one.join(&[&there.addr.to_string()]).await.expect("the join should succeed");
        let peer = one.peer(&there.id).expect("the peer should be known");
        let all: Vec<_> = (0..MANY)
            .map(|_| peer.send_bytes(Bytes::new()).expect("the queue should have capacity"))
            .collect();
        for sent in all {
            let outcome = timeout(WAIT_LIMIT, sent).await.expect("timed out");
            assert_eq!(outcome, Err(NotSent::Never(Cause::NoHandler)));
        }
        assert_eq!(peer.status().dropped, MANY as u64);
        assert_eq!(other.metrics().lanes["ordered"].refused, MANY as u64);
        for node in [one, other] {
            node.shutdown().await;
        }
    });
}

#[test]
fn channel_outlives_the_arbiter_that_has_answered_first() {
    real(async {
        let node = started(local("a")).await;
        let (to, mut requests) = channel();
        node.serve(to).unwrap().detach();
        for n in 0..3 {
            let (peer, arbiter) = (node.loopback(), Arbiter::new());
            let answer = async {
                let (Double(n), responder) = requests.recv().await.unwrap();
                arbiter.spawn_fn(move || responder.send(2 * n));
            };
            let request = Double(n);
            assert_eq!(tokio::join!(peer.ask(&request, WAIT_LIMIT), answer).0, Ok(2 * n));
            arbiter.stop();
            arbiter.join().unwrap();
        }
    });
}

#[test]
#[cfg(target_os = "linux")]
fn keyless_nodes_on_other_loopback_addresses_know_their_senders() {
    real(async {
        let handler = started(local("handler").bind_addr("127.0.0.2:0")).await;
        let caller = started(local("caller").bind_addr("127.0.0.3:0")).await;
        handler
            .serve_requests(handler_fn(async |request: Request<Double>| 2 * request.msg.0))
            .unwrap()
            .detach();

        caller.join(&[&handler.view().local().addr.to_string()]).await.unwrap();
        assert_eq!(caller.peers()[0].ask(&Double(1), WAIT_LIMIT).await, Ok(2));
    });
}

#[test]
fn response_of_a_slow_synchronous_handler_does_not_wait_for_the_next_request() {
    real(async {
        let node = started(local("a")).await;
        let arbiter = Arbiter::new();
        let (release, released) = std::sync::mpsc::channel();
        let (serving, is_serving) = tokio::sync::oneshot::channel();
        let handler = move |Double(n)| {
            released.recv().unwrap();
            2 * n
        };
        arbiter.spawn_fn(move || drop(serving.send(Recorder::spawn(handler))));
        node.serve(is_serving.await.unwrap().recipient()).unwrap().detach();

        // The first response reveals the actor's thread. The later requests arrive while that thread is blocked.
        let peer = node.loopback();
        for count in [1, 5] {
            let mut responses = Vec::new();
            for n in 0..count {
                responses.push(peer.ask_wait(&Double(n), WAIT_LIMIT).await.unwrap());
                sleep(ms(50)).await;
            }
            for (n, response) in (0..).zip(responses) {
                sleep(ms(50)).await;
                release.send(()).unwrap();
                assert_eq!(response.await, Ok(2 * n));
            }
        }
        arbiter.stop();
    });
}
