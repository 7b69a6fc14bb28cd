//! Messages from one sender reach an actor in the order of sending, whatever their types, their sizes and the calls
//! that send them.

use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, Addr, AsyncContext, Context, Handler, Message, Recipient, ResponseFuture, WrapFuture};
use actix_memberlist::{AskError, Cause, Cluster, Config, NotSent, Peer, PeerMessage, Select};
use actix_memberlist_services::Services;
use bytes::Bytes;
use futures_util::StreamExt;
use memberlist_tests::members::with_cluster;
use memberlist_tests::recorder::Records;
use memberlist_tests::{addr, ms, secs};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::sleep;

/// The number of unfinished one-way messages at which a type is paused.
const FAR_BEHIND: usize = 1024;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Put(usize);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Delete(usize);

/// A message that needs the bulk connection.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Snapshot(usize, Bytes);

impl Snapshot {
    fn numbered(number: usize) -> Self {
        Self(number, vec![0; 70_000].into())
    }
}

/// Stays pending until the actor gets a [`Release`].
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Acquire(usize);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Release(usize);

struct Store {
    handled: Records<usize>,
    lock: Arc<Semaphore>,
    /// The time that a [`Put`] takes.
    delay: Duration,
}

impl Actor for Store {
    type Context = Context<Self>;
}

impl Handler<Put> for Store {
    type Result = ();

    fn handle(&mut self, Put(number): Put, ctx: &mut Context<Self>) {
        self.handled.borrow_mut().push(number);
        if !self.delay.is_zero() {
            ctx.wait(sleep(self.delay).into_actor(self));
        }
    }
}

impl Handler<Delete> for Store {
    type Result = ();

    fn handle(&mut self, Delete(number): Delete, _: &mut Context<Self>) {
        self.handled.borrow_mut().push(number);
    }
}

impl Handler<Snapshot> for Store {
    type Result = ();

    fn handle(&mut self, Snapshot(number, _): Snapshot, _: &mut Context<Self>) {
        self.handled.borrow_mut().push(number);
    }
}

impl Handler<Acquire> for Store {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, Acquire(number): Acquire, _: &mut Context<Self>) -> Self::Result {
        self.handled.borrow_mut().push(number);
        let lock = self.lock.clone();
        Box::pin(async move { drop(lock.acquire().await) })
    }
}

impl Handler<Release> for Store {
    type Result = ();

    fn handle(&mut self, Release(number): Release, _: &mut Context<Self>) {
        self.handled.borrow_mut().push(number);
        self.lock.add_permits(1);
    }
}

fn start() -> (Addr<Store>, Records<usize>) {
    let handled = Records::default();
    let store = Store { handled: handled.clone(), lock: Arc::new(Semaphore::new(0)), delay: Duration::ZERO };
    (store.start(), handled)
}

fn serve(node: &Cluster) -> Records<usize> {
    let (store, handled) = start();
    node.serve::<Put>(store.clone().recipient()).unwrap().detach();
    node.serve::<Delete>(store.clone().recipient()).unwrap().detach();
    node.serve::<Snapshot>(store.clone().recipient()).unwrap().detach();
    node.serve::<Acquire>(store.clone().recipient()).unwrap().detach();
    node.serve::<Release>(store.recipient()).unwrap().detach();
    handled
}

/// Registers an actor as "store" on the second node, and returns the services of the first node.
async fn register(nodes: &[Cluster]) -> (Services, Records<usize>) {
    let caller = Services::start(&nodes[0]).await.unwrap();
    let host = Services::start(&nodes[1]).await.unwrap();
    let (store, handled) = start();
    host.register::<Put>("store", store.clone()).unwrap().detach();
    host.register::<Delete>("store", store.clone()).unwrap().detach();
    host.register::<Acquire>("store", store.clone()).unwrap().detach();
    host.register::<Release>("store", store).unwrap().detach();
    sleep(secs(1)).await;
    (caller, handled)
}

/// Sends a burst of two types, and asserts that it is handled in order.
async fn assert_order(handled: &Records<usize>, put: impl Fn(Put), delete: impl Fn(Delete)) {
    for number in 0..900 {
        if number % 3 == 1 { delete(Delete(number)) } else { put(Put(number)) }
    }
    sleep(secs(10)).await;
    assert_eq!(handled.take(), Vec::from_iter(0..900));
}

async fn assert_order_to(peer: &Peer, handled: &Records<usize>) {
    assert_order(handled, |put| drop(peer.send(&put)), |delete| drop(peer.send(&delete))).await;
}

async fn assert_order_through(puts: Recipient<Put>, deletes: Recipient<Delete>, handled: &Records<usize>) {
    assert_order(handled, |put| puts.do_send(put), |delete| deletes.do_send(delete)).await;
}

#[test]
fn served_actor_gets_two_types_in_order_from_a_peer_and_from_its_own_node() {
    with_cluster(1, Config::lan(), 2, async |world| {
        let handled = serve(&world.nodes[1]);
        assert_order_to(&world.peer(0, 1), &handled).await;
        assert_order_to(&world.nodes[1].loopback(), &handled).await;
    });
}

#[test]
fn order_holds_across_reconnects() {
    with_cluster(2, Config::lan(), 2, async |world| {
        let handled = serve(&world.nodes[1]);
        let peer = world.peer(0, 1);
        assert_order_to(&peer, &handled).await;

        let resets = async {
            for _ in 0..3 {
                tokio::task::yield_now().await;
                world.network.reset_streams(addr(0), addr(1));
                sleep(ms(100)).await;
            }
        };
        tokio::join!(assert_order_to(&peer, &handled), resets);
        assert!(world.nodes[0].metrics().links_down > 0);
    });
}

#[test]
fn registered_actor_gets_two_types_in_order() {
    with_cluster(3, Config::lan(), 2, async |world| {
        let (services, handled) = register(&world.nodes).await;
        let puts = services.find("store").unwrap();
        let deletes = services.find("store").unwrap();
        assert_order(&handled, |put| drop(puts.send(&put)), |delete| drop(deletes.send(&delete))).await;
    });
}

#[test]
fn recipients_of_one_peer_keep_the_order_also_after_all_were_dropped() {
    with_cluster(4, Config::lan(), 2, async |world| {
        let handled = serve(&world.nodes[1]);
        for _ in 0..2 {
            let puts = world.peer(0, 1).recipient().unwrap();
            let deletes = world.peer(0, 1).with_trace_context(None).recipient().unwrap();
            let weak = puts.downgrade();
            assert_order_through(puts, deletes, &handled).await;

            sleep(ms(1)).await;
            assert!(weak.upgrade().is_none(), "the relay should have dropped the mailbox");
        }
    });
}

#[test]
fn recipients_of_one_name_keep_the_order_whatever_their_timeouts() {
    with_cluster(5, Config::lan(), 2, async |world| {
        let (services, handled) = register(&world.nodes).await;
        let puts = services.recipient("store", secs(1)).unwrap();
        let deletes = services.recipient("store", secs(5)).unwrap();
        assert_order_through(puts, deletes, &handled).await;
    });
}

#[test]
fn recipients_of_one_name_keep_the_order_while_the_send_queue_is_full() {
    with_cluster(5, Config { peer_queue_depth: 32, ..Config::lan() }, 2, async |world| {
        let (services, handled) = register(&world.nodes).await;
        let puts = services.recipient("store", secs(1)).unwrap();
        let deletes = services.recipient("store", secs(1)).unwrap();
        assert_order_through(puts, deletes, &handled).await;
    });
}

#[test]
fn small_message_of_another_type_neither_passes_a_large_one_nor_is_passed() {
    with_cluster(1, Config::lan(), 2, async |world| {
        let handled = serve(&world.nodes[1]);
        world.all_serve().await;
        for peer in [world.peer(0, 1), world.nodes[1].loopback()] {
            peer.send(&Snapshot::numbered(0)).unwrap();
            peer.send(&Delete(1)).unwrap();
            let large_request = peer.ask_wait(&Snapshot::numbered(2), secs(1)).await.unwrap();
            peer.ask(&Put(3), secs(1)).await.unwrap();
            large_request.await.unwrap();
            assert_eq!(handled.take(), [0, 1, 2, 3]);
        }
    });
}

#[test]
fn order_follows_a_type_that_moves_to_another_actor() {
    with_cluster(1, Config::lan(), 2, async |world| {
        let handled = serve(&world.nodes[1]);
        let (other, _) = start();
        world.nodes[1].serve::<Delete>(other.recipient()).unwrap().detach();
        world.all_serve().await;
        let peer = world.peer(0, 1);
        let send_both = async || {
            peer.send(&Snapshot::numbered(0)).unwrap();
            peer.send(&Delete(1)).unwrap();
            sleep(secs(10)).await;
        };
        send_both().await;
        assert_eq!(handled.take(), [0]);

        let handled = serve(&world.nodes[1]);
        sleep(ms(10)).await;
        send_both().await;
        assert_eq!(handled.take(), [0, 1]);
    });
}

#[test]
fn direct_call_follows_the_messages_in_every_kind_of_recipient() {
    for count in [10, 10_000] {
        with_cluster(1, Config::lan(), 2, async |world| {
            let (services, registered) = register(&world.nodes).await;
            let served = serve(&world.nodes[1]);
            let (store, exposed) = start();
            let address = world.nodes[1].expose::<Put>(store.recipient()).unwrap();
            let remote = world.nodes[0].resolve(&address.address());
            let peer = world.peer(0, 1);
            let fill =
                |recipient: Recipient<Put>| (0..count).for_each(|number| recipient.do_send(Put(number)));

            fill(peer.recipient().unwrap());
            peer.ask(&Delete(count), secs(5)).await.unwrap();
            fill(remote.recipient().unwrap());
            remote.ask(&Put(count), secs(5)).await.unwrap();
            fill(services.recipient("store", secs(5)).unwrap());
            services.find("store").unwrap().ask(&Delete(count), secs(5)).await.unwrap();

            for handled in [served, exposed, registered] {
                assert!(handled.take().into_iter().eq(0..=count));
            }
        });
    }
}

#[test]
fn request_waits_behind_a_paused_type_of_its_actor_and_expires_as_not_executed() {
    for (acquires, result) in [(FAR_BEHIND, Ok(())), (FAR_BEHIND + 1, Err(NotSent::Never(Cause::Expired)))] {
        with_cluster(6, Config::lan(), 2, async |world| {
            let handled = serve(&world.nodes[1]);
            let peer = world.peer(0, 1);
            // The last message follows after any pause has arrived.
            for number in 0..acquires - 1 {
                peer.send(&Acquire(number)).unwrap();
            }
            sleep(secs(1)).await;
            peer.send(&Acquire(acquires - 1)).unwrap();

            let response = peer.ask(&Release(acquires), secs(1)).await;
            assert_eq!(response, result.map_err(AskError::NotSent));
            sleep(secs(60)).await;
            assert_eq!(handled.take().contains(&acquires), result.is_ok());
        });
    }
}

#[test]
fn request_that_finds_no_connection_fails_as_not_executed() {
    with_cluster(6, Config::lan(), 2, async |world| {
        let handled = serve(&world.nodes[1]);
        world.all_serve().await;
        world.network.unplug(addr(1));
        let mut responses = world.nodes[0].ask_all(Select::Others, &Put(0), secs(20));

        let never = |cause| Err(AskError::NotSent(NotSent::Never(cause)));
        assert_eq!(world.peer(0, 1).ask(&Put(1), ms(100)).await, never(Cause::Expired));
        assert_eq!(responses.next().await.unwrap().1, never(Cause::Unreachable));
        assert!(handled.take().is_empty());
    });
}

#[test]
fn actor_whose_backlog_awaits_a_later_message_gets_it_once_that_backlog_has_failed() {
    with_cluster(6, Config::lan(), 2, async |world| {
        let handled = serve(&world.nodes[1]);
        let peer = world.peer(0, 1);
        let to_acquire = peer.recipient().unwrap();
        for number in 0..8000 {
            to_acquire.do_send(Acquire(number));
        }
        peer.recipient().unwrap().do_send(Release(8000));

        sleep(secs(29)).await;
        assert!(!handled.borrow().contains(&8000));
        sleep(secs(11)).await;
        let handled = handled.take();
        assert!(handled.is_sorted() && handled.last() == Some(&8000));
    });
}

#[test]
fn recipient_of_a_stuck_actor_neither_delays_another_actor_nor_is_emptied_by_its_messages() {
    with_cluster(6, Config::lan(), 2, async |world| {
        serve(&world.nodes[1]);
        let (other, handled) = start();
        world.nodes[1].serve::<Put>(other.recipient()).unwrap().detach();
        let peer = world.peer(0, 1);
        let to_stuck = peer.recipient().unwrap();
        let to_other = peer.recipient().unwrap();

        let mut accepted = 0;
        for round in 0..100 {
            accepted += (0..1000).filter(|_| to_stuck.try_send(Acquire(0)).is_ok()).count();
            to_other.do_send(Put(2 * round));
            peer.ask(&Put(2 * round + 1), ms(20)).await.unwrap();
        }
        assert!(handled.take().into_iter().eq(0..200));
        assert!(accepted < 10_000, "{accepted}");
    });
}

#[test]
fn other_type_does_not_pass_the_backlog_of_a_slow_actor() {
    with_cluster(7, Config::lan(), 2, async |world| {
        let handled = Records::default();
        let store =
            Store { handled: handled.clone(), lock: Arc::new(Semaphore::new(0)), delay: ms(1) }.start();
        world.nodes[1].serve::<Put>(store.clone().recipient()).unwrap().detach();
        world.nodes[1].serve::<Delete>(store.recipient()).unwrap().detach();

        let peer = world.peer(0, 1);
        for number in 0..10_000 {
            if number % 100 == 1 {
                peer.send_wait(&Delete(number)).await.unwrap();
            } else {
                peer.send_wait(&Put(number)).await.unwrap();
            }
        }
        peer.ask(&Delete(10_000), secs(60)).await.unwrap();
        assert!(handled.take().into_iter().eq(0..=10_000));
    });
}

#[test]
fn pending_requests_do_not_block_the_message_that_releases_them() {
    with_cluster(7, Config::lan(), 2, async |world| {
        serve(&world.nodes[1]);
        let peer = world.peer(0, 1);
        let mut responses = Vec::new();
        for number in 0..2 * FAR_BEHIND {
            responses.push(peer.ask_wait(&Acquire(number), secs(1)).await.unwrap());
        }

        assert_eq!(peer.ask(&Release(0), secs(1)).await, Ok(()));
        for response in responses {
            assert_eq!(response.await, Ok(()));
        }
    });
}

#[test]
fn end_of_one_subscription_leaves_the_other_handlers_of_its_actor() {
    with_cluster(8, Config::lan(), 2, async |world| {
        let (store, handled) = start();
        let node = &world.nodes[1];
        let peer = world.peer(0, 1);
        let acquires = node.serve::<Acquire>(store.clone().recipient()).unwrap();
        node.serve::<Put>(store.clone().recipient()).unwrap().detach();
        for number in 0..100 {
            peer.send(&Acquire(number)).unwrap().await.unwrap();
        }

        drop(acquires);
        node.serve::<Delete>(store.recipient()).unwrap().detach();
        assert_eq!(handled.take().len(), 100);
        assert_order_to(&peer, &handled).await;
        assert_eq!(node.metrics().dropped["handler_gone"], 0);
    });
}
