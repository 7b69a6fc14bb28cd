//! The errors and log lines for messages with `#[peer_message(json)]` that cannot be encoded or decoded.

use std::collections::{BTreeMap, HashMap};

use actix::{Actor, Context, Handler, Message, MessageResult};
use actix_memberlist::internal::type_mismatches;
use actix_memberlist::{AskError, Cause, Config, Json, MessageType, NotSent, PeerMessage, SendError};
use actix_memberlist_services::{Keyed, KeyedError, NotHandled, Services, TopicEvent};
use memberlist_tests::log::Log;
use memberlist_tests::recorder::{Records, record};
use memberlist_tests::{World, secs};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::sleep;

const REFUSED: AskError = AskError::NotSent(NotSent::Never(Cause::Undecodable));

/// Each message about this type begins with its name, which is long.
type Prices = Result<HashMap<String, BTreeMap<Vec<String>, String>>, HashMap<String, f64>>;

macro_rules! orders {
    ($($result:literal, $type:item)*) => {
        $(
            #[derive(Message, PeerMessage, Serialize, Deserialize)]
            #[rtype(result = $result)]
            #[peer_message(kind = "order/1")]
            $type
        )*
    };
}

orders! {
    "Prices", #[peer_message(json)] struct Order { wants: Wants }
    "Prices", struct PlainOrder { wants: Wants }
    "Order", #[peer_message(json)] struct Untyped(Value);
    "()", #[peer_message(json)] struct Offer(Prices);
    "()", struct Empty;
    "()", struct SameValues(char, String);
    "()", struct OneJsonField { wants: Json<Wants> }
}

#[derive(Clone, Copy, Serialize, Deserialize)]
enum Wants {
    Nothing,
    Nan,
    ListAsKey,
}

fn prices(wants: Wants) -> Prices {
    let secret = || "hunter2".to_owned();
    match wants {
        Wants::Nothing => Err([(secret(), 0.0)].into()),
        Wants::Nan => Err([(secret(), f64::NAN)].into()),
        Wants::ListAsKey => Ok([(secret(), [(vec![secret()], secret())].into())].into()),
    }
}

struct Shop;

impl Actor for Shop {
    type Context = Context<Self>;
}

impl Handler<Order> for Shop {
    type Result = MessageResult<Order>;

    fn handle(&mut self, order: Order, _: &mut Context<Self>) -> Self::Result {
        // `Log` records only this target.
        tracing::warn!(target: "actix_memberlist", "the handler runs");
        MessageResult(prices(order.wants))
    }
}

impl Handler<PlainOrder> for Shop {
    type Result = Prices;

    fn handle(&mut self, order: PlainOrder, ctx: &mut Context<Self>) -> Prices {
        self.handle(Order { wants: order.wants }, ctx).0
    }
}

/// Two nodes, of which the second has a handler, keyed actors and a subscriber for `Served`.
struct Pair<Served: PeerMessage + Sync> {
    world: World,
    caller: Services,
    events: Records<TopicEvent<Served>>,
    _shops: Keyed,
}

impl<Served: PeerMessage + Sync> Pair<Served>
where
    Shop: Handler<Served>,
{
    async fn start() -> Self {
        let world = World::cluster(1, Config::lan(), 2).await;
        let caller = Services::start(&world.nodes[0]).await.unwrap();
        let host = Services::start(&world.nodes[1]).await.unwrap();
        let (events, subscriber) = record();

        world.nodes[1].serve::<Served>(Shop.start().recipient()).unwrap().detach();
        host.topic("orders").subscribe(subscriber).unwrap().detach();
        let _shops = host.keyed("shop", async |_| Ok(Shop)).handles::<Served>().start().unwrap();
        sleep(secs(2)).await;
        Self { world, caller, events, _shops }
    }

    /// Returns the errors of a direct request and of a keyed request.
    async fn errors(&self, order: &(impl PeerMessage + Sync)) -> [AskError; 2] {
        let direct = self.world.peer(0, 1).ask(order, secs(1)).await.err().unwrap();
        let keyed = self.caller.keys("shop").at("a").ask(order, secs(15)).await.err().unwrap();
        assert_eq!(direct.is_outcome_unknown(), keyed.is_outcome_unknown());

        // The host logs periodically.
        sleep(secs(5)).await;
        match keyed {
            KeyedError::Never(NotHandled::Link(keyed)) | KeyedError::Unknown(keyed) => [direct, keyed],
            other => panic!("{other}"),
        }
    }

    async fn assert_subscriber_misses(&self, order: &(impl PeerMessage + Sync)) {
        let topic = self.caller.topic("orders");
        topic.publish(order).unwrap().await;
        sleep(secs(10)).await;
        assert!(matches!(self.events.take()[..], [TopicEvent::Missed(1)]));
    }
}

fn assert_other_encoding_is_refused<Served: PeerMessage + Sync>(order: impl PeerMessage + Sync, why: &str)
where
    Shop: Handler<Served>,
{
    Log::of(|log| async move {
        let pair = Pair::<Served>::start().await;
        assert_eq!(pair.errors(&order).await, [REFUSED; 2]);
        pair.world.peer(0, 1).cast(&order).unwrap();
        pair.assert_subscriber_misses(&order).await;
        assert!(log.with("the handler runs").is_empty());

        // `doctor` reports these.
        for node in &pair.world.nodes {
            let mismatches = type_mismatches(node, secs(60));
            let explained = mismatches.iter().filter(|mismatch| mismatch.why.ends_with(why));
            let kinds: Vec<_> = explained.map(|mismatch| mismatch.kind).collect();
            assert_eq!(kinds, ["order/1", "services.publication/1"], "{mismatches:?}");
        }
    });
}

#[test]
fn attribute_without_a_new_version_is_refused_in_both_directions() {
    let wants = Wants::Nothing;
    assert_other_encoding_is_refused::<PlainOrder>(Order { wants }, "written as JSON and read as bincode");
    assert_other_encoding_is_refused::<Order>(PlainOrder { wants }, "written as bincode and read as JSON");
}

#[test]
fn struct_around_one_json_field_may_replace_a_wrapped_message() {
    #[derive(Message, PeerMessage, Serialize, Deserialize)]
    #[rtype(result = "()")]
    struct Wrapped(Wants);

    assert_eq!(MessageType::of::<OneJsonField>().differs_from(&MessageType::of::<Json<Wrapped>>()), None);
}

#[test]
fn plain_types_that_resemble_json_are_refused() {
    let json = MessageType::of::<Order>();
    for plain in [MessageType::of::<Empty>(), MessageType::of::<SameValues>()] {
        assert_eq!(json.differs_from(&plain).unwrap(), "`it` is written as JSON and read as bincode");
        assert_eq!(plain.differs_from(&json).unwrap(), "`it` is written as bincode and read as JSON");
    }
}

#[test]
fn undecodable_request_is_refused_and_its_cause_is_logged() {
    for (order, cause) in [
        (json!({ "user": "hunter2" }), "missing field `wants`"),
        (json!({ "wants": "hunter2" }), "field `wants`: unknown variant, expected one of `Nothing`"),
    ] {
        Log::of(|log| async move {
            let pair = Pair::<Order>::start().await;
            assert_eq!(pair.errors(&Untyped(order)).await, [REFUSED; 2]);

            assert_eq!(log.with(cause).len(), 2, "{:?}", log.with("order/1"));
            assert_eq!(log.with(&format!("keyed actor: order/1: {cause}")).len(), 1);
            assert!(log.with("hunter2").is_empty() && log.with("the handler runs").is_empty());
        });
    }
}

#[test]
fn undecodable_topic_message_is_missed_and_its_cause_is_logged() {
    for repeats in [1, 20_000] {
        Log::of(|log| async move {
            let pair = Pair::<Order>::start().await;
            pair.assert_subscriber_misses(&Untyped(json!({ "user": "hunter2".repeat(repeats) }))).await;

            assert_eq!(log.with("missing field `wants`").len(), 1, "{repeats}");
            assert!(log.with("hunter2").is_empty());
        });
    }
}

#[test]
fn undecodable_result_has_an_unknown_outcome_and_names_the_field() {
    Log::of(|log| async move {
        let pair = Pair::<Order>::start().await;
        for error in pair.errors(&Untyped(json!({ "wants": "Nothing" }))).await {
            assert_eq!(error, AskError::Reply("missing field `wants` at line 1 column 23".into()));
        }
        assert_eq!(log.with("the handler runs").len(), 2);
    });
}

#[test]
fn unencodable_message_or_result_names_the_cause() {
    Log::of(|_| async move {
        let pair = Pair::<Order>::start().await;
        for (wants, cause) in [(Wants::Nan, "a float is NaN"), (Wants::ListAsKey, "key must be a string")] {
            for error in pair.errors(&Offer(prices(wants))).await {
                let AskError::Send(SendError::Encode(why)) = error else { panic!("{error}") };
                assert!(why.contains(cause) && !why.contains("hunter2") && !why.contains('&'), "{why}");
            }
            for error in pair.errors(&Order { wants }).await {
                let AskError::Reply(why) = error else { panic!("{error}") };
                assert!(why.contains(cause) && !why.contains("hunter2"), "{why}");
            }
        }
    });
}
