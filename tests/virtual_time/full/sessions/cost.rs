//! The cost of an operation does not grow with the number of sessions.

use allocation_counter::measure;
use memberlist_tests::campaign::seeds;

use super::browser::*;
use super::*;

/// The number of measured rounds. A round consists of one request of each kind.
const ROUNDS: usize = 50;

/// What all replicas together allocate and send.
#[derive(Debug)]
struct Cost {
    allocated_bytes: u64,
    sent_bytes: usize,
}

/// Returns the cost of [`ROUNDS`] rounds of requests in a cluster that stores `session_count` sessions.
fn cost_of_requests(seed: u64, session_count: usize) -> Cost {
    let without_requests = total_cost(seed, session_count, 0);
    let with_requests = total_cost(seed, session_count, ROUNDS);
    Cost {
        allocated_bytes: with_requests.allocated_bytes - without_requests.allocated_bytes,
        sent_bytes: with_requests.sent_bytes,
    }
}

/// Starts three replicas, stores `session_count` sessions, and sends `rounds` rounds of requests. The allocated
/// bytes include this setup, but the sent bytes do not.
fn total_cost(seed: u64, session_count: usize, rounds: usize) -> Cost {
    let mut sent_bytes = 0;
    let allocations = measure(|| {
        TestCluster::run(seed, async |cluster| {
            let [first_site, second_site, third_site] = start(&cluster).await;
            store_sessions_and_logouts(&first_site, session_count).await;

            // A pull that began during the setup would otherwise count as traffic of the operations.
            tokio::time::sleep(Duration::from_secs(2)).await;
            let tap = record_traffic(&cluster);

            // On this site, every request also extends its session.
            let sliding_site = third_site.sliding(Ttl::weeks(3));
            for _ in 0..rounds {
                let cookie = login(&first_site, "ann").await;
                assert_ne!(user(&second_site, &cookie).await, "-");
                update(&second_site, &cookie, "bob").await;
                assert_eq!(user(&sliding_site, &cookie).await, "bob");
                logout(&third_site, &cookie).await;
            }
            sent_bytes = traffic(&tap).len();
        });
    });
    Cost { allocated_bytes: allocations.bytes_total, sent_bytes }
}

/// Stores `session_count` live sessions and half as many logouts, in batches.
async fn store_sessions_and_logouts(site: &Site, session_count: usize) {
    const SESSIONS_PER_BATCH: usize = 100;
    const LOGOUTS_PER_BATCH: usize = 50;

    for _ in 0..session_count / SESSIONS_PER_BATCH {
        let logins = (0..SESSIONS_PER_BATCH + LOGOUTS_PER_BATCH).map(|_| login(site, "ann"));
        let cookies = join_all(logins).await;

        let logouts = cookies[SESSIONS_PER_BATCH..].iter().map(|cookie| logout(site, cookie));
        join_all(logouts).await;
    }
}

/// Returns a tap that records all further traffic between the three replicas.
fn record_traffic(cluster: &TestCluster) -> Tap {
    let tap = Tap::default();
    cluster.network().tap(tap.clone());

    // A tap records only new streams, so the replicas must reconnect.
    for (replica, peer) in [(0, 1), (0, 2), (1, 2)] {
        cluster.network().reset_streams(cluster.replica(replica).addr(), cluster.replica(peer).addr());
    }
    tap
}

#[test]
fn allocations_and_traffic_per_operation_do_not_grow_with_the_number_of_sessions() {
    for seed in seeds(0..3) {
        let small = cost_of_requests(seed, 100);
        let large = cost_of_requests(seed, 1000);

        assert!(small.sent_bytes > 500 * ROUNDS, "the traffic is not recorded: {small:?}");
        assert!(large.allocated_bytes < small.allocated_bytes * 3 / 2, "{small:?} grew to {large:?}");
        assert!(large.sent_bytes < small.sent_bytes * 3 / 2, "{small:?} grew to {large:?}");
    }
}
