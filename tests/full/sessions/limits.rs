//! Full stores, oversized states and invalid options.

use actix_memberlist::{MissingReason, ShareError, cluster_test};
use memberlist_tests::secs;
use serde_json::json;

use super::*;

const SMALL_BUDGET: usize = 32 << 10;

/// Logs users in until the store refuses. Returns their keys and the error.
async fn fill(store: &ClusterSessionStore) -> (Vec<SessionKey>, SessionError) {
    let mut keys = Vec::new();
    loop {
        match store.save(state("ann"), &TTL).await {
            Ok(key) => keys.push(key),
            refused => return (keys, cause(refused)),
        }
        assert!(keys.len() < 1000, "the budget is not enforced");
    }
}

#[cluster_test]
async fn a_full_store_refuses_logins_evicts_nobody_and_still_logs_out(cluster: TestCluster) {
    let [a, b] = start_with(&cluster, SessionOptions::new().max_bytes(SMALL_BUDGET)).await;
    let (keys, error) = fill(&a).await;
    assert!(matches!(error, SessionError::Write(ShareError::Full { max: SMALL_BUDGET, .. })), "{error}");
    let error = cause(b.update(copy(&keys[0]), state(&"x".repeat(2000)), &TTL).await);
    assert!(matches!(error, SessionError::Write(ShareError::Full { .. })), "{error}");

    assert!(keys.len() > 20, "{} sessions", keys.len());
    for key in &keys {
        assert_everywhere(&cluster, key, Some("ann"));
        b.delete(key).await.unwrap();
        assert_everywhere(&cluster, key, None);
    }
}

#[cluster_test]
async fn a_full_store_skips_extensions_instead_of_failing_each_request(cluster: TestCluster) {
    let [a, b] = start_with(&cluster, SessionOptions::new().max_bytes(SMALL_BUDGET)).await;
    // The room that remains in a full store is too small for the second entry of this session.
    let user = "x".repeat(2000);
    let key = login(&a, &user).await;
    fill(&a).await;
    b.update_ttl(&key, &Ttl::DAY).await.unwrap();
    assert_everywhere(&cluster, &key, Some(&user));

    // A shorter TTL must not be skipped silently.
    let error = b.update_ttl(&key, &Ttl::ZERO).await.unwrap_err();
    assert!(matches!(error.downcast_ref(), Some(SessionError::Write(ShareError::Full { .. }))), "{error}");
}

#[cluster_test]
async fn expired_sessions_free_their_memory_after_twice_the_ttl(cluster: TestCluster) {
    let [a, _] = start_with(&cluster, SessionOptions::new().ttl(secs(3600)).max_bytes(SMALL_BUDGET)).await;
    let (before, _) = fill(&a).await;
    cluster.advance_clocks(secs(2 * 3600));
    cluster.run_for(SETTLE).await;
    assert_eq!(fill(&a).await.0.len(), before.len());
}

#[cluster_test]
async fn a_login_fails_if_a_replica_of_an_earlier_release_has_no_room_for_it(cluster: TestCluster) {
    let [large] = start(&cluster).await;
    cluster.configure(|builder| builder.max_wire_version(4));
    cluster.start(1, app_with(SessionOptions::new().max_bytes(SMALL_BUDGET))).await;
    let (keys, error) = fill(&large).await;
    assert!(matches!(error, SessionError::Unconfirmed { reason: MissingReason::Full, .. }), "{error}");
    keys.iter().for_each(|key| assert_everywhere(&cluster, key, Some("ann")));
}

#[cluster_test]
async fn a_logout_that_cannot_be_recorded_fails_and_removes_the_session(cluster: TestCluster) {
    let [a, b] = start_with(&cluster, SessionOptions::new().max_revocation_bytes(SMALL_BUDGET)).await;
    for _ in 0..1000 {
        let key = login(&a, "ann").await;
        if let Err(error) = b.delete(&key).await {
            assert!(
                matches!(error.downcast_ref(), Some(SessionError::Revoke(ShareError::Full { .. }))),
                "{error}"
            );
            cluster.run_for(secs(1)).await;
            return assert_everywhere(&cluster, &key, None);
        }
    }
    panic!("the budget is not enforced");
}

#[cluster_test]
async fn an_oversized_state_is_an_error_and_changes_nothing(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    let max = 64 << 10;
    let largest = "x".repeat(max - r#"{"user":""}"#.len());
    let key = login(&a, &largest).await;

    let (oversized, expected) = (state(&format!("{largest}x")), SessionError::TooLarge { len: max + 1, max });
    assert_eq!(cause(b.save(oversized.clone(), &TTL).await), expected);
    assert_eq!(cause(b.update(copy(&key), oversized, &TTL).await), expected);
    assert_everywhere(&cluster, &key, Some(&largest));
}

#[cluster_test]
async fn the_entry_limit_of_shared_maps_applies_to_sessions(cluster: TestCluster) {
    let [store] = start_with(&cluster, SessionOptions::new().max_session_bytes(usize::MAX)).await;
    let error = cause(store.save(state(&"x".repeat(1 << 20)), &TTL).await);
    assert!(matches!(error, SessionError::Write(ShareError::TooLarge { .. })), "{error}");
}

#[cluster_test]
async fn a_deeply_nested_state_is_either_readable_or_refused(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    let (mut value, mut refused) = (json!(1), Vec::new());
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

#[cluster_test]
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
        (options().ttl(secs(60)), "cannot open the session store"),
    ] {
        let error = ClusterSessionStore::open_with(&cluster.node(0), options).await.unwrap_err();
        assert!(format!("{error:?}").contains(expected), "{error:?}");
    }
    let longest = secs(3650 * 24 * 3600);
    let options = options().name("n".repeat(48)).ttl(longest).max_lifetime(longest);
    let store = app_with(options)(cluster.node(0)).await;
    let key = store.save(state("ann"), &Ttl::days(3650)).await.unwrap();
    assert_eq!(load(&store, &key).await, Some(state("ann")));
}
