//! Where an owner keeps its backups, and how long it waits for them.

use std::cell::Cell;

use actix_memberlist::network::memory::Link;
use memberlist_tests::faults::{lose_hosts, set_round_trip};

use super::*;

#[test]
fn slow_owner_fails_no_request() {
    for round_trip in [ms(400), ms(600), ms(800)] {
        TestCluster::run(1, async |cluster| {
            start_counted(&cluster, 3, app(&None)).await;
            set_round_trip(cluster.network(), cluster.replica(0).addr(), Some(round_trip));

            let counters = &cluster.app::<Keyed>(1);
            let requests = (0..10 * KEYS).map(async |number| {
                sleep(ms(30) * number as u32).await;
                counters.at(&(number % KEYS).to_string()).ask(&Step::Add(1), round_trip * 8).await
            });
            let failures: Vec<_> = join_all(requests).await.into_iter().filter_map(Result::err).collect();
            assert_eq!(failures.first(), None, "{} failed at {round_trip:?}", failures.len());
            assert_eq!(all(&cluster, 1, READ).await, [11; KEYS]);
        });
    }
}

#[test]
fn six_replicas_on_three_machines_survive_the_loss_of_one_machine() {
    in_both_modes(async |cluster, lease_store| {
        let started = Cell::new(0);
        cluster.configure(move |builder| {
            builder.machine(format!("machine-{}", started.replace(started.get() + 1) / 2))
        });
        start_counted(&cluster, 6, app(&lease_store)).await;

        lose_hosts(&cluster, &cluster.replicas()[..2]).await;
        sleep(secs(45)).await;
        assert_eq!(all(&cluster, 0, READ).await, [1; KEYS]);
        assert_eq!(total(&cluster, |stats| stats.lost_slots as usize), 0);
    });
}

#[test]
fn replicas_on_one_machine_still_back_each_other_up() {
    TestCluster::run(1, async |cluster| {
        cluster.configure(|builder| builder.machine("laptop"));
        start_counted(&cluster, 2, app(&None)).await;
        sleep(secs(1)).await;
        assert_eq!(total(&cluster, |stats| stats.backups), KEYS);
    });
}

#[test]
fn replicas_that_join_together_wait_for_the_stores_of_the_old_replicas() {
    // With this seed, a new replica pulls the registry from another new replica that lacks the old replicas' entries.
    TestCluster::run(3, async |cluster| {
        start_counted(&cluster, 2, app(&None)).await;
        let slow = Link { latency: ms(3)..ms(10), ..Link::default() };
        for replica in cluster.replicas() {
            cluster.network().set_outward(replica.addr(), Some(slow.clone()));
        }

        let read_at_startup = async |node| {
            let counters = app(&None)(node).await;
            assert_eq!(try_all(&counters, KEYS, READ).await, vec![Ok(1); KEYS]);
            counters
        };
        cluster.start(4, read_at_startup).await;
    });
}
