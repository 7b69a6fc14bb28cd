//! The verdicts of `docs/guarantees.md` for membership, messages, topics, names and singletons.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use actix::Actor;
use actix_memberlist::testing::{Deploy, DeployOrder, TestCluster};
use actix_memberlist::{
    AskError, Cluster, LeaveReport, MemberEvent, NodeId, Replay, SendError, concurrent_handler_fn,
};
use actix_memberlist_services::Services;
use futures_util::future::join_all;
use memberlist_tests::faults::lose_hosts;
use memberlist_tests::recorder::{Records, record};
use memberlist_tests::{ms, secs};
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::actors::{Desk, Price, Quote, Received, subscriber};

const REPLICAS: usize = 5;

/// Long enough to detect a failure, to merge after a partition, and to move a singleton.
const SETTLING_TIME: Duration = secs(60);

#[derive(Clone)]
struct App {
    services: Services,
    events: Records<MemberEvent>,
    /// The number of messages that the handler has started. The handler outlasts each test.
    started: Arc<AtomicUsize>,
    /// Locked while this replica runs the singleton.
    singleton: Rc<Mutex<()>>,
}

async fn start(node: Cluster) -> App {
    let (events, recorder) = record::<MemberEvent>();
    node.subscribe(recorder.recipient(), Replay::None).unwrap().detach();

    let started = Arc::new(AtomicUsize::new(0));
    let counter = started.clone();
    let handler = concurrent_handler_fn(64, async move |_: Price| {
        counter.fetch_add(1, Relaxed);
        sleep(secs(3600)).await;
    });
    node.serve(handler).unwrap().detach();

    let services = Services::start(&node).await.unwrap();
    services.register::<Quote>("desk", Desk(0).start()).unwrap().detach();

    let app = App { services, events, started, singleton: Rc::default() };
    #[expect(clippy::disallowed_methods, reason = "the task belongs to the replica")]
    actix::spawn(run_singleton(app.clone()));
    app
}

async fn run_singleton(app: App) {
    let job = async || {
        let _running = app.singleton.lock().await;
        std::future::pending::<()>().await;
    };
    let _ = app.services.while_claimed("outbox", job).await;
}

fn with_replicas(test: impl AsyncFnOnce(TestCluster)) {
    TestCluster::run(1, async move |cluster| {
        cluster.start(REPLICAS, start).await;
        cluster.run_for(SETTLING_TIME).await;
        test(cluster).await;
    });
}

fn apps(cluster: &TestCluster) -> Vec<App> {
    cluster.replicas().iter().map(|replica| replica.app::<App>()).collect()
}

fn ids(cluster: &TestCluster) -> Vec<NodeId> {
    cluster.replicas().iter().map(|replica| replica.node().view().local().id.clone()).collect()
}

fn member_counts(cluster: &TestCluster) -> Vec<usize> {
    cluster.replicas().iter().map(|replica| replica.node().view().alive_count()).collect()
}

/// Returns the members that were reported as dead, and those that were reported as left.
fn departures(app: &App) -> (Vec<NodeId>, Vec<NodeId>) {
    let mut dead = Vec::new();
    let mut left = Vec::new();
    for event in app.events.take() {
        match event {
            MemberEvent::Dead { member, .. } => dead.push(member.id.clone()),
            MemberEvent::Left { member, .. } => left.push(member.id.clone()),
            _ => {}
        }
    }
    (dead, left)
}

fn subscribe(cluster: &TestCluster, replica: usize) -> Records<Received> {
    let (recorder, received) = subscriber::<Price>();
    cluster.app::<App>(replica).services.topic::<Price>("prices").subscribe(recorder).unwrap().detach();
    received
}

/// Returns the replica that runs the singleton. Panics unless there is exactly one.
fn holder(cluster: &TestCluster) -> usize {
    let apps = apps(cluster);
    let holders: Vec<_> = (0..apps.len()).filter(|i| apps[*i].singleton.try_lock().is_err()).collect();
    assert_eq!(holders.len(), 1, "{holders:?}");
    holders[0]
}

/// Asserts that each replica finds the actors of the running replicas, and no other actor.
fn assert_names_are_current(cluster: &TestCluster) {
    let running = ids(cluster);
    for app in apps(cluster) {
        let entries = app.services.list("desk").unwrap();
        assert_eq!(entries.len(), running.len(), "{entries:?}");
        assert!(entries.iter().all(|entry| running.contains(entry.node())), "{entries:?}");
    }
}

#[derive(Clone, Copy, Debug)]
enum Failure {
    Crash,
    /// The replica and a second replica on its machine stop responding, and their ports do not close.
    MachineLoss,
}

impl Failure {
    const ALL: [Self; 2] = [Self::Crash, Self::MachineLoss];

    async fn inject(self, cluster: &TestCluster, replica: usize) {
        match self {
            Self::Crash => cluster.kill(replica).await,
            Self::MachineLoss => {
                let neighbour = (replica + 1) % REPLICAS;
                let machine = [replica.max(neighbour), replica.min(neighbour)];
                lose_hosts(cluster, &machine.map(|number| cluster.replica(number))).await;
            }
        }
        cluster.run_for(SETTLING_TIME).await;
    }
}

/// Stops all replicas, and then starts them with the same names and addresses.
async fn restart_all(cluster: &TestCluster) -> Vec<LeaveReport> {
    let mut deploy = Deploy::default();
    deploy.order = DeployOrder::InPlace;
    deploy.batch_size = usize::MAX;
    let reports = cluster.deploy(&deploy, start).await;
    cluster.run_for(SETTLING_TIME).await;
    reports
}

/// Asserts that a request to replica 0 fails before its timeout if `fault` occurs while the handler runs.
async fn assert_request_fails(cluster: &TestCluster, fault: impl Future<Output = ()>) {
    let receiver = cluster.app::<App>(0);
    let peer = cluster.node(REPLICAS - 1).peer(&ids(cluster)[0]).unwrap();
    let delayed_fault = async {
        cluster.run_for(secs(1)).await;
        assert_eq!(receiver.started.load(Relaxed), 1);
        fault.await;
    };

    let request = Price(1);
    let (result, ()) = tokio::join!(peer.ask(&request, secs(600)), delayed_fault);
    let error = result.unwrap_err();
    assert!(error.is_outcome_unknown() && error != AskError::Timeout, "{error}");
    assert!(matches!(peer.send(&request), Err(SendError::Gone)));
}

#[test]
fn members_are_reported_as_left_in_a_deploy() {
    with_replicas(async |cluster| {
        let old = ids(&cluster);
        cluster.rolling_deploy(start).await;
        cluster.run_for(SETTLING_TIME).await;

        // The first new replica has seen the whole deploy.
        assert_eq!(departures(&cluster.app::<App>(0)), (Vec::new(), old));
        assert_eq!(member_counts(&cluster), [REPLICAS; REPLICAS]);
    });
}

#[test]
fn members_are_reported_as_dead_after_a_crash_or_the_loss_of_a_machine() {
    for failure in Failure::ALL {
        with_replicas(async |cluster| {
            let mut lost = ids(&cluster);
            failure.inject(&cluster, 0).await;
            lost.retain(|id| !ids(&cluster).contains(id));
            assert!((1..=2).contains(&lost.len()), "{failure:?}: {lost:?}");

            for app in apps(&cluster) {
                let (dead, left) = departures(&app);
                assert_eq!((dead.len(), left.len()), (lost.len(), 0), "{failure:?}");
                assert!(lost.iter().all(|id| dead.contains(id)), "{failure:?}: {dead:?}");
            }
        });
    }
}

/// Each side declares the other side dead. A node that is cut off from all its peers can need about a minute for
/// that. If the sides no longer know each other's members, only their seeds can reconnect them.
#[test]
fn members_split_in_a_partition_stay_ready_and_merge_afterwards() {
    with_replicas(async |cluster| {
        cluster.partition(&[0, 1], &[2, 3, 4]);
        cluster.run_for(2 * SETTLING_TIME).await;
        assert_eq!(member_counts(&cluster), [2, 2, 3, 3, 3]);
        assert!(cluster.replicas().iter().all(|replica| replica.is_ready()));

        cluster.heal();
        cluster.run_for(SETTLING_TIME).await;
        assert_eq!(member_counts(&cluster), [REPLICAS; REPLICAS]);
    });
}

#[test]
fn members_find_each_other_after_a_stop_of_all_replicas() {
    with_replicas(async |cluster| {
        let old = ids(&cluster);
        restart_all(&cluster).await;
        assert_eq!(member_counts(&cluster), [REPLICAS; REPLICAS]);
        assert!(ids(&cluster).iter().all(|id| !old.contains(id)));
    });
}

/// A request that is still in transit when the replica has left may have an unknown outcome. Towards the end of the
/// leave, the replica's own calls fail too.
#[test]
fn requests_are_finished_or_refused_in_a_deploy() {
    static STARTED: AtomicUsize = AtomicUsize::new(0);

    async fn release(node: Cluster) {
        let handler = concurrent_handler_fn(64, async |_: Price| {
            STARTED.fetch_add(1, Relaxed);
            sleep(secs(1)).await;
        });
        node.serve(handler).unwrap().detach();
    }

    TestCluster::run(1, async |cluster| {
        cluster.start(REPLICAS, release).await;
        cluster.run_for(secs(5)).await;
        let caller = cluster.node(REPLICAS - 1);

        for _ in 1..REPLICAS {
            cluster.start(1, release).await;
            let peer = caller.peer(&ids(&cluster)[0]).unwrap();
            let ask = async |number| {
                sleep(ms(100) * number).await;
                peer.ask(&Price(number), secs(10)).await
            };
            let leave = async {
                sleep(ms(550)).await;
                cluster.terminate(0, secs(30)).await
            };
            let (results, _) = tokio::join!(join_all((0..40).map(ask)), leave);

            let (finished, refused) = results.split_at(STARTED.swap(0, Relaxed));
            let is_refusal = |result: &Result<(), AskError>| {
                result.as_ref().is_err_and(|error| !error.is_outcome_unknown())
            };
            assert!(!finished.is_empty() && finished.iter().all(Result::is_ok), "{results:?}");
            assert!(!refused.is_empty() && refused.iter().all(is_refusal), "{results:?}");
        }
    });
}

#[test]
fn pending_request_fails_after_a_crash_or_the_loss_of_a_machine() {
    for failure in Failure::ALL {
        with_replicas(async |cluster| assert_request_fails(&cluster, failure.inject(&cluster, 0)).await);
    }
}

#[test]
fn pending_request_fails_in_a_partition_and_is_not_repeated_afterwards() {
    with_replicas(async |cluster| {
        let partition = async {
            cluster.partition(&[0, 1], &[2, 3, 4]);
            cluster.run_for(SETTLING_TIME).await;
        };
        assert_request_fails(&cluster, partition).await;

        cluster.heal();
        cluster.run_for(SETTLING_TIME).await;
        assert_eq!(cluster.app::<App>(0).started.load(Relaxed), 1);
    });
}

#[test]
fn unfinished_messages_are_lost_in_a_stop_of_all_replicas() {
    with_replicas(async |cluster| {
        let peer = cluster.node(1).peer(&ids(&cluster)[0]).unwrap();
        for number in 0..100 {
            peer.send(&Price(number)).unwrap().await.unwrap();
        }

        let reports = restart_all(&cluster).await;
        assert_eq!(reports.iter().map(|report| report.unhandled).sum::<u64>(), 100);
        assert_eq!(apps(&cluster).len(), REPLICAS);
        assert!(apps(&cluster).iter().all(|app| app.started.load(Relaxed) == 0));
    });
}

#[test]
fn subscriber_is_notified_of_a_possible_loss_after_the_loss_of_a_machine() {
    with_replicas(async |cluster| {
        let received = subscribe(&cluster, REPLICAS - 1);
        cluster.run_for(secs(5)).await;
        assert!(received.take().is_empty());

        Failure::MachineLoss.inject(&cluster, 0).await;
        assert_eq!(received.take().first(), Some(&Received::Missed(0)));
    });
}

#[test]
fn last_subscriber_receives_every_message_while_its_peers_are_replaced() {
    with_replicas(async |cluster| {
        let received = subscribe(&cluster, REPLICAS - 1);

        // Each publisher has only just started, or is about to leave.
        let mut prices = 0..;
        for _ in 1..REPLICAS {
            cluster.start(1, start).await;
            for publisher in [REPLICAS, 0] {
                let topic = cluster.app::<App>(publisher).services.topic::<Price>("prices");
                prices.by_ref().take(20).for_each(|price| drop(topic.publish(&Price(price)).unwrap()));
            }
            cluster.terminate(0, secs(30)).await;
        }
        cluster.run_for(SETTLING_TIME).await;

        let price_of = |event| match event {
            Received::Price(_, price) => price,
            other => panic!("unexpected event: {other:?}"),
        };
        let mut received: Vec<_> = received.take().into_iter().map(price_of).collect();
        received.sort_unstable();
        assert_eq!(received, Vec::from_iter(0..prices.start));
    });
}

#[test]
fn retained_messages_survive_a_deploy_but_not_a_stop_of_all_replicas() {
    for is_rolling in [true, false] {
        with_replicas(async |cluster| {
            let topic = cluster.app::<App>(0).services.topic::<Price>("prices").keep_last(1);
            topic.publish(&Price(7)).unwrap().await;
            cluster.run_for(secs(5)).await;
            let before = subscribe(&cluster, 1);
            cluster.run_for(secs(5)).await;
            assert!(matches!(before.take()[..], [Received::Price(_, 7)]));

            if is_rolling {
                cluster.rolling_deploy(start).await;
            } else {
                restart_all(&cluster).await;
            }

            let after = subscribe(&cluster, 1);
            cluster.run_for(secs(5)).await;
            assert_eq!(matches!(after.take()[..], [Received::Price(_, 7)]), is_rolling);
        });
    }
}

#[test]
fn singleton_moves_without_overlap_in_a_deploy() {
    static RUNNING: Mutex<()> = Mutex::const_new(());
    static OVERLAPS: AtomicUsize = AtomicUsize::new(0);

    async fn job() {
        let running = RUNNING.try_lock();
        OVERLAPS.fetch_add(usize::from(running.is_err()), Relaxed);
        std::future::pending::<()>().await;
    }

    async fn release(node: Cluster) {
        let services = Services::start(&node).await.unwrap();
        #[expect(clippy::disallowed_methods, reason = "the task belongs to the replica")]
        actix::spawn(async move { services.while_claimed("outbox", job).await });
    }

    TestCluster::run(1, async |cluster| {
        cluster.start(REPLICAS, release).await;
        cluster.run_for(SETTLING_TIME).await;
        assert!(RUNNING.try_lock().is_err(), "no old replica runs the singleton");

        cluster.rolling_deploy(release).await;
        cluster.run_for(SETTLING_TIME).await;
        assert_eq!(OVERLAPS.load(Relaxed), 0);
        assert!(RUNNING.try_lock().is_err(), "no new replica runs the singleton");
    });
}

#[test]
fn singleton_moves_and_names_end_after_a_crash_or_the_loss_of_a_machine() {
    for failure in Failure::ALL {
        with_replicas(async |cluster| {
            failure.inject(&cluster, holder(&cluster)).await;
            holder(&cluster);
            assert_names_are_current(&cluster);
        });
    }
}

/// Registrations are not stored, and do not move, so each replica registers its actors when it starts.
#[test]
fn singleton_and_names_start_afresh_after_a_stop_of_all_replicas() {
    with_replicas(async |cluster| {
        restart_all(&cluster).await;
        holder(&cluster);
        assert_names_are_current(&cluster);
    });
}
