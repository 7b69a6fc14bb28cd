//! After a process pause, a handler may run before any timer fires. It must still not start an expired
//! request.

use std::sync::{Arc, Mutex};

use actix::Message;
use actix_memberlist::{AskError, Config, PeerMessage, channel, concurrent_handler_fn};
use futures_util::FutureExt;
use futures_util::future::{join, join_all};
use memberlist_tests::members::with_cluster;
use memberlist_tests::{World, ms, secs};
use serde::{Deserialize, Serialize};
use tokio::time::{advance, sleep};

#[derive(Debug, PartialEq, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u32")]
struct Pay(u32);

/// Advances the clock without yielding to other tasks, which simulates SIGSTOP.
fn pause_process() {
    let _ = advance(secs(2)).now_or_never();
}

/// Sends five requests that expire during the pause, and one that does not.
async fn ask_all(world: &World) -> Vec<Result<u32, AskError>> {
    let peer = &world.peer(0, 1);
    join_all((0..6).map(async |n| peer.ask(&Pay(n), secs(if n < 5 { 1 } else { 60 })).await)).await
}

fn assert_counted_as_expired(world: &World, count: u64) {
    let dropped = world.nodes[1].metrics().dropped;
    assert_eq!((dropped["expired"], dropped["handler_gone"]), (count, 0));
}

#[test]
fn function_skips_requests_that_expired_during_a_pause() {
    for limit in [1, 2] {
        with_cluster(1, Config::lan(), 2, async |world| {
            let started = Arc::new(Mutex::new(Vec::new()));
            let calls = started.clone();
            let handler = concurrent_handler_fn(limit as usize, async move |Pay(n)| {
                calls.lock().unwrap().push(n);
                sleep(ms(100)).await;
                if n == 0 {
                    pause_process();
                }
                n
            });
            world.nodes[1].serve(handler).unwrap().detach();
            let answers = ask_all(&world).await;
            assert_eq!(*started.lock().unwrap(), Vec::from_iter((0..limit).chain([5])));
            assert_eq!(answers[4..], [Err(AskError::Timeout), Ok(5)]);
            assert_counted_as_expired(&world, u64::from(5 - limit));
        });
    }
}

#[test]
fn channel_skips_requests_that_expired_during_a_pause() {
    with_cluster(2, Config::lan(), 2, async |world| {
        let (recipient, mut requests) = channel::<Pay>();
        world.nodes[1].serve(recipient).unwrap().detach();
        let serve = async {
            let (Pay(n), responder) = requests.recv().await.unwrap();
            sleep(ms(100)).await;
            pause_process();
            responder.send(n);
            let (next, responder) = requests.recv().await.unwrap();
            assert_eq!(next, Pay(5));
            responder.send(5);
        };
        let (answers, ()) = join(ask_all(&world), serve).await;
        assert_eq!(answers[4..], [Err(AskError::Timeout), Ok(5)]);
        assert_counted_as_expired(&world, 4);
    });
}
