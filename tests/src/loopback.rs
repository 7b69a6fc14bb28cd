//! Nodes on real loopback sockets, in real time.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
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
    System::new().block_on(async { timeout(WAIT_LIMIT * 2, test).await.expect("the test timed out") })
}

/// Returns a builder for a node on a free loopback port.
pub fn local(name: &str) -> ClusterBuilder {
    Cluster::builder(name).config(Config::local()).bind((Ipv4Addr::LOCALHOST, 0).into())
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
