//! Responses that together exceed the queue to their caller.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use actix_memberlist::{AskError, handler_fn};
use actix_memberlist_services::Services;
use bytes::Bytes;
use futures_util::future::join_all;
use memberlist_tests::faults::stall_for;
use memberlist_tests::{addr, ms, secs};
use tokio::time::sleep;

use super::work::{TIMEOUT, Work, Worker, after, with_workers};

const MIB: usize = 1 << 20;

fn length<E>(response: Result<Bytes, E>) -> Result<usize, E> {
    response.map(|bytes| bytes.len())
}

#[test]
fn all_responses_arrive_and_the_handler_waits_for_them() {
    for (count, size) in [(2, 20_000_000), (150, MIB)] {
        with_workers(async |world, _| {
            let unread = Arc::new(AtomicUsize::new(0));
            let produced = unread.clone();
            let handler = handler_fn(async move |work: Work| {
                produced.fetch_add(1, Relaxed);
                work.run().await
            });
            world.nodes[0].serve(handler).unwrap().detach();

            let peer = world.peer(1, 0);
            let ask = async |_| {
                assert_eq!(length(peer.ask(&Work::returning(size), TIMEOUT).await), Ok(size));
                assert!(
                    unread.fetch_sub(1, Relaxed) <= 32 + 64,
                    "the queue and the window limit the responses"
                );
            };
            join_all((0..count).map(ask)).await;
        });
    }
}

#[test]
fn all_responses_of_keyed_actors_arrive() {
    with_workers(async |world, _| {
        let services =
            join_all(world.nodes.iter().map(async |node| Services::start(node).await.unwrap())).await;
        let _host = services[0].keyed("worker", async |_| Ok(Worker)).handles::<Work>().start().unwrap();

        let keys = services[1].keys("worker");
        let work = Work { duration: secs(1), ..Work::returning(200_000) };
        let ask = async |key: usize| length(keys.at(&key.to_string()).ask(&work, TIMEOUT).await);
        let results = after(secs(5), join_all((0..700).map(ask))).await;
        assert_eq!(results.iter().find(|result| **result != Ok(200_000)), None);
    });
}

#[test]
fn frozen_caller_delays_other_callers_for_a_second_and_loses_only_what_exceeds_its_limit() {
    // The send queue holds 31 of these responses, and 128 may wait.
    for (count, lost) in [(159, 0), (170, 11)] {
        with_workers(async |world, log| {
            let [frozen, other] = [1, 2].map(|from| world.peer(from, 0));
            let work = Work { duration: ms(100), ..Work::returning(MIB) };
            let large = join_all((0..count).map(async |_| length(frozen.ask(&work, TIMEOUT).await)));
            let small = after(ms(50), async {
                stall_for(world.network.clone(), addr(0), addr(1), secs(5));
                other.ask(&Work::default(), ms(1500)).await
            });

            let (large, small) = tokio::join!(large, small);
            assert_eq!(length(small), Ok(0));
            let refused = large.iter().filter(|result| matches!(result, Err(AskError::Reply(_)))).count();
            assert_eq!((large.iter().flatten().count(), refused), (count - lost, lost));
            assert_eq!(world.nodes[0].metrics().dropped["answer_lost"], lost as u64);
            assert_eq!(log.with("128 MiB").len(), lost.min(1));
        });
    }
}

#[test]
fn waiting_responses_are_dropped_at_their_deadline_or_when_their_caller_is_gone() {
    for (timeout, dropped_after) in [(secs(3), secs(3)), (secs(3600), secs(60))] {
        with_workers(async |world, _| {
            let work = Work { duration: ms(100), ..Work::returning(MIB) };
            for _ in 0..40 {
                drop(world.peer(1, 0).ask_wait(&work, timeout).await.unwrap());
            }
            after(ms(50), world.kill(1)).await;

            let lost = async || world.nodes[0].metrics().dropped["answer_lost"];
            assert_eq!([after(dropped_after - secs(1), lost()).await, after(secs(2), lost()).await], [0, 9]);
        });
    }
}

#[test]
fn responses_that_were_ready_before_their_caller_froze_are_limited_too() {
    with_workers(async |world, _| {
        let peer = world.peer(1, 0);
        let work = Work { duration: ms(100), ..Work::returning(MIB) };
        for _ in 0..300 {
            drop(peer.ask_wait(&work, TIMEOUT).await.unwrap());
        }
        sleep(ms(50)).await;
        stall_for(world.network.clone(), addr(0), addr(1), secs(5));

        let lost = async || world.nodes[0].metrics().dropped["answer_lost"];
        assert_eq!([after(ms(900), lost()).await, after(ms(300), lost()).await], [0, 300 - 159]);
    });
}
