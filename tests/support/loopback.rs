//! Nodes on real loopback sockets, in real time.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::pin::Pin;
use std::time::{Duration, Instant};

use actix::System;
use actix_memberlist::{Cluster, ClusterBuilder, Config};
use tokio::time::{sleep, timeout};

use crate::{ms, secs};

/// The timeout for any step of a test. It is long enough for a slow machine.
pub const WAIT_LIMIT: Duration = secs(60);

/// Runs a test in real time.
///
/// # Panics
///
/// Panics if the test times out.
pub fn real<T>(test: impl Future<Output = T>) -> T {
    let mut outcome = None;
    run(Box::pin(async { outcome = Some(test.await) }));
    outcome.expect("the test should have finished")
}

/// The non-generic part of [`real`], which is compiled once instead of once per test.
fn run(test: Pin<Box<dyn Future<Output = ()> + '_>>) {
    System::new().block_on(async { timeout(WAIT_LIMIT * 2, test).await.expect("the test timed out") });
}

/// The path of the settings file that [`patient`] returns, for nodes in other processes.
pub const PATIENT_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/support/patient.toml");

/// The contents of [`PATIENT_FILE`].
pub const PATIENT_SETTINGS: &str = include_str!("patient.toml");

/// Returns the settings of nodes in real time. Their failure timeouts are long, so that load does not affect a test.
///
/// # Panics
///
/// Panics if the settings file is invalid.
pub fn patient() -> Config {
    toml::from_str(PATIENT_SETTINGS).expect("the settings should be valid")
}

/// Returns a builder for a node on a free loopback port, with the [`patient`] settings.
pub fn local(name: &str) -> ClusterBuilder {
    Cluster::builder(name).config(patient()).bind_addr((Ipv4Addr::LOCALHOST, 0))
}

/// Starts a node.
///
/// # Panics
///
/// Panics if the node fails to start.
pub async fn started(builder: ClusterBuilder) -> Cluster {
    builder.start().await.expect("the node failed to start")
}

/// Returns the port on which a node listens.
pub fn port(node: &Cluster) -> u16 {
    node.view().local().addr.port()
}

/// Returns a loopback port without a listener.
///
/// # Panics
///
/// Panics if no port is free.
pub fn dead_port() -> u16 {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("loopback");
    listener.local_addr().expect("local_addr failed").port()
}

/// Binds non-blocking UDP and TCP sockets to the same free loopback port.
///
/// # Panics
///
/// Panics if no port is free for both protocols.
pub fn sockets() -> (SocketAddr, UdpSocket, TcpListener) {
    for _ in 0..100 {
        let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("loopback");
        let addr = tcp.local_addr().expect("local_addr failed");
        if let Ok(udp) = UdpSocket::bind(addr) {
            tcp.set_nonblocking(true).expect("set_nonblocking failed");
            udp.set_nonblocking(true).expect("set_nonblocking failed");
            return (addr, udp, tcp);
        }
    }
    panic!("no port is free for both UDP and TCP");
}

/// Polls until `done` returns `true`. Use this for conditions that have no event.
///
/// # Panics
///
/// Panics if the condition is not met within [`WAIT_LIMIT`].
pub async fn wait_until(what: &str, mut done: impl FnMut() -> bool) {
    let start = Instant::now();
    while !done() {
        assert!(start.elapsed() < WAIT_LIMIT, "timed out waiting for: {what}");
        sleep(ms(10)).await;
    }
}
