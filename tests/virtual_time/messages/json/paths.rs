//! `#[peer_message(json)]` on each path that a message can take between two releases.

use actix::{Actor, Context, Handler, Message, MessageResponse};
use actix_memberlist::peer_messages::{FromPeer, Upload};
use actix_memberlist::testing::TestCluster;
use actix_memberlist::{
    Cluster, Config, Json, MessageType, PeerMessage, Request, Select, channel, from_bytes, handler_fn,
    to_bytes,
};
use actix_memberlist_services::{Keyed, Services, TopicEvent};
use futures_util::{StreamExt, stream};
use memberlist_tests::members::with_cluster;
use memberlist_tests::recorder::record;
use memberlist_tests::{cluster_test, secs};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tokio::time::{sleep, timeout};

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "OldLot")]
#[peer_message(json, kind = "bid/1")]
struct OldBid {
    amount: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Message, MessageResponse, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(json, kind = "lot/1")]
struct OldLot {
    price: u32,
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Lot")]
#[peer_message(kind = "bid/1", json)]
struct Bid {
    #[serde(default)]
    note: String,
    amount: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Message, MessageResponse, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(json, kind = "lot/1")]
struct Lot {
    #[serde(default)]
    note: String,
    price: u32,
}

impl Actor for Lot {
    type Context = Context<Self>;
}

impl Handler<Bid> for Lot {
    type Result = Lot;

    fn handle(&mut self, bid: Bid, _: &mut Context<Self>) -> Lot {
        self.price += bid.amount;
        self.note += &bid.note;
        self.clone()
    }
}

fn bid(amount: u32) -> Bid {
    Bid { amount, note: "new".into() }
}

fn lot(price: u32, note: &str) -> Lot {
    Lot { price, note: note.into() }
}

async fn accept(bid: OldBid) -> OldLot {
    OldLot { price: bid.amount }
}

#[test]
fn requests_and_results_gain_a_field_with_each_kind_of_handler() {
    with_cluster(1, Config::lan(), 4, async |world| {
        let with_sender = handler_fn(async |from: FromPeer<OldBid>| accept(from.msg).await);
        let with_deadline = handler_fn(async |request: Request<OldBid>| accept(request.msg).await);
        let with_body = handler_fn(async |upload: Upload<OldBid>| accept(upload.head).await);
        world.nodes[0].serve::<Bid>(lot(0, "new").start().recipient()).unwrap().detach();
        world.nodes[1].serve(handler_fn(accept)).unwrap().detach();
        world.nodes[2].serve_from(with_sender).unwrap().detach();
        world.nodes[3].serve_requests(with_deadline).unwrap().detach();
        world.nodes[3].serve_upload(with_body).unwrap().detach();

        let results = world.nodes[0].ask_all(Select::Others, &bid(1), secs(1)).map(|(_, result)| result);
        assert_eq!(results.collect::<Vec<_>>().await, vec![Ok(lot(1, "")); 3]);
        assert_eq!(world.peer(0, 1).ask_wait(&bid(2), secs(1)).await.unwrap().await, Ok(lot(2, "")));
        assert_eq!(world.nodes[1].loopback().ask(&bid(3), secs(1)).await, Ok(lot(3, "")));
        assert_eq!(world.peer(0, 3).upload(&bid(4), stream::empty()).await, Ok(lot(4, "")));
        assert_eq!(world.peer(1, 0).ask(&OldBid { amount: 5 }, secs(1)).await, Ok(OldLot { price: 5 }));
        assert_eq!(world.peer(0, 1).ask(&Json(bid(6)), secs(1)).await, Ok(lot(6, "")));
    });
}

#[test]
fn one_way_messages_gain_a_field() {
    with_cluster(2, Config::lan(), 2, async |world| {
        let (recipient, mut receiver) = channel::<OldLot>();
        world.nodes[1].serve(recipient).unwrap().detach();
        let peer = world.peer(0, 1);
        let long = "x".repeat(100_000);

        peer.send(&lot(1, "new")).unwrap();
        peer.send_wait(&lot(2, &long)).await.unwrap();
        peer.cast(&lot(3, "new")).unwrap();
        peer.recipient().unwrap().do_send(lot(4, "new"));
        assert_eq!(world.nodes[0].send_all(Select::Others, &lot(5, "new")).queued, 1);
        world.nodes[0].broadcast(&lot(6, "new")).unwrap();
        world.nodes[0].broadcast(&lot(7, &long)).unwrap();

        let mut prices = Vec::new();
        while let Ok(Some((lot, _))) = timeout(secs(5), receiver.recv()).await {
            prices.push(lot.price);
        }
        prices.sort_unstable();
        assert_eq!(prices, [1, 2, 3, 4, 5, 6, 7]);
    });
}

async fn two_replicas(cluster: &TestCluster) -> [Services; 2] {
    cluster.start(2, async |node: Cluster| Services::start(&node).await.unwrap()).await;
    [cluster.app(0), cluster.app(1)]
}

#[cluster_test]
async fn registered_and_keyed_actors_accept_both_releases(cluster: TestCluster) {
    let [host, caller] = two_replicas(&cluster).await;
    host.register("bids", handler_fn(accept)).unwrap().detach();
    let lots = caller.keyed("lot", async |_| Ok(Lot::default())).handles::<Bid>().start().unwrap();
    sleep(secs(1)).await;

    assert_eq!(caller.find("bids").unwrap().ask(&bid(1), secs(1)).await, Ok(lot(1, "")));
    assert_eq!(caller.recipient("bids", secs(1)).unwrap().send(bid(2)).await, Ok(lot(2, "")));
    assert_eq!(lots.at("a").ask(&bid(3), secs(15)).await.unwrap(), lot(3, "new"));
    let remote = host.keys("lot").at("a").ask(&OldBid { amount: 4 }, secs(15)).await;
    assert_eq!(remote.unwrap(), OldLot { price: 7 });
}

#[cluster_test]
async fn short_long_and_retained_topic_messages_gain_a_field(cluster: TestCluster) {
    let [old, new] = two_replicas(&cluster).await;
    let topic = new.topic("lots").keep_last(3);
    topic.publish(&lot(1, "new")).unwrap().await;
    let subscribe = || {
        let (events, subscriber) = record::<TopicEvent<OldLot>>();
        old.topic("lots").subscribe(subscriber).unwrap().detach();
        events
    };

    let early = subscribe();
    sleep(secs(2)).await;
    topic.publish(&lot(2, "new")).unwrap().await;
    topic.publish(&lot(3, &"x".repeat(100_000))).unwrap().await;
    let late = subscribe();
    sleep(secs(2)).await;

    let price = |event| match event {
        TopicEvent::<OldLot>::Message(message) => message.msg.price,
        TopicEvent::Missed(count) => panic!("missed {count}"),
    };
    for events in [early, late] {
        assert_eq!(events.take().into_iter().map(price).collect::<Vec<_>>(), [1, 2, 3]);
    }
}

#[cluster_test]
async fn kept_state_gains_a_field_and_can_be_migrated(cluster: TestCluster) {
    let release = |number: u8| {
        async move |node: Cluster| {
            let services = Services::start(&node).await.unwrap();
            let lots = services.keyed("lot", async |_| Ok(Lot::default())).handles::<Bid>();
            let lots = match number {
                1 => lots
                    .keep_state_with(|lot| OldLot { price: lot.price }, |lot, old| lot.price = old.price)
                    .state_kind(Lot::KIND),
                2 => lots.keep_state().state_kind(Lot::KIND),
                _ => lots.keep_state().migrate_from(|old: OldLot| lot(old.price, "migrated, ")),
            };
            lots.start().unwrap()
        }
    };
    let raise = async || cluster.app::<Keyed>(0).at("a").ask(&bid(1), secs(15)).await.unwrap();

    cluster.start(2, release(1)).await;
    assert_eq!(raise().await, lot(1, "new"));
    cluster.rolling_deploy(release(2)).await;
    assert_eq!(raise().await, lot(2, "new"));
    cluster.rolling_deploy(release(3)).await;
    assert_eq!(raise().await, lot(3, "migrated, new"));
}

#[test]
fn serde_features_that_bincode_lacks_work_in_a_message_and_its_result() {
    #[derive(Debug, PartialEq, Message, PeerMessage, Serialize, Deserialize)]
    #[rtype(result = "Event")]
    #[peer_message(json)]
    #[serde(untagged)]
    enum Event {
        Number(u32),
        Object {
            #[serde(skip_serializing_if = "Option::is_none")]
            name: Option<String>,
            #[serde(flatten)]
            rest: Map<String, Value>,
        },
    }

    with_cluster(3, Config::lan(), 2, async |world| {
        world.nodes[1].serve(handler_fn(async |event: Event| event)).unwrap().detach();
        for value in [json!(7), json!({ "name": "a" }), json!({ "list": [0.1, null, {}] })] {
            let event: Event = serde_json::from_value(value).unwrap();
            assert_eq!(world.peer(0, 1).ask(&event, secs(1)).await, Ok(event));
        }
    });
}

#[test]
fn attribute_is_compatible_with_wrappers_around_the_message_and_its_result() {
    #[derive(Message, PeerMessage, Serialize, Deserialize)]
    #[rtype(result = "Json<OldLot>")]
    #[peer_message(kind = "paths.Wrapped/1")]
    struct Wrapped {
        amount: u32,
    }

    let bytes = to_bytes(&OldBid { amount: 7 }).unwrap();
    assert_eq!(bytes, "J\x0c{\"amount\":7}");
    assert_eq!(from_bytes::<Json<Wrapped>>(&bytes).unwrap().amount, 7);
    assert_eq!(MessageType::of::<Bid>().differs_from(&MessageType::of::<Json<Wrapped>>()), None);
}

#[cluster_test]
async fn two_json_types_on_one_node_cannot_share_a_kind(cluster: TestCluster) {
    let [services, _] = two_replicas(&cluster).await;
    services.register("a", handler_fn(accept)).unwrap().detach();
    services.register("b", handler_fn(accept)).unwrap().detach();

    let error = services.register::<Bid>("c", Lot::default().start()).unwrap_err().to_string();
    assert!(error.contains("::OldBid") && error.contains("::Bid"), "{error}");
}
