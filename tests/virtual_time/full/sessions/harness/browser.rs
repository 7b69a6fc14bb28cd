//! The usual requests of a browser, and the replicas that serve them.

pub use super::site::{REMOVAL, Site};
use crate::sessions::*;

pub fn site(cluster: &TestCluster, number: usize) -> Site {
    Site::new(Adapter::of(cluster), cluster.app(number))
}

pub fn ready_sites(cluster: &TestCluster) -> Vec<Site> {
    ready_stores(cluster).into_iter().map(|store| Site::new(Adapter::of(cluster), store)).collect()
}

pub async fn start<const N: usize>(cluster: &TestCluster) -> [Site; N] {
    start_with(cluster, SessionOptions::new()).await
}

/// Starts `N` more replicas.
pub async fn start_with<const N: usize>(cluster: &TestCluster, options: SessionOptions) -> [Site; N] {
    let first = cluster.replicas().len();
    cluster.start(N, app_with(options)).await;
    std::array::from_fn(|number| site(cluster, first + number))
}

/// Starts one more replica, which persists its sessions on `disk`.
pub async fn start_on(cluster: &TestCluster, disk: &MemoryStore) -> Site {
    let options = SessionOptions::new().persist_in_memory(disk.clone());
    let [site] = start_with(cluster, options).await;
    site
}

/// Lets a test with five seeds also cover [`Site::plain`]. The first two seeds keep the sites as they are. The third
/// uses `store.middleware()`, the fourth the layer of `tower-sessions`, and the fifth `SessionMiddleware::builder`.
pub fn also_plain<const N: usize>(cluster: &TestCluster, sites: [Site; N]) -> [Site; N] {
    let variants: [fn(Site) -> Site; 3] = [|site| site, |site| site.plain(), |site| site.plain().by_hand()];
    sites.map(case(cluster, &variants))
}

/// Sends a request that must succeed and set a cookie. Returns that cookie.
pub async fn new_cookie(site: &Site, script: &str, old_cookie: &str) -> String {
    let response = site.send(script, old_cookie).await;
    assert!(
        response.status == 200 && response.cookie.is_some(),
        "{script:.60} with {:?}: {response:?}",
        site.adapter
    );
    response.cookie.unwrap()
}

pub async fn login(site: &Site, user: &str) -> String {
    new_cookie(site, &format!("renew user={user}"), "").await
}

/// Creates a session for the user `guest` without a renewal, as a page with a CSRF token does.
pub async fn open_form(site: &Site) -> String {
    new_cookie(site, "user=guest", "").await
}

pub async fn update(site: &Site, cookie: &str, user: &str) -> String {
    new_cookie(site, &format!("auth user={user}"), cookie).await
}

pub async fn renew(site: &Site, cookie: &str) -> String {
    new_cookie(site, "auth renew", cookie).await
}

/// Sends a request that extends the session to `ttl` from now.
pub async fn extend(site: &Site, cookie: &str, ttl: Ttl) {
    assert_eq!(site.sliding(ttl).send("me", cookie).await.status, 200);
}

pub async fn logout(site: &Site, cookie: &str) {
    let response = site.send("logout", cookie).await;
    assert_eq!(response.status, 401, "{:?}: {response:?}", site.adapter);
}

/// Returns the user that a cookie identifies, or `-`.
pub async fn user(site: &Site, cookie: &str) -> String {
    let response = site.send("me", cookie).await;
    assert!(response.status < 500, "{:?}: {response:?}", site.adapter);
    if response.status == 200 { response.body } else { "-".to_owned() }
}

/// Returns the [`user`] on each of the replicas, separated by spaces.
pub async fn users(sites: &[Site], cookie: &str) -> String {
    let mut users = Vec::new();
    for site in sites {
        users.push(user(site, cookie).await);
    }
    users.join(" ")
}

/// Checks the session on every ready replica. No virtual time passes, so a change that is still in flight fails the check.
#[track_caller]
pub fn assert_everywhere(cluster: &TestCluster, cookie: &str, expected: Option<&str>) {
    assert_on(&ready_sites(cluster), cookie, expected);
}

/// Like [`assert_everywhere`], but cheaper in a loop, because the sites keep their workers.
#[track_caller]
pub fn assert_on(sites: &[Site], cookie: &str, expected: Option<&str>) {
    assert!(!sites.is_empty(), "no replica is ready");
    for (number, site) in sites.iter().enumerate() {
        let user = user(site, cookie).now_or_never().expect("a synced replica does not wait");
        assert_eq!(user, expected.unwrap_or("-"), "on ready replica {number}, with {:?}", site.adapter);
    }
}

/// Creates sessions whose cookies never come back.
pub async fn crawl(sites: &[Site], count: usize) -> Vec<String> {
    const MAX_CONCURRENT_REQUESTS: usize = 20;

    let script = format!("user={}", "x".repeat(64));
    let mut cookies = Vec::new();
    while cookies.len() < count {
        let batch_size = MAX_CONCURRENT_REQUESTS.min(count - cookies.len());
        let requests = sites.iter().cycle().take(batch_size).map(|site| new_cookie(site, &script, ""));
        cookies.extend(join_all(requests).await);
    }
    cookies
}

/// Creates sessions for the user `guest`, and lets each cookie come back once.
pub async fn visit(site: &Site, count: usize) -> Vec<String> {
    let mut cookies = Vec::new();
    for _ in 0..count {
        let cookie = open_form(site).await;
        assert_eq!(user(site, &cookie).await, "guest");
        cookies.push(cookie);
    }
    cookies
}
