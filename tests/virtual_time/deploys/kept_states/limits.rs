//! The limits on keys and bytes, and hosts with many keys.

use actix_memberlist::Config;

use super::*;

#[test]
fn host_at_its_limit_refuses_new_keys_immediately_and_serves_the_existing_keys() {
    let limits: [(Configure, &str); 3] = [
        (|counters| counters.max_keys(KEYS), "`max_keys`"),
        (|counters| counters.keep_state().max_keys(KEYS), "`max_keys`"),
        (|counters| counters.keep_state().max_state_bytes(KEYS * 90), "`max_state_bytes`"),
    ];
    for (configure, setting) in limits {
        TestCluster::run(1, async |cluster| {
            cluster.start(1, app_with(&None, configure)).await;
            let counters = cluster.app::<Keyed>(0);
            let mut existing = 0;
            let began = Instant::now();
            let error = loop {
                match counters.at(&existing.to_string()).ask(&Step::Add(1), secs(5)).await {
                    Ok(_) if existing < 2 * KEYS => existing += 1,
                    result => break result.unwrap_err(),
                }
            };
            assert!(
                matches!(&error, KeyedError::Never(NotHandled::Start(why)) if why.contains(setting)),
                "{error}"
            );
            assert!((KEYS * 8 / 10..=KEYS).contains(&existing) && began.elapsed() < secs(1), "{existing}");
            assert_eq!(try_all(&counters, existing, Step::Add(1)).await, vec![Ok(2); existing]);

            counters.at("0").ask(&Step::Stop, secs(5)).await.unwrap();
            sleep(secs(1)).await;
            assert_eq!(counters.at("new").ask(&Step::Add(1), secs(5)).await, Ok(1));
            assert_eq!(counters.stats().unwrap().refused_keys, 1);
        });
    }
}

#[test]
fn existing_states_grow_to_twice_the_limit_on_bytes() {
    TestCluster::run(1, async |cluster| {
        start_counted(&cluster, 1, app_with(&None, |counters| counters.keep_state().max_state_bytes(50_000)))
            .await;
        let counters = cluster.app::<Keyed>(0);
        let grown =
            try_all(&counters, KEYS, Step::Grow(2000)).await.iter().filter(|result| result.is_ok()).count();
        assert!((44..=46).contains(&grown), "{grown}");
        assert_eq!(all(&cluster, 0, Step::Add(1)).await, [2; KEYS]);
    });
}

#[test]
fn release_with_a_lower_limit_takes_over_all_existing_keys() {
    TestCluster::run(1, async |cluster| {
        start_counted(&cluster, 2, app(&None)).await;
        cluster
            .deploy(&Deploy::default(), app_with(&None, |counters| counters.keep_state().max_keys(1)))
            .await;
        assert_eq!(all(&cluster, 0, READ).await, [1; KEYS]);
    });
}

#[test]
fn crowded_host_stops_no_actor_before_its_idle_timeout() {
    const MANY: usize = 2_500;
    TestCluster::run(1, async |cluster| {
        cluster.start(1, app_with(&None, |counters| counters.keep_state_with(|_| (), |_, ()| {}))).await;
        for (pause, expected) in [(599, 1), (601, 2), (0, 1)] {
            assert_eq!(try_all(&cluster.app(0), MANY, Step::Add(1)).await, vec![Ok(expected); MANY]);
            sleep(secs(pause)).await;
        }
    });
}

#[test]
fn fullness_counts_the_changed_states_and_their_backups_against_the_tighter_limit() {
    let limits: [(Configure, usize); 2] = [
        (|counters| counters.keep_state().max_keys(125), 80),
        (|counters| counters.keep_state().max_keys(1000).max_state_bytes(KEYS * 203), 50),
    ];
    for (configure, percent) in limits {
        TestCluster::run(1, async |cluster| {
            start_counted(&cluster, 2, app_with(&None, configure)).await;
            try_all(&cluster.app(0), KEYS + 20, READ).await;
            sleep(secs(1)).await;
            assert_eq!(cluster.node(1).metrics().keyed["counter"].percent_full, percent as u64);
        });
    }
}

#[test]
fn state_that_fills_its_slot_is_refused_before_its_neighbours() {
    TestCluster::run(1, async |cluster| {
        cluster.configure(|builder| builder.config(Config { max_message_size: 400_000, ..Config::lan() }));
        cluster.start(1, app(&None)).await;
        let counters = cluster.app::<Keyed>(0);
        let large = counters.at("large");
        assert_eq!(large.ask(&Step::Grow(74_000), secs(5)).await, Ok(0));
        let error = large.ask(&Step::Grow(1000), secs(5)).await.unwrap_err().to_string();
        assert!(error.contains("state too large") && error.contains("max 75000"), "{error}");

        // These keys share the slot of the large state.
        for key in ["491", "1683"] {
            assert_eq!(counters.at(key).ask(&Step::Grow(5000), secs(5)).await, Ok(0));
        }
        assert_eq!(large.ask(&Step::Add(1), secs(5)).await, Ok(1));
        assert!(large.ask(&Step::Grow(1), secs(5)).await.is_err());
    });
}
