//! Starts a cluster on overloaded processors, as when many nodes share a few cores. Every response is slow,
//! but no member has failed.

use std::time::Duration;

use actix_memberlist::network::memory::Work;
use actix_memberlist::{Config, MemberState, Phase};
use futures_util::future::{join, join_all};
use memberlist_tests::campaign::seeds;
use memberlist_tests::{World, addr, ms, paused, secs, seed};
use tokio::time::{Instant, sleep};

/// The fixed cost of a datagram or stream chunk, expressed in bytes. A ping costs about 20 µs, and a 60-byte
/// member record in a push/pull costs 2 µs.
const PACKET_OVERHEAD: u32 = 500;

/// Starts `n` nodes that join concurrently in this `phase`, and returns the time until every node sees all members.
async fn start(world: &mut World, n: usize, phase: Phase) -> Duration {
    world.start(n).await;
    if phase == Phase::Serving {
        world.all_serve().await;
    }
    let start = Instant::now();
    let joins = world.nodes[1..].iter().map(async |node| {
        while node.join(&[&seed(0)]).await.is_err() {
            sleep(secs(1)).await;
        }
    });
    let whole = |world: &World| world.nodes.iter().all(|node| node.view().alive_count() == n);
    join(join_all(joins), async {
        world.wait_until(secs(30), whole).await.expect("the cluster converges");
    })
    .await;
    start.elapsed()
}

/// Returns the packet cost at which the cluster's total CPU time is `times` the duration of an unloaded
/// startup.
fn work(seed: u64, n: usize, times: f64) -> Work {
    let (took, stats) = paused(async {
        let mut world = World::new(seed, Config::lan()).unrecorded();
        (start(&mut world, n, Phase::Serving).await, world.network.stats())
    });
    let arrivals = (stats.datagrams + stats.chunks) as f64;
    let byte = took.mul_f64(times / (arrivals * f64::from(PACKET_OVERHEAD) + stats.bytes as f64));
    Work { each: byte * PACKET_OVERHEAD, byte }
}

/// Returns the peak numbers of suspect and dead entries across all views, during the minute that begins 5 s
/// after startup.
fn most_accused(seed: u64, n: usize, phase: Phase, config: Config) -> (usize, usize) {
    let work = work(seed, n, 3.0);
    paused(async {
        let mut world = World::new(seed, config).unrecorded();
        world.network.share_processor((0..n).map(addr), work);
        start(&mut world, n, phase).await;
        sleep(secs(5)).await;

        let count = |state| world.nodes.iter().map(|node| node.view().count(state)).sum::<usize>();
        let mut peak_suspect = 0;
        let mut peak_dead = 0;
        for _ in 0..600 {
            peak_suspect = peak_suspect.max(count(MemberState::Suspect));
            peak_dead = peak_dead.max(count(MemberState::Dead));
            sleep(ms(100)).await;
        }
        (peak_suspect, peak_dead)
    })
}

#[test]
fn overloaded_cluster_suspects_no_member() {
    for (nodes, usual_seeds) in [(16, 1..21), (100, 3..4), (300, 4..5)] {
        for seed in seeds(usual_seeds) {
            assert_eq!(most_accused(seed, nodes, Phase::Serving, Config::lan()), (0, 0), "{nodes} nodes");
        }
    }
}

/// The changes of the phases are a second burst of gossip, which can cause suspicions.
#[test]
fn overloaded_cluster_declares_no_member_dead_when_all_begin_to_serve() {
    for (nodes, usual_seeds) in [(16, 1..21), (100, 3..4)] {
        for seed in seeds(usual_seeds) {
            let (_, dead) = most_accused(seed, nodes, Phase::Starting, Config::lan());
            assert_eq!(dead, 0, "{nodes} nodes");
        }
    }
}

#[test]
fn members_on_slow_processors_accuse_each_other_with_fixed_timeouts() {
    let config = Config { measured_timeouts: false, ..Config::lan() };
    let (suspect, _) = most_accused(3, 100, Phase::Serving, config);
    assert!(suspect > 100, "{suspect}");
}
