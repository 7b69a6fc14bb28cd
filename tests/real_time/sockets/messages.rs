//! Messages over real sockets, and between threads.

use actix::{Arbiter, Message};
use actix_memberlist::{Cause, Config, NotSent, PeerMessage, channel};
use bytes::Bytes;
use memberlist_tests::loopback::{WAIT_LIMIT, local, patient, real, started};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

#[derive(Debug, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u32")]
struct Double(u32);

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
