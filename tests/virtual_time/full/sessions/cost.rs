//! The cost of an operation does not grow with the number of sessions.

use allocation_counter::measure;
use memberlist_tests::campaign::seeds;

use super::browser::*;
use super::*;

const ROUNDS: usize = 50;

/// Returns the bytes that three replicas allocate and send, if they first store `sessions` sessions and half as many
/// logouts, and then handle `rounds` requests of each kind.
fn total_cost(seed: u64, sessions: usize, rounds: usize) -> (u64, usize) {
    let mut sent = 0;
    let allocations = measure(|| {
        TestCluster::run(seed, async |cluster| {
            let [a, b, c] = start(&cluster).await;
            for _ in 0..sessions / 100 {
                let cookies = join_all((0..150).map(|_| login(&a, "ann"))).await;
                join_all(cookies[100..].iter().map(|cookie| async { logout(&a, cookie).await })).await;
            }
            // A pull that began during the setup would otherwise count as traffic of the operations.
            tokio::time::sleep(Duration::from_secs(2)).await;
            let tap = Tap::default();
            cluster.network().tap(tap.clone());
            // A tap records only new streams.
            for (one, other) in [(0, 1), (0, 2), (1, 2)] {
                cluster.network().reset_streams(cluster.replica(one).addr(), cluster.replica(other).addr());
            }
            let sliding = c.sliding(Ttl::weeks(3));
            for _ in 0..rounds {
                let cookie = login(&a, "ann").await;
                assert_ne!(user(&b, &cookie).await, "-");
                update(&b, &cookie, "bob").await;
                assert_eq!(user(&sliding, &cookie).await, "bob");
                logout(&c, &cookie).await;
            }
            sent = traffic(&tap).len();
        });
    });
    (allocations.bytes_total, sent)
}

#[test]
fn allocations_and_traffic_per_operation_do_not_grow_with_the_number_of_sessions() {
    for seed in seeds(0..3) {
        let [small, large] = [100, 1000].map(|sessions| {
            let ((idle, _), (busy, sent)) =
                (total_cost(seed, sessions, 0), total_cost(seed, sessions, ROUNDS));
            (busy - idle, sent)
        });
        assert!(small.1 > 500 * ROUNDS, "the traffic is not recorded: {small:?}");
        assert!(large.0 < small.0 * 3 / 2 && large.1 < small.1 * 3 / 2, "{small:?} grew to {large:?}");
    }
}
