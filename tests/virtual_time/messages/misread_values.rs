//! Values that a reader would misread, on each path by which they travel or are stored. `changed_types` in `../full`
//! covers far more types, but without a cluster.

use actix::{Actor, Context, Handler, Message, MessageResult};
use actix_memberlist::shared_values::Shared;
use actix_memberlist::store::MemoryStore;
use actix_memberlist::testing::TestCluster;
use actix_memberlist::{
    AskError, Cause, Cluster, Config, Json, MapOptions, MessageType, NotSent, PeerMessage, SendError,
    ShareError, SharedValue, handler_fn,
};
use actix_memberlist_services::{Keyed, Services};
use memberlist_tests::log::Log;
use memberlist_tests::members::with_cluster;
use memberlist_tests::{World, cluster_test, secs};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

const REFUSED: NotSent = NotSent::Never(Cause::Undecodable);

/// Declares messages that share a KIND.
macro_rules! messages {
    ($attributes:tt -> $result:literal; $($type:item)*) => {$(
        #[derive(Clone, Debug, Default, PartialEq, Message, PeerMessage, Serialize, Deserialize)]
        #[rtype(result = $result)]
        #[peer_message $attributes]
        $type
    )*};
}

#[track_caller]
fn assert_fails<T>(result: Result<T, impl ToString>, cause: &str) {
    let error = result.err().expect("the call succeeded").to_string();
    assert!(error.contains(cause), "{error}");
}

/// A keyed actor with a list that it omits while the list is empty.
#[derive(Default, Serialize, Deserialize)]
struct Basket {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    items: Vec<u32>,
    code: Option<Sku>,
}

impl Actor for Basket {
    type Context = Context<Self>;
}

/// A string type that rejects every sample of the tracer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String")]
struct Sku(String);

impl TryFrom<String> for Sku {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        if text.starts_with("SKU-") { Ok(Self(text)) } else { Err(format!("{text} is invalid")) }
    }
}

fn sku() -> Sku {
    Sku("SKU-1".to_owned())
}

mod skipped_variant {
    use super::*;

    messages! { (kind = "step/1") -> "()";
        enum Step { #[default] Pause, #[serde(skip)] _LocalOnly, Resume, Delete }
    }
    messages! { (kind = "next/1") -> "Step"; struct Next; }

    impl SharedValue for Step {
        const KEY: &'static str = "shared-step/1";

        fn merge(&mut self, other: Self) {
            *self = other;
        }
    }

    const CAUSE: &str =
        "Step, the variant `Resume` is not read back as itself; move the variants that serde skips";

    #[test]
    fn variant_after_a_skipped_one_fails_on_every_path() {
        with_cluster(1, Config::lan(), 2, async |world| {
            let node = &world.nodes[0];
            let peer = world.peer(0, 1);
            world.nodes[1].serve(handler_fn(async |_: Step| ())).unwrap().detach();
            world.nodes[1].serve(handler_fn(async |Next| Step::Resume)).unwrap().detach();
            // As JSON the variant is fine, which must not vouch for bincode.
            assert!(actix_memberlist::to_bytes(&Json(Step::Resume)).is_ok());
            assert_eq!(peer.ask(&Step::Pause, secs(1)).await, Ok(()));

            assert!(matches!(peer.send(&Step::Resume), Err(SendError::Encode(_))));
            assert_fails(peer.send(&Step::Resume), CAUSE);
            assert_fails(peer.send(&Step::Delete), "move the variants that serde skips");
            assert_fails(peer.cast(&Step::Resume), CAUSE);
            assert_fails(node.broadcast(&Step::Resume), CAUSE);
            assert_fails(peer.ask(&Next, secs(1)).await, CAUSE);

            let services = Services::start(node).await.unwrap();
            assert_fails(services.topic::<Step>("steps").publish(&Step::Resume), CAUSE);
            assert_fails(services.keys("steps").at("key").ask(&Step::Resume, secs(1)).await, CAUSE);

            let map = node.shared_map_with::<Step, Step>("steps", MapOptions::new()).await.unwrap();
            assert_fails(map.insert(Step::Pause, Step::Resume), CAUSE);
            assert_fails(map.insert(Step::Resume, Step::Pause), CAUSE);
            let shared = Shared::new(Step::Resume);
            assert_fails(node.share_value(&shared), CAUSE);
        });
    }
}

mod changed_after_a_validated_field {
    use super::*;

    messages! { (kind = "pay/1") -> "()";
        struct Pay { sku: Sku, cents: u32, role: Role }
        struct Signed { sku: Sku, cents: i32, role: Role }
        struct Euros { sku: Sku, euros: u32, role: Role }
        struct WithGuest { sku: Sku, cents: u32, role: InsertedRole }
        struct Compatible { sku: Sku, #[serde(alias = "cents")] amount: u64, role: AppendedRole }
    }
    messages! { (kind = "role/1") -> "()";
        enum Role { #[default] Editor, Admin }
        enum InsertedRole { Guest, #[default] Editor, Admin }
        enum AppendedRole { #[default] Editor, Admin, Owner }
    }

    fn pay() -> Pay {
        Pay { sku: sku(), cents: 501, role: Role::Admin }
    }

    /// Asserts that a handler and a map of `T` refuse a `Pay`, and that `MessageType` predicts it.
    fn assert_refused<T: PeerMessage<Result = ()>>(cause: &'static str) {
        let verdict = MessageType::of::<Pay>().differs_from(&MessageType::of::<T>());
        assert!(verdict.as_ref().is_some_and(|verdict| verdict.contains(cause)), "{verdict:?}");

        Log::of(|log| async move {
            let world = World::cluster(1, Config::lan(), 2).await;
            world.nodes[1].serve(handler_fn(async |_: T| ())).unwrap().detach();
            assert_eq!(world.peer(0, 1).send(&pay()).unwrap().await, Err(REFUSED));
            let lines = log.with("restore the type, or give the changed type a new version");
            assert!(lines.iter().any(|line| line.fields.contains(cause) && line.fields.contains("::Pay")));

            let disk = MemoryStore::new();
            let in_file = || MapOptions::new().persist_in_memory(disk.clone());
            let map = world.nodes[0].shared_map_with("payments", in_file()).await.unwrap();
            map.insert(1_u8, pay()).unwrap();
            sleep(secs(5)).await;
            let beside_it = world.nodes[1].shared_map_with::<u8, T>("payments", MapOptions::new()).await;
            assert!(matches!(beside_it, Err(ShareError::OtherTypes { .. })));

            map.close(secs(5)).await;
            let file = disk.record();
            assert_fails(world.nodes[0].shared_map_with::<u8, T>("payments", in_file()).await, cause);
            assert_eq!(disk.record(), file);
        });
    }

    #[test]
    fn field_of_another_type_is_refused() {
        assert_refused::<Signed>("`cents` is written as u32 and read as i32");
    }

    #[test]
    fn replaced_field_is_refused_with_advice() {
        assert_refused::<Euros>("`cents` is read as `euros`; if only its name has changed");
    }

    #[test]
    fn inserted_variant_is_refused() {
        assert_refused::<WithGuest>("`role.Editor` is written as number 1 and read as number 2");
    }

    #[test]
    fn file_opens_after_an_alias_a_wider_integer_and_an_appended_variant_and_after_the_rollback() {
        with_cluster(1, Config::lan(), 1, async |world| {
            let node = &world.nodes[0];
            let disk = MemoryStore::new();
            let in_file = || MapOptions::new().persist_in_memory(disk.clone());
            let old = node.shared_map_with("payments", in_file()).await.unwrap();
            old.insert(1_u8, pay()).unwrap();
            old.close(secs(5)).await;

            let new = node.shared_map_with::<u8, Compatible>("payments", in_file()).await.unwrap();
            assert_eq!(new.get(&1), Some(Compatible { sku: sku(), amount: 501, role: AppendedRole::Admin }));
            new.close(secs(5)).await;

            let old = node.shared_map_with::<u8, Pay>("payments", in_file()).await.unwrap();
            assert_eq!(old.get(&1), Some(pay()));
        });
    }

    #[test]
    fn map_refuses_any_value_that_its_type_rejects_without_quoting_it() {
        with_cluster(1, Config::lan(), 1, async |world| {
            let map = world.nodes[0].shared_map_with::<u8, Sku>("skus", MapOptions::new()).await.unwrap();
            map.insert(1, sku()).unwrap();
            let error = map.insert(1, Sku("secret".repeat(1000))).unwrap_err().to_string();
            assert!(error.contains("Sku rejects it") && !error.contains("secret"), "{error}");
            assert_eq!(map.get(&1), Some(sku()));
        });
    }
}

mod json {
    use actix_memberlist::network::memory::Link;
    use actix_memberlist_services::TopicEvent;
    use memberlist_tests::recorder::record;

    use super::*;

    messages! { (json, kind = "order/1") -> "()";
        struct Order { limit: Option<u32>, padding: String }
        struct Renamed { max_price: Option<u32>, padding: String }
        struct Extended { limit: Option<u32>, padding: String, note: Option<String> }
    }
    messages! { (json, kind = "last/1") -> "Order"; struct LastOrder; }
    messages! { (json, kind = "last/1") -> "Renamed"; struct LastRenamed; }
    messages! { (json, kind = "patch/1") -> "Option<()>"; struct Patch { phone: Option<Option<String>> } }

    impl Handler<Renamed> for Basket {
        type Result = ();

        fn handle(&mut self, _: Renamed, _: &mut Context<Self>) {}
    }

    fn order(limit: Option<u32>, len: usize) -> Order {
        Order { limit, padding: "x".repeat(len) }
    }

    #[test]
    fn value_of_a_renamed_optional_field_is_refused_on_every_path() {
        let verdict = MessageType::of::<Order>().differs_from(&MessageType::of::<Renamed>()).unwrap();
        assert!(verdict.starts_with("`limit` is ignored and `max_price` is missing; "), "{verdict}");

        with_cluster(1, Config::lan(), 2, async |world| {
            let node = &world.nodes[0];
            let peer = world.peer(0, 1);
            let (received, actor) = record::<Renamed>();
            world.nodes[1].serve(actor.recipient()).unwrap().detach();
            let senders = Services::start(node).await.unwrap();
            let receivers = Services::start(&world.nodes[1]).await.unwrap();
            let (events, subscriber) = record::<TopicEvent<Renamed>>();
            let _subscription =
                receivers.topic::<Renamed>("orders").subscribe(subscriber.recipient()).unwrap();
            let _host = receivers
                .keyed("order", async |_| Ok(Basket::default()))
                .handles::<Renamed>()
                .start()
                .unwrap();
            sleep(secs(10)).await;

            for (limit, arrivals) in [(Some(10), 0), (None, 1)] {
                for len in [0, 100_000] {
                    let order = order(limit, len);
                    assert_eq!(peer.send(&order).unwrap().await.is_ok(), limit.is_none());
                    assert_eq!(
                        senders.keys("order").at("key").ask(&order, secs(5)).await.is_ok(),
                        limit.is_none()
                    );
                    peer.cast(&order).unwrap();
                    drop((node.broadcast(&order).unwrap(), senders.topic("orders").publish(&order).unwrap()));
                    sleep(secs(30)).await;

                    assert_eq!(received.take().len(), 3 * arrivals);
                    let is_message = |event: &&TopicEvent<Renamed>| matches!(event, TopicEvent::Message(_));
                    assert_eq!(events.take().iter().filter(is_message).count(), arrivals);
                }
            }
        });
    }

    #[test]
    fn request_whose_result_has_a_renamed_field_is_refused() {
        with_cluster(1, Config::lan(), 2, async |world| {
            world.nodes[1].serve(handler_fn(async |LastOrder| order(Some(10), 0))).unwrap().detach();
            assert_eq!(world.peer(0, 1).ask(&LastRenamed, secs(1)).await, Err(AskError::NotSent(REFUSED)));
        });
    }

    #[test]
    fn renamed_field_of_a_tagged_enum_is_refused_with_its_name() {
        messages! { (json, kind = "command/1") -> "()";
            #[serde(tag = "type")] enum Command { #[default] Stop, Buy { limit: Option<u32> } }
            #[serde(tag = "type")] enum RenamedCommand { #[default] Stop, Buy { max_price: Option<u32> } }
        }
        Log::of(|log| async move {
            let world = World::cluster(1, Config::lan(), 2).await;
            world.nodes[1].serve(handler_fn(async |_: RenamedCommand| ())).unwrap().detach();
            let buy = async |limit| world.peer(0, 1).send(&Command::Buy { limit }).unwrap().await;
            assert_eq!((buy(None).await, buy(Some(10)).await), (Ok(()), Err(REFUSED)));
            assert_eq!(log.with("`limit` is ignored and `max_price` is missing").len(), 1);
        });
    }

    #[test]
    fn cast_whose_sender_cannot_be_asked_arrives_only_if_no_field_is_ignored() {
        with_cluster(1, Config::lan(), 2, async |world| {
            let (received, actor) = record::<Extended>();
            world.nodes[1].serve(actor.recipient()).unwrap().detach();
            world.network.set_default(Link { mute: true, ..Link::default() });
            world.peer(0, 1).cast(&order(Some(1), 0)).unwrap();
            world.peer(0, 1).cast(&Renamed { max_price: Some(2), ..Renamed::default() }).unwrap();
            sleep(secs(6)).await;
            assert_eq!(received.take(), [Extended { limit: Some(1), ..Extended::default() }]);
        });
    }

    #[test]
    fn stored_value_is_read_whatever_fields_have_changed() {
        with_cluster(1, Config::lan(), 2, async |world| {
            let old = world.nodes[0].shared_map_with("orders", MapOptions::new()).await.unwrap();
            old.insert(1_u8, Json(order(Some(10), 1))).unwrap();
            sleep(secs(5)).await;
            let new = world.nodes[1]
                .shared_map_with::<u8, Json<Renamed>>("orders", MapOptions::new())
                .await
                .unwrap();
            assert_eq!(new.get(&1).unwrap().padding, "x");
        });
    }

    #[test]
    fn null_inside_some_fails_in_a_message_and_in_a_result() {
        const CAUSE: &str = "JSON reads a `Some` around `None`, `()` or `null` back as `None`";
        with_cluster(1, Config::lan(), 2, async |world| {
            world.nodes[1].serve(handler_fn(async |Patch { phone }| phone.map(drop))).unwrap().detach();
            let ask = async |phone| world.peer(0, 1).ask(&Patch { phone }, secs(1)).await;
            assert_eq!(ask(None).await, Ok(None));
            assert!(
                matches!(ask(Some(None)).await, Err(AskError::Send(SendError::Encode(why))) if why.contains(CAUSE))
            );
            assert_fails(ask(Some(Some("1".to_owned()))).await, CAUSE);
        });
    }

    #[test]
    fn type_may_normalize_a_value_when_it_reads_it() {
        fn trim<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
            String::deserialize(deserializer).map(|text| text.trim().to_owned())
        }
        messages! { (kind = "name/1") -> "()"; struct Name { #[serde(deserialize_with = "trim")] text: String } }
        assert!(actix_memberlist::to_bytes(&Name { text: " Ann ".to_owned() }).is_ok());
    }
}

mod kept_state {
    use super::*;

    messages! { (json, kind = "fill/1") -> "Vec<u32>";
        /// Replaces the items if there are any, and the code.
        struct Fill { items: Option<Vec<u32>>, code: String }
    }

    impl Handler<Fill> for Basket {
        type Result = MessageResult<Fill>;

        fn handle(&mut self, fill: Fill, _: &mut Context<Self>) -> Self::Result {
            self.code = Some(Sku(fill.code));
            if let Some(items) = fill.items {
                self.items = items;
            }
            MessageResult(self.items.clone())
        }
    }

    #[cluster_test]
    async fn request_that_leaves_an_unreadable_state_fails_and_the_last_good_state_stays(
        cluster: TestCluster,
    ) {
        let release = async |node: Cluster| {
            let services = Services::start(&node).await.unwrap();
            let start = async |_| Ok(Basket { items: vec![0], code: None });
            services.keyed("basket", start).handles::<Fill>().keep_state().start().unwrap()
        };
        let fill = async |items, code: &str| {
            cluster.app::<Keyed>(0).at("ann").ask(&Fill { items, code: code.to_owned() }, secs(15)).await
        };

        cluster.start(2, release).await;
        for item in 0..200 {
            fill(Some(vec![item]), "SKU-1").await.unwrap();
        }
        assert_fails(fill(Some(Vec::new()), "SKU-1").await, "missing field `items`");
        assert_fails(
            fill(Some(vec![7]), "invalid").await,
            "Basket cannot read what it has written: field `code`",
        );

        cluster.rolling_deploy(release).await;
        assert_eq!(fill(None, "SKU-1").await.unwrap(), [199]);
    }
}
