//! `axum-login` with a renamed cookie, and the records of `tower-sessions`.

use std::cell::Cell;
use std::convert::Infallible;

use actix_memberlist::testing::TestCluster;
use actix_memberlist_services::session::ClusterSessionStore;
use actix_memberlist_services::session::tower_sessions_0_15::ClusterSessionLayer;
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Path, State};
use axum::http::header::{COOKIE, SET_COOKIE};
use axum::http::{Request, StatusCode};
use axum::middleware::map_response;
use axum::routing::get;
use axum_login::{AuthManagerLayerBuilder, AuthSession, AuthUser, AuthnBackend};
use memberlist_tests::{cluster_test, secs};
use tower::ServiceExt;
use tower_sessions::cookie::time::{Duration as Ttl, OffsetDateTime};
use tower_sessions::session::{Id, Record};
use tower_sessions::{Session, SessionManagerLayer, SessionStore};

use super::browser::start;

thread_local! {
    /// All users have the same password.
    static PASSWORD_HASH: Cell<u8> = const { Cell::new(0) };
}

#[derive(Clone, Debug)]
struct User {
    name: String,
    password_hash: [u8; 1],
}

impl User {
    fn new(name: &str) -> Self {
        Self { name: name.to_owned(), password_hash: [PASSWORD_HASH.get()] }
    }
}

impl AuthUser for User {
    type Id = String;

    fn id(&self) -> String {
        self.name.clone()
    }

    fn session_auth_hash(&self) -> &[u8] {
        &self.password_hash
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
        Ok(Some(User::new(name)))
    }
}

/// Applies an action, and returns the user.
async fn handle(
    auth: AuthSession<Users>,
    session: Session,
    State(store): State<ClusterSessionStore>,
    Path(action): Path<String>,
) -> Result<String, StatusCode> {
    match action.as_str() {
        "me" => {}
        "write" => session.insert("theme", "dark").await.unwrap(),
        "logout" => drop(auth.logout().await.unwrap()),
        "theme" => return Ok(session.get("theme").await.unwrap().unwrap_or_default()),
        "password" | "password-and-cycle" | "password-and-logout" => {
            let user = auth.user().await.unwrap();
            store.end_where("/axum-login.data/user_id", &user.name).await.unwrap();
            // `login` itself keeps the ID of a browser that is logged in.
            if action == "password-and-cycle" {
                session.cycle_id().await.unwrap();
            } else if action == "password-and-logout" {
                auth.logout().await.unwrap();
            }
            PASSWORD_HASH.set(1);
            auth.login(&User::new(&user.name)).await.unwrap();
        }
        "slow-password" => {
            PASSWORD_HASH.set(1);
            tokio::time::sleep(secs(1)).await;
            store.end_where("/axum-login.data/user_id", "ann").await.unwrap();
            auth.login(&User::new("ann")).await.unwrap();
        }
        "save-and-write" => {
            session.cycle_id().await.unwrap();
            session.save().await.unwrap();
            session.insert("theme", "dark").await.unwrap();
        }
        user => auth.login(&User::new(user)).await.unwrap(),
    }
    auth.user().await.map(|user| user.name).ok_or(StatusCode::UNAUTHORIZED)
}

fn routes(store: &ClusterSessionStore) -> Router {
    let sessions = SessionManagerLayer::new(store.clone()).with_name("sid");
    Router::new()
        .route("/{action}", get(handle))
        .with_state(store.clone())
        .layer(AuthManagerLayerBuilder::new(Users, sessions).build())
}

fn router(store: ClusterSessionStore) -> Router {
    let layer =
        store.layer().with_name("sid").map(|sessions| AuthManagerLayerBuilder::new(Users, sessions).build());
    Router::new().route("/{action}", get(handle)).with_state(store).layer(layer)
}

#[derive(Debug)]
struct Response {
    status: u16,
    body: String,
    /// The name and the value. The value is empty if the cookie is removed.
    cookie: Option<String>,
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
    }
}

async fn cookie(router: &Router, action: &str, old: &str) -> String {
    send(router, &format!("/{action}"), old).await.cookie.unwrap()
}

async fn users(routers: &[Router], cookie: &str) -> String {
    let mut users = Vec::new();
    for router in routers {
        let response = send(router, "/me", cookie).await;
        assert!(response.status < 500, "{response:?}");
        users.push(if response.status == 200 { response.body } else { "-".into() });
    }
    users.join(" ")
}

#[cluster_test]
async fn a_user_logs_in_is_recognized_and_logs_out_across_three_replicas(cluster: TestCluster) {
    let stores: [_; 3] = start(&cluster).await.map(|site| site.store);
    let routers = stores.clone().map(router);
    let form = cookie(&routers[0], "write", "").await;
    let (ann, bob) = (cookie(&routers[1], "ann", &form).await, cookie(&routers[1], "bob", "").await);
    assert_eq!(
        (users(&routers, &ann).await, users(&routers, &form).await),
        ("ann ann ann".into(), "- - -".into())
    );
    assert_eq!(send(&routers[2], "/theme", &ann).await.body, "dark");
    assert_eq!(send(&routers[2], "/me", &form).await.cookie, None, "the new cookie was removed");

    assert_eq!(cookie(&routers[2], "logout", &ann).await, "sid=");
    assert_eq!(
        (users(&routers, &ann).await, users(&routers, &bob).await),
        ("- - -".into(), "bob bob bob".into())
    );
    // A client that keeps its cookie after the logout gets a new session.
    assert_eq!(send(&routers[0], "/theme", &cookie(&routers[1], "write", &ann).await).await.body, "dark");

    assert_eq!(stores[0].end_where("/axum-login.data/user_id", "bob").await, Ok(1));
    assert_eq!(users(&routers, &bob).await, "- - -");
}

#[cluster_test]
async fn save_neither_revives_a_deleted_id_nor_accepts_an_id_from_the_client(cluster: TestCluster) {
    let [a, b] = start(&cluster).await.map(|site| site.store);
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
async fn a_password_change_keeps_only_its_own_browser_logged_in(cluster: TestCluster) {
    let routers = start::<2>(&cluster).await.map(|site| router(site.store));
    for action in ["password", "password-and-cycle", "password-and-logout"] {
        let old = cookie(&routers[0], "ann", "").await;
        let other = cookie(&routers[0], "ann", "").await;
        let new = cookie(&routers[1], action, &old).await;
        assert_eq!(users(&routers, &new).await, "ann ann", "{action}");

        // With the new hash, `axum-login` itself would reject the other sessions.
        PASSWORD_HASH.set(0);
        for cookie in [&old, &other] {
            assert_eq!(users(&routers, cookie).await, "- -", "{action}");
        }
    }
}

/// Puts a prefix before the ID, as a signed cookie has.
async fn sign(mut response: axum::response::Response) -> axum::response::Response {
    if let Some(cookie) = response.headers_mut().get_mut(SET_COOKIE) {
        *cookie = cookie.to_str().unwrap().replacen("sid=", "sid=signature", 1).parse().unwrap();
    }
    response
}

#[cluster_test]
async fn a_browser_with_a_signed_cookie_can_write_after_its_session_is_lost(cluster: TestCluster) {
    let [first] = start(&cluster).await;
    let lost = cookie(&router(first.store), "ann", "").await;
    cluster.terminate(0, secs(5)).await;

    let [store] = start(&cluster).await.map(|site| site.store);
    let signing =
        routes(&store).layer(map_response(sign)).layer(ClusterSessionLayer::new(&store).cookie_name("sid"));
    assert_eq!(send(&signing, "/me", &lost).await.cookie, None);
    let form = cookie(&signing, "write", &lost).await.replace("signature", "");
    assert_eq!(send(&signing, "/theme", &form).await.body, "dark");

    let bob = cookie(&signing, "bob", &form).await.replace("signature", "");
    assert_eq!(send(&signing, "/me", &bob).await.body, "bob");
    assert_eq!(send(&signing, "/me", &lost).await.status, 401);
}

#[cluster_test]
async fn a_password_change_survives_the_logout_that_axum_login_makes_in_a_parallel_request(
    cluster: TestCluster,
) {
    let routers = start::<2>(&cluster).await.map(|site| router(site.store));
    PASSWORD_HASH.set(0);
    let old = cookie(&routers[0], "ann", "").await;
    let parallel = async {
        cluster.run_for(secs(1) / 2).await;
        assert_eq!(send(&routers[1], "/me", &old).await.status, 401);
    };

    let (new, ()) = tokio::join!(cookie(&routers[0], "slow-password", &old), parallel);
    assert_eq!(users(&routers, &new).await, "ann ann");
}

#[cluster_test]
async fn a_session_that_replaces_a_lost_one_can_be_saved_while_it_is_empty(cluster: TestCluster) {
    let [first] = start(&cluster).await.map(|site| router(site.store));
    let lost = cookie(&first, "ann", "").await;
    cluster.kill(0).await;

    let [second] = start(&cluster).await.map(|site| router(site.store));
    let new = cookie(&second, "save-and-write", &lost).await;
    assert_eq!(send(&second, "/theme", &new).await.body, "dark");
}
