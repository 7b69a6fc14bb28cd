//! Requests to a handler that stalls, or that gets more than it can answer.

use std::time::Duration;

use actix_memberlist::{AskError, Peer, SendError, concurrent_handler_fn};
use bytes::Bytes;
use futures_util::future::join_all;
use memberlist_tests::campaign::spawn;
use memberlist_tests::{ms, secs};
use tokio::time::{Instant, sleep, sleep_until};

use super::work::{FOREVER, Item, TIMEOUT, Work, with_workers};

/// Sends `rate` requests per `timeout`, and returns how many were answered in each of `periods` timeouts.
async fn answered(
    peer: &Peer,
    rate: u32,
    timeout: Duration,
    periods: u32,
    work: impl Fn() -> Work,
) -> Vec<usize> {
    let start = Instant::now();
    let mut calls = Vec::new();
    for number in 0..rate * periods {
        sleep_until(start + timeout * number / rate).await;
        let peer = peer.clone();
        let work = work();
        calls.push(spawn(async move { usize::from(peer.ask(&work, timeout).await.is_ok()) }));
    }

    let results = join_all(calls).await;
    results.chunks(rate as usize).map(|period| period.iter().flatten().sum()).collect()
}

#[test]
fn handler_answers_every_request_as_soon_as_a_stall_has_ended() {
    with_workers(async |world, log| {
        let stall_end = Instant::now() + secs(2);
        let handler = concurrent_handler_fn(1000, async move |work: Work| {
            sleep_until(stall_end).await;
            work.run().await
        });
        world.nodes[0].serve(handler).unwrap().detach();

        let answered = answered(&world.peer(1, 0), 200, secs(1), 5, || Work::taking(ms(50))).await;
        assert_eq!((answered[0], &answered[2..]), (0, &[200; 3][..]));

        let expired = world.nodes[0].metrics().dropped["expired"] as usize;
        assert!(expired.abs_diff(400 - answered[1]) <= 1, "{expired}, {answered:?}");
        assert_eq!(log.with("requests expire").len(), 1);
    });
}

#[test]
fn concurrent_handler_answers_most_of_its_capacity_wherever_the_backlog_waits() {
    // The backlog waits in the handler's queue and in its mailbox, and its size can exceed the guaranteed 4 MiB.
    for (concurrency, size) in [(64, 0), (8, 0), (64, 60_000), (4, 1_000_000)] {
        with_workers(async |world, _| {
            world.nodes[0].serve(concurrent_handler_fn(concurrency, Work::run)).unwrap().detach();
            let payload = Bytes::from(vec![0; size]);
            let work = || Work { payload: payload.clone(), ..Work::taking(secs(2)) };

            let capacity = 4 * concurrency;
            let answered = answered(&world.peer(1, 0), 2 * capacity as u32, secs(8), 10, work).await;
            let in_overload: usize = answered[4..9].iter().sum();
            assert!(in_overload >= 5 * capacity * 8 / 10, "{answered:?} of {capacity}, size {size}");
        });
    }
}

#[test]
fn calls_that_hang_do_not_cost_other_calls_their_places() {
    with_workers(async |world, _| {
        let peer = world.peer(1, 0);
        let hanging = answered(&peer, 10, secs(1), 20, || Work::taking(FOREVER));
        let healthy = answered(&peer, 100, secs(1), 20, || Work::taking(ms(20)));
        assert_eq!(tokio::join!(hanging, healthy), (vec![0; 20], vec![100; 20]));
    });
}

#[test]
fn impatient_caller_does_not_cost_a_patient_caller_its_requests() {
    with_workers(async |world, _| {
        let [patient, impatient] = [1, 2].map(|from| world.peer(from, 0));
        let work = Work::taking(secs(1));
        let batch = join_all((0..500).map(|_| patient.ask(&work, secs(10))));
        let hopeless = answered(&impatient, 1, ms(100), 100, || Work::taking(secs(1)));

        let (results, hopeless) = tokio::join!(batch, hopeless);
        assert_eq!((results.iter().flatten().count(), hopeless.iter().sum()), (500, 0));
    });
}

#[test]
fn slow_request_does_not_cost_a_later_burst_its_time() {
    with_workers(async |world, _| {
        world.nodes[0].serve(concurrent_handler_fn(16, Work::run)).unwrap().detach();
        let peer = world.peer(1, 0);
        let _slow = peer.ask_wait(&Work::taking(ms(5500)), secs(5)).await.unwrap();
        sleep(ms(3500)).await;

        let work = Work::taking(ms(100));
        let results = join_all((0..600).map(|_| peer.ask(&work, secs(5)))).await;
        assert_eq!(results.iter().flatten().count(), 600);
    });
}

#[test]
fn overload_ends_as_soon_as_a_concurrent_function_has_a_free_place() {
    with_workers(async |world, _| {
        world.nodes[0].serve(concurrent_handler_fn(16, Work::run)).unwrap().detach();
        let peer = world.peer(1, 0);
        let _running = peer.ask_wait(&Work::taking(secs(30)), TIMEOUT).await.unwrap();

        let work = Work::taking(ms(100));
        let burst = async |count| join_all((0..count).map(|_| peer.ask(&work, secs(5)))).await;
        assert!(burst(1000).await.iter().any(Result::is_err));
        sleep(ms(200)).await;
        assert_eq!(burst(600).await.iter().flatten().count(), 600);
    });
}

#[test]
fn handler_that_is_far_behind_and_finishes_nothing_is_logged() {
    for (count, duration, warnings) in
        [(1024, FOREVER, 1), (1023, FOREVER, 0), (1024, ms(4900), 0), (1024, ms(5600), 1)]
    {
        with_workers(async |world, log| {
            for _ in 0..count {
                world.peer(1, 0).send(&Work::taking(duration)).unwrap();
            }
            sleep(secs(30)).await;
            assert_eq!(log.with("finished none of its messages").len(), warnings, "{count} of {duration:?}");
        });
    }
}

#[test]
fn call_that_meets_a_limit_of_its_own_node_is_counted_and_logged() {
    with_workers(async |world, log| {
        let peer = world.peer(1, 0);
        while peer.send(&Item(0)).is_ok() {}
        assert_eq!(peer.ask(&Item(0), TIMEOUT).await, Err(AskError::Send(SendError::Full)));
        peer.send_wait(&Item(0)).await.unwrap();
        peer.send(&Work { payload: vec![0; peer.max_message()].into(), ..Work::default() }).unwrap_err();

        assert_eq!(world.nodes[1].metrics().dropped["not_queued"], 3);
        assert_eq!(["peer_queue_depth", "max_message_size"].map(|limit| log.with(limit).len()), [1, 1]);
    });
}
