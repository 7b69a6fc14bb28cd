//! A request calls `end_where`, and logs its own browser in again.

use memberlist_tests::{cluster_test, ms};

use super::browser::*;
use super::*;

/// The usual orders of the calls.
const SCRIPTS: [&str; 9] = [
    "end=ann renew user=ann",
    "end=ann user=ann renew",
    "end=ann renew",
    "end=ann clear renew user=ann",
    "renew end=ann user=ann",
    "end=ann wait=30000 renew user=ann",
    "lazy end=ann renew user=ann",
    "lazy renew end=ann",
    "end-matching=ann renew user=ann",
];

/// Changes the password twice. Each time, another device is logged in, and a thief renews a copy of the cookie.
async fn assert_only_the_new_cookie_works(sites: &[Site; 2], script: &str) {
    let mut own = login(&sites[0], "ann").await;
    for site in sites {
        let other = login(&sites[0], "ann").await;
        let thief = sites[1].begin("renew", &own);

        let new = new_cookie(site, script, &own).await;
        let stolen = thief.await.cookie_or(&own);
        assert_eq!(users(sites, &new).await, "ann ann", "{script}");
        for (name, cookie) in [("old", &own), ("other", &other), ("stolen", &stolen)] {
            assert_eq!(users(sites, cookie).await, "- -", "the {name} cookie after {script}");
        }

        // The thief cannot end the new session either.
        logout(&sites[1], &stolen).await;
        own = renew(&sites[1], &new).await;
        assert_eq!(users(sites, &own).await, "ann ann", "{script}");
    }
}

#[cluster_test(seeds = 2)]
async fn a_login_in_the_same_request_works_in_each_order_of_the_calls(cluster: TestCluster) {
    let sites = start(&cluster).await;
    for script in SCRIPTS {
        assert_only_the_new_cookie_works(&sites, script).await;
    }
}

#[cluster_test(seeds = 4)]
async fn a_login_in_the_same_request_works_if_the_clocks_differ(cluster: TestCluster) {
    let sites = start(&cluster).await;
    cluster.set_clock(case(&cluster, &[0, 1]), cluster.now() - SKEW);
    assert_only_the_new_cookie_works(&sites, SCRIPTS[0]).await;
}

/// `actix-session` ignores all changes after `purge`.
#[cluster_test]
async fn a_logout_and_a_login_in_the_same_request_work_with_tower_sessions(cluster: TestCluster) {
    let sites = start(&cluster).await.map(|site| Site::new(Adapter::Tower, site.store));
    for script in
        ["end=ann logout user=ann", "end=ann logout renew user=ann", "logout end=ann renew user=ann"]
    {
        assert_only_the_new_cookie_works(&sites, script).await;
    }
}

#[cluster_test]
async fn a_login_in_the_same_request_works_in_a_stack_that_is_built_by_hand(cluster: TestCluster) {
    let sites = start(&cluster).await.map(|site| Site::new(Adapter::Tower, site.store).by_hand());
    for script in SCRIPTS {
        assert_only_the_new_cookie_works(&sites, script).await;
    }
}

#[cluster_test(seeds = 2)]
async fn a_login_in_the_same_request_works_after_a_read_in_another_task(cluster: TestCluster) {
    let sites = start(&cluster).await;
    for script in ["spawned-read end=ann renew", "spawned-read renew end=ann"] {
        assert_only_the_new_cookie_works(&sites, script).await;
    }
}

/// An application repeats the call after an error.
#[cluster_test(seeds = 2)]
async fn a_login_in_the_same_request_works_after_two_calls(cluster: TestCluster) {
    assert_only_the_new_cookie_works(&start(&cluster).await, "end=ann end=ann renew user=ann").await;
}

#[cluster_test(seeds = 2)]
async fn a_password_reset_logs_in_a_browser_that_had_no_user(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    for script in ["end=ann renew user=ann", "renew end=ann user=ann", "end=ann user=ann"] {
        for old in [String::new(), open_form(&a).await] {
            let stolen = login(&a, "ann").await;
            assert_everywhere(&cluster, &new_cookie(&b, script, &old).await, Some("ann"));
            assert_everywhere(&cluster, &stolen, None);
        }
    }
}

#[cluster_test(seeds = 2)]
async fn the_session_of_the_request_ends_without_a_login(cluster: TestCluster) {
    let [a, _] = start(&cluster).await;
    for site in [a.sliding(Ttl::DAY), a] {
        for script in ["end=ann", "end=ann cart=bye", "end=ann logout"] {
            let old = login(&site, "ann").await;
            let response = site.send(script, &old).await;
            assert!(response.status < 500, "{script}: {response:?}");
            assert_everywhere(&cluster, &old, None);
            assert_everywhere(&cluster, &response.cookie_or(&old), None);
        }
    }
}

#[cluster_test(seeds = 2)]
async fn a_request_with_the_old_cookie_does_not_replace_the_new_cookie(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    for script in ["me", "cart=tea"] {
        let old = login(&a, "ann").await;
        let in_flight = b.sliding(Ttl::DAY).begin(script, &old);
        new_cookie(&a, SCRIPTS[0], &old).await;

        assert_eq!(in_flight.await.cookie, None, "{script} in flight");
        assert_eq!(b.send(script, &old).await.cookie, None, "{script} afterwards");
    }
}

#[cluster_test(seeds = 2)]
async fn a_request_that_ends_another_user_does_not_save_its_own_ended_session(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    for ending in ["end=ann", "logout"] {
        let cookie = login(&a, "ann").await;
        let in_flight = b.begin("end=bob renew", &cookie);
        a.send(ending, &cookie).await;
        assert_everywhere(&cluster, &in_flight.await.cookie_or(&cookie), None);
    }
}

#[cluster_test]
async fn a_login_in_the_same_request_works_with_the_middleware_of_the_store(cluster: TestCluster) {
    let sites = start::<2>(&cluster).await.map(|site| site.plain());
    for script in SCRIPTS {
        let old = login(&sites[0], "ann").await;
        let thief = sites[0].spawn("wait=100 renew", &old);
        let new = sites[0].spawn(script, &old).await.cookie.unwrap();

        assert_eq!(users(&sites, &thief.await.cookie_or(&old)).await, "- -", "{script}");
        assert_eq!(users(&sites, &old).await, "- -", "{script}");
        assert_eq!(users(&sites, &new).await, "ann ann", "{script}");
    }
}

#[cluster_test(seeds = 2)]
async fn a_request_that_begins_before_the_login_and_ends_after_it_keeps_the_new_cookie(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    let [tower_a, tower_b] = [&a, &b].map(|site| Site::new(Adapter::Tower, site.store.clone()));
    for (a, b, change) in
        [(a, b, "end=ann wait=100 renew"), (tower_a, tower_b, "end=ann wait=100 logout renew user=ann")]
    {
        for script in ["wait=200", "wait=200 cart=tea"] {
            let old = login(&a, "ann").await;
            let parallel = async {
                cluster.run_for(Duration::from_millis(50)).await;
                b.send(script, &old).await
            };

            let (new, parallel) = tokio::join!(new_cookie(&a, change, &old), parallel);
            assert_eq!(parallel.cookie, None, "{script} beside {change}");
            assert_eq!(user(&b, &new).await, "ann");
        }
    }
}

#[cluster_test(seeds = 4)]
async fn a_login_that_began_before_the_call_ends(cluster: TestCluster) {
    let sites = start::<2>(&cluster).await;
    let site = &sites[case(&cluster, &[0, 1])];
    for script in [
        "wait=200 renew user=ann",
        "wait=200 user=ann",
        "spawn wait=200 renew user=ann",
        "wait=200 end=ann renew user=ann",
    ] {
        for old in [String::new(), open_form(site).await] {
            let thief = site.spawn(script, &old);
            cluster.run_for(ms(100)).await;
            let own = new_cookie(&sites[0], SCRIPTS[0], "").await;
            assert_eq!(users(&sites, &own).await, "ann ann");
            assert_eq!(users(&sites, &thief.await.cookie_or(&old)).await, "- -", "{script}");
        }
    }
}

#[cluster_test(seeds = 2)]
async fn a_slow_login_ends_only_if_it_began_before_the_call(cluster: TestCluster) {
    let [site] = start(&cluster).await;
    site.store.end_where("user", "bob").await.unwrap();
    let [ann, bob] = ["ann", "bob"].map(|user| site.spawn(&format!("wait=3700000 renew user={user}"), ""));
    cluster.run_for(ms(100)).await;
    site.store.end_where("user", "ann").await.unwrap();

    assert_everywhere(&cluster, &ann.await.cookie_or(""), None);
    assert_everywhere(&cluster, &bob.await.cookie_or(""), Some("bob"));
}

#[cluster_test(seeds = 2)]
async fn a_call_in_a_spawned_task_spares_no_login(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    for script in [
        "spawn end=ann wait=500 renew user=ann",
        "read spawn end=ann wait=500 renew",
        "spawn renew end=ann wait=500 user=ann",
        "spawned-end=ann wait=500 renew user=ann",
    ] {
        for old in [String::new(), open_form(&a).await, login(&a, "ann").await] {
            // The thieves have checked the old password, and finish before the request that has changed it.
            let thieves = [&a, &b].map(|site| site.spawn("wait=200 renew user=ann", ""));
            let own = b.send(&format!("wait=100 {script}"), &old).await.cookie_or(&old);

            for thief in thieves {
                assert_everywhere(&cluster, &thief.await.cookie_or(""), None);
            }
            assert_ne!(user(&a, &own).await, "ann", "{script}");
            assert_everywhere(&cluster, &login(&b, "ann").await, Some("ann"));
        }
    }
}

#[cluster_test(seeds = 4)]
async fn a_call_in_a_spawned_task_spares_no_renewal_of_a_stolen_cookie(cluster: TestCluster) {
    let [site] = start(&cluster).await;
    let call = case(&cluster, &["end", "end-matching"]);
    let old = login(&site, "ann").await;
    let thief = site.spawn("read spawn wait=200 renew", &old);
    site.send(&format!("read spawn wait=100 {call}=ann renew wait=500"), &old).await;
    assert_everywhere(&cluster, &thief.await.cookie_or(&old), None);
}

/// The store cannot tell the second request from that of a thief.
#[cluster_test(seeds = 4)]
async fn a_change_that_is_submitted_twice_requires_a_new_login(cluster: TestCluster) {
    let sites = start::<2>(&cluster).await;
    let old = login(&sites[0], "ann").await;
    let second = sites[case(&cluster, &[0, 1])].begin(SCRIPTS[0], &old);
    let first = new_cookie(&sites[0], SCRIPTS[0], &old).await;

    let cookie = second.await.cookie_or(&first);
    assert_everywhere(&cluster, &cookie, None);
    assert_everywhere(&cluster, &new_cookie(&sites[1], "renew user=ann", &cookie).await, Some("ann"));
}
