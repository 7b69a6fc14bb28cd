//! Partitions in which both sides get requests.

use memberlist_tests::campaign::seeds;

use super::*;

/// Long enough for each side to declare the other dead, and to take over its slots.
const DETECTION_TIME: Duration = secs(45);

async fn heal(cluster: &TestCluster) {
    cluster.heal();
    sleep(secs(60)).await;
}

/// With best-effort placement, this holds for a minute, and then both sides accept changes. With only two replicas,
/// or at least two on each side, both sides do so without that wait. Replicas that are starting, drained or stopping
/// do not count.
///
/// A replica that has lost contact with its peers runs no actor until it has confirmed its keys, or continues alone.
/// If the machines of three of four replicas fail together, the survivor's keys and singleton tasks pause for about
/// 35 s.
#[test]
fn replica_that_is_cut_off_from_the_majority_acknowledges_nothing() {
    in_both_modes(async |cluster, lease_store| {
        start_counted(&cluster, 3, app(&lease_store)).await;
        cluster.partition(&[0], &[1, 2]);
        sleep(secs(15)).await;
        let isolated = cluster.app::<Keyed>(0);
        let (refused, counts) =
            tokio::join!(try_all(&isolated, KEYS, Step::Add(100)), all(&cluster, 1, Step::Add(1)));
        assert!(refused.iter().all(|result| matches!(result, Err(KeyedError::Never(_)))), "{refused:?}");
        assert_eq!(counts, [2; KEYS]);
        heal(&cluster).await;
        assert_eq!((all(&cluster, 0, READ).await, counted_losses(&cluster)), (vec![2; KEYS], 0));
    });
}

/// Requests that are in flight during the merge can fail with an unknown outcome. In about a third of the seeds, a host
/// misjudges which side it is on, and some changes of the minority win.
#[test]
fn majority_wins_each_conflict_and_only_the_losing_states_are_counted() {
    TestCluster::run(3, async |cluster| {
        start_counted(&cluster, 5, app(&None)).await;
        cluster.partition(&[0, 1], &[2, 3, 4]);
        sleep(DETECTION_TIME).await;
        let (minority, majority) = (cluster.app::<Keyed>(0), cluster.app::<Keyed>(2));
        let won = try_all(&majority, KEYS / 2, Step::Add(1)).await;
        let lost = try_all(&minority, KEYS / 4, Step::Add(10)).await;
        assert!(won.iter().chain(&lost).all(Result::is_ok));
        assert!(minority.at("new").ask(&Step::Add(7), secs(30)).await.is_ok());
        heal(&cluster).await;

        // A slot whose copies were both in the minority has started empty on the other side.
        assert_eq!(try_all(&minority, KEYS / 2, READ).await, won);
        assert_eq!(all(&cluster, 0, READ).await[KEYS / 2..], [1; KEYS / 2]);
        assert_eq!(majority.at("new").ask(&READ, secs(30)).await.map(|count| count % MAYBE_LOST), Ok(7));
        let restarted = won[KEYS / 4..].iter().filter(|count| **count == Ok(MAYBE_LOST + 1)).count();
        assert_eq!(counted_losses(&cluster) as usize, KEYS / 4 + restarted);
    });
}

#[test]
fn two_replicas_both_continue_and_the_later_change_wins() {
    TestCluster::run(1, async |cluster| {
        start_counted(&cluster, 2, app(&None)).await;
        cluster.partition(&[0], &[1]);
        sleep(DETECTION_TIME).await;
        assert_eq!(try_all(&cluster.app(0), 20, Step::Add(1)).await, vec![Ok(2); 20]);
        cluster.app::<Keyed>(0).at("99").ask(&Step::Stop, secs(5)).await.unwrap();
        sleep(secs(1)).await;
        assert_eq!(try_all(&cluster.app(1), 10, Step::Add(10)).await, vec![Ok(11); 10]);
        heal(&cluster).await;
        let expected = [vec![11; 10], vec![2; 10], vec![1; 79], vec![0]].concat();
        assert_eq!((all(&cluster, 0, READ).await, counted_losses(&cluster)), (expected, 10));
    });
}

#[test]
fn later_timer_outranks_neither_a_change_nor_a_deletion_on_the_other_side() {
    for (step, expected) in [(Step::Add(10), 11), (Step::Stop, 0)] {
        TestCluster::run(1, async |cluster| {
            start_counted(&cluster, 2, app(&None)).await;
            cluster.partition(&[0], &[1]);
            sleep(DETECTION_TIME).await;

            all(&cluster, 1, Step::AddLater(secs(10))).await;
            sleep(secs(5)).await;
            all(&cluster, 0, step).await;
            sleep(secs(10)).await;

            heal(&cluster).await;
            assert_eq!(all(&cluster, 1, READ).await, [expected; KEYS]);
            assert_eq!(lost(&cluster, "conflict"), KEYS as u64);
        });
    }
}

#[test]
fn unplugged_replica_does_not_expire_the_keys_that_the_others_keep_using() {
    TestCluster::run(1, async |cluster| {
        start_counted(&cluster, 3, app_with(&None, |counters| counters.keep_state().idle(secs(60)))).await;
        cluster.partition(&[0], &[1, 2]);
        for count in 2..=10 {
            sleep(secs(20)).await;
            assert_eq!(all(&cluster, 1, Step::Add(1)).await, [count; KEYS]);
        }
        cluster.heal();
        for _ in 0..4 {
            sleep(secs(20)).await;
            assert_eq!(all(&cluster, 1, READ).await, [10; KEYS]);
        }
        assert_eq!(counted_losses(&cluster), 0);
    });
}

#[test]
fn unacknowledged_stop_on_an_unplugged_replica_does_not_remove_later_changes() {
    TestCluster::run(1, async |cluster| {
        start_counted(&cluster, 3, app(&None)).await;
        let isolated = cluster.app::<Keyed>(0);
        cluster.partition(&[0], &[1, 2]);
        let stops =
            join_all((0..KEYS).map(|key| isolated.at(&key.to_string()).ask(&Step::Stop, ms(400)))).await;
        assert!(stops.iter().all(Result::is_err));
        sleep(secs(45)).await;
        assert_eq!(all(&cluster, 1, Step::Add(1)).await, [2; KEYS]);
        sleep(secs(90)).await;
        cluster.heal();
        sleep(secs(60)).await;
        assert_eq!(all(&cluster, 1, READ).await, [2; KEYS]);
    });
}

#[test]
fn replica_that_starts_unplugged_does_not_overwrite_the_states_of_the_cluster() {
    TestCluster::run(1, async |cluster| {
        start_counted(&cluster, 3, app(&None)).await;
        let alone = async {
            // `join` polls this directly after the start, so it needs no waker.
            let has_started = || cluster.replicas().len() == 4;
            std::future::poll_fn(|_| {
                if has_started() { std::task::Poll::Ready(()) } else { std::task::Poll::Pending }
            })
            .await;
            cluster.partition(&[3], &[0, 1, 2]);
            sleep(secs(60)).await;
            assert!(!cluster.node(3).join_state().is_ready(), "the replica has joined before the cut");
            // Only reads, whatever their results.
            try_all(&cluster.app(3), KEYS, READ).await;
            cluster.heal();
            sleep(secs(90)).await;
        };
        futures_util::future::join(cluster.start(1, app(&None)), alone).await;
        assert_eq!(all(&cluster, 0, READ).await, [1; KEYS]);
    });
}

#[test]
fn request_that_the_network_has_held_up_does_not_outrank_the_changes_since() {
    TestCluster::run(1, async |cluster| {
        start_counted(&cluster, 2, app(&None)).await;
        cluster.network().unplug(cluster.replica(1).addr());
        let held_up = try_all(&cluster.app(0), KEYS, Step::Add(100)).await;
        assert!(held_up.iter().any(Result::is_err));
        let counts = all(&cluster, 0, Step::Add(1)).await;
        sleep(secs(5)).await;
        heal(&cluster).await;
        assert_eq!(all(&cluster, 1, READ).await, counts);
    });
}

#[test]
fn paused_replica_whose_peer_was_replaced_does_not_continue_alone() {
    for seed in seeds(0..6) {
        TestCluster::run(seed, async |cluster| {
            start_counted(&cluster, 2, app(&None)).await;
            all(&cluster, 0, Step::AddLater(secs(5))).await;
            let replace_peer = async {
                sleep(secs(10)).await;
                all(&cluster, 0, Step::Add(10)).await;
                cluster.start(1, app(&None)).await;
                cluster.terminate(0, secs(10)).await;
            };
            tokio::join!(cluster.pause(1, secs(25)), replace_peer);
            sleep(secs(60)).await;
            assert!(all(&cluster, 0, READ).await.iter().all(|count| (11..=12).contains(count)));
            assert_eq!(counted_losses(&cluster), 0);
        });
    }
}
