//! Deleting kept states, and the findings about states that another release has written.

use actix::prelude::*;
use actix_memberlist::testing::TestCluster;
use actix_memberlist::{Cluster, PeerMessage};
use actix_memberlist_admin::{Access, Admin};
use actix_memberlist_services::{Keyed, KeyedBuilder, MAX_KEY, Services};
use actix_web::test::TestRequest;
use memberlist_tests::{cluster_test, secs};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until};

use crate::data::call;
use crate::flapping::get;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u32")]
struct Add;

#[derive(Default, Serialize, Deserialize)]
struct Cart {
    items: u32,
    #[serde(default)]
    last: Vec<Line>,
}

#[derive(Serialize, Deserialize)]
struct Line {
    item: u32,
}

impl Actor for Cart {
    type Context = Context<Self>;
}

impl Handler<Add> for Cart {
    type Result = u32;

    fn handle(&mut self, _: Add, _: &mut Context<Self>) -> u32 {
        self.items += 1;
        self.last = vec![Line { item: self.items }];
        self.items
    }
}

async fn builder(node: &Cluster) -> KeyedBuilder<Cart> {
    Services::start(node).await.unwrap().keyed("cart", async |_| Ok(Cart::default())).handles::<Add>()
}

pub(crate) async fn carts(node: Cluster) -> Keyed {
    builder(&node).await.keep_state().keep_for(secs(3600)).state_kind("cart/1").start().unwrap()
}

pub(crate) async fn add(carts: &Keyed, key: &str) -> Option<u32> {
    carts.at(key).ask(&Add, secs(60)).await.ok()
}

async fn delete(admin: &Admin, name: &str, key: &str) -> (u16, Value) {
    let request = TestRequest::post().uri(&format!("/v1/actors/{name}/delete"));
    let (status, body) = call(admin, Access::Anybody, request.set_json(json!({ "key": key }))).await;
    (status, serde_json::from_str(&body).unwrap())
}

#[cluster_test]
async fn route_deletes_the_state_of_one_key_from_a_node_that_hosts_nothing(cluster: TestCluster) {
    cluster.start(2, carts).await;
    cluster.start(1, async |node| Services::start(&node).await.unwrap()).await;
    cluster.run_for(secs(5)).await;
    let admin = Admin::new(&cluster.node(2)).unwrap();
    let carts = cluster.app(0);
    add(&carts, "other").await;

    for key in ["ann", "", "../a b?c=%2F#\n\"é", &"k".repeat(MAX_KEY)] {
        add(&carts, key).await;
        for existed in [true, false] {
            let (status, answer) = delete(&admin, "cart", key).await;
            assert_eq!((status, &answer["deleted"]), (200, &json!(existed)), "{answer}");
        }
        assert_eq!(add(&carts, key).await, Some(1));
    }
    assert_eq!(add(&carts, "other").await, Some(2));
}

#[cluster_test]
async fn refused_deletion_names_its_cause_and_changes_nothing(cluster: TestCluster) {
    cluster.start(1, async |node| builder(&node).await.start().unwrap()).await;
    let admin = Admin::new(&cluster.node(0)).unwrap();
    add(&cluster.app(0), "ann").await;

    for (name, key, expected, cause) in [
        ("cart", &*"k".repeat(MAX_KEY + 1), 400, "too long"),
        ("crat", "ann", 404, "no replica hosts"),
        ("cart", "ann", 409, "without `keep_state`"),
    ] {
        let (status, answer) = delete(&admin, name, key).await;
        assert!(
            status == expected && answer["error"].as_str().unwrap().contains(cause),
            "{status}: {answer}"
        );
    }
    assert_eq!(add(&cluster.app(0), "ann").await, Some(2));
    assert_eq!(findings(&admin).await, [""; 0]);
}

/// Rolls back a release that has saved the cart "ann" as `state`.
async fn roll_back(cluster: &TestCluster, state: fn(&Cart) -> Value) -> [Admin; 2] {
    let newer = async move |node| {
        builder(&node).await.keep_state_with(state, |_, _| ()).state_kind("cart/1").start().unwrap()
    };
    cluster.start(1, newer).await;
    assert_eq!(add(&cluster.app(0), "ann").await, Some(1));

    cluster.configure(|builder| builder.accept_unreadable_states());
    cluster.start(2, carts).await;
    cluster.run_for(secs(10)).await;
    cluster.terminate(0, secs(30)).await;
    cluster.run_for(secs(10)).await;
    [0, 1].map(|number| Admin::new(&cluster.node(number)).unwrap())
}

async fn findings(admin: &Admin) -> Vec<Value> {
    let doctor = get(admin, "/v1/doctor").await;
    doctor["findings"].as_array().unwrap().iter().map(|found| found["about"].clone()).collect()
}

#[cluster_test]
async fn unreadable_state_is_a_finding_until_it_is_deleted(cluster: TestCluster) {
    let [admin, _peer] = roll_back(&cluster, |cart| json!({ "count": cart.items })).await;
    assert_eq!(add(&cluster.app(0), "ann").await, None);
    assert_eq!(findings(&admin).await, ["unreadable_states"]);

    assert_eq!(admin.data().delete_state("cart", "ann").await, Ok(true));
    assert_eq!(add(&cluster.app(0), "ann").await, Some(1));
    cluster.run_for(secs(80)).await;
    assert_eq!(findings(&admin).await, [""; 0]);
}

#[cluster_test]
async fn host_is_a_finding_from_four_fifths_of_its_limit(cluster: TestCluster) {
    cluster.start(1, async |node| builder(&node).await.keep_state().max_keys(100).start().unwrap()).await;
    let admin = Admin::new(&cluster.node(0)).unwrap();
    for (keys, expected) in [(79, &[][..]), (80, &["states_full"])] {
        for key in 0..keys {
            add(&cluster.app(0), &key.to_string()).await.unwrap();
        }
        cluster.run_for(secs(1)).await;
        assert_eq!(findings(&admin).await, expected);
    }
}

#[cluster_test]
async fn change_that_would_erase_a_field_is_a_finding_for_a_minute(cluster: TestCluster) {
    let newer = |cart: &Cart| json!({ "items": cart.items, "last": [{ "item": cart.items, "tax": 5 }] });
    let [admin, _peer] = roll_back(&cluster, newer).await;
    assert_eq!(findings(&admin).await, [""; 0]);

    assert_eq!(add(&cluster.app(0), "ann").await, None);
    cluster.run_for(secs(50)).await;
    assert_eq!(findings(&admin).await, ["erased_fields"]);
    cluster.run_for(secs(30)).await;
    assert_eq!(findings(&admin).await, [""; 0]);
}

async fn percent_maybe_lost(cluster: &TestCluster) -> u64 {
    let admins: Vec<_> =
        cluster.replicas().iter().map(|replica| Admin::new(replica.node()).unwrap()).collect();
    cluster.run_for(secs(20)).await;
    get(&admins[0], "/v1/actors").await["actors"][0]["percent_maybe_lost"].as_u64().unwrap()
}

#[test]
fn share_of_lost_keys_is_reported_through_a_deploy_until_the_states_would_have_expired() {
    const KEYS: u64 = 500;
    let carts = async |node| builder(&node).await.keep_state().keep_for(secs(240)).start().unwrap();

    TestCluster::run(1, async |cluster| {
        cluster.start(3, carts).await;
        for key in 0..KEYS {
            assert_eq!(add(&cluster.app(0), &key.to_string()).await, Some(1));
        }
        assert_eq!(percent_maybe_lost(&cluster).await, 0);

        tokio::join!(cluster.kill(0), cluster.kill(1));
        let crashed = Instant::now();
        let reported = percent_maybe_lost(&cluster).await;
        let mut lost = 0;
        for key in 0..KEYS {
            lost += u64::from(add(&cluster.app(0), &key.to_string()).await == Some(1));
        }
        // The keys are only a sample of the key space.
        assert!(lost > 0 && reported.abs_diff(100 * lost / KEYS) <= 4, "{reported} %, {lost} keys");

        cluster.rolling_deploy(carts).await;
        sleep_until(crashed + secs(210)).await;
        assert_eq!(percent_maybe_lost(&cluster).await, reported);
        cluster.run_for(secs(20)).await;
        assert_eq!(percent_maybe_lost(&cluster).await, 0);
    });
}
