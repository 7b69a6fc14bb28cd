//! A leaving replica passes on every copy that is needed, and counts the rest.

use memberlist_tests::faults::lose_hosts;

use super::*;

#[test]
fn last_copies_are_passed_on_while_their_next_owner_waits_for_a_lease() {
    TestCluster::run(1, async |cluster| {
        let leases = MemoryLeaseStore::default();
        let app = async move |node: Cluster| {
            let fenced = Services::start(&node).await.unwrap().fenced(leases.clone()).lease(secs(60));
            let builder = fenced.keyed("counter", async |_, _| Ok(Counter::default()));
            let counters = builder.handles::<Step>().keep_state().start().unwrap();
            node.add_readiness_check(&counters);
            counters
        };
        start_counted(&cluster, 4, app).await;
        cluster.kill(0).await;
        sleep(secs(10)).await;
        for _ in 0..2 {
            assert_eq!(cluster.terminate(0, secs(10)).await.lost_states, 0);
        }

        sleep(secs(200)).await;
        assert_eq!(total(&cluster, |stats| stats.lost_slots as usize), 0);
        assert_eq!(all(&cluster, 0, READ).await, [1; KEYS]);
    });
}

#[test]
fn backups_are_passed_on_before_the_failure_of_their_owner_is_detected() {
    in_both_modes(async |cluster, lease_store| {
        start_counted(&cluster, 3, app(&lease_store)).await;
        lose_hosts(&cluster, &[cluster.replica(0)]).await;
        assert_eq!(cluster.terminate(0, secs(3)).await.lost_states, 0);

        sleep(secs(90)).await;
        assert_eq!(all(&cluster, 0, READ).await, [1; KEYS]);
    });
}

#[test]
fn copies_that_no_staying_host_has_confirmed_are_counted_as_uncertain() {
    TestCluster::run(1, async |cluster| {
        start_counted(&cluster, 4, app(&None)).await;
        cluster.partition(&[0, 1], &[2, 3]);
        let (first, second) =
            tokio::join!(biased; cluster.terminate(1, secs(2)), cluster.terminate(0, secs(2)));

        sleep(secs(60)).await;
        let gone = all(&cluster, 0, READ).await.iter().filter(|count| **count != 1).count() as u64;
        assert!(gone > 0);
        for report in [&first, &second] {
            assert!((gone..KEYS as u64).contains(&report.lost_states), "{gone} are gone: {report:?}");
            assert_eq!(report.uncertain_states, report.lost_states);
        }
        assert_eq!(lost(&cluster, "unconfirmed"), first.lost_states + second.lost_states);
    });
}

#[test]
fn replicas_that_all_stop_count_each_changed_state_exactly_once() {
    TestCluster::run(1, async |cluster| {
        start_counted(&cluster, 2, app(&None)).await;
        try_all(&cluster.app(0), 2 * KEYS, READ).await;
        tokio::join!(biased; cluster.terminate(1, secs(10)), cluster.terminate(0, secs(10)));
        assert_eq!((lost(&cluster, "no_successor"), counted_losses(&cluster)), (KEYS as u64, KEYS as u64));
    });
}

#[test]
fn rolling_deploy_keeps_all_states() {
    in_both_modes(async |cluster, lease_store| {
        start_counted(&cluster, 3, app(&lease_store)).await;
        cluster.rolling_deploy(app(&lease_store)).await;
        assert_eq!(all(&cluster, 0, READ).await, [1; KEYS]);
        assert_eq!(counted_losses(&cluster), 0);
    });
}

#[test]
fn keys_start_afresh_after_a_stop_of_all_replicas() {
    in_both_modes(async |cluster, lease_store| {
        start_counted(&cluster, 2, app(&lease_store)).await;
        cluster.terminate(0, secs(10)).await;
        assert_eq!(cluster.terminate(0, secs(10)).await.lost_states, KEYS as u64);

        cluster.start(2, app(&lease_store)).await;
        sleep(secs(3)).await;
        let counts = all(&cluster, 0, READ).await;
        assert_eq!(counts.len(), KEYS);
        assert!(counts.iter().all(|count| [0, MAYBE_LOST].contains(count)), "{counts:?}");
    });
}
