//! Hosts under stress: blocking handlers, a hung thread, a stuck key, and panics.

use actix_memberlist::testing::TestCluster;
use actix_memberlist::{AskError, Cluster};
use actix_memberlist_services::{
    Keyed, KeyedError, LeaseStore, LeaseStoreError, MemoryLeaseStore, NotHandled, Services,
};
use bytes::Bytes;
use futures_util::future::join_all;
use memberlist_tests::{cluster_test, ms, secs};
use tokio::time::sleep;

use super::shop::{Release, Shop};
use super::worker::{Task, Worker, app, ask_all, both_modes, keeping_counts, losses, with_log, workers};

/// A lease store whose calls need several event loop iterations, like those of a database client.
struct RemoteLeaseStore(MemoryLeaseStore);

async fn round_trips() {
    for _ in 0..10 {
        sleep(ms(1)).await;
    }
}

impl LeaseStore for RemoteLeaseStore {
    async fn read(&self, name: &str) -> Result<(u64, Vec<u8>), LeaseStoreError> {
        round_trips().await;
        self.0.read(name).await
    }

    async fn compare_and_swap(
        &self,
        name: &str,
        number: u64,
        value: Vec<u8>,
    ) -> Result<bool, LeaseStoreError> {
        round_trips().await;
        self.0.compare_and_swap(name, number, value).await
    }
}

#[cluster_test]
async fn blocking_handlers_do_not_cost_the_lease(cluster: TestCluster) {
    let app = async |node: Cluster| {
        let fenced =
            Services::start(&node).await.unwrap().fenced(RemoteLeaseStore(MemoryLeaseStore::default()));
        keeping_counts(fenced.keyed("worker", async |_, _| Ok(Worker::default())).handles::<Task>())
            .start()
            .unwrap()
    };
    cluster.start(1, app).await;
    let workers = cluster.app::<Keyed>(0);
    ask_all(&workers, 100, &Task::Count).await;
    assert_eq!(ask_all(&workers, 40, &Task::Block(ms(500))).await, vec![Ok(2); 40]);
    let one_key = join_all((0..40).map(|_| workers.at("busy").ask(&Task::Block(ms(200)), secs(30)))).await;
    assert!(one_key.iter().all(Result::is_ok), "{one_key:?}");
    assert_eq!(ask_all(&workers, 100, &Task::Count).await[40..], vec![Ok(2); 60]);
    assert_eq!(workers.stats().unwrap().lost_leases, 0);
}

#[test]
fn lease_that_is_lost_by_a_pause_is_not_blamed_on_the_lease_store() {
    with_log(async |cluster, log| {
        cluster.start(1, app(&Some(MemoryLeaseStore::default()))).await;
        ask_all(&cluster.app(0), 10, &Task::Count).await;
        cluster.pause(0, secs(20)).await;
        sleep(secs(2)).await;
        assert!(log.with("lease lost")[0].text.contains("thread was blocked, or the process was paused"));
        assert_eq!(ask_all(&cluster.app(0), 10, &Task::Count).await, vec![Ok(2); 10]);
    });
}

#[test]
fn keys_of_a_hung_thread_move_and_its_old_actors_never_return() {
    for (lease_store, failover) in both_modes().into_iter().zip([secs(40), secs(10)]) {
        with_log(async |cluster, log| {
            let without_state = async move |node| workers(&node, lease_store.clone()).await.start().unwrap();
            cluster.start(2, without_state).await;
            sleep(secs(3)).await;
            let (hung, healthy) = (cluster.app::<Keyed>(0), cluster.app::<Keyed>(1));
            ask_all(&healthy, 50, &Task::Count).await;
            sleep(secs(1)).await;
            let during = async {
                sleep(failover).await;
                ask_all(&healthy, 50, &Task::Count).await
            };
            let ((), counts) = tokio::join!(cluster.block(0, failover + secs(5)), during);
            let counts: Vec<_> = counts.into_iter().map(Result::unwrap).collect();
            let restarted = counts.iter().filter(|count| **count == 1).count() as u64;
            assert_eq!(log.with("is blocked; moving them").len(), 1);

            sleep(secs(15)).await;
            let stats = hung.stats().unwrap();
            assert!(restarted > 0 && stats.open_slots > 0 && stats.restarts == 1, "{stats:?}");
            // The keys that return start afresh again, although their old actors had the count 1.
            let expected: Vec<_> = counts.iter().map(|count| Ok(if *count == 1 { 1 } else { 3 })).collect();
            assert_eq!(ask_all(&healthy, 50, &Task::Count).await, expected);
        });
    }
}

#[cluster_test]
async fn fenced_job_of_a_hung_thread_moves(cluster: TestCluster) {
    let shop = Shop::new(true);
    for _ in 0..2 {
        cluster.start(1, shop.app(Release::Plain)).await;
        sleep(secs(3)).await;
    }
    let running = || [0, 1].map(|number| cluster.node(number).metrics().jobs["sweep"].running);
    assert_eq!(running(), [1, 0]);
    cluster.block(0, secs(15)).await;
    assert_eq!(running()[1], 1);
    sleep(secs(15)).await;
    assert_eq!(running(), [0, 1]);
}

#[test]
fn stuck_keys_leave_the_budget_of_their_host_to_other_keys() {
    with_log(async |cluster, log| {
        cluster.start(1, app(&None)).await;
        let (workers, body) = (cluster.app::<Keyed>(0), Bytes::from(vec![0; 1 << 20]));
        let (hang, store) = (Task::Hang(body.clone()), Task::Store(body));
        // Together these keys hold more than the host's 64 MiB.
        for key in 0..5 {
            let stuck = workers.at(&format!("stuck-{key}"));
            for _ in 0..16 {
                assert_eq!(stuck.ask(&hang, secs(1)).await, Err(KeyedError::Unknown(AskError::Timeout)));
            }
            assert_eq!(stuck.ask(&hang, ms(20)).await, Err(KeyedError::Never(NotHandled::Busy)));
            assert_eq!(workers.at("other").ask(&store, secs(1)).await, Ok(key + 1));
        }
        sleep(secs(1)).await;
        let stats = workers.stats().unwrap();
        assert_eq!((stats.requests, stats.overdue_requests), (0, 80));
        assert!(!log.with("after its deadline").is_empty());
    });
}

#[cluster_test]
async fn actor_is_dropped_and_counted_when_its_response_future_panics(cluster: TestCluster) {
    cluster.start(1, app(&None)).await;
    let workers = cluster.app::<Keyed>(0);
    let worker = workers.at("a");
    assert_eq!(worker.ask(&Task::PanicLater, secs(1)).await, Err(KeyedError::Unknown(AskError::HandlerGone)));
    // The actor was saved while the future waited.
    assert_eq!(worker.ask(&Task::Count, secs(1)).await, Ok(2));
    sleep(secs(1)).await;
    assert_eq!((workers.stats().unwrap().panics, losses(&cluster.node(0))), (1, vec![]));
}

#[test]
fn host_is_restarted_after_each_panic() {
    for lease_store in both_modes() {
        with_log(async |cluster, log| {
            cluster.start(1, app(&lease_store)).await;
            let workers = cluster.app::<Keyed>(0);
            for restarts in 1..=2 {
                assert_eq!(ask_all(&workers, 10, &Task::Count).await, vec![Ok(restarts as u32); 10]);
                log.panic_at("its next message starts a new actor", 1);
                workers.at("a").ask(&Task::PanicLater, secs(1)).await.unwrap_err();
                sleep(secs(61)).await;
                assert_eq!((log.pending_panics(), workers.stats().unwrap().restarts), (0, restarts));
            }
            assert_eq!(log.with("host of keyed actors failed; restarting").len(), 2);
            assert_eq!(losses(&cluster.node(0)), []);
            workers.stop_hosting().await;
        });
    }
}
