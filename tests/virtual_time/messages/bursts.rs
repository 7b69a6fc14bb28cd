//! A burst that exceeds the send queue arrives whole, or its calls fail. A slow actor accepts little of it at a time.

use std::time::Duration;

use actix::Message;
use actix_memberlist::node_actor::{BroadcastMessage, SendTo};
use actix_memberlist::{Config, PeerMessage, Select, SendError};
use actix_memberlist_services::Services;
use bytes::Bytes;
use memberlist_tests::campaign::spawn;
use memberlist_tests::log::Log;
use memberlist_tests::members::with_cluster;
use memberlist_tests::recorder::{Records, record_slowly};
use memberlist_tests::{World, ms, secs};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::work::{FOREVER, Item};

/// The number of unfinished one-way messages at which a type is paused.
const FAR_BEHIND: u64 = 1024;

const MIB: usize = 1 << 20;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Row(usize, Bytes);

fn row(number: usize, size: usize) -> Row {
    Row(number, vec![0; size].into())
}

fn serve(world: &World, node: usize, delay: Duration) -> Records<Row> {
    let (rows, actor) = record_slowly(delay);
    world.nodes[node].serve(actor.recipient()).unwrap().detach();
    rows
}

fn numbers(rows: &Records<Row>) -> Vec<usize> {
    rows.take().iter().map(|row| row.0).collect()
}

#[test]
fn burst_of_send_to_and_of_send_all_arrives_in_order() {
    with_cluster(1, Config::lan(), 2, async |world| {
        let rows = serve(&world, 0, ms(1));
        let sender = &world.nodes[1];
        for number in 0..10_000 {
            sender.addr().do_send(SendTo { to: world.id(0), message: row(number, 0) });
        }
        sleep(ms(100)).await;
        for number in 10_000..20_000 {
            assert_eq!(sender.send_all(Select::Others, &row(number, 0)).refused, []);
        }
        world.peer(1, 0).ask_wait(&row(20_000, 0), secs(100)).await.unwrap().await.unwrap();

        assert!(numbers(&rows).into_iter().eq(0..=20_000));
        assert_eq!(sender.metrics().links_queued_bytes, 0);
    });
}

#[test]
fn burst_through_the_recipient_of_a_name_arrives_and_crowds_out_no_command() {
    with_cluster(1, Config::lan(), 1, async |world| {
        let services = Services::start(&world.nodes[0]).await.unwrap();
        let (items, actor) = record_slowly::<Item>(Duration::ZERO);
        services.register("items", actor).unwrap().detach();
        let recipient = services.recipient("items", secs(5)).unwrap();
        for number in 0..20_000 {
            recipient.do_send(Item(number));
        }
        // The direct call forwards the whole burst before the node runs again.
        services.find("items").unwrap().send_wait(&Item(20_000)).await.unwrap();
        sleep(secs(10)).await;
        assert_eq!((items.take().len(), world.nodes[0].metrics().dropped["inbox_control"]), (20_001, 0));
    });
}

#[test]
fn send_all_lists_a_stuck_member_beyond_the_overflow_and_still_reaches_the_others() {
    let config = Config { total_queue_bytes: 4 * MIB, peer_queue_depth: 64, ..Config::lan() };
    with_cluster(1, config, 3, async |world| {
        let _stuck = serve(&world, 0, FOREVER);
        let rows = serve(&world, 2, Duration::ZERO);
        let sender = &world.nodes[1];

        let mut refusals = 0;
        for number in 0..10_000 {
            let refused = sender.send_all(Select::Others, &row(number, 1000)).refused;
            assert!(refused.iter().all(|refusal| *refusal == (world.id(0), SendError::Full)), "{refused:?}");
            refusals += refused.len();
            // Each burst overflows the queue of the healthy member too.
            if number % 200 == 199 {
                sleep(ms(100)).await;
            }
        }
        assert!(numbers(&rows).into_iter().eq(0..10_000));
        assert!(refusals > 0);
        assert!((4 * MIB..5 * MIB).contains(&(sender.metrics().links_queued_bytes as usize)));
    });
}

#[test]
fn every_large_broadcast_that_is_accepted_arrives() {
    for (total_queue_bytes, accepted_count) in [(64 * MIB, 5000..=5000), (MIB, 800..=1200)] {
        with_cluster(1, Config { total_queue_bytes, ..Config::lan() }, 2, async |world| {
            let rows = serve(&world, 0, ms(1));
            let mut accepted = Vec::new();
            for number in 0..5000 {
                match world.nodes[1].broadcast(&row(number, 800)) {
                    Ok(_) => accepted.push(number),
                    Err(error) => assert_eq!(error, SendError::Full),
                }
            }
            sleep(secs(60)).await;
            assert!(accepted_count.contains(&accepted.len()), "{}", accepted.len());
            assert!(numbers(&rows) == accepted);
            assert_eq!(world.nodes[1].broadcast(&row(0, 800)).unwrap().await, Ok(()));
        });
    }
}

#[test]
fn do_send_of_large_broadcasts_has_no_limit() {
    with_cluster(1, Config { total_queue_bytes: MIB, ..Config::lan() }, 2, async |world| {
        let rows = serve(&world, 0, Duration::ZERO);
        for number in 0..10_000 {
            world.nodes[1].addr().do_send(BroadcastMessage { message: row(number, 800) });
        }
        sleep(secs(60)).await;
        assert_eq!(rows.take().len(), 10_000);
    });
}

#[test]
fn backlog_of_a_slow_actor_stays_near_its_limit_so_that_a_leave_finishes_it() {
    const SENDERS: usize = 4;
    with_cluster(1, Config::lan(), SENDERS + 1, async |world| {
        let rows = serve(&world, 0, ms(10));
        let peers: Vec<_> = (1..=SENDERS).map(|sender| world.peer(sender, 0)).collect();
        // The window of a fast actor must not apply to the slow one.
        let (_, fast) = record_slowly::<Item>(Duration::ZERO);
        world.nodes[0].serve(fast.recipient()).unwrap().detach();
        for peer in &peers {
            for number in 0..10_000 {
                peer.send_wait(&Item(number)).await.unwrap();
            }
        }
        for peer in peers.clone() {
            spawn(async move { while peer.send_wait(&row(0, 100)).await.is_ok() {} });
        }

        for _ in 0..600 {
            sleep(ms(100)).await;
            let accepted: u64 = peers.iter().map(|peer| peer.status().sent - 10_000).sum();
            let backlog = accepted - rows.borrow().len() as u64;
            assert!((FAR_BEHIND / 4..2 * FAR_BEHIND).contains(&backlog), "{backlog}");
        }
        assert_eq!(world.nodes[0].leave(secs(25)).await.unwrap().unhandled, 0);
    });
}

#[test]
fn twenty_peers_that_flood_a_stuck_actor_need_bounded_memory_and_delay_no_other_actor() {
    with_cluster(1, Config::lan(), 21, async |world| {
        let _stuck = serve(&world, 0, FOREVER);
        let (_, healthy) = record_slowly::<Item>(Duration::ZERO);
        world.nodes[0].serve(healthy.recipient()).unwrap().detach();
        let peers: Vec<_> = (1..=20).map(|sender| world.peer(sender, 0)).collect();

        for _ in 0..5 {
            for peer in &peers {
                while peer.send(&row(0, 10)).is_ok() {}
            }
            for peer in &peers {
                peer.ask(&Item(0), ms(50)).await.unwrap();
                assert!(peer.status().queued <= Config::lan().peer_queue_depth + 1);
            }
            sleep(secs(10)).await;
        }
        let accepted: u64 = peers.iter().map(|peer| peer.status().sent).sum();
        assert!(accepted < 4 * FAR_BEHIND, "{accepted}");
    });
}

#[test]
fn backlog_of_a_recipient_is_in_the_gauge_and_is_logged_once_it_exceeds_a_queue() {
    Log::of(async |log| {
        let world = World::cluster(1, Config::lan(), 2).await.unrecorded();
        let rows = serve(&world, 0, ms(20));
        let recipient = world.peer(1, 0).recipient().unwrap();
        let send_for = async |seconds: usize| {
            for number in 0..seconds * 500 {
                recipient.do_send(row(number, 4000));
                if number % 50 == 49 {
                    sleep(ms(100)).await;
                }
            }
        };
        send_for(15).await;
        assert!(log.with("messages pile up").is_empty());

        send_for(45).await;
        let waiting = (60 * 500 - rows.borrow().len()) * 4000;
        let gauge = world.nodes[1].metrics().links_queued_bytes as usize;
        assert!((waiting * 3 / 4..=waiting).contains(&gauge), "{gauge} of {waiting}");
        assert!(log.with("messages pile up")[0].fields.contains(Row::KIND));
    });
}
