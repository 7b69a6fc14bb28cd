//! The backlog of a handler whose guard is dropped, that is served again, or that stops.

use std::cell::Cell;
use std::time::Duration;

use actix::Actor;
use actix_memberlist::{Cluster, GracefulShutdown, LeaveReport, MapOptions, Peer, channel};
use actix_memberlist_services::{Ended, Services};
use futures_util::future::join_all;
use memberlist_tests::recorder::record_slowly;
use memberlist_tests::{addr, ms, secs};
use tokio::time::sleep;

use super::work::{FOREVER, Item, TIMEOUT, Work, Worker, after, with_workers};

async fn send(peer: &Peer, numbers: std::ops::Range<usize>) {
    let count = numbers.len();
    let sent = join_all(numbers.map(|number| peer.send(&Item(number)).unwrap())).await;
    assert_eq!(sent, vec![Ok(()); count]);
}

/// Shuts a node down, and runs `at_stop` when the application must stop serving.
async fn shut_down(node: &Cluster, deadline: Duration, at_stop: impl Future<Output = ()>) -> LeaveReport {
    let shutdown = GracefulShutdown::manual(node).deadline(deadline);
    let application = async {
        shutdown.begin();
        shutdown.stop_serving().await;
        at_stop.await;
        Ok(())
    };
    shutdown.run(application).await.unwrap()
}

#[test]
fn worker_that_drops_its_guard_in_a_shutdown_handles_its_backlog() {
    with_workers(async |world, _| {
        let (handled, handler) = record_slowly::<Item>(ms(50));
        let guard = world.nodes[0].serve(handler.recipient()).unwrap();
        send(&world.peer(1, 0), 0..300).await;

        let report = shut_down(&world.nodes[0], secs(25), async { drop(guard) }).await;
        assert_eq!((handled.borrow().len(), report.unhandled), (300, 0));
    });
}

#[test]
fn channel_ends_after_its_backlog_and_a_dropped_receiver_is_reported() {
    for (limit, lost) in [(usize::MAX, 0), (100, 200)] {
        with_workers(async |world, log| {
            let (recipient, mut items) = channel::<Item>();
            let guard = world.nodes[0].serve(recipient).unwrap();
            send(&world.peer(1, 0), 0..300).await;

            let handled = &Cell::new(0);
            let drain = async move {
                drop(guard);
                while handled.get() < limit && items.recv().await.is_some() {
                    handled.update(|count| count + 1);
                }
            };
            let report = shut_down(&world.nodes[0], secs(25), drain).await;

            assert_eq!(
                (300 - handled.get() as u64, report.unhandled, report.requests_abandoned),
                (lost, lost, false)
            );
            assert_eq!(world.nodes[0].metrics().dropped["handler_gone"], lost);
            assert_eq!(log.with("accepted messages were lost").len(), usize::from(lost > 0));
        });
    }
}

#[test]
fn actor_that_is_served_again_keeps_the_order_of_its_backlog() {
    for drops_guard in [false, true] {
        with_workers(async |world, _| {
            let (handled, handler) = record_slowly::<Item>(ms(5));
            for first in [0, 200, 400] {
                let guard = world.nodes[0].serve(handler.clone().recipient()).unwrap();
                send(&world.peer(1, 0), first..first + 200).await;
                if !drops_guard {
                    guard.detach();
                }
            }
            sleep(secs(5)).await;
            assert!(handled.borrow().iter().map(|item| item.0).eq(0..600));
        });
    }
}

#[test]
fn actor_gets_its_backlog_after_releasing_a_claim_but_not_after_losing_it() {
    for is_lost in [false, true] {
        with_workers(async |world, log| {
            let services =
                join_all(world.nodes.iter().map(async |node| Services::start(node).await.unwrap())).await;
            let (handled, handler) = record_slowly::<Item>(secs(1));
            let claim = after(secs(5), async { services[0].claim::<Item>("leader", handler).unwrap() }).await;
            claim.known(TIMEOUT).await.unwrap();
            let leader = services[1].find::<Item>("leader").unwrap();
            join_all((0..300).map(|number| leader.send(&Item(number)).unwrap())).await;

            if is_lost {
                world.network.partition(&[addr(0)], &[addr(1), addr(2)]);
                sleep(secs(40)).await;
                services[1].claim::<Item>("leader", Worker.start()).unwrap().detach();
                world.network.heal();
                assert_eq!(claim.ended().await, Ended::Replaced);
            }
            drop(claim);

            sleep(secs(300)).await;
            let lost = world.nodes[0].metrics().dropped["handler_gone"] as usize;
            assert_eq!((handled.borrow().len() + lost, lost > 0), (300, is_lost));
            assert_eq!(log.with("lost its claim").len(), usize::from(is_lost));
        });
    }
}

#[test]
fn refused_message_is_logged_only_if_its_sender_ignores_the_result() {
    with_workers(async |world, log| {
        drop(world.nodes[0].serve::<Item>(Worker.start().recipient()).unwrap());
        let peer = world.peer(1, 0);
        peer.send(&Item(0)).unwrap().await.unwrap_err();
        assert!(log.with("message was not delivered").is_empty());

        peer.send(&Item(1)).unwrap();
        sleep(secs(1)).await;
        assert_eq!(log.with("message was not delivered").len(), 1);
    });
}

#[test]
fn long_request_finishes_in_a_shutdown_and_a_stuck_handler_costs_no_map() {
    for (deadline, duration) in [(secs(25), secs(20)), (secs(15), secs(10))] {
        with_workers(async |world, _| {
            let open = async |node: &Cluster| {
                node.shared_map_with::<u32, u32>("map", MapOptions::new()).await.unwrap()
            };
            let maps = join_all(world.nodes.iter().map(open)).await;
            let peer = world.peer(1, 0);
            peer.send(&Work::taking(FOREVER)).unwrap();

            let work = Work::taking(duration);
            let last_write = after(deadline - ms(4001), async { maps[0].insert(1, 2).unwrap() });
            let shutdown = shut_down(&world.nodes[0], deadline, async {});
            let (result, report, _) = tokio::join!(peer.ask(&work, TIMEOUT), shutdown, last_write);

            assert!(result.is_ok() && report.announced, "{result:?}, {report:?}");
            assert_eq!((report.unhandled, report.lost_maps.len(), maps[1].get(&1)), (1, 0, Some(2)));
        });
    }
}
