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
fn crowded_host_unloads_quiet_actors_but_not_those_with_timers() {
    const MANY: usize = 4_000;
    TestCluster::run(1, async |cluster| {
        cluster.start(1, app(&None)).await;
        let counters = cluster.app::<Keyed>(0);
        let add_to_all = async |expected| {
            for first in (0..MANY).step_by(500) {
                let ask = |key: usize| counters.at(&key.to_string()).ask(&Step::Add(1), secs(30));
                assert_eq!(join_all((first..first + 500).map(ask)).await, vec![Ok(expected); 500]);
            }
        };
        add_to_all(1).await;
        counters.at("timer").ask(&Step::AddLater(secs(5)), secs(5)).await.unwrap();
        sleep(secs(6)).await;
        assert_eq!(counters.at("timer").ask(&READ, secs(5)).await, Ok(1));
        add_to_all(2).await;
        sleep(ms(300)).await;
        let restarts = counters.stats().unwrap().started as usize - MANY - 1;
        assert!((1_900..=2_100).contains(&restarts), "{restarts}");
    });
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
