//! TLS clusters in TCP-only mode, and crash detection through TLS streams.

use actix_memberlist::Config;
use actix_memberlist::MemberState::{Alive, Dead};
use bytes::Bytes;
use memberlist_tests::campaign::seeds;
use memberlist_tests::certificates::Authority;
use memberlist_tests::networks::{Disturbance, Environment};
use memberlist_tests::recorder::user_bytes;
use memberlist_tests::{World, addr, ms, paused, secs};
use tokio::time::{sleep, timeout};

/// Starts a TLS cluster in `environment`, and lets it run for three to four seconds, depending on the seed.
async fn cluster(environment: Environment, size: usize, seed: u64) -> World {
    let authority = Authority::new();
    let mut world = World::new(seed, Config::lan());
    for index in 0..size {
        let builder = environment.prepare(&world.network, addr(index), world.builder(index));
        world.add(builder.tls(authority.tls())).await;
    }
    world.meet().await;

    let jitter = ms(seed * 379 % 1000);
    sleep(secs(3) + jitter).await;
    world
}

#[test]
fn tls_cluster_works_without_datagrams() {
    paused(async {
        let world = cluster(Environment::TcpOnly, 3, 1).await;
        let mut inbox = user_bytes(&world.nodes[1]);
        Disturbance::Pause(secs(2)).run(&world.network, addr(2)).await;
        sleep(secs(120)).await;
        world.peer(0, 1).cast_bytes(Bytes::from("hello")).expect("the cast should be queued");
        let cast = timeout(ms(100), inbox.recv()).await.expect("the cast should arrive");
        assert_eq!(cast.expect("the node should be running").bytes, "hello");
        assert!((0..3).all(|of| world.all_hold(0..3, of, Alive)), "{}", world.disagreements(3));
        assert_eq!(world.network.stats().datagrams, 0);
    });
}

#[test]
fn crash_is_detected_quickly_although_tls_reports_the_fin_as_an_error() {
    for (environment, limit) in
        [(Environment::Plain, secs(1)), (Environment::TcpOnly, ms(1500)), (Environment::Mesh, ms(1500))]
    {
        for seed in seeds(0..5) {
            let nodes = [2, 2, 3, 3, 5][seed as usize % 5];
            paused(async {
                let world = cluster(environment, nodes, seed).await;
                world.kill(0).await;
                let time = world.wait_until(secs(60), |world| world.all_hold(1..nodes, 0, Dead)).await;
                assert!(time.is_some_and(|time| time <= limit), "{environment:?}, {nodes} nodes: {time:?}");
            });
        }
    }
}
