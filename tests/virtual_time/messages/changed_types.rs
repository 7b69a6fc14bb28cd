//! Every path that carries an application type must refuse a type with swapped fields and accept a compatible
//! change. For shared maps, see `application/shared_maps.rs`.

use std::cell::RefCell;
use std::rc::Rc;

use actix::Message;
use actix_memberlist::internal::send_encoded;
use actix_memberlist::network::memory::Link;
use actix_memberlist::peer_messages::Upload;
use actix_memberlist::shared_values::Shared;
use actix_memberlist::{
    AskError, Cause, Cluster, Config, NotSent, PeerMessage, Select, SharedValue, handler_fn, to_bytes,
};
use actix_memberlist_services::{Services, TopicEvent};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use memberlist_tests::log::Log;
use memberlist_tests::members::with_cluster;
use memberlist_tests::recorder::record;
use memberlist_tests::{World, ms, secs};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

const REFUSED: NotSent = NotSent::Never(Cause::Undecodable);

/// A payload size that exceeds one datagram, in bytes.
const LARGE: usize = 2000;

macro_rules! releases {
    ($($(#[$doc:meta])* $name:ident { $($field:ident: $type:ty),* })*) => {$(
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq, Message, PeerMessage, Serialize, Deserialize)]
        #[rtype(result = "()")]
        #[peer_message(kind = "pay/1")]
        struct $name { $($field: $type,)* note: Bytes }

        impl $name {
            fn new(from: u8, len: usize) -> Self {
                Self { from: from.into(), to: 9, note: vec![0; len].into() }
            }
        }

        impl SharedValue for $name {
            const KEY: &'static str = "pay/1";

            fn merge(&mut self, other: Self) {
                self.from = self.from.max(other.from);
                self.to = self.to.max(other.to);
            }
        }
    )*};
}

releases! {
    Pay { from: u64, to: u64 }
    Swapped { to: u64, from: u64 }
    /// Compatible with `Pay`, but has a different schema.
    Narrower { from: u32, to: u64 }
}

fn serve(node: &Cluster) -> Rc<RefCell<Vec<Pay>>> {
    let (received, actor) = record::<Pay>();
    node.serve(actor.recipient()).unwrap().detach();
    received
}

fn dropped(node: &Cluster, reason: &str) -> u64 {
    node.metrics().dropped[reason]
}

/// Asserts that node 1 has logged the KIND, the sender and the field.
#[track_caller]
fn assert_logged(log: &Log) {
    let lines = log.with("`to` is written as number 1 and read as number 2");
    let names_all = |fields: &str| ["node=n001", "pay/1", "n000#"].iter().all(|part| fields.contains(part));
    assert!(lines.iter().any(|line| names_all(&line.fields)), "{:?}", log.lines());
}

/// Runs `send` twice on node 0, and asserts that node 1 refuses both messages.
fn assert_refused(send: impl AsyncFn(&World)) {
    Log::of(|log| async move {
        let world = World::cluster(1, Config::lan(), 3).await;
        let received = serve(&world.nodes[1]);
        for count in 1..=2 {
            send(&world).await;
            sleep(secs(2)).await;
            assert_eq!(*received.borrow(), []);
            assert_eq!(dropped(&world.nodes[1], "undecodable"), count);
        }
        assert_logged(&log);
    });
}

#[test]
fn cast_is_refused() {
    assert_refused(async |world| world.peer(0, 1).cast(&Swapped::new(1, 0)).unwrap());
}

#[test]
fn short_broadcast_is_refused() {
    assert_refused(async |world| drop(world.nodes[0].broadcast(&Swapped::new(1, 0)).unwrap()));
}

#[test]
fn short_broadcast_is_refused_when_it_falls_back_to_a_stream() {
    assert_refused(async |world| {
        world.network.set_default(Link { loss: 1.0, ..Link::default() });
        sleep(secs(10)).await;
        drop(world.nodes[0].broadcast(&Swapped::new(1, 0)).unwrap());
    });
}

#[test]
fn large_broadcast_is_refused_and_its_sender_is_told() {
    assert_refused(async |world| {
        assert_eq!(world.nodes[0].broadcast(&Swapped::new(1, LARGE)).unwrap().await, Err(REFUSED));
    });
}

#[test]
fn fanouts_and_encoded_messages_are_refused() {
    Log::of(|log| async move {
        let world = World::cluster(1, Config::lan(), 2).await;
        let (node, swapped, received) = (&world.nodes[0], Swapped::new(1, 0), serve(&world.nodes[1]));
        let sent = send_encoded::<Swapped>(&world.peer(0, 1), to_bytes(&swapped).unwrap());
        assert_eq!(sent.unwrap().await, Err(REFUSED));
        assert_eq!(node.send_all(Select::Others, &swapped).queued, 1);
        let (_, answer) = node.ask_all(Select::Others, &swapped, secs(1)).next().await.unwrap();
        assert_eq!(answer, Err(AskError::NotSent(REFUSED)));
        assert_eq!((received.borrow().len(), dropped(&world.nodes[1], "undecodable")), (0, 3));
        assert_logged(&log);
    });
}

#[test]
fn message_whose_type_was_first_encoded_as_a_result_is_refused() {
    // Use a separate type, because schemas are cached for the whole process.
    releases! { Receipt { to: u64, from: u64 } }

    #[derive(Message, PeerMessage, Serialize, Deserialize)]
    #[rtype(result = "Receipt")]
    struct GetReceipt;

    with_cluster(1, Config::lan(), 2, async |world| {
        world.nodes[0].serve(handler_fn(async |GetReceipt| Receipt::new(1, 0))).unwrap().detach();
        let receipt = world.peer(1, 0).ask(&GetReceipt, secs(1)).await.unwrap();
        let _received = serve(&world.nodes[1]);
        assert_eq!(world.peer(0, 1).send(&receipt).unwrap().await, Err(REFUSED));
    });
}

#[test]
fn upload_with_another_head_or_result_is_refused() {
    #[derive(Message, PeerMessage, Serialize, Deserialize)]
    #[rtype(result = "i64")]
    #[peer_message(kind = "pay/1")]
    struct WantsNumber(Pay);

    Log::of(|log| async move {
        let world = World::cluster(1, Config::lan(), 2).await;
        world.nodes[1].serve_upload(handler_fn(async |_: Upload<Pay>| ())).unwrap().detach();
        let (peer, refused) = (world.peer(0, 1), Some(AskError::NotSent(REFUSED)));
        assert_eq!(peer.upload(&Swapped::new(1, 0), stream::empty()).await.err(), refused);
        assert_eq!(peer.upload(&WantsNumber(Pay::new(1, 0)), stream::empty()).await.err(), refused);
        assert_eq!(peer.upload(&Narrower::new(1, 0), stream::empty()).await, Ok(()));
        assert_eq!(dropped(&world.nodes[1], "undecodable"), 2);
        assert_logged(&log);
    });
}

#[test]
fn shared_value_is_refused_in_push_pull_and_as_a_change() {
    Log::of(|log| async move {
        // Without periodic push/pulls, the change is the only later refusal.
        let mut world = World::new(1, Config { push_pull_interval: secs(3600), ..Config::lan() });
        let swapped = Shared::new(Swapped::new(1, 0));
        let (pay, narrower) = (Shared::<Pay>::default(), Shared::new(Narrower::new(2, 0)));
        world.add(world.builder(0).share_value(&swapped)).await;
        world.add(world.builder(1).share_value(&pay)).await;
        world.join([1]).await;
        sleep(secs(30)).await;
        let states = dropped(&world.nodes[1], "undecodable");
        assert_eq!((pay.read(Pay::clone), states > 0), (Pay::default(), true));
        assert_logged(&log);

        swapped.merge(Swapped::new(3, 0)).unwrap();
        sleep(secs(1)).await;
        assert_eq!(
            (pay.read(Pay::clone), dropped(&world.nodes[1], "undecodable")),
            (Pay::default(), states + 1)
        );

        world.add(world.builder(2).share_value(&narrower)).await;
        world.join_to(2, 1).await;
        sleep(secs(1)).await;
        assert_eq!(pay.read(Pay::clone), Pay::new(2, 0));
        assert_eq!(dropped(&world.nodes[1], "unshared"), 0);
    });
}

#[test]
fn topics_and_named_recipients_refuse_it() {
    with_cluster(1, Config::lan(), 2, async |world| {
        let sender = Services::start(&world.nodes[0]).await.unwrap();
        let receiver = Services::start(&world.nodes[1]).await.unwrap();
        let topic = sender.topic::<Swapped>("payments").keep_last(1);
        drop(topic.publish(&Swapped::new(1, 0)).unwrap());
        sleep(secs(5)).await;
        let ((events, subscriber), (received, actor)) = (record::<TopicEvent<Pay>>(), record::<Pay>());
        let _subscription = receiver.topic::<Pay>("payments").subscribe(subscriber.recipient()).unwrap();
        let _name = receiver.register::<Pay>("bank", actor.recipient()).unwrap();
        // The publisher does not know the subscriber yet, so this message is sent when it catches up.
        drop(topic.publish(&Swapped::new(2, 0)).unwrap());
        sleep(secs(5)).await;
        // The second message is sent in chunks.
        drop((
            topic.publish(&Swapped::new(3, 0)).unwrap(),
            topic.publish(&Swapped::new(4, 100_000)).unwrap(),
        ));
        assert!(
            sender.recipient::<Swapped>("bank", secs(1)).unwrap().send(Swapped::new(5, 0)).await.is_err()
        );
        sleep(secs(30)).await;
        let missed = |event: &TopicEvent<Pay>| match event {
            TopicEvent::Missed(count) => *count,
            TopicEvent::Message(message) => panic!("misread as {:?}", message.msg),
        };
        assert_eq!(events.borrow().iter().map(missed).sum::<u64>(), 4);
        assert!(dropped(&world.nodes[1], "undecodable") >= 6);
        assert_eq!(*received.borrow(), []);
    });
}

#[test]
fn equal_types_need_no_link_and_compatible_ones_arrive_in_order() {
    with_cluster(1, Config::lan(), 2, async |world| {
        let (node, peer, received) = (&world.nodes[0], world.peer(0, 1), serve(&world.nodes[1]));
        peer.cast(&Pay::new(0, 0)).unwrap();
        node.broadcast(&Pay::new(0, 0)).unwrap().await.unwrap();
        sleep(secs(1)).await;
        assert_eq!((received.take().len(), world.nodes[1].metrics().links), (2, 0));

        (0..100).for_each(|from| peer.cast(&Narrower::new(from, 0)).unwrap());
        sleep(secs(1)).await;
        assert_eq!(received.take(), (0..100).map(|from| Pay::new(from, 0)).collect::<Vec<_>>());
        assert_eq!(node.broadcast(&Narrower::new(1, LARGE)).unwrap().await, Ok(()));
    });
}

#[test]
fn held_messages_are_bounded_and_refused_if_their_sender_cannot_be_asked() {
    Log::of(|log| async move {
        let world = World::cluster(1, Config::lan(), 2).await;
        let (receiver, received) = (&world.nodes[1], serve(&world.nodes[1]));
        world.network.set_default(Link { mute: true, ..Link::default() });
        for _ in 0..20 {
            (0..500).for_each(|_| world.peer(0, 1).cast(&Narrower::new(1, 500)).unwrap());
            sleep(ms(20)).await;
        }
        let overflow = dropped(receiver, "handler_busy");
        assert!(overflow > 0);
        sleep(secs(6)).await;
        assert_eq!((received.borrow().len(), dropped(receiver, "undecodable")), (0, 10_000 - overflow));
        assert_eq!(log.with("cannot compare").len(), 1);

        world.network.set_default(Link::default());
        sleep(secs(10)).await;
        world.peer(0, 1).cast(&Narrower::new(1, 0)).unwrap();
        sleep(secs(1)).await;
        assert_eq!(*received.borrow(), [Pay::new(1, 0)]);
    });
}
