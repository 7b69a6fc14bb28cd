//! The test's seed determines the keys in a simulation, and nowhere else.

use actix_memberlist::{ClusterBuilder, Config};
use memberlist_tests::loopback::{local, real, started};
use memberlist_tests::wall_clock::WallClock;
use memberlist_tests::{World, paused};

use super::browser::start;
use super::calls::{Calls, login};
use super::*;

/// The lineage and the secret of a key for actix-session, and an ID for tower-sessions.
type RandomParts = [String; 3];

async fn random_parts(store: &ClusterSessionStore) -> RandomParts {
    let key = async |adapter| login(&Calls { adapter, store: store.clone() }, "ann").await;
    let actix_key = key(Adapter::Actix).await;
    let id = key(Adapter::Tower).await;

    // The characters in between are the creation time.
    [&actix_key[..20], &actix_key[34..], &id].map(str::to_owned)
}

/// Starts a node, and stops it after its first sessions.
async fn first_parts(builder: ClusterBuilder) -> RandomParts {
    let node = started(builder.rng_seed(1)).await;
    let parts = random_parts(&app(node.clone()).await).await;
    node.shutdown().await;
    parts
}

#[track_caller]
fn assert_all_differ(one: &RandomParts, other: &RandomParts) {
    assert!(one.iter().zip(other).all(|(one, other)| one != other), "{one:?} and {other:?}");
}

#[test]
fn the_seed_of_a_test_cluster_determines_the_session_keys_of_each_replica() {
    let run = |seed| {
        TestCluster::run(seed, async |cluster| {
            let [a, b] = start(&cluster).await;
            [random_parts(&a.store).await, random_parts(&a.store).await, random_parts(&b.store).await]
        })
    };

    let parts = run(1);
    assert_eq!(parts, run(1));
    for other in [&parts[1], &parts[2], &run(2)[0]] {
        assert_all_differ(&parts[0], other);
    }
}

#[test]
fn the_seed_of_a_test_cluster_determines_a_new_cookie_key() {
    let log_in = async |cluster: &TestCluster| {
        let [site] = start(cluster).await;
        site.store.replace_cookie_key().await.unwrap();
        let cookie = browser::login(&site, "ann").await;
        (site, cookie)
    };

    let cookie = TestCluster::run(1, async |cluster| log_in(&cluster).await.1);
    TestCluster::run(1, async |cluster| {
        let (site, _) = log_in(&cluster).await;
        assert_eq!(browser::user(&site, &cookie).await, "ann");
    });
}

#[test]
fn simulated_nodes_with_one_seed_repeat_no_keys_after_a_restart_or_among_each_other() {
    let run = || {
        paused(async {
            let world = World::new(1, Config::lan());
            let first = first_parts(world.builder(0)).await;
            let restarted = first_parts(world.builder(0)).await;
            [first, restarted, first_parts(world.builder(1)).await]
        })
    };

    let parts = run();
    assert_eq!(parts, run());
    assert_all_differ(&parts[0], &parts[1]);
    assert_all_differ(&parts[0], &parts[2]);
}

mod real_time {
    use super::*;

    #[test]
    fn keys_ignore_the_seed_outside_a_simulation() {
        let on_sockets = || real(first_parts(local("a")));
        let in_real_time = || real(async { first_parts(World::new(1, Config::lan()).builder(0)).await });
        let on_a_custom_network = || {
            paused(async {
                let world = World::new(1, Config::lan());
                first_parts(world.builder(0).network(WallClock::new(&world.network))).await
            })
        };

        for run in [on_sockets, in_real_time, on_a_custom_network] {
            assert_all_differ(&run(), &run());
        }
    }
}
