//! Tests that a faulty network applies the faults of a [`Link`].

use std::future::poll_fn;
use std::io::ErrorKind;
use std::time::Duration;

use super::*;
use crate::network::link::{Bursts, Link};
use crate::network::memory::MemoryNetwork;

/// Two endpoints on one in-memory network. Only `node` is wrapped in a faulty network.
struct Fixture {
    node: Arc<dyn Endpoint>,
    peer: Arc<dyn Endpoint>,
    faults: Faults,
}

impl Fixture {
    /// Applies `link` to both directions between the endpoints.
    async fn with_link(link: Link) -> Self {
        let memory = MemoryNetwork::new(1);
        let faulty = Faulty::new(memory.clone(), 1);
        let any_port = "127.0.0.1:0".parse().unwrap();
        let node = faulty.bind(any_port).await.unwrap();
        let peer = memory.bind(any_port).await.unwrap();

        let faults = faulty.faults();
        faults.with(&peer.local_addr()).unwrap().set_link(&link);
        Self { node, peer, faults }
    }
}

async fn receive(endpoint: &Arc<dyn Endpoint>) -> Vec<u8> {
    let mut buf = [0; 100];
    poll_fn(|cx| endpoint.poll_readable(cx)).await.unwrap();
    let (len, _) = endpoint.try_recv(&mut buf).unwrap();
    buf[..len].to_vec()
}

#[actix_rt::test]
async fn faulty_network_corrupts_datagrams() {
    let Fixture { node, peer, .. } = Fixture::with_link(Link { corrupt: 1.0, ..Link::fault_free() }).await;

    node.try_send(b"whole", peer.local_addr()).unwrap();
    peer.try_send(b"whole", node.local_addr()).unwrap();

    assert_ne!(receive(&peer).await, b"whole");
    assert_ne!(receive(&node).await, b"whole");
}

#[actix_rt::test]
async fn faulty_network_replays_datagrams() {
    let Fixture { node, peer, .. } = Fixture::with_link(Link { replay: 1.0, ..Link::fault_free() }).await;

    node.try_send(b"one", peer.local_addr()).unwrap();
    node.try_send(b"two", peer.local_addr()).unwrap();

    let mut received = [receive(&peer).await, receive(&peer).await, receive(&peer).await];
    received.sort_unstable();
    assert_eq!(received, [&b"one"[..], b"one", b"two"]);
}

#[actix_rt::test]
async fn faulty_network_drops_only_oversized_datagrams_outside_a_burst() {
    let never_beginning = Bursts { begin: 0.0, end: 0.0, loss: 1.0 };
    let link = Link { largest: 3, bursts: Some(never_beginning), ..Link::fault_free() };
    let Fixture { node, peer, faults } = Fixture::with_link(link).await;

    node.try_send(b"long", peer.local_addr()).unwrap();
    node.try_send(b"end", peer.local_addr()).unwrap();

    assert_eq!(receive(&peer).await, b"end");
    assert_eq!(faults.stats().lost, 1);
}

#[actix_rt::test]
async fn faulty_network_refuses_dials() {
    let Fixture { node, peer, .. } = Fixture::with_link(Link { refuse: true, ..Link::fault_free() }).await;

    let dialing = node.dial(peer.local_addr());
    let result = tokio::time::timeout(Duration::from_secs(30), dialing).await.unwrap();

    assert_eq!(result.err().map(|error| error.kind()), Some(ErrorKind::ConnectionRefused));
}
