//! Senders that wait for capacity take turns, and end by their timeouts.

use std::cell::Cell;
use std::pin::pin;
use std::time::Duration;

use actix::{MailboxError, Message};
use actix_memberlist::{AskError, Cause, Config, NotSent, Peer, PeerMessage};
use actix_memberlist_services::Services;
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::join_all;
use memberlist_tests::members::with_cluster;
use memberlist_tests::recorder::{Records, record_slowly};
use memberlist_tests::{World, ms, secs};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Job(usize, Bytes);

fn job(number: usize) -> Job {
    Job(number, Bytes::new())
}

fn serve(world: &World, delay: Duration) -> (Peer, Records<Job>) {
    let (handled, handler) = record_slowly(delay);
    world.nodes[1].serve::<Job>(handler.recipient()).unwrap().detach();
    (world.peer(0, 1), handled)
}

/// Sends jobs with the number 0 until the handler is paused and the send queue is full.
async fn fill(peer: &Peer) {
    while timeout(ms(50), peer.send_wait(&job(0))).await.is_ok() {}
}

#[test]
fn waiting_senders_take_turns_whatever_their_message_sizes() {
    with_cluster(1, Config { peer_queue_bytes: 1 << 20, ..Config::lan() }, 2, async |world| {
        let (peer, _) = serve(&world, ms(1));
        fill(&peer).await;

        let senders = [0, 0, 100, 10_000].map(|len| (Job(1, vec![0; len].into()), Cell::new(0_u32)));
        let sending = senders.iter().map(async |(job, count)| {
            while peer.send_wait(job).await.is_ok() {
                count.set(count.get() + 1);
            }
        });
        assert!(timeout(secs(15), join_all(sending)).await.is_err());

        let counts = senders.map(|(_, count)| count.get());
        assert!(counts[0] > 1000, "{counts:?}");
        assert!(counts.iter().all(|count| count.abs_diff(counts[0]) <= 1), "{counts:?}");
    });
}

#[test]
fn waiting_future_that_is_no_longer_polled_does_not_block_other_senders() {
    with_cluster(2, Config::lan(), 2, async |world| {
        let (peer, _) = serve(&world, ms(1));
        fill(&peer).await;
        let first = job(1);
        let mut forgotten = pin!(peer.send_wait(&first));
        assert!(forgotten.as_mut().now_or_never().is_none());

        assert!(timeout(secs(10), peer.send_wait(&job(2))).await.unwrap().is_ok());
        assert!(forgotten.await.is_ok());
    });
}

#[test]
fn ask_wait_ends_by_its_timeout_and_is_then_never_executed() {
    with_cluster(3, Config::lan(), 2, async |world| {
        let (peer, handled) = serve(&world, ms(4));
        fill(&peer).await;
        let ask = async |number, within| peer.ask_wait(&job(number), within).await.unwrap().await;

        let start = Instant::now();
        assert_eq!(ask(1, secs(1)).await, Err(AskError::NotSent(NotSent::Never(Cause::Expired))));
        assert_eq!(start.elapsed(), secs(1));

        assert_eq!(ask(2, secs(60)).await, Ok(()));
        let asked: Vec<_> = handled.take().iter().map(|job| job.0).filter(|number| *number > 0).collect();
        assert_eq!(asked, [2]);
    });
}

#[test]
fn request_to_a_named_recipient_ends_by_its_timeout_behind_waiting_messages() {
    with_cluster(4, Config::lan(), 1, async |world| {
        let services = Services::start(&world.nodes[0]).await.unwrap();
        let (handled, handler) = record_slowly(ms(4));
        services.register::<Job>("worker", handler).unwrap().detach();
        let recipient = services.recipient("worker", secs(1)).unwrap();
        (0..6000).for_each(|number| recipient.do_send(job(number)));

        for _ in 0..2 {
            let start = Instant::now();
            assert_eq!(recipient.send(job(0)).await, Err(MailboxError::Closed));
            assert_eq!(start.elapsed(), secs(1));
        }

        sleep(secs(60)).await;
        assert!(handled.take().iter().map(|job| job.0).eq(0..6000), "one-way messages have no timeout");
    });
}
