//! Best-effort placement with a replica that has not joined, or was cut off from its peers.

use actix_memberlist::Cluster;
use actix_memberlist::testing::memory::Link;
use actix_memberlist::testing::{Deploy, StartupFault, TestCluster};
use actix_memberlist_services::Keyed;
use futures_util::future::join_all;
use memberlist_tests::campaign::spawn;
use memberlist_tests::{addr, cluster_test, ms, secs};
use tokio::time::sleep;

use super::shop::counted_losses;
use super::worker::{Task, app, ask_all};

/// Increments the counts of some keys, and returns the new counts.
async fn count(workers: &Keyed, keys: &[String]) -> Vec<u32> {
    let counts = join_all(keys.iter().map(|key| workers.at(key).ask(&Task::Count, secs(120)))).await;
    counts.into_iter().map(Result::unwrap).collect()
}

fn keys(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}-{number}")).collect()
}

#[cluster_test]
async fn replica_that_sends_requests_before_it_has_joined_opens_no_slot(cluster: TestCluster) {
    cluster.start(2, app(&None)).await;
    ask_all(&cluster.app(0), 200, &Task::Count).await;
    let (mut deploy, start) = (Deploy::default(), app(&None));
    deploy.startup_fault = Some(StartupFault::Dial);
    let with_consumer = async move |node: Cluster| {
        let workers = start(node.clone()).await;
        assert!(!node.join_state().is_ready());
        node.add_readiness_check(&workers);
        let consumer = workers.clone();
        spawn(async move { ask_all(&consumer, 200, &Task::Count).await });
        sleep(ms(500)).await;
        assert_eq!(workers.stats().unwrap().started, 0);
        workers
    };
    cluster.deploy(&deploy, with_consumer).await;
    sleep(secs(5)).await;
    assert_eq!(ask_all(&cluster.app(0), 200, &Task::Count).await, vec![Ok(4); 200]);
}

#[cluster_test(seeds = 3)]
async fn after_a_partition_the_larger_side_wins_and_keys_of_only_one_side_are_kept(cluster: TestCluster) {
    cluster.start(3 + cluster.seed() as usize, app(&None)).await;
    sleep(secs(40)).await;
    let (lone, others) = (cluster.app::<Keyed>(0), cluster.app::<Keyed>(1));
    let (old, shared, guests) = (keys("old", 600), keys("shared", 100), keys("guest", 600));
    count(&others, &old).await;

    cluster.partition(&[0], &Vec::from_iter(1..cluster.replicas().len()));
    sleep(secs(90)).await;
    count(&lone, &guests).await;
    count(&lone, &shared).await;
    for _ in 0..5 {
        count(&others, &shared).await;
    }
    cluster.heal();
    sleep(secs(60)).await;

    assert_eq!(count(&others, &old).await, [2; 600]);
    assert_eq!(count(&others, &guests).await, [2; 600]);
    assert_eq!(count(&others, &shared).await, [6; 100]);
    assert_eq!(counted_losses(&cluster), 100);
}

#[test]
fn isolated_replica_overwrites_nothing_however_few_peers_it_has_declared_dead() {
    for seconds in [7, 15, 25, 40] {
        TestCluster::run(seconds, async |cluster| {
            cluster.start(5, app(&None)).await;
            sleep(secs(35)).await;
            let (others, lone) = (cluster.app::<Keyed>(1), cluster.node(0).view().local().id.clone());
            let mut keys = keys("key", 200);
            keys.retain(|key| others.at(key).node().as_ref() == Some(&lone));
            count(&others, &keys).await;
            cluster.partition(&[0], &[1, 2, 3, 4]);
            sleep(secs(seconds)).await;
            for _ in 0..5 {
                count(&others, &keys).await;
            }
            cluster.heal();
            sleep(secs(40)).await;
            assert_eq!(count(&others, &keys).await, vec![7; keys.len()], "after {seconds} s");
        });
    }
}

#[cluster_test]
async fn replica_that_has_served_alone_before_it_joined_loses(cluster: TestCluster) {
    serve_alone_and_join(cluster, secs(0)).await;
}

#[cluster_test]
async fn replica_that_starts_its_host_after_it_has_continued_alone_loses(cluster: TestCluster) {
    serve_alone_and_join(cluster, secs(20)).await;
}

/// Starts a third replica that cannot connect to its peers, and serves their keys alone before it joins. The
/// states of the peers must win.
async fn serve_alone_and_join(cluster: TestCluster, hosting_delay: std::time::Duration) {
    cluster.start(2, app(&None)).await;
    let workers = cluster.app::<Keyed>(0);
    let keys = keys("key", 100);
    for _ in 0..5 {
        count(&workers, &keys).await;
    }

    let new_addr = addr(2);
    let set_links_of_new_replica = |link: Link| {
        for number in 0..2 {
            let old_addr = cluster.replica(number).addr();
            cluster.network().set_link(old_addr, new_addr, link.clone());
            cluster.network().set_link(new_addr, old_addr, link.clone());
        }
    };
    set_links_of_new_replica(Link { refuse: true, ..Link::default() });

    let serve_alone = async {
        sleep(secs(25)).await;
        assert_eq!(count(&cluster.app(2), &keys).await, [1; 100]);
        set_links_of_new_replica(Link::default());
    };
    let delayed_app = async move |node| {
        sleep(hosting_delay).await;
        app(&None)(node).await
    };
    tokio::join!(cluster.start(1, delayed_app), serve_alone);

    sleep(secs(20)).await;
    assert_eq!(count(&workers, &keys).await, [6; 100]);
}

#[cluster_test]
async fn paused_replica_overwrites_no_key_that_its_peers_have_used(cluster: TestCluster) {
    cluster.start(3, app(&None)).await;
    sleep(secs(40)).await;
    let (workers, paused) = (cluster.app::<Keyed>(1), cluster.node(0).view().local().id.clone());
    let mut own = keys("key", 3000);
    own.retain(|key| workers.at(key).node().as_ref() == Some(&paused));
    let (used, unused) = own.split_at(own.len() / 2);
    count(&workers, &own).await;
    let meanwhile = async {
        sleep(secs(10)).await;
        for _ in 0..5 {
            count(&workers, used).await;
        }
    };
    tokio::join!(cluster.pause(0, secs(20)), meanwhile);
    sleep(secs(20)).await;

    assert_eq!(count(&workers, used).await, vec![7; used.len()]);
    assert_eq!(count(&workers, unused).await, vec![2; unused.len()]);
    assert_eq!(counted_losses(&cluster), 0);
}
