//! Keyed actors on several threads, and how they share the host's thread.

use std::collections::{BTreeSet, HashSet};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Barrier, Mutex};
use std::thread::{self, ThreadId};
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::testing::TestCluster;
use actix_memberlist::{Cluster, PeerMessage, Until};
use actix_memberlist_services::{Keyed, KeyedBuilder, KeyedError, MemoryLeaseStore, Services};
use futures_util::future::{join, join_all, join3};
use memberlist_tests::loopback::{WAIT_LIMIT, local, real, started, wait_until};
use memberlist_tests::{cluster_test, secs};
use serde::{Deserialize, Serialize};

/// Every request increments the counter, and is answered with the new count.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u64")]
enum Increment {
    Plain,
    /// Blocks the actor's thread until a second thread reaches the barrier.
    AtBarrier,
    Slowly,
    AndPanic,
    AndStopThread,
}

/// The state that a test shares with its actors.
struct Shared {
    barrier: Barrier,
    threads: Mutex<HashSet<ThreadId>>,
    handled: AtomicUsize,
}

fn shared() -> Arc<Shared> {
    Arc::new(Shared { barrier: Barrier::new(2), threads: Mutex::default(), handled: AtomicUsize::new(0) })
}

struct Counter {
    count: u64,
    shared: Arc<Shared>,
}

impl Actor for Counter {
    type Context = Context<Self>;
}

impl Handler<Increment> for Counter {
    type Result = u64;

    fn handle(&mut self, request: Increment, _: &mut Context<Self>) -> u64 {
        self.shared.threads.lock().unwrap().insert(thread::current().id());
        match request {
            Increment::Plain => {}
            Increment::AtBarrier => _ = self.shared.barrier.wait(),
            Increment::Slowly => thread::sleep(Duration::from_micros(200)),
            Increment::AndPanic => panic!("the test asked for a panic"),
            Increment::AndStopThread => _ = Arbiter::current().stop(),
        }
        self.shared.handled.fetch_add(1, SeqCst);
        self.count += 1;
        self.count
    }
}

fn counters(services: &Services, shared: &Arc<Shared>) -> KeyedBuilder<Counter> {
    let shared = shared.clone();
    services
        .keyed("counters", async move |_| Ok(Counter { count: 0, shared: shared.clone() }))
        .handles::<Increment>()
        .keep_state_with(|counter| counter.count, |counter, count| counter.count = count)
}

async fn host(node: &Cluster, threads: usize, shared: &Arc<Shared>) -> Keyed {
    let services = Services::start(node).await.unwrap();
    let shared = shared.clone();
    services.keyed_on_threads(threads, move |services| counters(services, &shared)).unwrap()
}

async fn increment(keyed: &Keyed, key: impl ToString, request: Increment) -> Result<u64, KeyedError> {
    keyed.at(&key.to_string()).ask(&request, WAIT_LIMIT).await
}

#[test]
fn actors_use_all_threads_and_handle_each_request_once() {
    real(async {
        let (node, shared) = (started(local("host")).await, shared());
        let keyed = host(&node, 3, &shared).await;
        let requests = (0..2000).map(|number| increment(&keyed, number % 10, Increment::Plain));
        let counts = join_all(requests).await.into_iter().map(Result::unwrap);
        let distinct: BTreeSet<_> = (0..10).cycle().zip(counts).collect();
        assert!(distinct.into_iter().eq((0..10).flat_map(|key| (1..=200).map(move |count| (key, count)))));

        let threads = shared.threads.lock().unwrap();
        assert_eq!(threads.len(), 3);
        assert!(!threads.contains(&thread::current().id()));
    });
}

#[test]
fn two_handlers_run_at_the_same_time() {
    real(async {
        let node = started(local("host")).await;
        let keyed = host(&node, 2, &shared()).await;
        let [one, other] = ["one", "other"].map(|key| increment(&keyed, key, Increment::AtBarrier));
        assert_eq!(join(one, other).await, (Ok(1), Ok(1)));
    });
}

#[test]
fn states_move_between_hosts_under_load() {
    real(async {
        let (old, shared) = (started(local("old")).await, shared());
        let old_host = host(&old, 2, &shared).await;
        let new = started(local("new").seeds(old.view().local().addr.to_string())).await;
        assert!(new.ready(Until::Members(2), WAIT_LIMIT).await.unwrap().is_met());

        let has_moved = std::cell::Cell::new(false);
        let load = join_all((0..50).map(async |key| {
            for expected in 1.. {
                let is_last = has_moved.get();
                assert_eq!(increment(&old_host, key, Increment::Plain).await, Ok(expected), "key {key}");
                if is_last {
                    break;
                }
            }
        }));
        let moves = async {
            wait_until("all actors", || old_host.stats().unwrap().keys == 50).await;
            let new_host = host(&new, 3, &shared).await;
            wait_until("the new host", || new_host.stats().unwrap().is_ready).await;
            old_host.stop_hosting().await;
            has_moved.set(true);
            new_host
        };
        let (_, new_host) = join(load, moves).await;
        wait_until("the moved actors", || new_host.stats().unwrap().keys == 50).await;
        assert_eq!([old_host, new_host].map(|host| host.stats().unwrap().dropped_states), [0, 0]);
    });
}

#[test]
fn panic_drops_only_its_own_actor() {
    real(async {
        let node = started(local("host")).await;
        let keyed = host(&node, 1, &shared()).await;
        for key in ["panics", "survives"] {
            assert_eq!(increment(&keyed, key, Increment::Plain).await, Ok(1));
        }
        assert!(increment(&keyed, "panics", Increment::AndPanic).await.unwrap_err().is_outcome_unknown());
        assert_eq!(increment(&keyed, "panics", Increment::Plain).await, Ok(2));
        assert_eq!(increment(&keyed, "survives", Increment::Plain).await, Ok(2));
        wait_until("the report", || keyed.stats().unwrap().panics == 1).await;
    });
}

#[test]
fn stopped_thread_is_replaced_and_its_actors_continue_from_their_states() {
    real(async {
        let (node, shared) = (started(local("host")).await, shared());
        let keyed = host(&node, 1, &shared).await;
        assert_eq!(increment(&keyed, "bystander", Increment::Plain).await, Ok(1));
        assert_eq!(increment(&keyed, "culprit", Increment::AndStopThread).await, Ok(1));
        wait_until("the report", || keyed.stats().unwrap().panics == 2).await;
        assert_eq!(increment(&keyed, "bystander", Increment::Plain).await, Ok(2));
        assert_eq!(shared.threads.lock().unwrap().len(), 2);
    });
}

#[test]
fn actors_outlive_a_stop_of_the_application_system() {
    real(async {
        let (node, shared) = (started(local("host")).await, shared());
        let keyed = host(&node, 2, &shared).await;
        for key in 0..4 {
            assert_eq!(increment(&keyed, key, Increment::Plain).await, Ok(1));
        }
        // actix-web does this at the end of a shutdown that `shutdown_signal` began.
        let witness = Arbiter::new();
        System::current().stop();
        wait_until("the stop of the application's arbiters", || !witness.spawn(async {})).await;
        for key in 0..4 {
            assert_eq!(increment(&keyed, key, Increment::Plain).await, Ok(2));
        }
        assert_eq!(keyed.stats().unwrap().dropped_states, 0);
    });
}

#[test]
fn hung_thread_takes_its_host_out_of_service_until_it_recovers() {
    real(async {
        let (node, shared, register) = (started(local("host")).await, shared(), MemoryLeaseStore::default());
        let for_actors = shared.clone();
        let build = move |services: &Services| {
            let shared = for_actors.clone();
            let start = async move |_, _| Ok(Counter { count: 0, shared: shared.clone() });
            services.fenced(register.clone()).lease(secs(3)).keyed("counters", start).handles::<Increment>()
        };
        let keyed = Services::start(&node).await.unwrap().keyed_on_threads(2, build).unwrap();
        assert_eq!(increment(&keyed, "hangs", Increment::Plain).await, Ok(1));

        let recovery = async {
            wait_until("the watchdog", || keyed.at("hangs").node().is_none()).await;
            shared.barrier.wait();
        };
        let hangs = increment(&keyed, "hangs", Increment::AtBarrier);
        let queued = join_all((0..40).map(|_| increment(&keyed, "hangs", Increment::Plain)));
        // The outcome of the hanging request depends on whether the host has been replaced by then.
        let (_, queued, ()) = join3(hangs, queued, recovery).await;
        let counts: BTreeSet<_> = queued.into_iter().map(Result::unwrap).collect();
        assert!(counts.into_iter().eq(1..=40), "a new actor should handle the requests that had not begun");
        wait_until("the report", || keyed.stats().unwrap().restarts >= 1).await;
    });
}

#[test]
fn slow_handlers_on_the_host_thread_let_timers_run() {
    real(async {
        let (node, shared) = (started(local("host")).await, shared());
        let keyed = counters(&Services::start(&node).await.unwrap(), &shared).start().unwrap();
        // The callers are on another thread, so that requests keep arriving.
        let (done, mut is_done) = tokio::sync::oneshot::channel();
        Arbiter::new().spawn(async move {
            let caller = async |key| {
                for _ in 0..4 {
                    increment(&keyed, key, Increment::Slowly).await.unwrap();
                }
            };
            join_all((0..1000).map(caller)).await;
            done.send(()).unwrap();
        });
        let mut most_between_timers = 0;
        while is_done.try_recv() == Err(tokio::sync::oneshot::error::TryRecvError::Empty) {
            let before = shared.handled.load(SeqCst);
            tokio::time::sleep(Duration::from_millis(1)).await;
            most_between_timers = most_between_timers.max(shared.handled.load(SeqCst) - before);
        }
        assert_eq!(shared.handled.load(SeqCst), 4000);
        // tokio polls 61 tasks between two checks of its timers.
        assert!(most_between_timers <= 4 * 61, "{most_between_timers} handlers ran between two timers");
    });
}

#[cluster_test(seeds = 1)]
async fn actors_stay_on_the_test_thread_in_virtual_time(cluster: TestCluster) {
    let shared = shared();
    let for_app = shared.clone();
    cluster.start(2, async move |node: Cluster| host(&node, 4, &for_app).await).await;
    let keyed = cluster.app::<Keyed>(0);
    for key in 0..20 {
        assert_eq!(increment(&keyed, key, Increment::Plain).await, Ok(1));
    }
    assert_eq!(*shared.threads.lock().unwrap(), HashSet::from([thread::current().id()]));
}
