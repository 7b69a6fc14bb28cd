//! Numbered handlers for one message type, and loopback messages.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use actix::{Actor, AsyncContext, Context, Handler, Message, MessageResult, WrapFuture};
use actix_memberlist::internal::{
    LibraryHandlers, at_handler, send_encoded, serve_in_place, serve_named, upload_at,
};
use actix_memberlist::peer_messages::Upload;
use actix_memberlist::{AskError, Cause, Cluster, Config, NotSent, PeerMessage, to_bytes};
use futures_util::future::join_all;
use memberlist_tests::members::with_cluster;
use memberlist_tests::{ms, secs};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

const TIMEOUT: Duration = secs(5);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u64")]
struct Number(u64);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Word(String);

/// Replies with the sum of `own` and the received number, then sleeps for `pause`.
struct Receiver {
    own: u64,
    pause: Duration,
    heard: Rc<RefCell<Vec<u64>>>,
}

impl Actor for Receiver {
    type Context = Context<Self>;
}

impl Handler<Number> for Receiver {
    type Result = MessageResult<Number>;
    fn handle(&mut self, m: Number, ctx: &mut Context<Self>) -> Self::Result {
        self.heard.borrow_mut().push(m.0);
        ctx.wait(sleep(self.pause).into_actor(self));
        MessageResult(self.own + m.0)
    }
}

impl Handler<Word> for Receiver {
    type Result = ();
    fn handle(&mut self, m: Word, ctx: &mut Context<Self>) {
        self.heard.borrow_mut().push(m.0.len() as u64);
        ctx.wait(sleep(self.pause).into_actor(self));
    }
}

fn serve(node: &Cluster, own: u64, pause: Duration) -> Rc<RefCell<Vec<u64>>> {
    let heard = Rc::<RefCell<Vec<u64>>>::default();
    let desk = Receiver { own, pause, heard: heard.clone() }.start();
    serve_named::<Number>(node, own, "numbered".into(), desk.recipient()).unwrap().detach();
    heard
}

impl Handler<Upload<Number>> for Receiver {
    type Result = u64;
    fn handle(&mut self, upload: Upload<Number>, _: &mut Context<Self>) -> u64 {
        self.own + upload.head.0
    }
}

#[test]
fn upload_goes_to_the_handler_with_its_number() {
    with_cluster(1, Config::lan(), 2, async |world| {
        let (peer, body) = (world.peer(0, 1), futures_util::stream::empty);
        let serve = |own| {
            let desk = Receiver { own, pause: Duration::ZERO, heard: Rc::default() }.start();
            LibraryHandlers(&world.nodes[1]).serve_upload_at::<Number>(own, desk.recipient()).unwrap()
        };
        let (_plain, _other, large) = (serve(0), serve(100), serve(u64::MAX / 2));
        for own in [0, 100, u64::MAX / 2] {
            assert_eq!(upload_at(&peer, own, &Number(7), body()).await, Ok(own + 7));
        }
        assert_eq!(at_handler(&peer, 100).upload(&Number(7), body()).await, Ok(7));
        drop(large);
        let refused = Err(AskError::NotSent(NotSent::Never(Cause::NoHandler)));
        assert_eq!(upload_at(&peer, u64::MAX / 2, &Number(7), body()).await, refused);
    });
}

#[test]
fn numbered_handlers_have_queues_of_their_own() {
    with_cluster(1, Config::lan(), 2, async |world| {
        let peer = world.peer(0, 1);
        // Messages without a number go to handler 0.
        for own in [0, 1, 0x1f, u64::MAX / 2] {
            serve(&world.nodes[1], own, Duration::ZERO);
        }
        for own in [0, 1, 0x1f, u64::MAX / 2] {
            assert_eq!(at_handler(&peer, own).ask(&Number(7), TIMEOUT).await.unwrap(), own + 7);
        }
        assert_eq!(peer.ask(&Number(7), TIMEOUT).await.unwrap(), 7);
        let nobody = at_handler(&peer, 2).ask(&Number(7), TIMEOUT).await;
        assert!(matches!(nobody, Err(AskError::NotSent(NotSent::Never(Cause::NoHandler)))), "{nobody:?}");
        // A slow handler delays only its own messages, and no message is refused.
        let slow = serve(&world.nodes[1], 3, secs(1));
        let sent: Vec<_> = (0..3000).map(|n| at_handler(&peer, 3).send(&Number(n)).unwrap()).collect();
        sleep(secs(1)).await;
        assert_eq!(at_handler(&peer, 1).ask(&Number(1), ms(50)).await.unwrap(), 2);
        assert!(join_all(sent).await.iter().all(Result::is_ok));
        sleep(secs(3000)).await;
        assert_eq!(*slow.borrow(), (0..3000).collect::<Vec<_>>());
        // A message that was encoded once can be sent several times.
        let bytes = to_bytes(&Number(9)).unwrap();
        for own in [1, 0x1f] {
            assert_eq!(send_encoded::<Number>(&at_handler(&peer, own), bytes.clone()).unwrap().await, Ok(()));
        }
    });
}

#[test]
fn loopback_peer_has_order_results_and_backpressure() {
    with_cluster(2, Config { peer_queue_depth: 5000, ..Config::lan() }, 1, async |world| {
        let (node, own) = (&world.nodes[0], world.nodes[0].loopback());
        assert!(node.peer(&world.id(0)).is_none(), "a node is not its own peer");
        let nobody = own.send(&Number(1)).unwrap().await;
        assert_eq!(nobody, Err(NotSent::Never(Cause::NoHandler)));
        serve(node, 0, Duration::ZERO);
        assert_eq!(own.ask(&Number(1), TIMEOUT).await.unwrap(), 1);
        own.cast(&Number(5)).unwrap();
        sleep(secs(1)).await;
        let slow = serve(node, 7, ms(2));
        let sent: Vec<_> = (0..5000).map(|n| at_handler(&own, 7).send(&Number(n)).unwrap()).collect();
        assert!(at_handler(&own, 7).send(&Number(0)).is_err(), "the queue is full");
        assert_eq!(join_all(sent).await.iter().filter(|sent| sent.is_ok()).count(), 5000);
        sleep(secs(60)).await;
        assert_eq!(*slow.borrow(), (0..5000).collect::<Vec<_>>());
        // Loopback still works after a long idle period.
        sleep(secs(1000)).await;
        assert_eq!(own.ask(&Number(1), TIMEOUT).await.unwrap(), 1);
        assert_eq!(node.metrics().dropped["handler_busy"], 0);
        node.leave(secs(1)).await.unwrap();
        assert_eq!(own.ask(&Number(1), TIMEOUT).await.unwrap(), 1, "loopback works after a leave");
    });
}

#[test]
fn loopback_messages_that_are_long_delay_only_their_own_kind() {
    with_cluster(5, Config::lan(), 1, async |world| {
        let (node, own) = (&world.nodes[0], world.nodes[0].loopback());
        let heard = Rc::<RefCell<Vec<u64>>>::default();
        let desk = Receiver { own: 0, pause: secs(10), heard: heard.clone() }.start();
        node.serve::<Word>(desk.recipient()).unwrap().detach();
        serve(node, 0, Duration::ZERO);
        let sent: Vec<_> = (0..12).map(|_| own.send(&Word("a".repeat(1 << 20))).unwrap()).collect();
        assert_eq!(own.ask(&Number(1), TIMEOUT).await.unwrap(), 1);
        let done = join_all(sent).await.iter().filter(|sent| sent.is_ok()).count();
        sleep(secs(400)).await;
        assert_eq!(heard.borrow().len(), done);
        for _ in 0..3 {
            assert_eq!(own.send(&Word("b".into())).unwrap().await, Ok(()));
        }
        sleep(secs(100)).await;
        assert_eq!(heard.borrow().len(), done + 3);
    });
}

#[test]
fn function_handler_gets_messages_of_its_number_and_survives_a_panic() {
    with_cluster(3, Config::lan(), 2, async |world| {
        let peer = at_handler(&world.peer(0, 1), 4);
        let (heard, all) = std::sync::mpsc::channel();
        let called = serve_in_place::<Word>(&world.nodes[1], 4, move |word| {
            assert_ne!(word.msg.0, "panic");
            heard.send((word.from.name().to_owned(), word.msg.0)).unwrap();
        });
        for word in ["a", "panic", "b"] {
            let outcome = peer.send(&Word(word.into())).unwrap().await;
            assert_eq!(outcome.is_ok(), word != "panic", "{outcome:?}");
        }
        peer.ask(&Word("c".into()), TIMEOUT).await.unwrap();
        drop(called);
        sleep(secs(1)).await;
        assert_eq!(peer.send(&Word("d".into())).unwrap().await, Err(NotSent::Never(Cause::NoHandler)));
        let heard: Vec<_> = all.try_iter().collect();
        assert_eq!(heard, ["a", "b", "c"].map(|word| ("n000".to_owned(), word.to_owned())));
    });
}

#[test]
fn requests_that_wait_for_capacity_are_all_answered() {
    with_cluster(4, Config::lan(), 2, async |world| {
        let peer = at_handler(&world.peer(0, 1), 1);
        serve(&world.nodes[1], 1, Duration::ZERO);
        let ask = async |n| peer.ask_wait(&Number(n), secs(60)).await.unwrap().await;
        let answers = join_all((0..20_000).map(ask)).await;
        assert!(answers.into_iter().enumerate().all(|(n, answer)| answer.is_ok_and(|it| it == n as u64 + 1)));
    });
}
