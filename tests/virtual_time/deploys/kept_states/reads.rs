//! A request that changes nothing writes nothing, and wins no conflict.

use super::*;

async fn split_two_replicas(cluster: &TestCluster) {
    cluster.partition(&[0], &[1]);
    sleep(secs(45)).await;
}

async fn counts_after_healing(cluster: &TestCluster) -> Vec<u32> {
    cluster.heal();
    sleep(secs(60)).await;
    all(cluster, 0, READ).await
}

#[test]
fn reads_while_both_copies_are_paused_do_not_replace_the_states() {
    TestCluster::run(1, async |cluster| {
        start_counted(&cluster, 4, app(&None)).await;
        let read = async {
            sleep(secs(30)).await;
            all(&cluster, 2, READ).await
        };
        let ((), (), counts) = tokio::join!(cluster.pause(0, secs(60)), cluster.pause(1, secs(60)), read);
        assert!(counts.contains(&MAYBE_LOST));

        assert_eq!(counts_after_healing(&cluster).await, [1; KEYS]);
        assert_eq!(counted_losses(&cluster), 0);
    });
}

#[test]
fn read_of_a_hash_map_in_another_order_is_no_conflict() {
    TestCluster::run(1, async |cluster| {
        start_counted(&cluster, 2, app(&None)).await;
        all(&cluster, 0, Step::FillMap).await;
        split_two_replicas(&cluster).await;
        all(&cluster, 0, Step::Add(1)).await;
        sleep(secs(2)).await;
        all(&cluster, 1, READ).await;

        assert_eq!(counts_after_healing(&cluster).await, [2; KEYS]);
        assert_eq!(counted_losses(&cluster), 0);
    });
}

#[test]
fn later_read_outranks_neither_a_change_nor_a_deletion() {
    for (step, expected) in [(Step::Add(10), 11), (Step::Stop, 0)] {
        TestCluster::run(1, async |cluster| {
            start_counted(&cluster, 2, app(&None)).await;
            split_two_replicas(&cluster).await;
            all(&cluster, 1, Step::Add(1)).await;
            sleep(secs(2)).await;
            all(&cluster, 0, step).await;
            sleep(secs(60)).await;
            assert_eq!(all(&cluster, 1, READ).await, [2; KEYS]);

            assert_eq!(counts_after_healing(&cluster).await, [expected; KEYS]);
        });
    }
}

#[test]
fn canary_with_a_renamed_field_erases_nothing_by_reading() {
    TestCluster::run(1, async |cluster| {
        #[derive(Serialize, Deserialize)]
        struct Renamed {
            #[serde(default)]
            total: u32,
        }

        start_counted(&cluster, 3, app(&None)).await;
        let renamed: Configure = |counters| {
            counters.keep_state_with(
                |counter| Renamed { total: counter.count },
                |counter, saved| counter.count = saved.total,
            )
        };
        with_canary(&cluster, renamed, async || assert!(all(&cluster, 0, READ).await.contains(&0))).await;
        assert_eq!(all(&cluster, 0, READ).await, [1; KEYS]);
    });
}

#[test]
fn reads_of_unknown_keys_leave_room_for_real_states_also_after_a_deploy() {
    TestCluster::run(1, async |cluster| {
        let limited = || app_with(&None, |counters| counters.keep_state().max_keys(2 * KEYS));
        let read_unknown_keys = async || {
            let counters = cluster.app::<Keyed>(0);
            let reads = (0..600).map(|key| counters.at(&format!("bot-{key}")).ask(&READ, secs(30)));
            assert_eq!(join_all(reads).await, vec![Ok(0); 600]);
        };
        start_counted(&cluster, 3, limited()).await;
        read_unknown_keys().await;
        cluster.deploy(&Deploy::default(), limited()).await;

        let expected = [vec![Ok(2); KEYS], vec![Ok(1); KEYS]].concat();
        assert_eq!(try_all(&cluster.app(0), 2 * KEYS, Step::Add(1)).await, expected);
        read_unknown_keys().await;
        assert_eq!(try_all(&cluster.app(0), 2 * KEYS, READ).await, expected);

        sleep(secs(1)).await;
        assert!(total(&cluster, |stats| stats.keys) <= 3 * 2 * KEYS);
        assert!(total(&cluster, |stats| stats.evicted_states as usize) > 0);
    });
}

#[test]
fn save_that_builds_a_hash_map_causes_a_warning() {
    Log::during(|log| {
        TestCluster::run(1, async |cluster| {
            let warnings = async || {
                sleep(secs(1)).await;
                log.with("reads count as changes").len()
            };
            cluster.start(1, app(&None)).await;
            all(&cluster, 0, Step::FillMap).await;
            assert_eq!(warnings().await, 0);

            let unstable: Configure = |counters| {
                counters.keep_state_with(
                    |counter| Counter {
                        amounts: counter.amounts.clone().into_iter().collect(),
                        ..Counter::default()
                    },
                    |counter, saved| *counter = saved,
                )
            };
            with_canary(&cluster, unstable, async || _ = all(&cluster, 0, READ).await).await;
            assert_eq!(warnings().await, 1);
        })
    });
}
