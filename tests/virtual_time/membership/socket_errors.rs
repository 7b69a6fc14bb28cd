//! Sockets that report errors, and a socket call that blocks its thread.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use actix_memberlist::{Config, MemberState, Replay};
use memberlist_tests::altered_network::{Alteration, Altered};
use memberlist_tests::{World, drain, events, paused, secs, seed};
use tokio::time::sleep;

/// Makes sockets return errors instead of datagrams or streams.
#[derive(Clone, Default)]
struct Faults {
    of_datagrams: Arc<AtomicBool>,
    of_streams: Arc<AtomicBool>,
    /// Number of failed calls.
    calls: Arc<AtomicU64>,
}

impl Faults {
    /// Number of calls after which the fault ends, so that a busy loop does not hang the test.
    const ENOUGH: u64 = 100_000;

    fn strikes(&self, fault: &AtomicBool) -> bool {
        fault.load(Relaxed) && self.calls.load(Relaxed) < Self::ENOUGH
    }

    fn call(&self, fault: &AtomicBool) -> io::Result<()> {
        if !self.strikes(fault) {
            return Ok(());
        }
        self.calls.fetch_add(1, Relaxed);
        Err(io::Error::other("a broken socket"))
    }
}

impl Alteration for Faults {
    fn is_readable(&self) -> bool {
        self.strikes(&self.of_datagrams)
    }

    fn before_recv(&self) -> io::Result<()> {
        self.call(&self.of_datagrams)
    }

    fn before_accept(&self) -> io::Result<()> {
        self.call(&self.of_streams)
    }
}

/// Starts a cluster of three in which node 0 has a faulty network.
async fn with_faults(config: Config) -> (World, Faults) {
    let mut world = World::new(31, config);
    let faults = Faults::default();
    let network = Altered(world.network.clone(), faults.clone());
    world.add(world.builder(0).network(network)).await;
    world.start(2).await;
    world.meet().await;
    world.all_serve().await;
    (world, faults)
}

#[test]
fn failing_socket_is_polled_with_backoff() {
    paused(async {
        let (world, faults) = with_faults(Config::lan()).await;
        faults.of_datagrams.store(true, Relaxed);
        sleep(secs(10)).await;
        let calls = faults.calls.load(Relaxed);
        assert!((5..2000).contains(&calls), "{calls} calls in ten seconds");
        faults.of_datagrams.store(false, Relaxed);
        let healed =
            |w: &World| (0..3).all(|of| w.all_hold(0..3, of, MemberState::Alive)) && w.nodes[0].health() == 0;
        assert!(world.wait_until(secs(120), healed).await.is_some(), "{}", world.disagreements(3));
    });
}

#[test]
fn node_that_cannot_accept_streams_still_answers_datagrams() {
    paused(async {
        let (world, faults) = with_faults(Config::lan()).await;
        let mut watch = events(&world.nodes[1], Replay::None);
        faults.of_streams.store(true, Relaxed);
        sleep(secs(60)).await;
        let calls = faults.calls.load(Relaxed);
        assert!((5..12_000).contains(&calls), "{calls} calls in a minute");
        let told = drain(&mut watch).await;
        assert!(told.is_empty(), "{told:?}");
        faults.of_streams.store(false, Relaxed);
        assert!(world.nodes[1].join(&[&seed(0)]).await.is_ok());
    });
}
