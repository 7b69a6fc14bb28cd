//! A `send_wait` loop that drops each `Sent` ends with an error once one of its messages has failed.

use actix_memberlist::{Cause, NotSent, SendError, Sent, handler_fn};
use actix_memberlist_services::Services;
use memberlist_tests::recorder::{record, record_slowly};
use memberlist_tests::{ms, secs};
use tokio::time::sleep;

use super::work::{Item, TIMEOUT, Work, after, with_workers};

const ENDED: SendError = SendError::EarlierFailed(NotSent::Never(Cause::NoHandler));
const BUSY: SendError = SendError::EarlierFailed(NotSent::Never(Cause::Busy));

/// Sends up to 50,000 items. Returns the number of items that were queued before the first error, and that error.
async fn feed(send_wait: impl AsyncFn(Item) -> Result<Sent, SendError>) -> (usize, SendError) {
    for number in 0..50_000 {
        if let Err(error) = send_wait(Item(number)).await {
            return (number, error);
        }
    }
    panic!("the feed should fail")
}

#[test]
fn feed_ends_when_its_consumer_leaves_and_the_warning_names_the_leave() {
    with_workers(async |world, log| {
        let (items, actor) = record_slowly::<Item>(ms(5));
        world.nodes[0].serve(actor.recipient()).unwrap().detach();

        let peer = world.peer(1, 0);
        let leave = after(secs(5), world.nodes[0].leave(TIMEOUT));
        let ((queued, error), _) = tokio::join!(feed(async |item| peer.send_wait(&item).await), leave);
        assert!(error.to_string().contains("the peer is leaving"), "{error}");
        assert_eq!((queued - items.borrow().len(), error), (2048, BUSY));

        let warnings = log.with("message was not delivered");
        assert!(warnings[0].fields.contains("why=the peer is leaving"), "{warnings:?}");
    });
}

#[test]
fn feed_ends_without_a_gap_when_its_consumer_stalls() {
    with_workers(async |world, _| {
        let (items, actor) = record::<Item>();
        let handler = handler_fn(async move |item: Item| {
            sleep(if item.0 == 100 { secs(45) } else { ms(1) }).await;
            actor.do_send(item);
        });
        world.nodes[0].serve(handler).unwrap().detach();

        let peer = world.peer(1, 0);
        let (queued, error) = feed(async |item| peer.send_wait(&item).await).await;
        sleep(TIMEOUT).await;
        assert_eq!(error, BUSY);
        assert!(items.borrow().iter().map(|item| item.0).eq(0..queued - 2048));
    });
}

#[test]
fn feed_to_an_ended_address_or_registration_fails_at_its_next_call() {
    with_workers(async |world, log| {
        let (_, actor) = record::<Item>();
        let exposed = world.nodes[0].expose(actor.clone().recipient()).unwrap();
        let remote = world.nodes[1].resolve(&exposed.address());
        let host = Services::start(&world.nodes[0]).await.unwrap();
        let registration = host.register::<Item>("items", actor).unwrap();
        let caller = Services::start(&world.nodes[1]).await.unwrap();
        let service = after(secs(5), async { caller.find::<Item>("items").unwrap() }).await;
        drop((exposed, registration));

        assert_eq!(feed(async |item| after(ms(100), remote.send_wait(&item)).await).await, (1, ENDED));
        assert_eq!(feed(async |item| after(ms(100), service.send_wait(&item)).await).await, (1, ENDED));

        assert!(ENDED.to_string().contains("address has ended"));
        let warnings = log.with("message was not delivered");
        assert!(warnings[0].fields.contains("address or registration has ended"), "{warnings:?}");
    });
}

#[test]
fn failure_is_reported_once_and_only_to_the_next_send_wait_of_its_handle_and_type() {
    with_workers(async |world, _| {
        let peer = world.peer(1, 0);
        drop(world.nodes[0].serve(record::<Item>().1.recipient()));
        sleep(secs(1)).await;

        // Neither a failure that the application has seen, nor one of a plain `send`, is kept.
        peer.send_wait(&Item(0)).await.unwrap().await.unwrap_err();
        peer.send(&Item(0)).unwrap();
        after(secs(1), peer.send_wait(&Item(0))).await.unwrap();
        sleep(secs(1)).await;

        assert!(peer.send_wait(&Work::default()).await.is_ok());
        assert!(peer.clone().send_wait(&Item(0)).await.is_ok());
        assert!(peer.send(&Item(0)).is_ok());
        sleep(secs(1)).await;

        assert_eq!(peer.send_wait(&Item(0)).await.err(), Some(ENDED));
        assert_eq!(peer.status().queued, 0);
        assert!(peer.send_wait(&Item(0)).await.is_ok());
    });
}
