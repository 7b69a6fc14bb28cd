//! How long a state lives, with and without `keep_for`.

use actix_memberlist_services::ServicesError;

use super::*;

const KEPT: Configure = |counters| counters.keep_state().idle(secs(10)).keep_for(secs(160));

#[test]
fn state_outlives_its_idle_actor_and_expires_after_its_last_request() {
    TestCluster::run(1, async |cluster| {
        start_counted(&cluster, 2, app_with(&None, KEPT)).await;
        for starts in [2, 3] {
            sleep(secs(158)).await;
            assert_eq!(all(&cluster, 0, READ).await, [1; KEYS]);
            sleep(secs(1)).await;
            assert_eq!(total(&cluster, |stats| stats.started as usize), starts * KEYS);
        }

        sleep(secs(171)).await;
        assert_eq!(total(&cluster, |stats| stats.keys + stats.backups), 0);
        assert_eq!((all(&cluster, 0, READ).await, counted_losses(&cluster)), (vec![0; KEYS], 0));
    });
}

#[test]
fn actor_with_a_timer_runs_until_its_state_expires() {
    TestCluster::run(1, async |cluster| {
        start_counted(&cluster, 2, app_with(&None, KEPT)).await;
        all(&cluster, 0, Step::AddLater(secs(150))).await;
        sleep(secs(159)).await;
        assert_eq!(all(&cluster, 0, Step::AddLater(HOUR)).await, [2; KEYS]);

        sleep(secs(161)).await;
        assert_eq!(total(&cluster, |stats| stats.keys + stats.backups), 0);
    });
}

#[test]
fn longest_lifetime_applies_until_its_last_host_has_left() {
    let releases: [Configure; 2] = [
        |counters| counters.keep_state().idle(secs(10)),
        |counters| counters.keep_state().keep_for(secs(10)),
    ];
    for shorter in releases {
        TestCluster::run(1, async |cluster| {
            start_counted(&cluster, 3, app(&None)).await;
            sleep(secs(20)).await;
            with_canary(&cluster, shorter, async || {
                assert_eq!(all(&cluster, 0, READ).await, [1; KEYS]);
                sleep(secs(20)).await;
            })
            .await;
            assert_eq!(all(&cluster, 0, READ).await, [1; KEYS]);

            cluster.deploy(&Deploy::default(), app_with(&None, shorter)).await;
            sleep(secs(12)).await;
            assert_eq!(total(&cluster, |stats| stats.keys), 0);
        });
    }
}

#[test]
fn keep_for_requires_a_kept_state() {
    TestCluster::run(1, async |cluster| {
        cluster.start(1, async |node| Services::start(&node).await.unwrap()).await;
        let counters = cluster.app::<Services>(0).keyed("counter", async |_| Ok(Counter::default()));
        assert_eq!(counters.keep_for(HOUR).start().unwrap_err(), ServicesError::NoKeptState);
    });
}

#[test]
fn deletion_stops_the_actor_and_survives_a_crash() {
    in_both_modes(async |cluster, lease_store| {
        start_counted(&cluster, 3, app_with(&lease_store, KEPT)).await;
        let counters = cluster.app::<Keyed>(1);
        for had_state in [true, false] {
            let deletions = (0..KEYS / 2).map(|key| counters.at(&key.to_string()).delete_state(secs(5)));
            assert_eq!(join_all(deletions).await, vec![Ok(had_state); KEYS / 2]);
        }

        cluster.kill(0).await;
        sleep(secs(1)).await;
        assert_eq!(all(&cluster, 0, READ).await, [[0; KEYS / 2], [1; KEYS / 2]].concat());
    });
}

#[test]
fn canary_that_is_cut_off_does_not_apply_its_shorter_lifetime() {
    TestCluster::run(1, async |cluster| {
        start_counted(&cluster, 1, app(&None)).await;
        // After a deletion in its slot, a merge could take an expired state for a deleted one.
        let counters = cluster.app::<Keyed>(0);
        for step in [Step::Add(1), Step::Stop] {
            join_all((0..500).map(|key| counters.at(&format!("other-{key}")).ask(&step, secs(5)))).await;
        }

        with_canary(
            &cluster,
            |counters| counters.keep_state().keep_for(secs(10)),
            async || {
                cluster.partition(&[0], &[1]);
                sleep(secs(60)).await;
                cluster.heal();
                sleep(secs(60)).await;
            },
        )
        .await;
        assert_eq!(all(&cluster, 0, READ).await, [1; KEYS]);
    });
}
