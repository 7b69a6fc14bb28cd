//! Messages from one sender reach an actor in the order of sending, whatever their types.

use std::sync::Arc;

use actix::{Actor, Addr, Context, Handler, Message, Recipient, ResponseFuture};
use actix_memberlist::{Cluster, Config, Peer, PeerMessage};
use actix_memberlist_services::Services;
use futures_util::future::join_all;
use memberlist_tests::members::with_cluster;
use memberlist_tests::recorder::Records;
use memberlist_tests::{addr, ms, secs};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::sleep;

/// The number of unfinished one-way messages at which other types can pass a type.
const FAR_BEHIND: usize = 1024;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Put(usize);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Delete(usize);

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
}

impl Actor for Store {
    type Context = Context<Self>;
}

impl Handler<Put> for Store {
    type Result = ();

    fn handle(&mut self, Put(number): Put, _: &mut Context<Self>) {
        self.handled.borrow_mut().push(number);
    }
}

impl Handler<Delete> for Store {
    type Result = ();

    fn handle(&mut self, Delete(number): Delete, _: &mut Context<Self>) {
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
    let store = Store { handled: handled.clone(), lock: Arc::new(Semaphore::new(0)) };
    (store.start(), handled)
}

fn serve(node: &Cluster) -> Records<usize> {
    let (store, handled) = start();
    node.serve::<Put>(store.clone().recipient()).unwrap().detach();
    node.serve::<Delete>(store.clone().recipient()).unwrap().detach();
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
fn pending_requests_that_fill_the_link_do_not_block_another_recipient() {
    with_cluster(5, Config { peer_queue_depth: 32, ..Config::lan() }, 2, async |world| {
        let (services, _) = register(&world.nodes).await;
        let to_acquire = services.recipient("store", secs(5)).unwrap();
        let to_release = services.recipient("store", secs(5)).unwrap();

        let responses = join_all((0..100).map(|number| to_acquire.send(Acquire(number))));
        to_release.do_send(Release(100));
        assert_eq!(responses.await, [Ok(()); 100]);
    });
}

#[test]
fn request_follows_the_earlier_messages_unless_their_handler_is_far_behind() {
    for acquires in [FAR_BEHIND, FAR_BEHIND + 1] {
        with_cluster(6, Config::lan(), 2, async |world| {
            let handled = serve(&world.nodes[1]);
            let peer = world.peer(0, 1);
            // The last message follows after any pause has arrived.
            for number in 0..acquires - 1 {
                peer.send(&Acquire(number)).unwrap();
            }
            sleep(secs(1)).await;
            peer.send(&Acquire(acquires - 1)).unwrap();

            peer.ask(&Release(acquires), secs(1)).await.unwrap();
            assert_eq!(handled.take()[FAR_BEHIND], acquires);
        });
    }
}

#[test]
fn recipient_that_waits_for_its_handler_does_not_block_the_recipient_of_another_type() {
    for is_named in [false, true] {
        with_cluster(6, Config::lan(), 2, async |world| {
            let peer = world.peer(0, 1);
            let (to_acquire, to_release, handled) = if is_named {
                let (services, handled) = register(&world.nodes).await;
                (services.recipient("store", secs(5)), services.recipient("store", secs(5)), handled)
            } else {
                (peer.recipient(), peer.recipient(), serve(&world.nodes[1]))
            };

            let to_acquire = to_acquire.unwrap();
            for number in 0..8000 {
                to_acquire.do_send(Acquire(number));
            }
            to_release.unwrap().do_send(Release(8000));
            sleep(secs(1)).await;

            let mut handled = handled.take();
            let position = handled.iter().position(|number| *number == 8000).expect("the release arrives");
            handled.remove(position);
            assert!(position >= FAR_BEHIND, "{position}");
            assert_eq!(handled, Vec::from_iter(0..8000));
        });
    }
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
