//! The gauges, hints and findings about unready replicas, in virtual time.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use actix_memberlist::internal::schedule_metrics;
use actix_memberlist::{Cluster, Config, ReadinessCheck};
use actix_memberlist_admin::{Access, Admin};
use actix_web::test::TestRequest;
use memberlist_tests::members::with_cluster;
use memberlist_tests::{World, paused, secs, seed};
use serde_json::json;
use tokio::time::sleep;

use crate::data::{call, post};
use crate::flapping::{admins, get};

async fn drain(admin: &Admin, is_on: bool) {
    assert_eq!(post(admin, "/v1/drain", json!({ "on": is_on })).await.0, 200);
}

/// Keeps the node unready until the returned flag is set.
fn wait_for_database(node: &Cluster) -> Arc<AtomicBool> {
    let is_up = Arc::new(AtomicBool::new(false));
    let flag = is_up.clone();
    node.add_readiness_check(ReadinessCheck::new("the database", move || flag.load(Relaxed)));
    is_up
}

/// Returns each finding after its severity, and each hint after the word "hint".
async fn diagnosis(admin: &Admin) -> Vec<String> {
    let doctor = get(admin, "/v1/doctor").await;
    let mut lines = Vec::new();
    for found in doctor["findings"].as_array().unwrap() {
        lines.push(format!("{} {}", found["severity"].as_str().unwrap(), found["summary"].as_str().unwrap()));
    }
    for hint in doctor["hints"].as_array().unwrap() {
        lines.push(format!("hint {}", hint["summary"].as_str().unwrap()));
    }
    lines
}

/// Returns the status of `/readyz`, and the gauges `memberlist_ready` and `memberlist_drained`.
async fn probe(admin: &Admin) -> [u16; 3] {
    let (_, metrics) = call(admin, Access::Anybody, TestRequest::with_uri("/metrics")).await;
    let gauge = |name| metrics.lines().find_map(|line| line.strip_prefix(name)).unwrap().parse().unwrap();
    let (status, _) = call(admin, Access::Anybody, TestRequest::with_uri("/readyz")).await;
    [status, gauge("memberlist_ready "), gauge("memberlist_drained ")]
}

#[test]
fn gauge_agrees_with_the_probe_from_the_start_to_the_leave() {
    with_cluster(1, Config::lan(), 2, async |world| {
        let admin = Admin::new(&world.nodes[0]).unwrap();
        let database = wait_for_database(&world.nodes[0]);
        assert_eq!(probe(&admin).await, [503, 0, 0]);
        database.store(true, Relaxed);
        assert_eq!(probe(&admin).await, [200, 1, 0]);

        drain(&admin, true).await;
        assert_eq!(probe(&admin).await, [503, 0, 1]);
        drain(&admin, false).await;
        assert_eq!(probe(&admin).await, [200, 1, 0]);

        world.nodes[0].leave(secs(5)).await.unwrap();
        assert_eq!(probe(&admin).await, [503, 0, 0]);
    });
}

#[test]
fn unready_replica_is_a_hint_for_ten_minutes_and_then_a_finding() {
    with_cluster(1, Config::lan(), 2, async |world| {
        let admins = admins(&world);
        let database = wait_for_database(&world.nodes[1]);

        sleep(secs(595)).await;
        assert_eq!(diagnosis(&admins[0]).await, ["hint n001: not ready (waiting for the database)"]);
        sleep(secs(10)).await;
        assert_eq!(diagnosis(&admins[0]).await, ["warning n001: not ready (waiting for the database)"]);

        database.store(true, Relaxed);
        assert_eq!(diagnosis(&admins[0]).await, [""; 0]);
    });
}

#[test]
fn drained_replica_is_a_hint_for_an_hour_and_then_a_finding() {
    with_cluster(1, Config::lan(), 2, async |world| {
        let admins = admins(&world);
        sleep(secs(60)).await;
        drain(&admins[1], true).await;

        sleep(secs(3595)).await;
        assert_eq!(diagnosis(&admins[0]).await, ["hint n001: not ready (drained)"]);
        sleep(secs(20)).await;
        assert_eq!(diagnosis(&admins[0]).await, ["warning n001: not ready (drained)"]);
    });
}

#[test]
fn cluster_without_a_ready_replica_has_one_critical_finding_immediately() {
    with_cluster(1, Config::lan(), 3, async |world| {
        let admins = admins(&world);
        drain(&admins[0], true).await;
        drain(&admins[1], true).await;
        assert_eq!(diagnosis(&admins[2]).await, ["hint n000, n001: not ready (drained)"]);

        wait_for_database(&world.nodes[2]);
        let expected = "critical no replica is ready: n000, n001 (drained); n002 (waiting for the database)";
        for admin in &admins {
            assert_eq!(diagnosis(admin).await, [expected]);
        }
    });
}

#[test]
fn new_cluster_has_a_minute_for_its_readiness_checks() {
    with_cluster(1, Config::lan(), 1, async |world| {
        let admin = Admin::new(&world.nodes[0]).unwrap();
        wait_for_database(&world.nodes[0]);

        sleep(secs(58)).await;
        assert_eq!(diagnosis(&admin).await, ["hint n000: starting (waiting for the database)"]);
        sleep(secs(3)).await;
        assert_eq!(
            diagnosis(&admin).await,
            ["critical no replica is ready: n000 (waiting for the database)"]
        );
    });
}

#[test]
fn new_cluster_has_a_minute_to_run_an_overdue_job() {
    with_cluster(1, Config::lan(), 1, async |world| {
        let node = &world.nodes[0];
        let admin = Admin::new(node).unwrap();
        schedule_metrics(node, "billing").lock().unwrap().overdue_at = Some(node.now() - secs(7200));

        sleep(secs(58)).await;
        assert_eq!(diagnosis(&admin).await, [""; 0]);
        sleep(secs(3)).await;
        assert_eq!(get(&admin, "/v1/doctor").await["findings"][0]["about"], "job_overdue");
    });
}

#[test]
fn replica_that_cannot_join_has_only_the_finding_about_that_cause() {
    paused(async {
        let mut world = World::new(1, Config::lan());
        world.add(world.builder(0).seeds(vec![seed(1)])).await;
        let admin = Admin::new(&world.nodes[0]).unwrap();
        sleep(secs(700)).await;

        assert_eq!(probe(&admin).await, [503, 0, 0]);
        assert_eq!(diagnosis(&admin).await.len(), 1);
        assert_eq!(get(&admin, "/v1/doctor").await["findings"][0]["about"], "join");
    });
}

#[test]
fn check_that_panics_stops_neither_the_metrics_nor_the_reports() {
    with_cluster(1, Config::lan(), 2, async |world| {
        let admins = admins(&world);
        world.nodes[1].add_readiness_check(ReadinessCheck::new("a bug", || panic!("injected")));

        assert_eq!(probe(&admins[1]).await, [503, 0, 0]);
        let expected = "hint n001: starting (waiting for a readiness check that panics)";
        assert_eq!(diagnosis(&admins[0]).await, [expected]);
    });
}

#[test]
fn member_without_admin_routes_is_unready_only_if_it_is_drained() {
    with_cluster(1, Config::lan(), 2, async |world| {
        let admin = Admin::new(&world.nodes[0]).unwrap();
        drain(&admin, true).await;
        assert_eq!(diagnosis(&admin).await, ["hint n000: not ready (drained)"]);

        world.nodes[1].set_tags([("drain".into(), "true".into())].into()).await.unwrap();
        sleep(secs(5)).await;
        assert_eq!(diagnosis(&admin).await, ["critical no replica is ready: n000, n001 (drained)"]);
    });
}
