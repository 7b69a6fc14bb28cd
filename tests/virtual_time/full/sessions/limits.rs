//! Oversized states and invalid options.

use memberlist_tests::{cluster_test, secs};
use serde_json::json;

use super::calls::*;
use super::*;

#[cluster_test(seeds = 2)]
async fn a_state_that_would_displace_a_quarter_of_the_sessions_is_refused(cluster: TestCluster) {
    const BUDGET: usize = 32 << 10;
    let [a, _] = start_with(&cluster, SessionOptions::new().max_bytes(BUDGET)).await;
    let key = login(&a, "ann").await;
    let error = cause(a.save(state(&"x".repeat(BUDGET / 4)), &TTL).await);
    assert!(error.starts_with("cannot store the session") && error.contains(&BUDGET.to_string()), "{error}");
    assert_everywhere(&cluster, &key, Some("ann"));
}

#[cluster_test(seeds = 2)]
async fn an_oversized_state_is_an_error_and_changes_nothing(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    let max = 64 << 10;
    let largest = "x".repeat(max - r#"{"user":""}"#.len());
    let key = login(&a, &largest).await;

    let (oversized, expected) = (state(&format!("{largest}x")), SessionError::TooLarge { len: max + 1, max });
    assert_eq!(cause(b.save(oversized.clone(), &TTL).await), expected.to_string());
    assert_eq!(cause(b.update(&key, oversized, &TTL).await), expected.to_string());
    assert_everywhere(&cluster, &key, Some(&largest));
}

#[cluster_test(seeds = 2)]
async fn the_entry_limit_of_shared_maps_applies_to_sessions(cluster: TestCluster) {
    let [store] = start_with(&cluster, SessionOptions::new().max_session_bytes(usize::MAX)).await;
    let error = cause(store.save(state(&"x".repeat(1 << 20)), &TTL).await);
    assert!(error.starts_with("cannot store the session") && error.contains("too large"), "{error}");
}

#[cluster_test(seeds = 2)]
async fn a_deeply_nested_state_is_either_readable_or_refused(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    let mut value = json!(1);
    let mut refused = Vec::new();
    for depth in 1..=140 {
        value = json!([value]);
        let state = State::from_iter([("nested".to_owned(), value.clone())]);
        match a.save(state.clone(), &TTL).await {
            Ok(key) => assert!(load(&b, &key).await == Some(state), "a state of depth {depth} is lost"),
            Err(_) => refused.push(depth),
        }
    }
    assert!(refused.first().is_some_and(|depth| *depth > 100), "{refused:?}");
}

#[cluster_test(seeds = 2)]
async fn invalid_options_are_named_in_the_error(cluster: TestCluster) {
    let [_] = start(&cluster).await;
    let options = SessionOptions::new;
    for (options, expected) in [
        (options().name(""), "the name has 0 bytes"),
        (options().name("n".repeat(49)), "the name has 49 bytes"),
        (options().ttl(Duration::ZERO), "ttl is 0ns"),
        (options().ttl(Duration::MAX), "exceeds max_lifetime"),
        (options().max_lifetime(Duration::MAX), "max 3650 days"),
        (options().timeout(Duration::ZERO), "timeout is 0ns"),
        (options().timeout(Duration::MAX), "up to one hour"),
        (options().persist(""), "the directory is empty"),
        (
            options().persist(concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml/data")),
            "cannot create the directory",
        ),
        (options().ttl(secs(60)), "cannot open the session store"),
    ] {
        let error = ClusterSessionStore::open_with(&cluster.node(0), options).await.unwrap_err();
        assert!(format!("{error:?}").contains(expected), "{error:?}");
    }
    let longest = secs(3650 * 24 * 3600);
    let options = options().name("n".repeat(48)).ttl(longest).max_lifetime(longest);
    let store = Calls::of(&cluster, app_with(options)(cluster.node(0)).await);
    let key = store.save(state("ann"), &Ttl::days(3650)).await.unwrap();
    assert_eq!(load(&store, &key).await, Some(state("ann")));
}
