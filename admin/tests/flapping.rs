//! Tests of what the routes report about flapping members, in virtual time.

use actix_memberlist::{Config, MemberState};
use actix_memberlist_admin::{Access, Admin};
use actix_web::App;
use actix_web::http::header::AUTHORIZATION;
use actix_web::test::{TestRequest, call_and_read_body_json, init_service};
use memberlist_tests::members::with_cluster;
use memberlist_tests::{World, addr, secs, seed};
use serde_json::Value;
use tokio::time::sleep;

use crate::TOKEN;

pub(crate) fn admins(world: &World) -> Vec<Admin> {
    world.nodes.iter().map(|node| Admin::new(node).unwrap()).collect()
}

pub(crate) async fn get(admin: &Admin, path: &str) -> Value {
    let app = init_service(App::new().service(admin.scope("", Access::Token(TOKEN.parse().unwrap())))).await;
    let request = TestRequest::with_uri(path).insert_header((AUTHORIZATION, format!("Bearer {TOKEN}")));
    call_and_read_body_json(&app, request.to_request()).await
}

/// Returns the kind and the culprits of each finding.
async fn findings(admin: &Admin) -> Vec<String> {
    let doctor = get(admin, "/v1/doctor").await;
    let describe = |found: &Value| format!("{} {}", found["about"], found["culprits"]).replace('"', "");
    doctor["findings"].as_array().unwrap().iter().map(describe).collect()
}

async fn until_dead(world: &World) {
    let is_dead = |w: &World| w.all_hold(1..w.nodes.len(), 0, MemberState::Dead);
    world.wait_until(secs(60), is_dead).await.unwrap();
}

#[test]
fn probation_is_one_finding_on_both_sides_until_the_member_dies() {
    with_cluster(1, Config::lan(), 5, async |world| {
        let admins = admins(&world);
        assert_eq!(get(&admins[0], "/v1/info").await["probation"], Value::Null);
        for _ in 0..2 {
            world.network.pause(addr(0));
            until_dead(&world).await;
            world.network.resume(addr(0));
            sleep(secs(4)).await;
        }
        for admin in [&admins[0], &admins[0], &admins[1]] {
            assert_eq!(findings(admin).await, ["probation [n000]"]);
        }
        let info = get(&admins[0], "/v1/info").await;
        assert!(info["probation"].as_str().unwrap().contains("treat it as dead"), "{info}");

        world.kill(0).await;
        sleep(secs(15)).await;
        assert_eq!(findings(&admins[1]).await, ["dead [n000]"]);
        assert_eq!(get(&admins[1], "/v1/members/n000").await["probation"], Value::Null);
    });
}

#[test]
fn crash_loop_is_a_finding_until_the_member_stays_up() {
    with_cluster(2, Config::lan(), 3, async |mut world| {
        let admins = admins(&world);
        for _ in 0..3 {
            world.kill(0).await;
            until_dead(&world).await;
            world.nodes[0] = world.builder(0).seeds([seed(1)]).start().await.unwrap();
            sleep(secs(4)).await;
        }
        assert_eq!(findings(&admins[1]).await, ["flapping [n000]"]);
        let member = get(&admins[1], "/v1/members/n000").await;
        assert_eq!(member["flapping"], "back but flapping (declared dead 3 times in 1 min)");
        assert_eq!((&member["state"], &member["probation"]), (&"alive".into(), &Value::Null));
        sleep(secs(56)).await;
        assert_eq!(findings(&admins[1]).await, [""; 0]);
    });
}
