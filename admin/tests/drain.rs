//! An operator's drain outlasts the application's changes of its tags, and a restart.

use actix_memberlist::store::MemoryStore;
use actix_memberlist::{Cluster, ClusterBuilder, Config, Wire};
use actix_memberlist_admin::Admin;
use memberlist_tests::log::Log;
use memberlist_tests::members::with_cluster;
use memberlist_tests::{World, paused, secs};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::data::post;

/// Returns each route that drains a node, with the bodies that begin and end the drain.
fn commands() -> [(&'static str, Value, Value); 2] {
    [
        ("/v1/drain", json!({ "on": true }), json!({ "on": false })),
        ("/v1/tags", json!({ "set": { "drain": "true" } }), json!({ "delete": ["drain"] })),
    ]
}

fn is_drained(node: &Cluster) -> bool {
    node.view().local().tags().contains_key("drain")
}

async fn set_load(node: &Cluster) {
    node.set_tags([("load".into(), "3".into())].into()).await.unwrap();
}

async fn start(builder: ClusterBuilder, disk: &MemoryStore) -> (Cluster, Admin) {
    let node = builder.memory_store(disk).start().await.unwrap();
    let admin = Admin::new(&node).unwrap();
    (node, admin)
}

#[test]
fn set_tags_keeps_an_operators_drain_until_the_operator_ends_it() {
    for wire in [Wire::Native, Wire::HashiCorp] {
        with_cluster(1, Config { wire, ..Config::lan() }, 2, async |world| {
            let admin = Admin::new(&world.nodes[0]).unwrap();
            let seen_after = async |path, body| {
                assert_eq!(post(&admin, path, body).await.1["saved"], false);
                set_load(&world.nodes[0]).await;
                sleep(secs(5)).await;
                json!(world.nodes[1].view().get("n000").unwrap().tags())
            };

            for (path, begin, end) in commands() {
                assert_eq!(seen_after(path, begin).await, json!({ "drain": "true", "load": "3" }));
                assert_eq!(seen_after(path, end).await, json!({ "load": "3" }));
            }
        });
    }
}

#[test]
fn drain_and_its_end_survive_a_restart_with_a_rejoin_file() {
    paused(async {
        let world = World::new(1, Config::lan());
        let disk = MemoryStore::new();
        let (mut node, mut admin) = start(world.builder(0), &disk).await;

        for (path, begin, end) in commands() {
            for (body, expected) in [(begin, true), (end, false)] {
                assert_eq!(post(&admin, path, body).await.0, 200);
                for _ in 0..2 {
                    node.shutdown().await;
                    (node, admin) = start(world.builder(0), &disk).await;
                    assert_eq!(is_drained(&node), expected, "{path}");
                    set_load(&node).await;
                    assert_eq!(is_drained(&node), expected, "{path}");
                }
            }
        }
    });
}

#[test]
fn applications_own_drain_tag_is_neither_kept_nor_saved() {
    paused(async {
        let world = World::new(1, Config::lan());
        let disk = MemoryStore::new();
        let (node, admin) = start(world.builder(0).tag("drain", "true"), &disk).await;
        post(&admin, "/v1/tags", json!({ "set": { "zone": "a" } })).await;
        assert!(is_drained(&node));

        set_load(&node).await;
        assert!(!is_drained(&node));

        node.set_tags([("drain".into(), "true".into())].into()).await.unwrap();
        node.shutdown().await;
        assert!(!is_drained(&start(world.builder(0), &disk).await.0));
    });
}

#[test]
fn drain_whose_tag_does_not_fit_is_reported_and_has_no_later_effect() {
    Log::of(async |log| {
        let world = World::new(1, Config::lan());
        let disk = MemoryStore::new();
        let (node, admin) = start(world.builder(0), &disk).await;
        assert_eq!(post(&admin, "/v1/drain", json!({ "on": true })).await.1["saved"], true);
        node.shutdown().await;

        let (node, admin) = start(world.builder(0).tag("x", "x".repeat(500)), &disk).await;
        assert_eq!(log.with("cannot restore a saved drain").len(), 1);
        assert_ne!(post(&admin, "/v1/drain", json!({ "on": true })).await.0, 200);

        set_load(&node).await;
        assert!(!is_drained(&node));
    });
}

#[test]
fn tags_command_undoes_no_concurrent_change() {
    with_cluster(1, Config::lan(), 1, async |world| {
        let node = &world.nodes[0];
        let admin = Admin::new(node).unwrap();

        let command = post(&admin, "/v1/tags", json!({ "set": { "role": "web" } }));
        let (changed, (_, answer)) = tokio::join!(node.set_tag("load", "3"), command);

        changed.unwrap();
        assert_eq!(answer["tags"], json!({ "load": "3", "role": "web" }));
    });
}
