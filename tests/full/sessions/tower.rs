//! `tower-sessions` and `axum-login`.

use std::convert::Infallible;
use std::time::Duration;

use actix_memberlist::testing::TestCluster;
use actix_memberlist::{Config, cluster_test};
use actix_memberlist_services::session::tower_sessions_0_15::ClusterSessionLayer;
use actix_memberlist_services::session::{ClusterSessionStore, SessionOptions};
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::Path;
use axum::http::header::{COOKIE, RETRY_AFTER, SET_COOKIE};
use axum::http::{Request, StatusCode};
use axum::routing::get;
use axum_login::{AuthManagerLayerBuilder, AuthSession, AuthUser, AuthnBackend};
use memberlist_tests::{World, addr, ms, paused, seed};
use tokio::time::{Instant, sleep};
use tower::ServiceExt;
use tower_sessions::cookie::time::{Duration as Ttl, OffsetDateTime};
use tower_sessions::session::{Id, Record};
use tower_sessions::{Expiry, Session, SessionManagerLayer, SessionStore};

use super::{DAY, SETTLE, advance, app, start, start_with};

#[derive(Clone, Debug)]
struct User(String);

impl AuthUser for User {
    type Id = String;

    fn id(&self) -> String {
        self.0.clone()
    }

    fn session_auth_hash(&self) -> &[u8] {
        b"hash of the password"
    }
}

#[derive(Clone)]
struct Users;

impl AuthnBackend for Users {
    type User = User;
    type Credentials = ();
    type Error = Infallible;

    async fn authenticate(&self, (): ()) -> Result<Option<User>, Infallible> {
        Ok(None)
    }

    async fn get_user(&self, name: &String) -> Result<Option<User>, Infallible> {
        Ok(Some(User(name.clone())))
    }
}

/// Waits for `delay` milliseconds after the session was loaded, applies an action, and returns the user.
async fn handle(
    auth: AuthSession<Users>,
    session: Session,
    Path((action, delay)): Path<(String, u64)>,
) -> Result<String, StatusCode> {
    sleep(ms(delay)).await;
    match action.as_str() {
        "me" => {}
        "write" => session.insert("theme", "dark").await.unwrap(),
        "renew" => session.cycle_id().await.unwrap(),
        "logout" => drop(auth.logout().await.unwrap()),
        "logout-with-message" => {
            auth.logout().await.unwrap();
            session.insert("message", "bye").await.unwrap();
        }
        "theme" => return Ok(session.get("theme").await.unwrap().unwrap_or_default()),
        user => auth.login(&User(user.to_owned())).await.unwrap(),
    }
    auth.user().await.map(|user| user.0).ok_or(StatusCode::UNAUTHORIZED)
}

fn router_with(store: &ClusterSessionStore, sessions: SessionManagerLayer<ClusterSessionStore>) -> Router {
    Router::new()
        .route("/{action}/{delay}", get(handle))
        .layer(AuthManagerLayerBuilder::new(Users, sessions.with_name("sid")).build())
        .layer(ClusterSessionLayer::new(store).cookie_name("sid"))
}

fn router(store: ClusterSessionStore) -> Router {
    router_with(&store, SessionManagerLayer::new(store.clone()))
}

#[derive(Debug)]
struct Response {
    status: u16,
    body: String,
    /// The name and the value. The value is empty if the cookie is removed.
    cookie: Option<String>,
    has_retry_after: bool,
    received: Instant,
}

async fn send(router: &Router, uri: &str, cookie: &str) -> Response {
    let request = Request::get(uri).header(COOKIE, cookie).body(Body::empty()).unwrap();
    let (head, body) = router.clone().oneshot(request).await.unwrap().into_parts();
    Response {
        status: head.status.as_u16(),
        body: String::from_utf8(to_bytes(body, 1000).await.unwrap().into()).unwrap(),
        cookie: head
            .headers
            .get(SET_COOKIE)
            .map(|cookie| cookie.to_str().unwrap().split(';').next().unwrap().into()),
        has_retry_after: head.headers.contains_key(RETRY_AFTER),
        received: Instant::now(),
    }
}

async fn cookie(router: &Router, action: &str, old: &str) -> String {
    send(router, &format!("/{action}/0"), old).await.cookie.unwrap()
}

async fn users(routers: &[Router], cookie: &str) -> String {
    let mut users = Vec::new();
    for router in routers {
        let response = send(router, "/me/0", cookie).await;
        assert!(response.status < 500, "{response:?}");
        users.push(if response.status == 200 { response.body } else { "-".into() });
    }
    users.join(" ")
}

#[cluster_test]
async fn a_user_logs_in_is_recognized_and_logs_out_across_three_replicas(cluster: TestCluster) {
    let stores: [_; 3] = start(&cluster).await;
    let routers = stores.clone().map(router);
    let form = cookie(&routers[0], "write", "").await;
    let (ann, bob) = (cookie(&routers[1], "ann", &form).await, cookie(&routers[1], "bob", "").await);
    assert_eq!(
        (users(&routers, &ann).await, users(&routers, &form).await),
        ("ann ann ann".into(), "- - -".into())
    );
    assert_eq!(send(&routers[2], "/theme/0", &ann).await.body, "dark");

    assert_eq!(cookie(&routers[2], "logout", &ann).await, "sid=");
    assert_eq!(
        (users(&routers, &ann).await, users(&routers, &bob).await),
        ("- - -".into(), "bob bob bob".into())
    );
    // A client that keeps its cookie after the logout gets a new session.
    assert_eq!(send(&routers[0], "/theme/0", &cookie(&routers[1], "write", &ann).await).await.body, "dark");

    assert_eq!(stores[0].end_where("/axum-login.data/user_id", "bob").await, Ok(1));
    assert_eq!(users(&routers, &bob).await, "- - -");
}

#[cluster_test]
async fn a_session_lasts_two_weeks_by_default_and_can_slide(cluster: TestCluster) {
    let [store, other] = start(&cluster).await;
    let layer = SessionManagerLayer::new(store.clone()).with_expiry(Expiry::OnInactivity(Ttl::days(8)));
    let (sliding, routers) = (router_with(&store, layer.with_always_save(true)), [store, other].map(router));
    let (ann, bob) = (cookie(&routers[0], "ann", "").await, cookie(&sliding, "bob", "").await);
    for expected in [
        ["ann ann", "bob bob"],
        ["ann ann", "bob bob"],
        ["- -", "bob bob"],
        ["- -", "bob bob"],
        ["- -", "- -"],
    ] {
        advance(&cluster, 13 * DAY / 2).await;
        send(&sliding, "/me/0", &bob).await;
        assert_eq!([users(&routers, &ann).await, users(&routers, &bob).await], expected);
    }
}

#[cluster_test]
async fn an_extension_does_not_undo_a_concurrent_change(cluster: TestCluster) {
    let [store, other] = start(&cluster).await;
    let (sliding, other) =
        (router_with(&store, SessionManagerLayer::new(store.clone()).with_always_save(true)), router(other));
    let ann = cookie(&other, "ann", "").await;
    tokio::join!(send(&sliding, "/me/100", &ann), send(&other, "/write/10", &ann));
    assert_eq!(send(&sliding, "/theme/0", &ann).await.body, "dark");
}

#[cluster_test]
async fn a_request_that_overlaps_a_renewal_neither_logs_the_user_out_nor_gets_a_valid_id(
    cluster: TestCluster,
) {
    let routers = start::<2>(&cluster).await.map(router);
    for (begin, duration) in (0..24).map(|duration| (0, duration)).chain((8..24).map(|begin| (begin, 1))) {
        for action in ["write", "me"] {
            let old = cookie(&routers[0], "ann", "").await;
            let overlap = async {
                sleep(ms(begin)).await;
                send(&routers[1], &format!("/{action}/{duration}"), &old).await
            };
            let (renewal, other) = tokio::join!(send(&routers[0], "/renew/10", &old), overlap);
            let case = format!("{action} from {begin} ms for {duration} ms");
            assert!(
                other.cookie.is_none() || other.received < renewal.received,
                "{case} has replaced the new cookie"
            );
            assert_eq!(users(&routers, &renewal.cookie.unwrap()).await, "ann ann", "{case}");
            for cookie in other.cookie.iter().chain([&old]) {
                assert_eq!(users(&routers, cookie).await, "- -", "{case}");
            }
        }
    }
}

#[cluster_test]
async fn a_logout_ends_concurrent_writes_and_renewals(cluster: TestCluster) {
    let routers = start::<2>(&cluster).await.map(router);
    for (logout, action) in [("logout", "write"), ("logout", "renew"), ("logout-with-message", "renew")] {
        for delay in 0..24 {
            let (ann, uris) = (
                cookie(&routers[0], "ann", "").await,
                [format!("/{logout}/12"), format!("/{action}/{delay}")],
            );
            let (_, other) =
                tokio::join!(send(&routers[0], &uris[0], &ann), send(&routers[1], &uris[1], &ann));
            for cookie in other.cookie.iter().chain([&ann]) {
                assert_eq!(users(&routers, cookie).await, "- -", "{uris:?}");
            }
        }
    }
}

#[cluster_test]
async fn a_logout_without_a_load_ends_an_id_of_the_other_side_but_not_a_renewed_session(
    cluster: TestCluster,
) {
    let stores: [_; 2] = start(&cluster).await;
    let flush = Router::new()
        .route("/", get(async |session: Session| session.flush().await.unwrap()))
        .layer(SessionManagerLayer::new(stores[1].clone()).with_name("sid"))
        .layer(ClusterSessionLayer::new(&stores[1]).cookie_name("sid"));
    let routers = stores.map(router);
    let form = cookie(&routers[0], "write", "").await;
    let ann = cookie(&routers[0], "ann", &form).await;
    send(&flush, "/", &form).await;
    assert_eq!(users(&routers, &ann).await, "ann ann");
    send(&flush, "/", &ann).await;
    assert_eq!(users(&routers, &ann).await, "- -");

    cluster.partition(&[0], &[1]);
    cluster.run_for(SETTLE).await;
    let bob = cookie(&routers[0], "bob", &cookie(&routers[0], "write", "").await).await;
    assert_eq!(send(&flush, "/", &bob).await.status, 200);
    cluster.heal();
    cluster.run_for(SETTLE).await;
    assert_eq!(users(&routers, &bob).await, "- -");
}

#[cluster_test]
async fn save_neither_revives_a_deleted_id_nor_accepts_an_id_from_the_client(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    let chosen = Record {
        id: Id(7),
        data: [("user".into(), "ann".into())].into(),
        expiry_date: OffsetDateTime::now_utc() + Ttl::HOUR,
    };
    let mut record = chosen.clone();
    a.create(&mut record).await.unwrap();
    let loaded = b.load(&record.id).await.unwrap().unwrap();
    assert!(loaded.data == record.data && (loaded.expiry_date - record.expiry_date).abs() < Ttl::minutes(10));

    b.delete(&record.id).await.unwrap();
    for record in [record, chosen] {
        a.save(&record).await.unwrap();
        assert_eq!((a.load(&record.id).await.unwrap(), b.load(&record.id).await.unwrap()), (None, None));
    }
}

#[cluster_test]
async fn logins_work_while_the_revocations_fill_their_budget(cluster: TestCluster) {
    let routers =
        start_with::<2>(&cluster, SessionOptions::new().max_revocation_bytes(4096)).await.map(router);
    let mut statuses = Vec::new();
    for form in [true, false].repeat(10) {
        let form = if form { cookie(&routers[0], "write", "").await } else { String::new() };
        let ann = cookie(&routers[0], "ann", &form).await;
        assert_eq!(users(&routers, &ann).await, "ann ann");
        statuses.push(send(&routers[1], "/logout/0", &ann).await.status);
        assert_eq!(users(&routers, &ann).await, "- -");
    }
    assert_eq!((statuses[0], statuses[19]), (401, 500));
}

#[test]
fn an_unsynced_replica_responds_with_503_immediately() {
    paused(async {
        let world = World::new(1, Config::lan());
        let first = router(app(world.builder(0).start().await.unwrap()).await);
        let ann = cookie(&first, "ann", "").await;
        world.network.unplug(addr(0));
        let late = router(app(world.builder(1).seeds([seed(0)]).start().await.unwrap()).await);
        let began = Instant::now();
        for (uri, cookie) in [("/me/0", &*ann), ("/write/0", "")] {
            let response = send(&late, uri, cookie).await;
            assert!(
                response.status == 503 && response.has_retry_after && response.cookie.is_none(),
                "{response:?}"
            );
        }
        assert!(began.elapsed() < Duration::from_millis(10));
    });
}
