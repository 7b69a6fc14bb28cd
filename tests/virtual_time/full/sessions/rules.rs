//! `end_where` is final: it also ends the sessions that its search cannot see, but no later login.

use std::cell::Cell;

use memberlist_tests::{cluster_test, ms, secs};
use tokio::time::sleep;

use super::browser::*;
use super::*;

async fn end(site: &Site, user: &str) -> usize {
    site.store.end_where("user", user).await.expect("the sessions end")
}

async fn start_partitioned(cluster: &TestCluster, options: SessionOptions) -> [Site; 2] {
    let sites = start_with(cluster, options).await;
    cluster.partition(&[0], &[1]);
    cluster.run_for(SETTLE).await;
    sites
}

async fn heal(cluster: &TestCluster) {
    cluster.heal();
    cluster.run_for(SETTLE).await;
}

#[cluster_test(seeds = 2)]
async fn a_session_ends_during_a_slow_request_that_renews_it(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    for script in [
        "renew wait=30000",
        "spawn renew wait=30000",
        "spawn wait=30000 renew",
        "spawn wait=30000 renew save",
        "read spawn renew wait=30000",
        "read spawn wait=30000 renew",
        "wait=30000 renew",
        "renew wait=30000 renew cart=tea",
    ] {
        for delay in [1, 9, 11, 25] {
            let stolen = login(&a, "ann").await;
            let (renewal, _) =
                tokio::join!(b.send(script, &stolen), sleep(secs(delay)).then(|()| end(&a, "ann")));
            assert_eq!(renewal.status, 200);
            assert_eq!(user(&a, &renewal.cookie_or(&stolen)).await, "-", "{script}, ended after {delay} s");
        }
    }
}

#[cluster_test(seeds = 4)]
async fn a_session_ends_while_it_is_renewed_in_a_loop_on_a_replica_with_another_clock(cluster: TestCluster) {
    let disks = [MemoryStore::new(), MemoryStore::new()];
    disks.iter().for_each(|disk| disk.slow(ms(5)));
    let sites = [start_on(&cluster, &disks[0]).await, start_on(&cluster, &disks[1]).await];
    cluster.set_clock(case(&cluster, &[1, 0]), cluster.now() - SKEW);

    for delay in (50..90).step_by(3) {
        let mut stolen = login(&sites[0], "ann").await;
        assert_eq!(users(&sites, &stolen).await, "ann ann");
        let is_done = Cell::new(false);
        let renewing = async {
            while !is_done.get() {
                stolen = sites[1].send("auth renew wait=5", &stolen).await.cookie_or(&stolen);
                sleep(ms(1)).await;
            }
        };
        let ending = async {
            sleep(ms(delay)).await;
            end(&sites[0], "ann").await;
            is_done.set(true);
        };

        tokio::join!(renewing, ending);
        assert_eq!(users(&sites, &stolen).await, "- -", "ended after {delay} ms");
    }
}

#[cluster_test(seeds = 4)]
async fn an_evicted_session_does_not_return_from_a_file_when_the_budget_is_raised(cluster: TestCluster) {
    let disks = [MemoryStore::new(), MemoryStore::new()];
    let on =
        |disk: usize, budget| SessionOptions::new().max_bytes(budget).persist_in_memory(disks[disk].clone());
    let [a] = start_with(&cluster, on(0, 64 << 10)).await;
    let stolen = login(&a, "ann").await;
    let [_] = start_with(&cluster, on(1, 64 << 10)).await;
    cluster.terminate(1, secs(5)).await;

    advance(&cluster, 2 * HOUR).await;
    while metrics(&cluster.node(0), "").evictions_in_use == 0 {
        login(&a, "bob").await;
    }
    assert_eq!(end(&a, "ann").await, 0, "the session was not evicted");
    let later = login(&a, "ann").await;

    // The session is still in the replica's own journal, and on the old disk.
    cluster.kill(0).await;
    for disk in 0..case(&cluster, &[2, 1]) {
        let [_] = start_with(&cluster, on(disk, 1 << 20)).await;
    }
    cluster.run_for(SETTLE).await;
    assert_everywhere(&cluster, &stolen, None);
    assert_everywhere(&cluster, &later, Some("ann"));
}

#[cluster_test(seeds = 2)]
async fn sessions_on_a_replica_that_returns_end_however_they_were_used(cluster: TestCluster) {
    let [a, b] = start_partitioned(&cluster, SessionOptions::new()).await;
    let bystander = login(&b, "bob").await;
    let mut stolen = join_all((0..5).map(|_| login(&b, "ann"))).await;
    assert_eq!(end(&a, "ann").await, 0);

    advance(&cluster, 2 * HOUR).await;
    for (cookie, script) in stolen.iter_mut().zip(["me", "cart=tea", "renew", "renew cart=tea"]) {
        *cookie = new_cookie(&b.sliding(Ttl::WEEK), script, cookie).await;
    }
    let in_flight = b.begin("renew", &stolen[0]);

    heal(&cluster).await;
    stolen.extend(in_flight.await.cookie);
    stolen.iter().for_each(|cookie| assert_everywhere(&cluster, cookie, None));
    assert_everywhere(&cluster, &bystander, Some("bob"));
    assert_eq!(b.store.count().await, Ok(1));

    // The browser can log in again although it still has the cookie.
    for (cookie, script) in stolen.iter().zip(["renew user=ann", "user=ann"]) {
        assert_everywhere(&cluster, &new_cookie(&b, script, cookie).await, Some("ann"));
    }
}

#[cluster_test(seeds = 2)]
async fn a_login_on_a_replica_that_lacks_the_rule_ends_unless_it_is_over_an_hour_later(cluster: TestCluster) {
    let [a, b] = start_partitioned(&cluster, SessionOptions::new()).await;
    let form = open_form(&b).await;
    end(&a, "ann").await;

    advance(&cluster, HOUR - secs(30)).await;
    let doubtful = login(&b, "ann").await;
    advance(&cluster, secs(60)).await;
    let doubtful = renew(&b, &doubtful).await;
    let later = [login(&b, "ann").await, update(&b, &form, "ann").await];

    heal(&cluster).await;
    assert_everywhere(&cluster, &doubtful, None);
    for cookie in &later {
        assert_everywhere(&cluster, cookie, Some("ann"));
        assert_everywhere(&cluster, &renew(&a, cookie).await, Some("ann"));
    }
}

#[cluster_test(seeds = 5)]
async fn a_login_on_a_replica_that_has_the_rule_survives_changes_and_renewals(cluster: TestCluster) {
    let sites: [_; 2] = also_plain(&cluster, start(&cluster).await);
    cluster.set_clock(1, cluster.now() - SKEW);
    for login_script in ["renew user=ann", "user=ann"] {
        for old in [String::new(), open_form(&sites[0]).await, login(&sites[0], "ann").await] {
            end(&sites[0], "ann").await;
            let mut cookie = new_cookie(&sites[1], login_script, &old).await;

            for (site, script) in sites.iter().cycle().zip(["me", "cart=tea", "renew", "renew cart=jam"]) {
                cookie = new_cookie(&site.sliding(Ttl::DAY), script, &cookie).await;
                assert_eq!(users(&sites, &cookie).await, "ann ann", "{login_script}, then {script}");
            }
        }
    }
}

#[cluster_test(seeds = 4)]
async fn a_second_call_ends_a_login_that_was_exempt_from_the_first(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    cluster.set_clock(case(&cluster, &[0, 1]), cluster.now() - SKEW);
    end(&b, "ann").await;
    cluster.partition(&[0], &[1]);
    let between = login(&b, "ann").await;
    assert_eq!(end(&a, "ann").await, 0);
    let later = login(&a, "ann").await;

    heal(&cluster).await;
    assert_everywhere(&cluster, &between, None);
    assert_everywhere(&cluster, &later, Some("ann"));
}

#[cluster_test(seeds = 4)]
async fn a_call_on_the_other_side_does_not_exempt_a_login_from_a_later_call(cluster: TestCluster) {
    let [a, b] = start_partitioned(&cluster, SessionOptions::new()).await;
    cluster.set_clock(0, cluster.now() - SKEW);
    end(&b, case(&cluster, &["bob", "ann"])).await;
    let stolen = login(&b, "ann").await;
    cluster.run_for(secs(1)).await;
    end(&a, "ann").await;

    heal(&cluster).await;
    assert_everywhere(&cluster, &stolen, None);
}

#[cluster_test(seeds = 2)]
async fn a_rule_matches_only_its_field_and_its_value(cluster: TestCluster) {
    let [a, b] = start_partitioned(&cluster, SessionOptions::new()).await;
    let b = calls::Calls::of(&cluster, b.store);
    let mut sessions = Vec::new();
    for (state, survives) in [
        (r#"{"a/b":{"id":7}}"#, false),
        (r#"{"a/b":{"id":"7"}}"#, false),
        (r#"{"a/b":{"id":"07"}}"#, true),
        (r#"{"a/b":{"other":7},"id":7}"#, true),
        (r#"{"user":{"shop":1,"name":"ann"}}"#, false),
        (r#"{"user":{"shop":2,"name":"ann"}}"#, true),
    ] {
        let key = b.save(serde_json::from_str(state).unwrap(), &Ttl::DAY).await.unwrap();
        sessions.push((key, state, survives));
    }
    a.store.end_where("/a~1b/id", &7).await.unwrap();
    a.store.end_where("user", &serde_json::json!({ "name": "ann", "shop": 1 })).await.unwrap();

    heal(&cluster).await;
    for (key, state, survives) in sessions {
        assert_eq!(calls::load(&b, &key).await.is_some(), survives, "{state}");
    }
}

#[cluster_test(seeds = 4)]
async fn a_rule_survives_a_power_failure_and_a_deploy_and_ends_a_session_in_an_old_file(
    cluster: TestCluster,
) {
    let old_disk = MemoryStore::new();
    let old = start_on(&cluster, &old_disk).await.with_ttl(Ttl::days(30));
    let stolen = login(&old, "ann").await;
    let bystander = login(&old, "bob").await;
    cluster.terminate(0, secs(5)).await;

    // The rule is on the disk of each replica when the call returns.
    let disks = [MemoryStore::new(), MemoryStore::new()];
    let sites = [start_on(&cluster, &disks[0]).await, start_on(&cluster, &disks[1]).await];
    let survivor = &disks[case(&cluster, &[0, 1])];
    survivor.slow(ms(300));
    assert_eq!(end(&sites[0], "ann").await, 0);
    survivor.lose_power_after(Some(0));
    cluster.kill(0).await;
    cluster.kill(0).await;

    survivor.lose_power_after(None);
    let later = login(&start_on(&cluster, survivor).await.with_ttl(Ttl::days(30)), "ann").await;
    cluster.rolling_deploy(app).await;
    advance(&cluster, 29 * DAY).await;
    start_on(&cluster, &old_disk).await;
    assert_everywhere(&cluster, &stolen, None);

    cluster.run_for(SETTLE).await;
    for (cookie, user) in [(&stolen, None), (&bystander, Some("bob")), (&later, Some("ann"))] {
        assert_everywhere(&cluster, cookie, user);
    }
}

#[cluster_test(seeds = 2)]
async fn a_session_that_a_rule_has_ended_does_not_return_when_the_rule_expires(cluster: TestCluster) {
    let [a, b] = start_partitioned(&cluster, SessionOptions::new()).await;
    let b = b.with_ttl(Ttl::days(30));
    let stolen = login(&b, "ann").await;
    end(&a, "ann").await;
    advance(&cluster, 20 * HOUR).await;
    let stolen = renew(&b, &stolen).await;

    heal(&cluster).await;
    advance(&cluster, 29 * DAY).await;
    for _ in 0..8 {
        advance_and_compare_clocks(&cluster, 6 * HOUR).await;
        assert_everywhere(&cluster, &stolen, None);
    }
}

#[cluster_test(seeds = 2)]
async fn a_call_at_the_bound_on_rules_fails_and_still_ends_the_sessions(cluster: TestCluster) {
    let [a, b] = start_with(&cluster, SessionOptions::new().max_revocation_bytes(32 << 10)).await;
    let stolen = login(&b, "ann").await;

    // A long name of the field fills the budget with fewer calls.
    let mut rules = 0;
    for field in [&"x".repeat(20_000), "user"] {
        while a.store.end_where(field, &rules).await.is_ok() {
            rules += 1;
            assert!(rules < 1000, "the rules have no bound");
        }
    }
    assert!(rules >= 20, "{rules} rules");

    let error = a.store.end_where("user", "ann").await.unwrap_err();
    assert!(error.to_string().contains("max_revocation_bytes"), "{error}");
    assert_everywhere(&cluster, &stolen, None);

    // Logins, logouts and deploys still work.
    let later = login(&b, "ann").await;
    logout(&a, &login(&b, "bob").await).await;
    cluster.rolling_deploy(app_with(SessionOptions::new().max_revocation_bytes(32 << 10))).await;
    assert_everywhere(&cluster, &later, Some("ann"));

    advance(&cluster, 32 * DAY).await;
    cluster.run_for(SETTLE).await;
    assert_eq!(end(&site(&cluster, 0), "ann").await, 0);
}

#[cluster_test]
async fn the_value_of_a_rule_is_neither_sent_nor_saved(cluster: TestCluster) {
    const ADDRESS: &str = "ann@example.com";
    let tap = Tap::default();
    cluster.network().tap(tap.clone());
    let disk = MemoryStore::new();
    let [a] = start(&cluster).await;
    start_on(&cluster, &disk).await;
    cluster.run_for(secs(1)).await;

    let saves = disk.saves();
    end(&a, ADDRESS).await;
    assert!(disk.saves() > saves, "the rule was not saved");
    let files = disk.files().into_iter().map(|(_, bytes)| bytes.to_vec());
    for bytes in files.chain([traffic(&tap)]) {
        assert!(!bytes.windows(ADDRESS.len()).any(|window| window == ADDRESS.as_bytes()));
    }
}

#[cluster_test(seeds = 2)]
async fn a_call_does_not_count_a_session_that_an_earlier_rule_has_ended(cluster: TestCluster) {
    let [a, b] = start_partitioned(&cluster, SessionOptions::new()).await;
    login(&b, "ann").await;
    end(&a, "ann").await;
    heal(&cluster).await;
    assert_eq!(end(&b, "ann").await, 0);
}

/// Versions up to 0.1.7 stored a value of `actix-session` 0.11 as raw text if it had a 128-bit number.
#[cluster_test]
async fn an_id_matches_as_a_number_and_as_text_also_within_a_raw_value(cluster: TestCluster) {
    let sites = start_partitioned(&cluster, SessionOptions::new()).await;
    let large = u128::MAX.to_string();
    let save = async |site: &Site, id: &str, balance: &str| {
        let text = format!(r#"{{"id":{id},"balance":{balance}}}"#);
        let user = if balance == large { serde_json::json!({ "$raw": text }) } else { text.parse().unwrap() };
        let state = calls::State::from_iter([("user".to_owned(), user)]);

        let store = calls::Calls::of(&cluster, site.store.clone());
        (store.save(state.clone(), &Ttl::DAY).await.unwrap(), state)
    };
    let mut sessions = Vec::new();
    for site in &sites {
        for balance in ["1", "1.50", &large] {
            for (id, survives) in [("42", false), (r#""42""#, false), ("-7", false), ("8", true)] {
                sessions.push((save(site, id, balance).await, survives));
            }
        }
    }

    let store = &sites[0].store;
    assert_eq!(store.end_where("/user/id", &42).await, Ok(6));
    assert_eq!(store.end_where("/user/id", "-7").await, Ok(3));
    assert_eq!(store.end_where("/user/id", "08").await, Ok(0));
    sessions.push((save(&sites[0], r#""42""#, &large).await, true));

    heal(&cluster).await;
    let store = calls::Calls::of(&cluster, store.clone());
    for (number, ((key, state), survives)) in sessions.into_iter().enumerate() {
        assert_eq!(calls::load(&store, &key).await, survives.then_some(state), "session {number}");
    }
}
