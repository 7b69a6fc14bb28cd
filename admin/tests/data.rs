//! The routes for the application's data, on a cluster in virtual time.

use actix::Message;
use actix_memberlist::store::MemoryStore;
use actix_memberlist::testing::TestCluster;
use actix_memberlist::{Json, MapOptions, PeerMessage, SharedMap, channel};
use actix_memberlist_admin::{Access, Admin, DataError, Import};
use actix_memberlist_services::{Services, TopicEvent};
use actix_web::App;
use actix_web::http::Method;
use actix_web::test::{TestRequest, call_service, init_service, read_body};
use memberlist_tests::log::Log;
use memberlist_tests::{ms, secs};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::sleep;

use crate::TOKEN;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Plan {
    limit: u128,
    #[serde(default)]
    note: String,
}

type Plans = SharedMap<(u8, bool), Json<Plan>>;

/// Starts two nodes that hold the map `plans`. The first node exposes the map.
async fn start(cluster: &TestCluster, options: MapOptions) -> (Admin, [Plans; 2]) {
    cluster.start(2, async |_| ()).await;
    let own = cluster.node(0).shared_map_with("plans", options).await.unwrap();
    let other = cluster.node(1).shared_map_with("plans", MapOptions::new()).await.unwrap();
    let admin = Admin::new(&cluster.node(0)).unwrap();
    admin.data().expose_map(&own);
    (admin, [own, other])
}

pub(crate) async fn call(admin: &Admin, access: Access, request: TestRequest) -> (u16, String) {
    let routes = init_service(App::new().service(admin.scope("", access))).await;
    let response = call_service(&routes, request.to_request()).await;
    (response.status().as_u16(), String::from_utf8(read_body(response).await.to_vec()).unwrap())
}

pub(crate) async fn post(admin: &Admin, path: &str, body: Value) -> (u16, Value) {
    let (status, answer) = call(admin, Access::Anybody, TestRequest::post().uri(path).set_json(body)).await;
    (status, serde_json::from_str(&answer).unwrap())
}

#[test]
fn typed_keys_and_large_numbers_survive_an_export_and_an_import() {
    TestCluster::run(1, async |cluster| {
        let (admin, [own, other]) = start(&cluster, MapOptions::new()).await;
        let (data, plan) = (admin.data(), Json(Plan { limit: u128::MAX, note: "a\nb".into() }));
        own.insert((7, true), plan.clone()).unwrap();
        let (_, listed) = call(&admin, Access::Anybody, TestRequest::get().uri("/v1/maps/plans")).await;
        assert!(listed.contains(&format!(r#""[7,true]":{{"limit":{}"#, u128::MAX)), "{listed}");

        let backup = data.export("plans").await.unwrap();
        data.delete_entry("plans", "[7, true]").await.unwrap();
        data.set_entry("plans", "[8,false]", r#"{"limit":1}"#).await.unwrap();
        // Windows PowerShell redirects the output of `export` as UTF-16.
        let file: Vec<u8> = format!("\u{feff}{backup}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        let import = TestRequest::post().uri("/v1/maps/plans/import?replace=true").set_payload(file);
        assert_eq!(call(&admin, Access::Anybody, import).await.0, 200);
        assert_eq!(other.to_vec(), [((7, true), plan)]);
    });
}

#[test]
fn dry_run_counts_the_changes_of_the_import_and_makes_none() {
    TestCluster::run(6, async |cluster| {
        let (admin, [own, other]) = start(&cluster, MapOptions::new()).await;
        let plan = |limit| Json(Plan { limit, note: String::new() });
        for (key, limit) in [(1, 1), (2, u128::MAX), (3, u128::MAX - 1), (4, 4)] {
            own.insert((key, true), plan(limit)).unwrap();
        }
        let backup = admin.data().export("plans").await.unwrap();
        let saved = own.to_vec();
        let import = async |query: &str| {
            let request = TestRequest::post().uri(&format!("/v1/maps/plans/import?{query}"));
            let (_, body) = call(&admin, Access::Anybody, request.set_payload(backup.clone())).await;
            let answer: Value = serde_json::from_str(&body).unwrap();
            ["written", "unchanged", "removed"].map(|count| answer[count].clone())
        };

        own.insert((3, true), plan(u128::MAX)).unwrap();
        own.remove(&(4, true)).unwrap();
        own.insert((5, true), plan(5)).unwrap();
        let changed = own.to_vec();
        assert_eq!(import("replace=true&dry_run=true").await, [4, 2, 1]);
        assert_eq!(own.to_vec(), changed);

        assert_eq!(import("replace=true").await, [4, 2, 1]);
        assert_eq!(other.to_vec(), saved);
        assert_eq!(import("replace=true").await, [4, 4, 0]);
    });
}

#[test]
fn unusable_file_changes_nothing_and_its_error_names_the_line() {
    TestCluster::run(2, async |cluster| {
        let (admin, [own, _]) = start(&cluster, MapOptions::new().max_bytes(1 << 20)).await;
        own.insert((0, true), Json(Plan { limit: 0, note: String::new() })).unwrap();
        let before = own.to_vec();
        let large = |key, len| format!(r#""[{key},true]": {{"limit": 1, "note": "{}"}}"#, "x".repeat(len));
        for (line, error) in [
            (r#""[2,true]": {"limit": "5"}"#.to_owned(), r#"line 3, key "[2,true]": "#),
            (
                r#""[2,true]": {"limit": 5, "nite": ""}"#.to_owned(),
                r#"line 3, key "[2,true]": unknown field "nite""#,
            ),
            (r#""[256,true]": {"limit": 5}"#.to_owned(), r#"line 3, key "[256,true]": invalid value"#),
            (
                r#""[1, true]": {"limit": 5}"#.to_owned(),
                r#"line 3, key "[1, true]": the key is already on line 2"#,
            ),
            (r#""[2,true]": {"limit": 5},"#.to_owned(), "line 4, column 1: invalid JSON: trailing comma"),
            (large(2, 1 << 20), r#"line 3, key "[2,true]": "#),
            (
                (2..8).map(|key| large(key, 200_000)).collect::<Vec<_>>().join(",\n"),
                r#"line 8, key "[7,true]": "#,
            ),
        ] {
            let file = format!("{{\n\"[1,true]\": {{\"limit\": 1}},\n{line}\n}}");
            let message = admin.data().import("plans", file, Import::Replace).await.unwrap_err().to_string();
            assert!(message.starts_with(error) && message.ends_with("nothing was imported"), "{message}");
            assert_eq!(own.to_vec(), before);
        }
    });
}

#[test]
fn change_that_cannot_be_saved_is_reported_and_no_value_is_logged() {
    Log::during(|log| {
        TestCluster::run(3, async |cluster| {
            let disk = MemoryStore::new();
            let (admin, _) = start(&cluster, MapOptions::new().persist_in_memory(disk.clone())).await;
            disk.fail(Some(std::io::ErrorKind::StorageFull));
            for (value, expected) in [(r#"{"limit":1,"note":"hunter2"}"#, 503), (r#""hunter2""#, 400)] {
                let body = format!(r#"{{"key":"[1,true]","value":{value}}}"#);
                let request = TestRequest::post().uri("/v1/maps/plans/set");
                let request = request.insert_header(("content-type", "application/json")).set_payload(body);
                assert_eq!(call(&admin, Access::Anybody, request).await.0, expected);
            }
            sleep(secs(2)).await;
            let maps = admin.data().maps().await;
            let [own, other] = [0, 1].map(|number| cluster.node(number).view().local().name().to_owned());
            assert_eq!(
                (&maps.items[0].problems, maps.missing),
                (&vec![format!("not saved on {own}")], vec![other])
            );
            assert_eq!(log.with("operator command: maps plans set [1,true]; failed").len(), 2);
            assert!(log.with("hunter2").is_empty());
        });
    });
}

#[test]
fn data_needs_the_token_and_contents_need_exposure() {
    TestCluster::run(4, async |cluster| {
        let (admin, [_, other]) = start(&cluster, MapOptions::new()).await;
        let reads = [
            "maps",
            "maps/plans",
            "maps/plans/export",
            "jobs",
            "sessions",
            "rate-limits",
            "rate-limits/a?key=b",
            "actors",
            "actors/a?key=b",
            "topics",
        ];
        let changes = [
            "maps/plans/set",
            "maps/plans/delete",
            "maps/plans/import",
            "sessions/end",
            "sessions/end-all",
            "rate-limits/a/reset",
        ];
        let changes =
            changes.into_iter().chain(["jobs/a/run", "jobs/a/pause", "jobs/a/resume", "actors/a/delete"]);
        for (method, path) in
            reads.map(|path| (Method::GET, path)).into_iter().chain(changes.map(|path| (Method::POST, path)))
        {
            let request = TestRequest::default().method(method).uri(&format!("/v1/{path}"));
            assert_eq!(call(&admin, Access::Token(TOKEN.parse().unwrap()), request).await.0, 401, "{path}");
        }

        other.insert((1, true), Json(Plan { limit: 1, note: "private".into() })).unwrap();
        let private = Admin::new(&cluster.node(1)).unwrap();
        let maps = private.data().maps().await;
        assert_eq!(
            (maps.items[0].is_exposed, maps.items[0].entries, maps.items[0].holders.len()),
            (false, 1, 2)
        );
        assert!(matches!(private.data().export("plans").await, Err(DataError::NotExposed(_))));
        assert!(matches!(
            private.data().set_entry("plans", "[1,true]", "{}").await,
            Err(DataError::NotExposed(_))
        ));
        assert!(matches!(private.data().end_all_sessions().await, Err(DataError::NotExposed(_))));
        assert!(matches!(private.data().end_sessions("user", "ann").await, Err(DataError::NotExposed(_))));
        assert!(matches!(private.data().export("plan").await, Err(DataError::NotFound(_))));
    });
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "test.Tick/1")]
struct Tick;

#[test]
fn topics_are_ranked_by_misses_and_by_rate_and_the_rest_is_summed_up() {
    TestCluster::run(5, async |cluster| {
        cluster.start(2, async |_| ()).await;
        let admins = [0, 1].map(|number| Admin::new(&cluster.node(number)).unwrap());
        let publisher = Services::start(&cluster.node(0)).await.unwrap();
        let subscriber = Services::start(&cluster.node(1)).await.unwrap();
        let names =
            ["stuck".to_owned(), "busy".to_owned()].into_iter().chain((0..60).map(|n| format!("room-{n}")));
        let subscribe = |name: String| {
            let (recipient, inbox) = channel::<TopicEvent<Tick>>();
            (subscriber.topic::<Tick>(&name).subscribe(recipient).unwrap(), inbox)
        };
        let _subscriptions: Vec<_> = names.map(subscribe).collect();
        sleep(secs(5)).await;
        let (stuck, busy) = (subscriber.topic::<Tick>("stuck"), publisher.topic::<Tick>("busy"));
        for _ in 0..300 {
            (0..100).for_each(|_| drop(stuck.publish(&Tick)));
            sleep(ms(100)).await;
        }

        let publish = async {
            for _ in 0..5 {
                sleep(ms(100)).await;
                drop(busy.publish(&Tick).unwrap());
            }
        };
        let (topics, ()) = tokio::join!(admins[0].data().topics(), publish);
        let [first, second, .., rest] = &topics.items[..] else { panic!("{topics:?}") };
        assert_eq!(first.name.as_deref(), Some("stuck"));
        assert!(first.missed[cluster.node(1).view().local().name()] > 0, "{first:?}");
        assert_eq!((second.name.as_deref(), second.per_second, second.missed.len()), (Some("busy"), 5, 0));
        assert_eq!((topics.items.len(), &rest.name, rest.subscribers, rest.missed.len()), (51, &None, 12, 0));
    });
}
