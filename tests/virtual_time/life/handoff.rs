//! The application's handlers of `BeforeLeave`.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::Duration;

use actix::Message;
use actix_memberlist::{
    BeforeLeave, Cluster, Config, GracefulShutdown, LeaveReport, PeerMessage, ShutdownError, handler_fn,
};
use memberlist_tests::campaign::spawn;
use memberlist_tests::log::Log;
use memberlist_tests::{World, ms, paused, secs};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::run;

/// A request whose handler takes this time. The result is the number of finished requests.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u64")]
struct SlowWrite(Duration);

/// Serves [`SlowWrite`], and returns the number of finished requests.
fn serve_writes(node: &Cluster) -> Arc<AtomicU64> {
    let finished = Arc::new(AtomicU64::new(0));
    let counter = finished.clone();
    let write = handler_fn(async move |SlowWrite(time)| {
        sleep(time).await;
        counter.fetch_add(1, Relaxed) + 1
    });
    node.serve(write).unwrap().detach();
    finished
}

/// Shuts a node down. Its leave gets 20 s, of which accepted messages may use 5 s, and the handoff 15 s.
async fn shut_down(node: &Cluster) -> Result<LeaveReport, ShutdownError> {
    let shutdown = GracefulShutdown::manual(node).drain_delay(Duration::ZERO).deadline(secs(20));
    shutdown.begin();
    run(shutdown).await
}

#[test]
fn handoff_follows_the_last_write_of_a_peer_and_can_still_ask_its_own_node() {
    paused(async {
        let world = World::cluster(1, Config::lan(), 2).await;
        let node = &world.nodes[0];
        serve_writes(node);
        let snapshot = Arc::new(AtomicU64::new(0));
        let own_snapshot = snapshot.clone();
        let loopback = node.loopback();
        node.before_leave(handler_fn(async move |_: BeforeLeave| {
            let count = loopback.ask(&SlowWrite(Duration::ZERO), secs(1)).await.unwrap();
            own_snapshot.store(count - 1, Relaxed);
            sleep(secs(1)).await;
        }));

        let peer = world.nodes[1].peers().remove(0);
        let writer = spawn(async move {
            let mut acknowledged = 0;
            while peer.ask(&SlowWrite(ms(30)), secs(1)).await.is_ok() {
                acknowledged += 1;
            }
            acknowledged
        });
        sleep(ms(1005)).await;

        shut_down(node).await.unwrap();
        assert!(snapshot.load(Relaxed) > 20);
        assert_eq!(writer.await.unwrap(), snapshot.load(Relaxed));
    });
}

#[test]
fn handoff_that_panics_is_late_or_misses_a_message_is_logged_counted_and_an_error() {
    for (write_time, handoff_time, reason) in [
        (ms(4900), Some(ms(9900)), None),
        (ms(5200), Some(ms(10)), Some("before the accepted messages were finished")),
        (ms(10), Some(ms(14_900)), None),
        (ms(10), Some(ms(15_100)), Some("not finished in time")),
        (ms(10), None, Some("panicked")),
    ] {
        Log::of(async |log| {
            let world = World::cluster(1, Config::lan(), 2).await;
            let node = &world.nodes[0];
            serve_writes(node);
            node.before_leave(handler_fn(async move |_: BeforeLeave| sleep(handoff_time.unwrap()).await));
            world.nodes[1].peers()[0].send(&SlowWrite(write_time)).unwrap().await.unwrap();

            match (shut_down(node).await, reason) {
                (Ok(report), None) => assert_eq!(report.failed_handoffs, 0),
                (Err(ShutdownError::Handoff(report)), Some(reason)) => {
                    assert_eq!((report.failed_handoffs, report.announced), (1, true));
                    assert!(log.with("`BeforeLeave` has failed")[0].fields.contains(reason));
                }
                (result, _) => panic!("{result:?} instead of {reason:?}"),
            }
        });
    }
}

#[test]
fn actor_that_registers_in_each_start_hands_off_once() {
    paused(async {
        let world = World::cluster(1, Config::lan(), 2).await;
        let calls = Arc::new(AtomicU32::new(0));
        let counter = calls.clone();
        let actor = handler_fn(async move |_: BeforeLeave| _ = counter.fetch_add(1, Relaxed));
        for _start in 0..4 {
            world.nodes[0].before_leave(actor.clone());
        }

        shut_down(&world.nodes[0]).await.unwrap();
        assert_eq!(calls.load(Relaxed), 1);
    });
}
