//! Tests of the routes mounted in an application: access control, limits and error responses.

use std::future::poll_fn;
use std::time::Duration;

use actix_memberlist::{Cluster, Config, GracefulShutdown, Key, Phase, Replay, Until};
use actix_memberlist_admin::{Access, Admin, LogLines};
use actix_web::body::MessageBody;
use actix_web::dev::{Service, ServiceResponse};
use actix_web::http::Method;
use actix_web::http::header::{ACCEPT_LANGUAGE, AUTHORIZATION, CONTENT_TYPE, HOST, ORIGIN};
use actix_web::test::{TestRequest, call_service, init_service, read_body};
use actix_web::{App, Error};
use futures_util::StreamExt;
use memberlist_tests::loopback::{WAIT_LIMIT, patient};
use serde_json::{Value, json};

use crate::TOKEN;

/// All routes that need a token.
const GUARDED: [(&str, &str); 23] = [
    ("GET", "/metrics"),
    ("GET", "/v1/info"),
    ("GET", "/v1/members"),
    ("GET", "/v1/members/a"),
    ("GET", "/v1/members/a/why"),
    ("GET", "/v1/members/a/rtt"),
    ("GET", "/v1/events"),
    ("GET", "/v1/logs"),
    ("GET", "/v1/doctor"),
    ("GET", "/v1/keys"),
    ("POST", "/v1/join"),
    ("POST", "/v1/bootstrap"),
    ("POST", "/v1/leave"),
    ("POST", "/v1/force-leave"),
    ("POST", "/v1/drain"),
    ("POST", "/v1/tags"),
    ("POST", "/v1/keys/install"),
    ("POST", "/v1/keys/use"),
    ("POST", "/v1/keys/remove"),
    ("POST", "/v1/keys/rotate"),
    ("POST", "/v1/label"),
    ("GET", "/v1/raft"),
    ("POST", "/v1/raft/voters"),
];

async fn node(name: &str) -> Cluster {
    let key: Key = "000102030405060708090a0b0c0d0e0f".parse().unwrap();
    let builder = Cluster::builder(name).config(patient()).bind_addr("127.0.0.1:0").key(key);
    builder.tag("role", "web").start().await.unwrap()
}

fn token() -> Access {
    Access::Token(TOKEN.parse().unwrap())
}

/// Returns an application with the routes mounted under `/cluster`.
async fn served(
    admin: &Admin,
    access: Access,
) -> impl Service<actix_http::Request, Response = ServiceResponse<impl MessageBody>, Error = Error> {
    init_service(App::new().service(admin.scope("/cluster", access))).await
}

fn with_token(method: &str, path: &str) -> TestRequest {
    let request = TestRequest::with_uri(&format!("/cluster{path}")).method(method.parse::<Method>().unwrap());
    request.insert_header((AUTHORIZATION, format!("Bearer {TOKEN}")))
}

/// Sends a request and returns the status and the JSON body.
async fn ask<S, B>(app: &S, request: TestRequest) -> (u16, Value)
where
    S: Service<actix_http::Request, Response = ServiceResponse<B>, Error = Error>,
    B: MessageBody,
{
    let response = call_service(app, request.to_request()).await;
    let status = response.status().as_u16();
    let body = read_body(response).await;
    (
        status,
        serde_json::from_slice(&body).unwrap_or_else(|_| String::from_utf8_lossy(&body).into_owned().into()),
    )
}

fn run(test: impl Future<Output = ()>) {
    actix::System::new().block_on(test);
}

#[test]
fn routes_refuse_requests_without_the_token() {
    run(async {
        let node = node("a").await;
        let admin = Admin::new(&node).unwrap();
        let app = served(&admin, token()).await;
        for (method, path) in GUARDED {
            let request =
                with_token(method, path).insert_header((AUTHORIZATION, "Bearer 0123456789abcdef0124"));
            let (status, answer) = ask(&app, request).await;
            assert_eq!((status, answer), (401, json!({ "error": "wrong token" })), "{path}");
            // With the correct token the same request is accepted, which shows that the route exists.
            if path != "/v1/events" && path != "/v1/leave" {
                assert!(!matches!(ask(&app, with_token(method, path)).await.0, 401 | 405), "{path}");
            }
        }
        // A member name cannot turn a guarded route into an open route. Unknown paths do not reveal which
        // routes exist.
        for path in ["/v1/members/livez", "/v1/members/x/readyz", "/nothing", "/v1", "/livez/", "//livez"] {
            let request = TestRequest::with_uri(&format!("/cluster{path}"));
            assert_eq!(ask(&app, request).await.0, 401, "{path}");
        }
        let probe = |path: &str| TestRequest::with_uri(&format!("/cluster{path}"));
        assert_eq!(ask(&app, probe("/livez")).await, (200, "it runs\n".into()));
        assert_eq!(ask(&app, probe("/readyz")).await, (200, "ready\n".into()));
        for path in ["", "/"] {
            let (status, page) = ask(&app, probe(path)).await;
            assert!(
                status == 200 && page.as_str().unwrap().starts_with("<!doctype html>"),
                "{path:?}: {status}"
            );
        }
        node.shutdown().await;
        assert_eq!(ask(&app, probe("/livez")).await.0, 503);
        assert_eq!(ask(&app, probe("/readyz")).await, (503, "not ready\n".into()));
    });
}

#[test]
fn routes_query_and_change_a_node_and_explain_refusals() {
    run(async {
        let a = node("a").await;
        let b = node("b ü/../?").await;
        b.join(&[&a.view().local().addr.to_string()]).await.unwrap();
        assert!(a.ready(Until::Members(2), WAIT_LIMIT).await.unwrap());
        let admin = Admin::new(&a).unwrap();
        let peer_admin = Admin::new(&b).unwrap();
        let app = served(&admin, token()).await;
        let get = async |path: &str| ask(&app, with_token("GET", path)).await;
        let post = async |path: &str, body: Value| ask(&app, with_token("POST", path).set_json(body)).await;

        let (status, members) = get("/v1/members?compare=always").await;
        let names: Vec<_> =
            members["members"].as_array().unwrap().iter().map(|member| &member["name"]).collect();
        assert_eq!(
            (status, names, &members["node"]),
            (200, vec![&json!("a"), &json!("b ü/../?")], &json!("a"))
        );
        let view_counts =
            ["agree", "differ", "unknown"].map(|key| members["views"][key].as_array().unwrap().len());
        assert_eq!(view_counts.iter().sum::<usize>(), 2, "{members}");
        // A name is a single path segment, regardless of its characters.
        let (status, member) = get("/v1/members/b%20%C3%BC%2F%2E%2E%2F%3F").await;
        assert_eq!((status, &member["tags"]["role"]), (200, &json!("web")));
        assert_eq!(get("/v1/members/b%20%C3%BC%2F%2E%2E%2F%3F/rtt").await.1["answered"], 5);
        assert_eq!(
            get("/v1/members/nobody/why").await,
            (404, json!({ "error": "no member named \"nobody\"" }))
        );

        let (status, refused) = post("/v1/keys/install", json!({ "key": "no-key-but-a-secret" })).await;
        assert!(status == 400 && !refused.to_string().contains("secret"), "{refused}");
        let keys = get("/v1/keys").await.1;
        assert_eq!((&keys["nodes"], &keys["keys"][0]["used_by"]), (&json!(2), &json!(["a", "b ü/../?"])));
        let in_use = keys["keys"][0]["id"].clone();
        assert_eq!(post("/v1/keys/remove", json!({ "id": in_use })).await.0, 409);
        assert_eq!(post("/v1/force-leave", json!({ "name": "b ü/../?" })).await.0, 409);

        drop(peer_admin);
        b.shutdown().await;
        a.shutdown().await;
    });
}

#[test]
fn tags_route_changes_tags_and_refuses_invalid_requests() {
    run(async {
        let node = node("a").await;
        let admin = Admin::new(&node).unwrap();
        let app = served(&admin, token()).await;
        let post = async |path: &str, body: Value| ask(&app, with_token("POST", path).set_json(body)).await;

        assert_eq!(
            post("/v1/tags", json!({ "set": { "zone": "b" }, "delete": ["role"] })).await.1["tags"],
            json!({ "zone": "b" })
        );
        assert_eq!(post("/v1/tags", json!({ "delete": ["role"] })).await.0, 404);
        assert_eq!(post("/v1/tags", json!({ "sett": {} })).await.0, 400);
        assert_eq!(
            post("/v1/tags", json!({ "set": { "long": "x".repeat(70_000) } })).await.0,
            413,
            "the body is too large"
        );
        node.shutdown().await;
    });
}

#[test]
fn drain_route_switches_the_readiness() {
    run(async {
        let node = node("a").await;
        let admin = Admin::new(&node).unwrap();
        let app = served(&admin, token()).await;
        let get = async |path: &str| ask(&app, with_token("GET", path)).await;
        let post = async |path: &str, body: Value| ask(&app, with_token("POST", path).set_json(body)).await;

        assert_eq!(post("/v1/drain", json!({ "on": true })).await.0, 200);
        assert_eq!(get("/readyz").await, (503, "drained\n".into()));
        assert_eq!(post("/v1/drain", json!({ "on": false })).await.0, 200);
        assert_eq!(get("/readyz").await.0, 200);
        assert!(!node.view().local().tags().contains_key("drain"));
        node.shutdown().await;
    });
}

#[test]
fn routes_refuse_cross_site_requests() {
    run(async {
        let node = node("a").await;
        let admin = Admin::new(&node).unwrap();
        let app = served(&admin, token()).await;

        // A cross-site form can send plain text, but not JSON.
        let form = with_token("POST", "/v1/drain")
            .insert_header((CONTENT_TYPE, "text/plain"))
            .set_payload("{\"on\":true}");
        assert_eq!(ask(&app, form).await.0, 400);
        let foreign = with_token("POST", "/v1/drain").insert_header((ORIGIN, "http://evil.example"));
        assert_eq!(
            ask(&app, foreign.insert_header((HOST, "node:1")).set_json(json!({ "on": true }))).await.0,
            403
        );
        assert!(!node.view().local().tags().contains_key("drain"));
        node.shutdown().await;
    });
}

#[test]
fn routes_show_that_a_member_is_unreachable() {
    run(async {
        let config = || Config { frozen_host_limit: Some(Duration::from_secs(60)), ..Config::lan() };
        let mut nodes: Vec<Cluster> = Vec::new();
        for name in ["a", "b", "c", "d"] {
            let node =
                Cluster::builder(name).config(config()).bind_addr("127.0.0.1:0").start().await.unwrap();
            if let Some(first) = nodes.first() {
                node.join(&[&first.view().local().addr.to_string()]).await.unwrap();
            }
            nodes.push(node);
        }
        for node in &nodes {
            assert!(node.ready(Until::Members(4), WAIT_LIMIT).await.unwrap());
        }
        let admin = Admin::new(&nodes[0]).unwrap();
        let app = served(&admin, Access::Anybody).await;
        let response = call_service(&app, with_token("GET", "/v1/events").to_request()).await;
        let mut body = Box::pin(response.into_body());
        nodes[..3].iter().for_each(|node| node.faults().cut("d").unwrap());
        let event = loop {
            let piece = poll_fn(|cx| body.as_mut().poll_next(cx)).await.unwrap().ok().unwrap();
            let text = std::str::from_utf8(&piece).unwrap();
            if let Some(event) = text.strip_prefix("event: unreachable\ndata: ") {
                break serde_json::from_str::<Value>(event).unwrap();
            }
        };
        assert_eq!(event["member"]["unreachable"], true, "{event}");

        let get = async |path: &str| ask(&app, with_token("GET", path)).await.1;
        let all = get("/v1/members").await;
        let all = all["members"].as_array().unwrap().iter();
        let states: Vec<_> = all.map(|member| json!([member["state"], member.get("unreachable")])).collect();
        let alive = json!(["alive", null]);
        assert_eq!(states, [alive.clone(), alive.clone(), alive, json!(["suspect", true])]);
        let why = get("/v1/members/d/why").await;
        assert_eq!(why["accusations"][0]["evidence"]["kind"], "silent", "{why}");
        let findings = get("/v1/doctor").await["findings"].take();
        let text = findings[0]["text"].as_str().unwrap();
        assert!(
            findings[0]["about"] == "unreachable" && text.contains("its host is unresponsive"),
            "{findings}"
        );
        futures_util::future::join_all(nodes.iter().map(Cluster::shutdown)).await;
    });
}

#[test]
fn paths_report_their_allowed_methods() {
    run(async {
        let node = node("a").await;
        let admin = Admin::new(&node).unwrap();
        let app = served(&admin, token()).await;
        let open = ["", "/", "/livez", "/readyz"].map(|path| ("GET, HEAD, OPTIONS", path));
        let guarded = GUARDED.map(|(method, path)| match (method, path) {
            (_, "/metrics") => ("GET, HEAD, OPTIONS", path),
            ("GET", _) => ("GET, OPTIONS", path),
            _ => ("POST, OPTIONS", path),
        });
        for (allowed, path) in open.into_iter().chain(guarded) {
            for (method, expected) in [("OPTIONS", 204), ("DELETE", 405)] {
                let response = call_service(&app, with_token(method, path).to_request()).await;
                assert_eq!(response.status().as_u16(), expected, "{method} {path}");
                assert_eq!(response.headers().get("allow").unwrap(), allowed, "{method} {path}");
            }
        }
        // Without the token only the open paths answer.
        let status = async |path: &str| {
            let request = TestRequest::with_uri(&format!("/cluster{path}")).method(Method::OPTIONS);
            call_service(&app, request.to_request()).await.status().as_u16()
        };
        assert_eq!([status("/livez").await, status("/metrics").await], [204, 401]);
        let why = json!({ "error": "method GET is not allowed (allowed: POST)" });
        assert_eq!(ask(&app, with_token("GET", "/v1/leave")).await, (405, why));
        node.shutdown().await;
    });
}

#[test]
fn probes_and_metrics_need_no_token_and_leave_other_paths_to_the_application() {
    run(async {
        let node = node("a").await;
        let own = actix_web::web::to(async || "own");
        let app = App::new().service(Admin::new(&node).unwrap().probes_and_metrics()).default_service(own);
        let app = init_service(app).await;
        for (path, words) in [
            ("/livez", "it runs"),
            ("/readyz", "ready"),
            ("/metrics", "memberlist_links"),
            ("/v1/keys", "own"),
        ] {
            let (status, text) = ask(&app, TestRequest::with_uri(path)).await;
            assert!(status == 200 && text.as_str().unwrap().contains(words), "{path}: {status} {text}");
        }
        node.shutdown().await;
    });
}

#[test]
fn unauthorized_response_names_the_scheme() {
    run(async {
        let node = node("a").await;
        let admin = Admin::new(&node).unwrap();
        for access in [token(), Access::Nobody] {
            let app = init_service(App::new().service(admin.scope("", access))).await;
            for request in [
                TestRequest::with_uri("/v1/info"),
                TestRequest::with_uri("/nothing"),
                TestRequest::post().uri("/v1/leave").insert_header((AUTHORIZATION, "Bearer wrong")),
            ] {
                let response = call_service(&app, request.to_request()).await;
                let scheme = response.headers().get("www-authenticate").unwrap();
                assert_eq!(
                    (response.status().as_u16(), scheme.to_str().unwrap()),
                    (401, "Bearer realm=\"memberlist\"")
                );
            }
        }
        node.shutdown().await;
    });
}

#[test]
fn browser_with_the_name_of_another_site_is_refused_without_a_token() {
    run(async {
        let node = node("node.example").await;
        let admin = Admin::new(&node).unwrap().with_host("ops.example").with_host("cluster.example");
        let open = served(&admin, Access::Anybody).await;
        let guarded = served(&admin, token()).await;
        let browser = |method, path, host| {
            with_token(method, path).insert_header((HOST, host)).insert_header((ACCEPT_LANGUAGE, "de"))
        };
        for (method, path) in GUARDED {
            let (status, answer) = ask(&open, browser(method, path, "evil.example:8946")).await;
            assert!(
                status == 421 && answer["error"].as_str().unwrap().contains("with_host"),
                "{path}: {answer}"
            );
        }
        let drain = || browser("POST", "/v1/drain", "evil.example").set_json(json!({ "on": true }));
        assert_eq!(ask(&open, drain().insert_header((ORIGIN, "http://evil.example"))).await.0, 421);
        assert!(!node.view().local().tags().contains_key("drain"));
        // Probes are answered without details.
        assert_eq!(ask(&open, browser("GET", "/livez", "evil.example")).await.0, 200);
        assert_eq!(ask(&open, browser("GET", "/readyz", "evil.example")).await, (200, "ready\n".into()));
        // Requests with a configured name, with the token, or without a browser are accepted.
        for host in ["ops.example:80", "cluster.example", "node.example", "node-7:7947", "127.0.0.1:7947"] {
            assert_eq!(ask(&open, browser("GET", "/v1/info", host)).await.0, 200, "{host}");
        }
        assert_eq!(ask(&guarded, browser("GET", "/v1/info", "any.example")).await.0, 200);
        for path in ["/metrics", "/v1/info"] {
            let script = with_token("GET", path).insert_header((HOST, "any.example:7947"));
            assert_eq!(ask(&open, script).await.0, 200, "{path}");
        }
        node.shutdown().await;
    });
}

#[test]
fn event_streams_disable_proxy_buffering() {
    run(async {
        let node = node("a").await;
        let admin = Admin::new(&node).unwrap().with_logs(&LogLines::default());
        let app = served(&admin, Access::Anybody).await;
        for path in ["/v1/events", "/v1/logs", "/v1/logs?follow=false"] {
            let response = call_service(&app, with_token("GET", path).to_request()).await;
            let header = |name| response.headers().get(name).unwrap().to_str().unwrap();
            assert_eq!((header("x-accel-buffering"), header("cache-control")), ("no", "no-store"), "{path}");
        }
        node.shutdown().await;
    });
}

#[test]
fn events_start_with_a_snapshot_and_history_and_send_keep_alives() {
    run(async {
        let (a, b) = (node("a").await, node("b").await);
        // The end of the startup would be the stream's first event.
        while a.view().local().phase() == Phase::Starting {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let admin = Admin::new(&a).unwrap();
        let app = served(&admin, Access::Anybody).await;
        let mut seen = Box::pin(a.events(Replay::None));
        b.join(&[&a.view().local().addr.to_string()]).await.unwrap();
        assert!(a.ready(Until::Members(2), WAIT_LIMIT).await.unwrap());
        b.leave(WAIT_LIMIT).await.unwrap();
        while seen.next().await.unwrap().kind() != "left" {}

        let response = call_service(&app, with_token("GET", "/v1/events?since=1h").to_request()).await;
        let mut body = Box::pin(response.into_body());
        let mut piece = async || {
            let piece = poll_fn(|cx| body.as_mut().poll_next(cx)).await.unwrap().ok().unwrap();
            String::from_utf8(piece.to_vec()).unwrap()
        };
        let snapshot = piece().await;
        let snapshot: Value = serde_json::from_str(snapshot.split_once("data: ").unwrap().1).unwrap();
        let history = snapshot["history"]["events"].as_array().unwrap();
        let events: Vec<_> = history.iter().map(|past| [&past["event"], &past["name"]]).collect();
        assert_eq!(events, [[&json!("joined"), &json!("b")], [&json!("left"), &json!("b")]]);
        let members = snapshot["view"]["members"].as_array().unwrap();
        assert!(members.len() == 2 && members[1]["why"].is_object(), "{members:?}");
        let next = tokio::time::timeout(Duration::from_secs(5), piece()).await;
        assert_eq!(next.unwrap(), ": still there\n\n");

        let wrong = ask(&app, with_token("GET", "/v1/events?since=yesterday")).await;
        assert!(wrong.0 == 400 && wrong.1["error"].as_str().unwrap().starts_with("since: "), "{wrong:?}");
        b.shutdown().await;
        a.shutdown().await;
    });
}

#[test]
fn event_streams_are_limited_and_release_their_permits() {
    run(async {
        let node = node("a").await;
        let admin = Admin::new(&node).unwrap();
        let app = served(&admin, Access::Anybody).await;
        let open = async || call_service(&app, with_token("GET", "/v1/events").to_request()).await;
        let mut streams = Vec::new();
        while streams.len() < 100 {
            let response = open().await;
            if !response.status().is_success() {
                assert_eq!(response.status().as_u16(), 503);
                break;
            }
            streams.push(response);
        }
        assert_eq!(streams.len(), 32);
        streams.pop();
        assert!(open().await.status().is_success());
        drop(streams);
        node.shutdown().await;
    });
}

#[test]
fn routes_are_created_on_plain_tokio_and_answer_their_peers() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let (a, b) = (node("a").await, node("b").await);
        let (admin, _peer) = (Admin::new(&a).unwrap(), Admin::new(&b).unwrap());
        a.join(&[&b.view().local().addr.to_string()]).await.unwrap();
        assert!(b.ready(Until::Members(2), WAIT_LIMIT).await.unwrap().is_met());
        let app = served(&admin, Access::Anybody).await;
        let (status, times) = ask(&app, TestRequest::with_uri("/cluster/v1/members/a/rtt?from=b")).await;
        assert_eq!(status, 200, "{times}");
    });
}

#[test]
fn shutdown_ends_the_event_stream_and_gives_probes_its_reason() {
    run(async {
        let node = node("a").await;
        let admin = Admin::new(&node).unwrap();
        let app = served(&admin, token()).await;
        let request = TestRequest::with_uri("/cluster/v1/events")
            .insert_header((AUTHORIZATION, format!("Bearer {TOKEN}")));
        let stream = call_service(&app, request.to_request()).await;
        let shutdown = GracefulShutdown::manual(&node).drain_delay(Duration::ZERO);
        shutdown.begin();
        let probe = ask(&app, TestRequest::with_uri("/cluster/readyz")).await;
        assert_eq!(probe, (503, "not ready: shutting down\n".into()));
        let server = async {
            tokio::join!(read_body(stream), shutdown.stop_serving());
            Ok(())
        };
        assert!(!shutdown.run(server).await.unwrap().requests_abandoned);
    });
}
