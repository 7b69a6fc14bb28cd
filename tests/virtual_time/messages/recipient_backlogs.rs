//! The messages that wait in a remote `Recipient`, during a leave and behind stuck actors.

use std::time::Duration;

use actix::Recipient;
use actix_memberlist::Exposed;
use actix_memberlist_services::Services;
use memberlist_tests::faults::{set_round_trip, stall_for};
use memberlist_tests::recorder::{Records, record_slowly};
use memberlist_tests::{World, addr, ms, secs};
use tokio::time::{Instant, sleep, timeout};

use super::work::{FOREVER, Item, TIMEOUT, after, with_workers};

/// An actor on node 0, and its `Recipient` on node 1.
struct Session {
    items: Records<Item>,
    recipient: Recipient<Item>,
    exposed: Exposed<Item>,
}

impl Session {
    fn start(world: &World, delay: Duration) -> Self {
        let (items, actor) = record_slowly(delay);
        let exposed = world.nodes[0].expose(actor.recipient()).unwrap();
        let recipient = world.nodes[1].resolve(&exposed.address()).recipient().unwrap();
        Self { items, recipient, exposed }
    }
}

fn send(recipient: &Recipient<Item>, count: usize) {
    for number in 0..count {
        recipient.do_send(Item(number));
    }
}

fn undelivered(world: &World) -> u64 {
    world.nodes[1].metrics().dropped.get("undelivered").copied().unwrap_or_default()
}

/// Starts an actor on node 0, and returns its `Recipient` on node 1: through a peer, an address or a name.
async fn start_actor(world: &World, route: usize, delay: Duration) -> Session {
    let [owner, sender, ..] = &world.nodes[..] else { unreachable!() };
    let (items, actor) = record_slowly::<Item>(delay);
    owner.serve(actor.clone().recipient()).unwrap().detach();
    let exposed = owner.expose(actor.clone().recipient()).unwrap();
    Services::start(owner).await.unwrap().register("items", actor).unwrap().detach();
    let services = Services::start(sender).await.unwrap();
    sleep(secs(5)).await;

    let recipient = match route {
        0 => world.peer(1, 0).recipient(),
        1 => sender.resolve(&exposed.address()).recipient(),
        _ => services.recipient("items", TIMEOUT),
    };
    Session { items, recipient: recipient.unwrap(), exposed }
}

#[test]
fn every_kind_of_recipient_delivers_a_long_burst_to_a_slow_actor() {
    for route in 0..3 {
        with_workers(async |world, _| {
            let session = start_actor(world, route, ms(10)).await;
            send(&session.recipient, 10_000);
            sleep(secs(1)).await;
            assert!((0..2).any(|_| session.recipient.try_send(Item(10_000)).is_err()), "route {route}");

            sleep(secs(120)).await;
            assert!(session.items.borrow().iter().map(|item| item.0).eq(0..=10_000), "route {route}");
        });
    }
}

#[test]
fn send_of_a_recipient_waits_for_as_long_as_its_queue_is_full() {
    with_workers(async |world, _| {
        let session = Session::start(world, FOREVER);
        let start = Instant::now();
        while timeout(secs(25), session.recipient.send(Item(0))).await.is_ok() {
            assert!(start.elapsed() < secs(1), "a send has completed after {:?}", start.elapsed());
        }
    });
}

#[test]
fn every_kind_of_recipient_skips_a_waiting_message_whose_sender_has_given_up() {
    for route in 0..3 {
        with_workers(async |world, _| {
            let session = start_actor(world, route, Duration::ZERO).await;
            // The node does not run between these calls, so the cancelled message is still in the recipient.
            session.recipient.do_send(Item(0));
            drop(session.recipient.send(Item(1)));
            session.recipient.send(Item(2)).await.unwrap();
            sleep(secs(1)).await;

            let numbers: Vec<_> = session.items.borrow().iter().map(|item| item.0).collect();
            assert_eq!(numbers, [0, 2], "route {route}");
        });
    }
}

#[test]
fn leave_delivers_the_backlog_of_every_kind_of_recipient() {
    for route in 0..3 {
        with_workers(async |world, _| {
            let session = start_actor(world, route, ms(1)).await;
            send(&session.recipient, 10_000);
            let start = Instant::now();
            let report = world.nodes[1].leave(TIMEOUT).await.unwrap();
            assert!(start.elapsed() < TIMEOUT / 2, "the leave should end with the backlog");

            sleep(secs(20)).await;
            assert_eq!((session.items.borrow().len(), report.discarded), (10_000, 0), "route {route}");
        });
    }
}

#[test]
fn leave_reports_the_backlog_that_it_abandons() {
    // After a second, the backlog has moved from the mailbox into the overflow.
    for (time, warning) in [(secs(1), "leaving before remote recipients"), (secs(5), "Recipient was lost")] {
        with_workers(async |world, log| {
            let session = Session::start(world, ms(10));
            send(&session.recipient, 10_000);
            let report = world.nodes[1].leave(time).await.unwrap();

            sleep(secs(100)).await;
            assert_eq!(session.items.borrow().len() as u64 + report.discarded, 10_000);
            assert_eq!(undelivered(world), report.discarded);
            assert_eq!(log.with(warning).len(), 1);
        });
    }
}

#[test]
fn backlog_for_a_stuck_actor_is_dropped_after_the_link_window() {
    for route in 0..3 {
        with_workers(async |world, _| {
            let session = start_actor(world, route, FOREVER).await;
            // The third node has refused the messages of the registry.
            let undelivered_before = undelivered(world);
            send(&session.recipient, 50_000);
            sleep(secs(29)).await;
            assert_eq!(undelivered(world), undelivered_before);

            // The link checks for stuck handlers every 5 s. The rest is in the actor's mailbox.
            sleep(secs(7)).await;
            assert!(undelivered(world) > 45_000, "route {route}: {}", undelivered(world));
        });
    }
}

#[test]
fn backlog_for_a_member_without_a_connection_is_dropped_after_the_link_window() {
    with_workers(async |world, _| {
        let session = Session::start(world, ms(1));
        stall_for(world.network.clone(), addr(1), addr(0), secs(45));
        send(&session.recipient, 50_000);
        sleep(secs(29)).await;
        assert_eq!(undelivered(world), 0);

        sleep(secs(15)).await;
        assert_eq!(undelivered(world), 50_000);

        send(&session.recipient, 10_000);
        sleep(secs(40)).await;
        assert_eq!(session.items.borrow().len(), 10_000);
    });
}

#[test]
fn steady_feed_to_stuck_actors_does_not_delay_a_healthy_address() {
    with_workers(async |world, _| {
        let stuck: Vec<_> = (0..20).map(|_| Session::start(world, FOREVER)).collect();
        let healthy = Session::start(world, Duration::ZERO);

        for _ in 0..400 {
            for session in &stuck {
                send(&session.recipient, 10);
            }
            send(&healthy.recipient, 10);
            sleep(ms(10)).await;
        }
        sleep(ms(100)).await;
        assert_eq!(healthy.items.borrow().len(), 4000);
    });
}

#[test]
fn first_request_to_an_actor_is_quick_beside_many_stuck_actors_and_a_steady_stream() {
    with_workers(async |world, _| {
        let stuck: Vec<_> = (0..100).map(|_| Session::start(world, FOREVER)).collect();
        for session in &stuck {
            send(&session.recipient, 2000);
        }
        sleep(secs(5)).await;

        // The stream always has a message in flight.
        let peer = world.peer(1, 0);
        set_round_trip(&world.network, addr(0), Some(ms(20)));
        let stream = async {
            for _ in 0..100 {
                peer.send(&Item(0)).unwrap();
                sleep(ms(10)).await;
            }
        };
        let quiet = Session::start(world, Duration::ZERO);
        let remote = world.nodes[1].resolve(&quiet.exposed.address());
        let ((), response) = tokio::join!(stream, after(ms(200), remote.ask(&Item(0), ms(100))));
        assert_eq!(response, Ok(()));
    });
}

#[test]
fn burst_to_many_healthy_addresses_does_not_limit_a_quiet_address_to_one_message_per_round_trip() {
    with_workers(async |world, _| {
        set_round_trip(&world.network, addr(0), Some(ms(100)));
        let busy: Vec<_> = (0..100).map(|_| Session::start(world, Duration::ZERO)).collect();
        let quiet = Session::start(world, Duration::ZERO);
        for session in &busy {
            send(&session.recipient, 1000);
        }
        sleep(secs(1)).await;

        send(&quiet.recipient, 8);
        sleep(ms(250)).await;
        assert_eq!(quiet.items.borrow().len(), 8);
        assert!(busy.iter().any(|session| session.items.borrow().len() < 1000), "the burst should last");
    });
}

#[test]
fn stuck_actors_do_not_block_another_address_of_their_type() {
    with_workers(async |world, _| {
        let stuck: Vec<_> = (0..30).map(|_| Session::start(world, FOREVER)).collect();
        stuck.iter().for_each(|session| send(&session.recipient, 5000));
        sleep(secs(10)).await;

        let healthy = Session::start(world, ms(1));
        send(&healthy.recipient, 100);
        sleep(secs(2)).await;
        assert_eq!(healthy.items.borrow().len(), 100);
    });
}
