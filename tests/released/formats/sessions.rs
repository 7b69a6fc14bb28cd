//! The files of the session store, with the cookies that belong to them.

use std::fs;

use actix_memberlist::{Cluster, ClusterBuilder, Key};
use actix_memberlist_services::session::{ClusterSessionMiddleware, ClusterSessionStore, SessionOptions};
use actix_session::Session;
use actix_web::cookie::Cookie;
use actix_web::test::{TestRequest, call_service, init_service, read_body};
use actix_web::{App, web};
use memberlist_tests::directory::Directory;
use memberlist_tests::secs;

use super::maps::{assert_same_form, written_at};
use super::{Files, TIMEOUT, in_real_time, lone_node, lone_node_at};

const SESSIONS: &str = "actix-session.sessions";
const REVOKED: &str = "actix-session.revoked";
const COOKIE_KEY: &str = "actix-session.cookie-key";
const STORE: [&str; 4] = [SESSIONS, REVOKED, "actix-session.allowed", COOKIE_KEY];

/// The cookie of `ann`, who is logged in, and that of `bob`, who has logged out.
const COOKIES: &str = "cookies.txt";

const RULES: &str = "actix-session.rules";

/// Sessions of `ann` and `bob` that the author of the rules has never seen, and their cookies.
const UNSEEN_SESSIONS: &str = "unseen.sessions";
const UNSEEN_COOKIE_KEY: &str = "unseen.cookie-key";
const UNSEEN_COOKIES: &str = "unseen-cookies.txt";

/// The rules file after `end_all`, and the sessions that the call has missed or spared, with their cookies.
const END_ALL_RULES: &str = "end-all.rules";
const END_ALL_SESSIONS: &str = "end-all.sessions";
const END_ALL_COOKIE_KEY: &str = "end-all.cookie-key";
const END_ALL_COOKIES: &str = "end-all-cookies.txt";

struct Shop {
    node: Cluster,
    store: ClusterSessionStore,
}

impl Shop {
    async fn start(builder: ClusterBuilder, cluster_key: u8, directory: &Directory) -> Self {
        let node = builder.key(Key::from_bytes(&[cluster_key; 32]).unwrap()).start().await.unwrap();
        let options = SessionOptions::new().persist(directory.path());
        let store = ClusterSessionStore::open_with(&node, options).await.unwrap();
        Self { node, store }
    }

    /// Returns the user at the start of the request, and the cookie that the response sets.
    async fn request(&self, action: &str, cookie: Option<&str>) -> (String, Option<String>) {
        let app = App::new().wrap(ClusterSessionMiddleware::new(&self.store));
        let app = init_service(app.route("/{action}", web::get().to(handle))).await;
        let mut request = TestRequest::get().uri(&format!("/{action}"));
        if let Some(cookie) = cookie {
            request = request.insert_header(("cookie", cookie));
        }

        let response = call_service(&app, request.to_request()).await;
        assert!(response.status().is_success(), "{}", response.status());
        let set = |cookie: Cookie<'_>| cookie.stripped().encoded().to_string();
        let cookie = response.response().cookies().next().map(set);
        (String::from_utf8(read_body(response).await.to_vec()).unwrap(), cookie)
    }

    /// Returns the user of the cookie on each line.
    async fn users(&self, cookies: &str) -> Vec<String> {
        let mut users = Vec::new();
        for cookie in cookies.lines() {
            users.push(self.request("me", Some(cookie)).await.0);
        }
        users
    }

    /// Leaving saves all files.
    async fn leave(self) {
        self.node.leave(TIMEOUT).await.unwrap();
        self.node.shutdown().await;
    }
}

async fn handle(session: Session, action: web::Path<String>) -> String {
    let user = session.get("user").unwrap();
    match action.as_str() {
        "me" => {}
        "logout" => session.purge(),
        name => session.insert("user", name).unwrap(),
    }
    user.unwrap_or_default()
}

async fn write() -> Directory {
    let before_logout = Directory::new();
    let shop = Shop::start(lone_node(), 1, &before_logout).await;
    let ann = shop.request("ann", None).await.1.unwrap();
    let bob = shop.request("bob", None).await.1.unwrap();
    shop.leave().await;

    let written = Directory::new();
    for name in STORE {
        fs::copy(before_logout.file(name), written.file(name)).unwrap();
    }
    let time = written_at(&fs::read(written.file(SESSIONS)).unwrap());
    let shop = Shop::start(lone_node_at(time), 1, &written).await;
    assert_eq!(shop.request("logout", Some(&bob)).await.0, "bob");
    shop.leave().await;

    // With the older records, only the file of revocations keeps `bob` logged out.
    fs::copy(before_logout.file(SESSIONS), written.file(SESSIONS)).unwrap();
    written.write(COOKIES, format!("{ann}\n{bob}\n"));
    written
}

#[test]
fn session_files_of_each_release_keep_logins_and_logouts() {
    in_real_time(async {
        let current = write().await;
        for files in Files::of_all(&current, &[&STORE[..], &[COOKIES]].concat()) {
            for name in STORE {
                assert_same_form(&fs::read(current.file(name)).unwrap(), &files.bytes(name));
            }

            // With another cluster key, the cookie key can only come from its file.
            let copy = files.copy(&STORE);
            let shop = Shop::start(lone_node_at(written_at(&files.bytes(REVOKED))), 2, &copy).await;
            assert_eq!(shop.users(&files.text(COOKIES)).await, ["ann", ""]);
            shop.leave().await;
        }
    });
}

async fn write_rules() -> Directory {
    let unseen = Directory::new();
    let shop = Shop::start(lone_node(), 1, &unseen).await;
    let ann = shop.request("ann", None).await.1.unwrap();
    let bob = shop.request("bob", None).await.1.unwrap();
    shop.leave().await;

    let written = Directory::new();
    let sessions = fs::read(unseen.file(SESSIONS)).unwrap();
    let shop = Shop::start(lone_node_at(written_at(&sessions) + secs(60)), 1, &written).await;
    assert_eq!(shop.store.end_where("user", "bob").await.unwrap(), 0);
    shop.leave().await;

    written.write(UNSEEN_SESSIONS, sessions);
    written.write(UNSEEN_COOKIE_KEY, fs::read(unseen.file(COOKIE_KEY)).unwrap());
    written.write(UNSEEN_COOKIES, format!("{ann}\n{bob}\n"));
    written
}

#[test]
fn rules_of_each_release_end_the_sessions_that_their_author_never_saw() {
    in_real_time(async {
        let current = write_rules().await;
        for files in Files::of_all(&current, &[RULES, UNSEEN_SESSIONS, UNSEEN_COOKIE_KEY, UNSEEN_COOKIES]) {
            let rules = files.bytes(RULES);
            assert_same_form(&fs::read(current.file(RULES)).unwrap(), &rules);

            for (copy, users) in [(Directory::new(), ["ann", "bob"]), (files.copy(&[RULES]), ["ann", ""])] {
                copy.write(SESSIONS, files.bytes(UNSEEN_SESSIONS));
                copy.write(COOKIE_KEY, files.bytes(UNSEEN_COOKIE_KEY));
                let shop = Shop::start(lone_node_at(written_at(&rules)), 1, &copy).await;
                assert_eq!(shop.users(&files.text(UNSEEN_COOKIES)).await, users);
                shop.leave().await;
            }
        }
    });
}

/// Returns the rule of `end_all`, beside a session of `ann` from before the call and one of `bob` from after it.
async fn write_end_all() -> Directory {
    let unseen = Directory::new();
    let shop = Shop::start(lone_node(), 1, &unseen).await;
    let ann = shop.request("ann", None).await.1.unwrap();
    shop.leave().await;
    let login_time = written_at(&fs::read(unseen.file(SESSIONS)).unwrap());

    let author = Directory::new();
    let shop = Shop::start(lone_node_at(login_time + secs(60)), 1, &author).await;
    assert_eq!(shop.store.end_all().await.unwrap(), 0);
    shop.leave().await;

    // The replica with the session of `ann` receives the rule, and then serves the login of `bob`.
    fs::copy(author.file(RULES), unseen.file(RULES)).unwrap();
    let shop = Shop::start(lone_node_at(login_time + secs(120)), 1, &unseen).await;
    let bob = shop.request("bob", None).await.1.unwrap();
    shop.leave().await;

    let written = Directory::new();
    fs::copy(author.file(RULES), written.file(END_ALL_RULES)).unwrap();
    fs::copy(unseen.file(SESSIONS), written.file(END_ALL_SESSIONS)).unwrap();
    fs::copy(unseen.file(COOKIE_KEY), written.file(END_ALL_COOKIE_KEY)).unwrap();
    written.write(END_ALL_COOKIES, format!("{ann}\n{bob}\n"));
    written
}

#[test]
fn end_all_of_each_release_ends_an_unseen_session_and_spares_a_later_login() {
    in_real_time(async {
        let current = write_end_all().await;
        let names = [END_ALL_RULES, END_ALL_SESSIONS, END_ALL_COOKIE_KEY, END_ALL_COOKIES];
        for files in Files::of_all(&current, &names) {
            let rules = files.bytes(END_ALL_RULES);
            let sessions = files.bytes(END_ALL_SESSIONS);
            assert_same_form(&fs::read(current.file(END_ALL_RULES)).unwrap(), &rules);

            for (rules, users) in [(None, ["ann", "bob"]), (Some(&rules), ["", "bob"])] {
                let copy = Directory::new();
                copy.write(SESSIONS, &sessions);
                copy.write(COOKIE_KEY, files.bytes(END_ALL_COOKIE_KEY));
                if let Some(rules) = rules {
                    copy.write(RULES, rules);
                }

                let shop = Shop::start(lone_node_at(written_at(&sessions)), 1, &copy).await;
                assert_eq!(shop.users(&files.text(END_ALL_COOKIES)).await, users);
                shop.leave().await;
            }
        }
    });
}
