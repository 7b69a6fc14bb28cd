//! Senders wait for a slow handler for any time, and give up on a stuck handler.

use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::{AskError, Cause, NotSent, Peer, PeerMessage, handler_fn};
use futures_util::future::join_all;
use memberlist_tests::campaign::spawn;
use memberlist_tests::recorder::record_slowly;
use memberlist_tests::{ms, secs};
use tokio::time::{Instant, sleep};

use super::work::{FOREVER, Item, TIMEOUT, Work, after, with_workers};

const STUCK: NotSent = NotSent::Never(Cause::Busy);

/// Returns a message of which 36 fill a handler.
fn large(duration: Duration) -> Work {
    Work { payload: vec![0; 1 << 20].into(), ..Work::taking(duration) }
}

async fn backfill(peer: &Peer, count: usize, message: &impl PeerMessage) -> Result<(), NotSent> {
    let mut sent = Vec::new();
    for _ in 0..count {
        sent.push(peer.send_wait(message).await.unwrap());
    }
    join_all(sent).await.into_iter().collect()
}

#[test]
fn backfill_to_a_slow_handler_loses_nothing() {
    with_workers(async |world, _| {
        let (handled, handler) = record_slowly::<Item>(ms(20));
        world.nodes[0].serve(handler.recipient()).unwrap().detach();
        for peer in [world.peer(1, 0), world.nodes[0].loopback()] {
            for number in 0..10_000 {
                peer.send_wait(&Item(number)).await.unwrap();
            }
            sleep(secs(200)).await;
            assert!(handled.take().iter().map(|item| item.0).eq(0..10_000));
        }
    });
}

#[test]
fn handler_is_stuck_if_it_finishes_nothing_for_the_link_window() {
    for (duration, result) in [(secs(29), Ok(())), (secs(41), Err(STUCK))] {
        for is_local in [false, true] {
            with_workers(async |world, log| {
                world.nodes[0].serve(handler_fn(Work::run)).unwrap().detach();
                let peer = if is_local { world.nodes[0].loopback() } else { world.peer(1, 0) };
                assert_eq!(backfill(&peer, 60, &large(duration)).await, result, "local: {is_local}");
                assert_eq!(log.with("link_window").len(), usize::from(result.is_err()));
            });
        }
    }
}

#[test]
fn stuck_handler_fails_messages_and_requests_while_its_actor_answers_the_other_type_of_another_node() {
    with_workers(async |world, _| {
        let peer = world.peer(1, 0);
        let other_type = world.peer(2, 0);
        let healthy = spawn(async move {
            for _ in 0..60 {
                assert_eq!(other_type.ask(&Item(0), secs(1)).await, Ok(()));
                sleep(secs(1)).await;
            }
        });

        let start = Instant::now();
        let work = large(FOREVER);
        let results =
            tokio::join!(biased; backfill(&peer, 45, &work), after(secs(10), peer.ask(&work, TIMEOUT)));
        assert_eq!(results, (Err(STUCK), Err(AskError::NotSent(STUCK))));
        assert!((secs(30)..secs(40)).contains(&start.elapsed()), "{:?}", start.elapsed());
        healthy.await.unwrap();
    });
}

/// Handles one [`Item`] a second, and [`Work`] immediately.
struct SlowWithItems;

impl Actor for SlowWithItems {
    type Context = Context<Self>;
}

impl Handler<Item> for SlowWithItems {
    type Result = ();

    fn handle(&mut self, _: Item, ctx: &mut Context<Self>) {
        ctx.wait(sleep(secs(1)).into_actor(self));
    }
}

impl Handler<Work> for SlowWithItems {
    type Result = MessageResult<Work>;

    fn handle(&mut self, work: Work, _: &mut Context<Self>) -> Self::Result {
        MessageResult(work.payload)
    }
}

#[test]
fn handler_is_not_stuck_while_its_actor_works_on_earlier_messages_of_another_type() {
    with_workers(async |world, _| {
        let actor = SlowWithItems.start();
        world.nodes[0].serve::<Item>(actor.clone().recipient()).unwrap().detach();
        world.nodes[0].serve::<Work>(actor.recipient()).unwrap().detach();

        let peer = world.peer(1, 0);
        assert_eq!(backfill(&peer, 200, &Item(0)).await, Ok(()));
        assert_eq!(backfill(&peer, 45, &large(Duration::ZERO)).await, Ok(()));
    });
}
