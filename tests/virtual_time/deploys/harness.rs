//! Tests of `TestCluster` through its public API.

use std::cell::{Cell, RefCell};
use std::error::Error;
use std::rc::Rc;

use actix_memberlist::testing::{Deploy, DeployOrder, StartupFault, TestCluster};
use actix_memberlist::{Cluster, cluster_test};
use memberlist_tests::campaign::spawn;
use memberlist_tests::{ms, secs};
use tokio::time::{Instant, sleep};

/// An application that counts ten steps a second.
async fn ticker(_: Cluster) -> Rc<Cell<u32>> {
    let steps = Rc::new(Cell::new(0));
    let counter = steps.clone();
    spawn(async move {
        loop {
            sleep(ms(100)).await;
            counter.update(|steps| steps + 1);
        }
    });
    steps
}

fn names(cluster: &TestCluster) -> Vec<String> {
    cluster.replicas().iter().map(|replica| replica.node().view().local().name().to_owned()).collect()
}

#[cluster_test(seeds = 2)]
async fn deploys_replace_replicas_in_the_given_order_and_with_the_given_names(cluster: TestCluster) {
    let members_at_start = Rc::new(RefCell::new(Vec::new()));
    let app = |version: u32| {
        let cluster = cluster.clone();
        let members_at_start = members_at_start.clone();
        async move |_| {
            members_at_start.borrow_mut().push(cluster.replicas().len());
            version
        }
    };
    let versions = || (0..3).map(|number| cluster.app(number)).collect::<Vec<u32>>();
    cluster.start(3, app(1)).await;
    members_at_start.take();

    let reports = cluster.rolling_deploy(app(2)).await;
    assert!(reports.len() == 3 && reports.iter().all(|report| report.announced), "{reports:?}");
    assert_eq!((versions(), members_at_start.take()), (vec![2; 3], vec![4; 3]));
    assert_eq!(names(&cluster), ["replica-4", "replica-5", "replica-6"]);

    let mut deploy = Deploy::default();
    deploy.order = DeployOrder::InPlace;
    deploy.rollback_halfway = true;
    assert_eq!(cluster.deploy(&deploy, app(3)).await.len(), 4);
    assert_eq!((versions(), members_at_start.take()), (vec![2; 3], vec![3; 4]));
    assert_eq!(names(&cluster), ["replica-6", "replica-4", "replica-5"]);
}

#[cluster_test]
async fn startup_faults_delay_the_readiness_of_a_new_replica(cluster: TestCluster) {
    cluster.start(1, async |_| ()).await;
    for fault in [None, Some(StartupFault::Dial), Some(StartupFault::Lookup)] {
        let mut deploy = Deploy::default();
        deploy.startup_fault = fault;

        let begin = Instant::now();
        cluster.deploy(&deploy, async |_| ()).await;
        assert_eq!(begin.elapsed() > ms(500), fault.is_some(), "{fault:?}: {:?}", begin.elapsed());
    }
}

#[cluster_test]
async fn application_pauses_and_ends_with_its_replica(cluster: TestCluster) {
    cluster.start(3, ticker).await;
    let steps = cluster.app::<Rc<Cell<u32>>>(0);
    let members = || cluster.node(1).view().alive_count();
    cluster.run_for(secs(2)).await;

    steps.set(0);
    cluster.block(0, secs(60)).await;
    assert_eq!((steps.get(), members()), (0, 3));
    cluster.pause(0, secs(60)).await;
    assert_eq!((steps.get(), members()), (0, 2));
    cluster.run_for(secs(30)).await;
    assert_eq!((steps.get() / 10, members()), (30, 3));

    cluster.kill(0).await;
    steps.set(0);
    cluster.run_for(secs(30)).await;
    assert_eq!((steps.get(), members(), Rc::strong_count(&steps)), (0, 2, 2));
}

#[cluster_test]
async fn partition_splits_the_members_until_it_heals(cluster: TestCluster) {
    cluster.start(3, async |_| ()).await;
    let members = || [0, 1].map(|number| cluster.node(number).view().alive_count());
    cluster.partition(&[0], &[1, 2]);
    cluster.run_for(secs(60)).await;
    assert_eq!(members(), [1, 2]);
    cluster.heal();
    cluster.run_for(secs(60)).await;
    assert_eq!(members(), [3, 3]);
}

#[cluster_test]
async fn wall_clock_is_virtual_and_can_be_set_for_one_replica(
    cluster: TestCluster,
) -> Result<(), Box<dyn Error>> {
    cluster.start(2, async |_| ()).await;
    let begin = cluster.now();
    cluster.set_clock(1, begin - secs(3600));
    cluster.run_for(secs(100)).await;
    assert_eq!(cluster.node(0).now().duration_since(begin)?, secs(100));
    assert_eq!(begin.duration_since(cluster.node(1).now())?, secs(3500));
    Ok(())
}

#[cluster_test]
async fn advancing_the_clocks_keeps_their_offsets_and_fires_no_timer(cluster: TestCluster) {
    cluster.start(3, ticker).await;
    cluster.set_clock(1, cluster.now() - secs(60));
    cluster.set_clock(2, cluster.now() + secs(5));
    let begin = cluster.now();
    let steps = cluster.app::<Rc<Cell<u32>>>(0);
    steps.set(0);

    cluster.advance_clocks(secs(86_400));
    cluster.run_for(secs(10)).await;
    assert_eq!(cluster.now(), begin + secs(86_410));
    assert!((99..=101).contains(&steps.get()), "{steps:?}");

    cluster.start(1, ticker).await;
    let now = cluster.now();
    let clocks = [0, 1, 2, 3].map(|number| cluster.node(number).now());
    assert_eq!(clocks, [now, now - secs(60), now + secs(5), now]);
}

#[cluster_test(seeds = 5)]
#[should_panic = "the fourth seed"]
async fn each_seed_is_run(cluster: TestCluster) {
    assert!(cluster.seed() != 3, "the fourth seed");
}

#[cluster_test]
#[should_panic = "the application panicked during the startup of replica-1"]
async fn panic_during_startup_fails_the_test(cluster: TestCluster) {
    cluster.start(1, async |_| assert_eq!(1 + 1, 3)).await;
}

#[cluster_test]
#[should_panic = "returned u32, not bool"]
async fn wrong_result_type_is_named(cluster: TestCluster) {
    cluster.start(1, async |_| 1_u32).await;
    cluster.app::<bool>(0);
}

#[test]
fn equal_seeds_draw_equal_deploys() {
    let draw = |seed| TestCluster::run(seed, async |cluster| [(); 5].map(|()| cluster.random_deploy()));
    assert_eq!(draw(1), draw(1));
    assert_ne!(draw(1), draw(2));
}
