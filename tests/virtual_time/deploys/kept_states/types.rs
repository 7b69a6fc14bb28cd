//! Releases whose state types differ.

use actix_memberlist::ClusterBuilder;
use actix_memberlist_services::Schedule;

use super::*;

/// Requires a field that `Counter` lacks.
#[derive(Serialize, Deserialize)]
struct WithOwner {
    count: u32,
    owner: String,
}

const WITH_OWNER: Configure = |counters| {
    counters.keep_state_with(
        |counter| WithOwner { count: counter.count, owner: String::new() },
        |counter, saved| counter.count = saved.count,
    )
};

const MIGRATING: Configure = |counters| {
    WITH_OWNER(counters)
        .migrate_from(|Json(old): Json<Counter>| WithOwner { count: old.count, owner: String::new() })
};

/// Lacks the field `by_pair`, and can read only an empty `text`.
#[derive(Serialize, Deserialize)]
struct Older {
    count: u32,
    text: Text,
}

#[derive(Serialize, Deserialize)]
enum Text {
    #[serde(rename = "")]
    Empty,
}

const OLDER: Configure = |counters| {
    counters.keep_state_with(
        |counter| Older { count: counter.count, text: Text::Empty },
        |counter, saved| counter.count = saved.count,
    )
};

#[test]
fn release_that_cannot_read_the_states_refuses_their_keys_and_its_rollback_finds_them() {
    in_both_modes(async |cluster, lease_store| {
        start_counted(&cluster, 2, app(&lease_store)).await;
        cluster.configure(ClusterBuilder::accept_unreadable_states);
        let as_text =
            |counters: KeyedBuilder<Counter>| counters.keep_state_with(|_| String::new(), |_, _| {});
        cluster.deploy(&Deploy::default(), app_with(&lease_store, as_text)).await;
        for result in try_all(&cluster.app(0), KEYS, Step::Add(1)).await {
            let is_refused = matches!(&result, Err(KeyedError::Never(NotHandled::Start(why))) if why.contains("cannot read"));
            assert!(is_refused, "{result:?}");
        }
        cluster.deploy(&Deploy::default(), app(&lease_store)).await;
        assert_eq!((all(&cluster, 0, READ).await, counted_losses(&cluster)), (vec![1; KEYS], 0));
    });
}

#[test]
fn states_that_a_release_cannot_read_do_not_expire_while_callers_ask_for_them() {
    TestCluster::run(1, async |cluster| {
        let good = || app_with(&None, |counters| counters.keep_state().idle(secs(120)));
        let bad = app_with(&None, |counters| {
            counters.keep_state_with(|_| String::new(), |_, _| {}).idle(secs(120))
        });
        start_counted(&cluster, 2, good()).await;
        cluster.configure(ClusterBuilder::accept_unreadable_states);
        cluster.deploy(&Deploy::default(), bad).await;
        for _ in 0..15 {
            let results = try_all(&cluster.app(0), KEYS, READ).await;
            assert!(results.iter().all(Result::is_err), "the states are gone: {results:?}");
            sleep(secs(10)).await;
        }
        cluster.deploy(&Deploy::default(), good()).await;
        assert_eq!(all(&cluster, 0, READ).await, [1; KEYS]);
    });
}

#[test]
fn release_that_can_read_no_state_stays_unready_and_takes_no_keys() {
    Log::during(|log| {
        in_both_modes(async |cluster, lease_store| {
            log.clear();
            start_counted(&cluster, 2, app(&lease_store)).await;
            let start = cluster.start(2, app_with(&lease_store, WITH_OWNER));
            assert!(tokio::time::timeout(secs(30), start).await.is_err());

            assert!(!cluster.replica(2).is_ready() && !cluster.replica(3).is_ready());
            assert_eq!(all(&cluster, 0, Step::Add(1)).await, [2; KEYS]);
            let warning = &log.with("MEMBERLIST_ACCEPT_UNREADABLE_STATES")[0].text;
            assert!(warning.contains("missing field `owner`"), "{warning}");

            let counters = cluster.app::<Keyed>(0);
            join_all((0..KEYS).map(|key| counters.at(&key.to_string()).delete_state(secs(5)))).await;
            sleep(secs(20)).await;
            assert!(cluster.replica(2).is_ready() && cluster.replica(3).is_ready());
        })
    });
}

#[test]
fn release_stays_unready_if_most_states_are_unreadable() {
    for (unreadable, becomes_ready) in [(20, true), (21, false), (39, false)] {
        TestCluster::run(1, async |cluster| {
            cluster.start(2, app(&None)).await;
            try_all(&cluster.app(0), 40, Step::Add(1)).await;
            try_all(&cluster.app(0), unreadable, Step::Grow(3)).await;

            let start = tokio::time::timeout(secs(30), cluster.start(1, app_with(&None, OLDER)));
            assert_eq!(start.await.is_ok(), becomes_ready, "{unreadable} of 40 states are unreadable");
        });
    }
}

#[test]
fn release_that_can_read_no_state_takes_no_job_until_it_is_ready() {
    fn with_job(counters: impl AsyncFn(Cluster) -> Keyed) -> impl AsyncFn(Cluster) -> Keyed {
        async move |node| {
            let job = Services::start(&node).await.unwrap().schedule("tidy", Schedule::every(secs(1)));
            job.start(async |_| ()).await.unwrap().detach();
            counters(node).await
        }
    }

    in_both_modes(async |cluster, lease_store| {
        let runs = |replica| cluster.node(replica).metrics().jobs["tidy"].events["started"];
        start_counted(&cluster, 1, with_job(app(&lease_store))).await;
        let start = cluster.start(1, with_job(app_with(&lease_store, WITH_OWNER)));
        assert!(tokio::time::timeout(secs(10), start).await.is_err());
        cluster.drain(0).await;
        sleep(secs(20)).await;
        assert_eq!(runs(1), 0);

        let counters = cluster.app::<Keyed>(0);
        join_all((0..KEYS).map(|key| counters.at(&key.to_string()).delete_state(secs(5)))).await;
        sleep(secs(20)).await;
        assert!(cluster.replica(1).is_ready() && runs(1) > 0);
    });
}

#[test]
fn unreadable_state_names_its_field_and_can_be_deleted_while_users_retry() {
    Log::during(|log| {
        TestCluster::run(1, async |cluster| {
            start_counted(&cluster, 2, app(&None)).await;
            try_all(&cluster.app(0), KEYS / 4, Step::Grow(3)).await;
            cluster.deploy(&Deploy::default(), app_with(&None, OLDER)).await;
            assert!(!log.with("cannot read some kept states").is_empty());

            let counter = cluster.app::<Keyed>(0).at("0");
            let delete = async {
                sleep(ms(50)).await;
                counter.delete_state(secs(5)).await
            };
            let (refused, deleted) = tokio::join!(counter.ask(&READ, secs(5)), delete);
            let error = refused.unwrap_err().to_string();
            assert!(error.contains("`text`") && !error.contains("xxx"), "{error}");
            assert_eq!((deleted, counter.ask(&READ, secs(5)).await), (Ok(true), Ok(0)));
        })
    });
}

#[test]
fn migration_is_saved_by_a_read() {
    TestCluster::run(1, async |cluster| {
        start_counted(
            &cluster,
            2,
            app_with(&None, |counters| counters.keep_state().state_kind(Counter::KIND)),
        )
        .await;
        for release in [MIGRATING, WITH_OWNER] {
            cluster.deploy(&Deploy::default(), app_with(&None, release)).await;
            assert_eq!(all(&cluster, 0, READ).await, [1; KEYS]);
        }
    });
}

#[test]
fn read_of_a_new_key_on_a_canary_does_not_block_the_key() {
    TestCluster::run(1, async |cluster| {
        cluster.start(2, app(&None)).await;
        with_canary(&cluster, OLDER, async || _ = all(&cluster, 0, READ).await).await;
        assert_eq!(all(&cluster, 0, Step::Add(1)).await, [1; KEYS]);
    });
}

#[test]
fn host_that_can_read_nothing_gives_its_keys_back_when_a_good_host_returns() {
    TestCluster::run(1, async |cluster| {
        start_counted(&cluster, 1, app(&None)).await;
        let start = cluster.start(1, app_with(&None, WITH_OWNER));
        assert!(tokio::time::timeout(secs(10), start).await.is_err());
        cluster.terminate(0, secs(10)).await;

        cluster.start(1, app(&None)).await;
        sleep(secs(10)).await;
        assert_eq!(all(&cluster, 1, READ).await, [1; KEYS]);
    });
}

#[test]
fn migrated_state_that_never_changed_is_still_evicted() {
    TestCluster::run(1, async |cluster| {
        cluster.start(1, app_with(&None, |counters| counters.keep_state().state_kind(Counter::KIND))).await;
        all(&cluster, 0, READ).await;
        cluster
            .deploy(&Deploy::default(), app_with(&None, |counters| MIGRATING(counters).max_keys(KEYS)))
            .await;
        all(&cluster, 0, READ).await;
        assert_eq!(cluster.app::<Keyed>(0).at("new").ask(&Step::Add(1), secs(5)).await, Ok(1));
    });
}
