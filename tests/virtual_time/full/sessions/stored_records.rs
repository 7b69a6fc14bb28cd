//! The stored records of other releases. Those of version 0.1.4 lack the stamp that exempts a session from the rules of
//! `end_where`. Those of 0.1.5 have no exemption from the rule of `end_all`. A later release may add fields.

use actix_memberlist::{Json, MapOptions, SharedMap};
use memberlist_tests::{cluster_test, secs};
use serde::{Deserialize, Serialize};

use super::browser::*;
use super::*;

#[derive(Clone, Serialize, Deserialize)]
enum Slot {
    Update,
    Extension,
}

type Records = SharedMap<([u8; 16], Slot), Json<calls::State>>;

/// Runs a replica that rewrites every session without its stamp.
async fn erase_stamps(cluster: &TestCluster) {
    rewrite(cluster, |record| drop(record.remove("stamp").expect("a stamp"))).await;
}

/// Gives a new session the stamp of version 0.1.5.
fn erase_exemptions(record: &mut calls::State) {
    // Eight digits of Base64 hold the time and the empty list of fields. A zero byte is an empty list of exemptions.
    let stamp = record["stamp"].as_str().expect("a stamp");
    record["stamp"] = format!("{}AA", &stamp[..8]).into();
}

async fn rewrite(cluster: &TestCluster, change: impl Fn(&mut calls::State)) {
    let open = async |node: Cluster| -> Records {
        node.shared_map_with("actix-session", MapOptions::new().ttl(31 * DAY)).await.unwrap()
    };
    let number = cluster.replicas().len();
    cluster.start(1, open).await;

    let records: Records = cluster.app(number);
    assert!(!records.is_empty());
    for (key, Json(mut record)) in records.to_vec() {
        change(&mut record);
        records.insert(key, Json(record)).unwrap();
    }
    assert_eq!(records.flush(secs(5)).await.confirmed.len(), number);
    cluster.terminate(number, secs(5)).await;
}

#[cluster_test(seeds = 2)]
async fn an_erased_stamp_logs_nobody_out(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    cluster.set_clock(1, cluster.now() - SKEW);
    let own = new_cookie(&a, "end=ann renew user=ann", &login(&a, "ann").await).await;
    let mut cookies = [own, login(&b, "ann").await];
    erase_stamps(&cluster).await;

    for cookie in &mut cookies {
        for script in ["me", "cart=tea", "renew"] {
            *cookie = new_cookie(&b.sliding(Ttl::DAY), script, cookie).await;
            assert_everywhere(&cluster, cookie, Some("ann"));
        }
    }

    erase_stamps(&cluster).await;
    assert_eq!(a.store.end_where("user", "ann").await, Ok(2));
    cookies.iter().for_each(|cookie| assert_everywhere(&cluster, cookie, None));
}

#[cluster_test(seeds = 2)]
async fn a_rule_ends_a_session_without_a_stamp_that_is_over_an_hour_older(cluster: TestCluster) {
    let disk = MemoryStore::new();
    let old = start_on(&cluster, &disk).await;
    let older = login(&old, "ann").await;
    advance(&cluster, secs(120)).await;
    let younger = login(&old, "ann").await;
    erase_stamps(&cluster).await;
    cluster.terminate(0, secs(5)).await;

    advance(&cluster, HOUR - secs(60)).await;
    let [new] = start(&cluster).await;
    assert_eq!(new.store.end_where("user", "ann").await, Ok(0));
    start_on(&cluster, &disk).await;
    cluster.run_for(SETTLE).await;
    assert_everywhere(&cluster, &older, None);
    assert_everywhere(&cluster, &younger, Some("ann"));
}

#[cluster_test(seeds = 2)]
async fn end_all_ends_only_the_earlier_logins_of_version_0_1_5(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    cluster.partition(&[0], &[1]);
    cluster.run_for(SETTLE).await;
    let earlier = login(&b, "ann").await;
    cluster.run_for(secs(1)).await;
    assert_eq!(a.store.end_all().await, Ok(0));
    let later = login(&a, "bob").await;

    cluster.heal();
    cluster.run_for(SETTLE).await;
    rewrite(&cluster, erase_exemptions).await;
    assert_everywhere(&cluster, &earlier, None);
    assert_everywhere(&cluster, &renew(&b, &later).await, Some("bob"));
}

#[cluster_test(seeds = 2)]
async fn a_field_of_a_later_release_is_ignored_in_both_entries_of_a_session(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    let unextended = login(&a, "ann").await;
    let extended = login(&a.with_ttl(Ttl::minutes(30)), "bob").await;
    cluster.run_for(secs(600)).await;
    b.sliding(Ttl::DAY).send("me", &extended).await;
    cluster.run_for(SETTLE).await;

    rewrite(&cluster, |record| drop(record.insert("later".into(), true.into()))).await;
    advance(&cluster, HOUR).await;
    assert_everywhere(&cluster, &unextended, Some("ann"));
    assert_everywhere(&cluster, &extended, Some("bob"));

    assert_eq!(a.store.end_where("user", "bob").await, Ok(1));
    assert_everywhere(&cluster, &extended, None);
}
