//! Handlers for application message types, typed broadcasts, and undecodable messages.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use actix::{Actor, ActorContext, Addr, AsyncContext, Context, Handler, Message, MessageResult, WrapFuture};
use actix_memberlist::delegate_hooks::UserBytes;
use actix_memberlist::peer_messages::FromPeer;
use actix_memberlist::shared_values::Shared;
use actix_memberlist::testing::Strikes;
use actix_memberlist::{
    AskError, Cause, Cluster, Config, NodeId, NotSent, PeerMessage, Select, SendError, ShareError,
    SharedValue, StartError, Stopped, Subscription,
};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::join_all;
use memberlist_tests::members::with_cluster;
use memberlist_tests::{World, paused, secs};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

const TIMEOUT: Duration = secs(10);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "table.set/1")]
struct Set {
    key: String,
    value: Bytes,
}

/// A type with the same KIND as `Set`, from another version of the application.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "table.set/1")]
struct OtherSet {
    key: u64,
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "table.clear/1")]
struct Clear;

/// A message that cannot be serialized.
#[derive(Message, PeerMessage, Deserialize)]
#[rtype(result = "()")]
struct Unserializable;

impl Serialize for Unserializable {
    fn serialize<S: serde::Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
        Err(serde::ser::Error::custom("no words"))
    }
}

#[derive(Default)]
struct Received {
    sets: Vec<(Option<NodeId>, String)>,
    clears: usize,
    bytes: usize,
}

/// Records messages, and sleeps for `pause` after each `Set`. The key "stop" stops the actor, and "panic"
/// makes it panic.
#[derive(Default)]
struct Store {
    heard: Rc<RefCell<Received>>,
    pause: Duration,
}

impl Actor for Store {
    type Context = Context<Self>;
}

impl Store {
    fn set(&mut self, from: Option<NodeId>, set: Set, ctx: &mut Context<Self>) {
        match &*set.key {
            "stop" => ctx.stop(),
            "panic" => panic!("injected panic"),
            _ if !self.pause.is_zero() => ctx.wait(sleep(self.pause).into_actor(self)),
            _ => {}
        }
        self.heard.borrow_mut().sets.push((from, set.key));
    }
}

impl Handler<Set> for Store {
    type Result = ();
    fn handle(&mut self, set: Set, ctx: &mut Context<Self>) {
        self.set(None, set, ctx);
    }
}

impl Handler<FromPeer<Set>> for Store {
    type Result = ();
    fn handle(&mut self, m: FromPeer<Set>, ctx: &mut Context<Self>) {
        self.set(Some(m.from), m.msg, ctx);
    }
}

impl Handler<Clear> for Store {
    type Result = ();
    fn handle(&mut self, _: Clear, _: &mut Context<Self>) {
        self.heard.borrow_mut().clears += 1;
    }
}

impl Handler<UserBytes> for Store {
    type Result = ();
    fn handle(&mut self, _: UserBytes, _: &mut Context<Self>) {
        self.heard.borrow_mut().bytes += 1;
    }
}

fn ear(pause: Duration) -> (Rc<RefCell<Received>>, Addr<Store>) {
    let ear = Store { pause, ..Store::default() };
    (ear.heard.clone(), ear.start())
}

/// Serves `Set`, without sender information, until the subscription is dropped.
fn subscribe(node: &Cluster) -> (Rc<RefCell<Received>>, Subscription) {
    let (heard, ear) = ear(Duration::ZERO);
    (heard, node.serve::<Set>(ear.recipient()).expect("the node is running"))
}

/// Serves `Set` until the node stops.
fn serve(node: &Cluster) -> Rc<RefCell<Received>> {
    let (heard, serving) = subscribe(node);
    serving.detach();
    heard
}

fn set(key: &str, len: usize) -> Set {
    Set { key: key.into(), value: vec![7; len].into() }
}

fn keys(heard: &Rc<RefCell<Received>>) -> Vec<String> {
    heard.borrow().sets.iter().map(|(_, key)| key.clone()).collect()
}

fn dropped(node: &Cluster, reason: &str) -> u64 {
    node.metrics().dropped[reason]
}

/// Broadcasts from the first node, and waits until the message has arrived everywhere.
async fn spread<M: PeerMessage<Result = ()>>(world: &World, msg: &M) {
    let spread = world.nodes[0].broadcast(msg).expect("the call is accepted");
    assert_eq!(timeout(TIMEOUT, spread).await.expect("no timeout"), Ok(()));
    sleep(secs(3)).await;
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "slow without optimization")]
fn typed_broadcast_reaches_each_handler_of_its_type_once_at_any_size() {
    with_cluster(1, Config::lan(), 40, async |world| {
        let recorders: Vec<_> = world.nodes.iter().map(|_| ear(Duration::ZERO)).collect();
        for (i, (node, (_, ear))) in world.nodes.iter().zip(&recorders).enumerate() {
            match i % 2 {
                0 => node.serve_from::<Set>(ear.clone().recipient()).expect("the node is running").detach(),
                _ => node.serve::<Set>(ear.clone().recipient()).expect("the node is running").detach(),
            }
            node.serve::<Clear>(ear.clone().recipient()).expect("the node is running").detach();
            node.serve_bytes(ear.clone().recipient()).expect("the node is running").detach();
        }
        let dialled = |world: &World| world.nodes[0].metrics().streams_dialled;
        let before = dialled(&world);
        spread(&world, &set("small", 600)).await;
        assert!(dialled(&world) < before + 20, "a small broadcast uses gossip");
        spread(&world, &set("large", 700)).await;
        assert!(dialled(&world) >= before + 39, "a large broadcast uses streams");
        sleep(TIMEOUT).await;
        for (i, (heard, _)) in recorders.iter().enumerate() {
            let from = (i % 2 == 0).then(|| world.id(0));
            let all = ["small", "large"].map(|key| (from.clone(), key.to_owned()));
            let heard = heard.borrow();
            assert_eq!(heard.sets, if i == 0 { &[] } else { &all[..] }, "n{i:03}");
            assert_eq!((heard.clears, heard.bytes), (0, 0));
        }
    });
}

#[test]
fn messages_without_a_handler_or_unreadable_ones_are_counted() {
    with_cluster(2, Config::lan(), 3, async |world| {
        let heard = serve(&world.nodes[1]);
        spread(&world, &Clear).await;
        spread(&world, &OtherSet { key: 5 }).await;
        spread(&world, &set("next", 2000)).await;
        let counts = |i: usize| {
            ["no_handler", "undecodable", "handler_busy"].map(|reason| dropped(&world.nodes[i], reason))
        };
        assert_eq!((counts(1), counts(2)), ([1, 1, 0], [3, 0, 0]));
        assert_eq!(keys(&heard), ["next"]);
        assert_eq!(dropped(&world.nodes[0], "undelivered"), 1, "only a stream reports the missing handler");
    });
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "slow without optimization")]
fn slow_handler_loses_only_its_own_excess_messages() {
    with_cluster(3, Config { total_queue_bytes: 400_000, ..Config::lan() }, 3, async |world| {
        let (slow, sleeper) = ear(10 * TIMEOUT);
        world.nodes[1].serve::<Set>(sleeper.recipient()).expect("the node is running").detach();
        let quick = serve(&world.nodes[2]);
        let (other, clearer) = ear(Duration::ZERO);
        world.nodes[1].serve::<Clear>(clearer.recipient()).expect("the node is running").detach();
        let mut refused = 0;
        for _ in 0..40 {
            let message = set("large", 1000);
            let spreads =
                (0..200).map(|_| world.nodes[0].broadcast(&message).expect("the queue has capacity"));
            let spreads = join_all(spreads);
            for outcome in timeout(TIMEOUT, spreads).await.expect("no timeout") {
                assert!(matches!(outcome, Ok(()) | Err(NotSent::Never(Cause::Busy))), "{outcome:?}");
                refused += u64::from(outcome.is_err());
            }
            spread(&world, &Clear).await;
        }
        assert_eq!((quick.borrow().sets.len(), other.borrow().clears), (8000, 40));
        let (busy, done) = (dropped(&world.nodes[1], "handler_busy"), slow.borrow().sets.len() as u64);
        assert!(done < 10, "the handler is slow");
        assert_eq!(refused, busy, "every refusal is reported to the sender");
        // A handler holds 4 MiB and 4.5 times `total_queue_bytes`, and each message has slightly over 1,000 bytes.
        assert!((5850..6000).contains(&(8000 - busy - done)), "{busy} refused, {done} done");
        for node in &world.nodes {
            assert_eq!((node.view().alive_count(), node.health()), (3, 0));
            assert_eq!(node.metrics().messages_received["suspect"], 0);
        }
    });
}

#[test]
fn last_handler_of_a_kind_gets_its_messages_until_it_unsubscribes() {
    with_cluster(4, Config::lan(), 2, async |world| {
        let node = &world.nodes[1];
        let (first, serving_first) = subscribe(node);
        spread(&world, &set("one", 1)).await;
        let (second, ear) = ear(Duration::ZERO);
        let serving_second = node.serve_from::<Set>(ear.recipient()).expect("the node is running");
        spread(&world, &set("two", 1)).await;
        let (third, serving_third) = subscribe(node);
        drop((serving_first, serving_second));
        spread(&world, &set("three", 1)).await;
        drop(serving_third);
        spread(&world, &set("four", 1)).await;
        assert_eq!([&first, &second, &third].map(keys), [["one"], ["two"], ["three"]]);
        assert_eq!(second.borrow().sets[0].0, Some(world.id(0)));
        assert_eq!(dropped(node, "no_handler"), 1);
    });
}

#[test]
fn stopped_or_panicked_handler_can_be_replaced() {
    with_cluster(5, Config::lan(), 2, async |world| {
        let node = &world.nodes[1];
        for (round, end) in ["stop", "panic"].into_iter().enumerate() {
            let heard = serve(node);
            for key in ["before", end, "after"] {
                spread(&world, &set(key, 1)).await;
            }
            assert_eq!(keys(&heard)[0], "before");
            assert!(!keys(&heard).contains(&"after".to_owned()));
            assert_eq!(dropped(node, "no_handler"), round as u64 + 1);
        }
        let heard = serve(node);
        spread(&world, &set("again", 1)).await;
        assert_eq!(keys(&heard), ["again"]);
        assert_eq!(dropped(node, "handler_gone"), 1, "only the message that caused the panic is counted");
    });
}

#[test]
fn handlers_survive_a_panic_of_the_delegates_actor() {
    paused(async {
        let mut world = World::new(6, Config::lan());
        let strikes = Strikes::default();
        world.start(1).await;
        world.nodes.push(world.builder(1).strikes(strikes.clone()).start().await.expect("the node starts"));
        world.join([1]).await;
        let heard = serve(&world.nodes[1]);
        spread(&world, &set("one", 1)).await;
        strikes.arm(("Delegates", "user"));
        spread(&world, &set("lost", 1)).await;
        assert_eq!(strikes.hits().len(), 1);
        spread(&world, &set("two", 1)).await;
        assert_eq!(keys(&heard)[0], "one");
        assert_eq!(keys(&heard).last().map(|key| &**key), Some("two"));
    });
}

#[test]
fn unsendable_broadcast_is_refused_immediately() {
    with_cluster(7, Config { max_message_size: 2000, ..Config::lan() }, 2, async |world| {
        let node = &world.nodes[0];
        let refused =
            |result: Result<_, SendError>| result.map(drop).expect_err("the broadcast must be refused");
        assert_eq!(refused(node.broadcast(&Unserializable)), SendError::Encode("no words".into()));
        let too_large = refused(node.broadcast(&set("", 2000)));
        // The sender's address and the kind precede the message and count towards the limit.
        assert!(matches!(too_large, SendError::TooLarge { len: 2004, max: 1900..2000 }), "{too_large:?}");
        node.shutdown().await;
        assert_eq!(refused(node.broadcast(&set("", 1))), SendError::Stopped);
        let (_, ear) = ear(Duration::ZERO);
        assert!(matches!(node.serve::<Set>(ear.clone().recipient()), Err(Stopped)));
        assert!(matches!(node.serve_from::<Set>(ear.recipient()), Err(Stopped)));
    });
}

/// Defines messages with a field that bincode can encode but not decode.
macro_rules! unreadable {
    ($($name:ident: $type:ty;)*) => {
        $(
            #[derive(Message, PeerMessage, Serialize, Deserialize)]
            #[rtype(result = "()")]
            struct $name($type);
        )*
    };
}

unreadable! {
    Json: serde_json::Value;
    OfTag: Tagged;
    OfUntagged: Untagged;
    OfFlat: Flat;
    OfShort: Short;
    OfOneWay: OneWay;
    Perhaps: (u8, Option<serde_json::Value>);
    Either: Choice;
    OfBoth: Both;
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "type")]
enum Tagged {
    A { n: u32 },
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "type", content = "content")]
enum Both {
    A { n: u32 },
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    N(u32),
}

#[derive(Serialize, Deserialize)]
struct Inner {
    n: u32,
}

#[derive(Serialize, Deserialize)]
struct Flat {
    #[serde(flatten)]
    inner: Inner,
}

#[derive(Serialize, Deserialize)]
struct Short {
    n: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    note: Option<String>,
    rest: Vec<u32>,
}

#[derive(Serialize, Deserialize)]
struct OneWay {
    n: u32,
    #[serde(skip_serializing)]
    _secret: String,
}

#[derive(Serialize, Deserialize)]
enum Choice {
    Ping,
    Data(serde_json::Value),
}

/// A request whose reply bincode cannot decode.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Untagged")]
struct Echo(u32);

impl Handler<Echo> for Store {
    type Result = MessageResult<Echo>;
    fn handle(&mut self, Echo(n): Echo, _: &mut Context<Self>) -> Self::Result {
        MessageResult(Untagged::N(n))
    }
}

/// Asserts that every send method refuses `msg` for the same reason, and returns the reason.
async fn refused<M: PeerMessage<Result = ()>>(node: &Cluster, msg: &M) -> String {
    let peer = &node.peers()[0];
    let encode = |error| match error {
        SendError::Encode(why) => why,
        other => panic!("{}: {other}", M::KIND),
    };
    let asked = |error| match error {
        AskError::Send(error) => encode(error),
        other => panic!("{}: {other}", M::KIND),
    };
    let all = [
        peer.send(msg).map(drop).map_err(encode),
        peer.send_wait(msg).await.map(drop).map_err(encode),
        peer.cast(msg).map_err(encode),
        peer.ask(msg, TIMEOUT).await.map_err(asked),
        peer.upload(msg, futures_util::stream::empty()).await.map_err(asked),
        node.broadcast(msg).map(drop).map_err(encode),
        node.send_all(Select::Others, msg).refused.pop().map_or(Ok(()), |(_, error)| Err(encode(error))),
        node.ask_all(Select::Others, msg, TIMEOUT)
            .next()
            .await
            .expect("one peer is selected")
            .1
            .map_err(asked),
    ];
    let whys = all.map(|sent| sent.expect_err(M::KIND));
    assert!(whys.iter().all(|why| *why == whys[0]), "{whys:?}");
    let prefixes =
        ["bincode cannot decode this type", "bincode requires the length", "bincode requires the field"];
    assert!(prefixes.iter().any(|prefix| whys[0].starts_with(prefix)), "{}: {}", M::KIND, whys[0]);
    whys[0].clone()
}

#[test]
fn message_that_no_node_could_read_is_refused_by_its_sender() {
    with_cluster(8, Config::lan(), 2, async |world| {
        let (node, peer) = (&world.nodes[0], &world.nodes[0].peers()[0]);
        let asks = "requires a self-describing format";
        assert!(refused(node, &Json(serde_json::json!({ "n": 1 }))).await.contains(asks));
        assert!(refused(node, &OfTag(Tagged::A { n: 1 })).await.contains(asks));
        assert!(refused(node, &OfBoth(Both::A { n: 1 })).await.contains(asks));
        assert!(refused(node, &OfUntagged(Untagged::N(1))).await.contains(asks));
        assert!(refused(node, &OfFlat(Flat { inner: Inner { n: 1 } })).await.contains("`flatten`"));
        let one_way = OfOneWay(OneWay { n: 1, _secret: "s".into() });
        assert!(refused(node, &one_way).await.contains("`skip_serializing`"));
        // Whether these messages can be sent depends on their field values.
        let short = |note: Option<&str>| OfShort(Short { n: 0, note: note.map(Into::into), rest: vec![0] });
        peer.send(&short(Some("note"))).expect("no field is skipped");
        assert!(refused(node, &short(None)).await.contains("`note`"));
        peer.send(&Perhaps((1, None))).expect("the message contains no `Value`");
        assert!(refused(node, &Perhaps((1, Some(1.into())))).await.contains(asks));
        peer.send(&Either(Choice::Ping)).expect("the message contains no `Value`");
        assert!(refused(node, &Either(Choice::Data("text".into()))).await.contains(asks));
        peer.send(&Either(Choice::Ping)).expect("an earlier refusal does not affect this variant");
    });
}

#[test]
fn answer_that_cannot_be_read_fails_the_request_with_its_cause() {
    with_cluster(9, Config::lan(), 2, async |world| {
        let (_, ear) = ear(Duration::ZERO);
        world.nodes[1].serve::<Echo>(ear.recipient()).expect("the node is running").detach();
        let Err(AskError::Reply(why)) = world.nodes[0].peers()[0].ask(&Echo(1), TIMEOUT).await else {
            panic!("decoding must fail")
        };
        assert!(why.contains("bincode cannot decode this type") && why.contains("`untagged`"), "{why}");
    });
}

#[derive(Default, Serialize, Deserialize)]
struct Documents(BTreeMap<String, serde_json::Value>);

impl SharedValue for Documents {
    const KEY: &'static str = "documents/1";
    fn merge(&mut self, other: Self) {
        self.0.extend(other.0);
    }
}

#[test]
fn shared_value_that_no_node_could_read_is_refused_by_its_owner() {
    paused(async {
        let world = World::new(10, Config::lan());
        let full = || Documents([("a".to_owned(), 1.into())].into());
        let started = world.builder(0).share_value(&Shared::new(full())).start().await;
        assert!(
            matches!(&started, Err(StartError::Share("documents/1", why)) if why.to_string().contains("`serde_json::Value`"))
        );
        let documents = Shared::<Documents>::default();
        let node =
            world.builder(1).share_value(&documents).start().await.expect("an empty map can be decoded");
        let merged = documents.merge(full());
        assert!(
            matches!(&merged, Err(ShareError::Send(SendError::Encode(why))) if why.contains("`serde_json::Value`")),
            "{merged:?}"
        );
        assert!(documents.read(|documents| documents.0.is_empty()), "the value is unchanged");
        node.shutdown().await;
    });
}

static READ: AtomicUsize = AtomicUsize::new(0);

/// Counts in `READ` how often it is deserialized.
#[derive(Message, PeerMessage, Serialize)]
#[rtype(result = "()")]
struct Counted(u8);

impl<'de> Deserialize<'de> for Counted {
    fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        READ.fetch_add(1, Relaxed);
        u8::deserialize(from).map(Self)
    }
}

#[test]
fn message_types_are_read_back_with_their_first_message_only() {
    with_cluster(11, Config::lan(), 2, async |world| {
        let send = || world.nodes[0].peers()[0].send(&Counted(1)).expect("the queue has capacity");
        drop(send());
        // The type is deserialized once for each of its two schemas, and once to check that it round-trips.
        assert_eq!(READ.load(Relaxed), 3);
        (1..1000).for_each(|_| drop(send()));
        sleep(TIMEOUT).await;
        assert_eq!(READ.load(Relaxed), 3);
    });
}
