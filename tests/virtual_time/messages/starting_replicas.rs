//! A message for a starting replica waits until its type is served.

use std::future::pending;
use std::time::Duration;

use actix::{Actor, Context, Handler, Message};
use actix_memberlist::{
    AskError, Cause, Cluster, Config, GracefulShutdown, NotSent, Peer, PeerMessage, Select, ShutdownError,
};
use actix_memberlist_services::Services;
use futures_util::StreamExt;
use memberlist_tests::campaign::spawn;
use memberlist_tests::members::with_cluster;
use memberlist_tests::recorder::{Records, record};
use memberlist_tests::{World, addr, ms, secs};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::work::{Item, TIMEOUT};

const NO_HANDLER: NotSent = NotSent::Never(Cause::NoHandler);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Greet(usize);

struct Host(Records<usize>);

impl Actor for Host {
    type Context = Context<Self>;
}

impl Handler<Item> for Host {
    type Result = ();

    fn handle(&mut self, Item(number): Item, _: &mut Context<Self>) {
        self.0.borrow_mut().push(number);
    }
}

impl Handler<Greet> for Host {
    type Result = ();

    fn handle(&mut self, Greet(number): Greet, _: &mut Context<Self>) {
        self.0.borrow_mut().push(number);
    }
}

/// Runs `startup` as the startup of node 1, and returns the handle of node 0 for it.
fn start_with(world: &World, startup: impl AsyncFnOnce(Cluster) + 'static) -> Peer {
    let node = world.nodes[1].clone();
    let shutdown = GracefulShutdown::manual(&node);
    spawn(async move {
        let startup = async {
            startup(node).await;
            Ok::<_, ShutdownError>(())
        };
        shutdown.startup(startup).await.unwrap();
        shutdown.run(pending()).await.unwrap();
    });
    world.peer(0, 1)
}

fn start_for(world: &World, duration: Duration) -> Peer {
    start_with(world, async move |_| sleep(duration).await)
}

#[test]
fn messages_wait_for_their_handlers_and_keep_their_order_although_the_types_are_served_one_by_one() {
    for is_reset in [false, true] {
        with_cluster(1, Config::lan(), 2, async |world| {
            let handled = Records::default();
            let host = Host(handled.clone()).start();
            let peer = start_with(&world, async move |node| {
                sleep(ms(200)).await;
                node.serve::<Item>(host.clone().recipient()).unwrap().detach();
                sleep(ms(200)).await;
                node.serve::<Greet>(host.recipient()).unwrap().detach();
                pending::<()>().await;
            });

            peer.send(&Item(0)).unwrap();
            peer.send(&Greet(1)).unwrap();
            peer.send(&Item(2)).unwrap();
            sleep(ms(100)).await;
            if is_reset {
                world.network.reset_streams(addr(0), addr(1));
            }
            peer.ask(&Greet(3), secs(5)).await.unwrap();
            assert_eq!(handled.take(), [0, 1, 2, 3]);
        });
    }
}

#[test]
fn served_type_passes_an_unserved_type_which_fails_when_the_startup_ends() {
    with_cluster(1, Config::lan(), 2, async |world| {
        let (_, actor) = record::<Item>();
        world.nodes[1].serve(actor.recipient()).unwrap().detach();
        let start = Instant::now();
        let peer = start_for(&world, secs(10));

        let unserved = [&peer, &world.nodes[1].loopback()].map(|peer| peer.send(&Greet(0)).unwrap());
        peer.ask(&Item(1), ms(50)).await.unwrap();
        for sent in unserved {
            assert_eq!(sent.await, Err(NO_HANDLER));
            assert!((secs(10)..secs(11)).contains(&start.elapsed()), "{:?}", start.elapsed());
        }
        assert_eq!(peer.ask(&Greet(2), ms(50)).await, Err(AskError::NotSent(NO_HANDLER)));
    });
}

#[test]
fn message_waits_no_longer_than_the_link_window_and_a_request_expires_as_not_executed() {
    with_cluster(1, Config::lan(), 2, async |world| {
        let start = Instant::now();
        let peer = start_for(&world, 2 * TIMEOUT);
        let sent = peer.send(&Item(0)).unwrap();
        assert_eq!(
            peer.ask(&Greet(1), secs(1)).await,
            Err(AskError::NotSent(NotSent::Never(Cause::Expired)))
        );

        assert_eq!(sent.await, Err(NO_HANDLER));
        assert!((secs(30)..secs(41)).contains(&start.elapsed()), "{:?}", start.elapsed());
    });
}

#[test]
fn ask_all_does_not_wait_for_a_starting_replica_but_reaches_a_type_as_soon_as_it_is_served() {
    with_cluster(1, Config::lan(), 2, async |world| {
        let peer = start_for(&world, TIMEOUT);
        peer.send(&Greet(0)).unwrap();
        let ask_all =
            async || world.nodes[0].ask_all(Select::Others, &Item(1), ms(50)).next().await.unwrap().1;
        for _ in 0..2 {
            assert_eq!(ask_all().await, Err(AskError::NotSent(NO_HANDLER)));
        }

        let (_, actor) = record::<Item>();
        world.nodes[1].serve(actor.recipient()).unwrap().detach();
        assert_eq!(ask_all().await, Ok(()));
    });
}

#[test]
fn services_do_not_wait_for_a_starting_replica_that_has_none() {
    with_cluster(1, Config::lan(), 2, async |world| {
        start_for(&world, TIMEOUT);
        let start = Instant::now();
        Services::start(&world.nodes[0]).await.unwrap().ready().await.unwrap();
        assert!(start.elapsed() < secs(1), "{:?}", start.elapsed());
    });
}
