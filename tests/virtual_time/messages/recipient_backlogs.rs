//! The messages that wait in a remote `Recipient`, during a leave and behind stuck actors.

use std::time::Duration;

use actix::Recipient;
use actix_memberlist::Exposed;
use actix_memberlist_services::Services;
use memberlist_tests::recorder::{Records, record_slowly};
use memberlist_tests::{World, ms, secs};
use tokio::time::{Instant, sleep};

use super::work::{FOREVER, Item, TIMEOUT, with_workers};

/// An actor on node 0, and its `Recipient` on node 1.
struct Session {
    items: Records<Item>,
    recipient: Recipient<Item>,
    _exposed: Exposed<Item>,
}

impl Session {
    fn start(world: &World, delay: Duration) -> Self {
        let (items, actor) = record_slowly(delay);
        let exposed = world.nodes[0].expose(actor.recipient()).unwrap();
        let recipient = world.nodes[1].resolve(&exposed.address()).recipient().unwrap();
        Self { items, recipient, _exposed: exposed }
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

#[test]
fn leave_delivers_the_backlog_of_every_kind_of_recipient() {
    for (route, count) in [(0, 3000), (1, 10_000), (2, 10_000)] {
        with_workers(async |world, _| {
            let [owner, sender, ..] = &world.nodes[..] else { unreachable!() };
            let (items, actor) = record_slowly::<Item>(ms(1));
            let _serving = owner.serve(actor.clone().recipient()).unwrap();
            let exposed = owner.expose(actor.clone().recipient()).unwrap();
            let _registration = Services::start(owner).await.unwrap().register("items", actor).unwrap();
            let services = Services::start(sender).await.unwrap();
            sleep(secs(5)).await;

            let recipients = [
                world.peer(1, 0).recipient(),
                sender.resolve(&exposed.address()).recipient(),
                services.recipient("items", TIMEOUT),
            ];
            send(recipients[route].as_ref().unwrap(), count);
            let start = Instant::now();
            let report = sender.leave(TIMEOUT).await.unwrap();
            assert!(start.elapsed() < TIMEOUT / 2, "the leave should end with the backlog");

            sleep(secs(20)).await;
            assert_eq!((items.borrow().len(), report.discarded), (count, 0), "route {route}");
        });
    }
}

#[test]
fn leave_reports_the_backlog_that_it_abandons() {
    with_workers(async |world, log| {
        let session = Session::start(world, ms(10));
        send(&session.recipient, 10_000);
        let report = world.nodes[1].leave(secs(5)).await.unwrap();

        sleep(secs(100)).await;
        assert_eq!(session.items.borrow().len() as u64 + report.discarded, 10_000);
        assert_eq!(undelivered(world), report.discarded);
        assert_eq!(log.with("leaving before remote recipients").len(), 1);
    });
}

#[test]
fn backlog_for_a_stuck_actor_is_dropped_after_the_link_window() {
    with_workers(async |world, _| {
        let session = Session::start(world, FOREVER);
        send(&session.recipient, 50_000);
        sleep(secs(29)).await;
        assert_eq!(undelivered(world), 0);

        // The rest is in the queues of the two nodes.
        sleep(secs(2)).await;
        assert!(undelivered(world) > 40_000, "{}", undelivered(world));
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
