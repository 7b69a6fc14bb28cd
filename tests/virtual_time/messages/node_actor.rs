//! An application that uses the node only through `Addr<Node>`.

use std::collections::BTreeMap;

use actix::prelude::*;
use actix_memberlist::node_actor::{
    BroadcastMessage, ForceLeave, Join, Leave, Ping, SendTo, Serve, SetMeta, SetPingPayload, SetTags,
    Subscribe,
};
use actix_memberlist::{Config, MemberEvent, NodeEvent, NodeId, PeerMessage, Replay, SendError};
use memberlist_tests::log::Log;
use memberlist_tests::recorder::record;
use memberlist_tests::{World, addr, ms, paused, secs};
use serde::{Deserialize, Serialize, Serializer};
use tokio::time::sleep;

#[derive(Message, PeerMessage, Serialize, Deserialize, Debug, PartialEq)]
#[rtype(result = "()")]
struct Note(u32);

#[derive(Message, PeerMessage, Deserialize)]
#[rtype(result = "()")]
struct Explosive;

impl Serialize for Explosive {
    fn serialize<S: Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
        panic!("planned panic");
    }
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Text(String);

fn id(world: &World, i: usize) -> NodeId {
    world.nodes[i].view().local().id.clone()
}

#[test]
fn subscription_of_do_send_lasts_and_that_of_send_ends_with_its_guard() {
    paused(async {
        let mut world = World::new(1, Config::lan());
        world.start(3).await;
        world.all_serve().await;
        let node = world.nodes[0].addr();
        let [(detached, first), (guarded, second)] = [record::<MemberEvent>(), record()];
        node.do_send(Subscribe { to: first.recipient(), replay: Replay::None });
        let guard =
            node.send(Subscribe { to: second.recipient(), replay: Replay::None }).await.unwrap().unwrap();

        world.nodes[1].join(&["10.0.0.1"]).await.unwrap();
        sleep(secs(1)).await;
        drop(guard);
        world.nodes[2].join(&["10.0.0.1"]).await.unwrap();
        sleep(secs(1)).await;
        assert_eq!((detached.borrow().len(), guarded.borrow().len()), (2, 1));
    });
}

#[test]
fn detached_subscription_replaces_only_the_earlier_detached_one_of_its_actor() {
    paused(async {
        let mut world = World::new(1, Config::lan());
        world.start(2).await;
        world.all_serve().await;
        let node = &world.nodes[0];
        let [(repeated, first), (guarded, second)] = [record::<MemberEvent>(), record()];
        let (node_events, third) = record::<NodeEvent>();

        // An actor does this if it subscribes in `started` and is restarted.
        for _ in 0..3 {
            node.addr().do_send(Subscribe { to: first.clone().recipient(), replay: Replay::None });
            node.subscribe_node(third.clone().recipient()).unwrap().detach();
        }
        let subscribe = || node.subscribe(second.clone().recipient(), Replay::None).unwrap();
        let _kept = subscribe();
        subscribe().detach();
        drop(subscribe());

        world.nodes[1].join(&["10.0.0.1"]).await.unwrap();
        sleep(secs(1)).await;
        assert_eq!((repeated.borrow().len(), guarded.borrow().len()), (1, 2));
        assert_eq!(
            node_events.borrow().iter().filter(|event| matches!(event, NodeEvent::Joined { .. })).count(),
            1
        );
    });
}

#[test]
fn handler_of_send_ends_with_its_guard() {
    paused(async {
        let world = World::cluster(1, Config::lan(), 2).await;
        let (notes, handler) = record::<Note>();
        let guard = world.nodes[1].addr().send(Serve { to: handler.recipient() }).await.unwrap().unwrap();
        let send = async |number| {
            let request = SendTo { to: id(&world, 1), message: Note(number) };
            world.nodes[0].addr().send(request).await.unwrap().unwrap().await
        };

        send(1).await.unwrap();
        drop(guard);
        sleep(ms(10)).await;
        send(2).await.unwrap_err();
        assert_eq!(*notes.borrow(), [Note(1)]);
    });
}

#[test]
fn do_send_serves_sends_and_broadcasts_in_order_before_a_leave() {
    paused(async {
        let world = World::cluster(1, Config::lan(), 3).await;
        let records = [0, 1, 2].map(|i| {
            let (notes, handler) = record::<Note>();
            world.nodes[i].addr().do_send(Serve { to: handler.recipient() });
            notes
        });

        let node = world.nodes[0].addr();
        node.do_send(SendTo { to: id(&world, 0), message: Note(7) });
        node.do_send(BroadcastMessage { message: Note(0) });
        sleep(secs(2)).await;
        for number in 1..1000 {
            node.do_send(SendTo { to: id(&world, 1), message: Note(number) });
        }
        node.send(Leave { within: secs(5) }).await.unwrap().unwrap();
        sleep(secs(1)).await;

        assert_eq!(*records[0].borrow(), [Note(7)]);
        assert_eq!(*records[1].borrow(), (0..1000).map(Note).collect::<Vec<_>>());
        assert_eq!(*records[2].borrow(), [Note(0)]);
    });
}

#[test]
fn each_error_that_do_send_drops_is_logged_once_a_minute() {
    Log::of(async |log| {
        let world = World::cluster(1, Config { max_message_size: 1 << 16, ..Config::lan() }, 2).await;
        let node = world.nodes[0].addr();
        let large = || "x".repeat(1 << 17);
        for _ in 0..3 {
            node.do_send(Join { seeds: vec!["10.0.0.9".into()] });
            node.do_send(SetTags { tags: BTreeMap::from([("key".into(), large())]) });
            node.do_send(SetMeta { meta: large().into() });
            node.do_send(SetPingPayload { payload: large().into() });
            node.do_send(Ping { name: "absent".into(), addr: addr(8) });
            node.do_send(ForceLeave { name: "nobody".into() });
            node.do_send(SendTo { to: NodeId::new("stranger", 1), message: Note(1) });
            node.do_send(SendTo { to: id(&world, 1), message: Text(large()) });
            node.do_send(BroadcastMessage { message: Text(large()) });
        }
        sleep(secs(30)).await;

        for request in ["Join", "SetTags", "SetMeta", "SetPingPayload", "Ping", "ForceLeave"] {
            assert_eq!(log.with(&format!("request={request:?} error=")).len(), 1, "{:?}", log.lines());
        }
        assert_eq!(log.with("stranger").len(), 1);
        assert_eq!(log.with("message was not queued").len(), 2);
        assert_eq!(log.with("broadcast was not queued").len(), 1);
        assert_eq!(world.nodes[0].metrics().dropped["not_queued"], 9);
    });
}

#[test]
fn panic_in_serialize_fails_only_its_message() {
    paused(async {
        let world = World::cluster(1, Config::lan(), 2).await;
        let node = world.nodes[0].addr();
        for _ in 0..30 {
            let sent = node.send(SendTo { to: id(&world, 1), message: Explosive }).await.unwrap();
            assert!(matches!(sent, Err(SendError::Encode(_))));
            let sent = node.send(BroadcastMessage { message: Explosive }).await.unwrap();
            assert!(matches!(sent, Err(SendError::Encode(_))));
        }
        assert!(world.nodes[0].is_running());
        assert_eq!(world.nodes[0].metrics().dropped["panicked"], 0);
    });
}

#[test]
fn warning_about_the_last_handle_names_the_address() {
    Log::of(async |log| {
        let node = World::new(1, Config::lan()).builder(0).start().await.unwrap().addr();
        sleep(secs(1)).await;
        assert!(!node.connected());
        assert_eq!(log.with("Addr<Node>").len(), 1);
    });
}
