//! The size of a message does not change the order of its type.

use std::time::Duration;

use actix::Message;
use actix_memberlist::{Config, PeerMessage};
use bytes::Bytes;
use memberlist_tests::faults::set_round_trip;
use memberlist_tests::recorder::{Records, record_slowly};
use memberlist_tests::{World, addr, ms, paused, secs};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::work::{Item, TIMEOUT, Work, with_workers};

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Change(usize, Bytes);

fn change(number: usize, size: usize) -> Change {
    Change(number, vec![0; size].into())
}

fn serve(world: &World, delay: Duration) -> Records<Change> {
    let (changes, actor) = record_slowly(delay);
    world.nodes[0].serve(actor.recipient()).unwrap().detach();
    changes
}

fn numbers(changes: &Records<Change>) -> Vec<usize> {
    changes.take().iter().map(|change| change.0).collect()
}

#[test]
fn changes_neither_pass_a_snapshot_nor_are_passed_by_it() {
    with_workers(async |world, _| {
        let changes = serve(world, Duration::ZERO);
        for peer in [world.peer(1, 0), world.nodes[0].loopback()] {
            for (number, size) in [0, 70_000, 0, 0, 1_000_000, 70_000, 0].into_iter().enumerate() {
                peer.send(&change(number, size)).unwrap();
            }
            peer.ask(&change(7, 0), TIMEOUT).await.unwrap();
            assert_eq!(numbers(&changes), Vec::from_iter(0..8));
        }
    });
}

#[test]
fn mixed_sizes_keep_their_order_through_pauses_and_reconnects() {
    with_workers(async |world, _| {
        let changes = serve(world, ms(2));
        let peer = world.peer(1, 0);
        for number in 0..8000 {
            let size = if number % 700 == 1 { 70_000 } else { 0 };
            peer.send_wait(&change(number, size)).await.unwrap();
            if number % 1500 == 0 {
                world.network.reset_streams(addr(0), addr(1));
            }
        }
        sleep(TIMEOUT).await;
        assert_eq!(numbers(&changes), Vec::from_iter(0..8000));
    });
}

#[test]
fn order_holds_if_only_the_receiver_finds_a_message_large() {
    paused(async {
        let mut world = World::new(1, Config { max_ordered_size: 2000, ..Config::lan() });
        world.start(1).await;
        let sender = world.builder(1).config(Config::lan()).start().await.unwrap();
        world.nodes.push(sender);
        world.meet().await;
        let changes = serve(&world, Duration::ZERO);

        // The sender learns the receiver's limit only when these messages open the link.
        let peer = world.peer(1, 0);
        for (number, size) in [0, 5000, 0, 70_000, 5000, 0, 5000].into_iter().enumerate() {
            peer.send(&change(number, size)).unwrap();
        }
        sleep(secs(5)).await;
        assert_eq!(numbers(&changes), Vec::from_iter(0..7));
    });
}

#[test]
fn large_message_and_large_request_delay_no_other_actor() {
    with_workers(async |world, _| {
        let changes = serve(world, Duration::ZERO);
        let peer = world.peer(1, 0);
        peer.send(&change(0, 10_000_000)).unwrap();
        let _response = peer.ask_wait(&change(1, 10_000_000), TIMEOUT).await.unwrap();

        peer.ask(&Item(0), TIMEOUT).await.unwrap();
        peer.ask(&Work::default(), TIMEOUT).await.unwrap();
        assert!(changes.borrow().is_empty(), "the requests should pass both large messages");
    });
}

#[test]
fn steady_stream_with_a_large_message_in_ten_is_not_refused() {
    with_workers(async |world, _| {
        set_round_trip(&world.network, addr(0), Some(ms(4)));
        let changes = serve(world, Duration::ZERO);
        let peer = world.peer(1, 0);
        for number in 0..20_000 {
            peer.send(&change(number, if number % 10 == 0 { 70_000 } else { 200 })).unwrap();
            if number % 20 == 0 {
                sleep(ms(10)).await;
            }
        }
        sleep(ms(1000)).await;
        assert!(numbers(&changes).into_iter().eq(0..20_000));
    });
}
