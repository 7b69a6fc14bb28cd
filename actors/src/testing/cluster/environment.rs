//! The names, addresses, DNS and wall clocks of the replicas in a test.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use memberlist_protocol::internal::lock;

use crate::network::memory::MemoryNetwork;
use crate::network::{Binding, Network};
use crate::{DEFAULT_PORT, Resolver, Resolving};

/// The host name that every test node uses as its seed. Only the simulated [`Dns`] can resolve it.
pub(super) const SERVICE_NAME: &str = "replicas.test";

/// The name and the address of a node.
#[derive(Clone, Debug)]
pub(super) struct Identity {
    pub(super) number: u32,
    pub(super) name: String,
    pub(super) addr: SocketAddr,
}

/// A simulated DNS service that lists the addresses of the running replicas, like a headless service in
/// Kubernetes.
#[derive(Clone, Default)]
pub(super) struct Dns(Arc<Mutex<Records>>);

#[derive(Default)]
struct Records {
    identities: u32,
    /// The published addresses, oldest first.
    addrs: Vec<SocketAddr>,
    returns_one: bool,
}

impl Dns {
    pub(super) fn new_identity(&self, prefix: &str) -> Identity {
        let mut records = lock(&self.0);
        records.identities += 1;
        let number = records.identities;
        let ip = Ipv4Addr::from_bits(Ipv4Addr::new(10, 0, 0, 0).to_bits() + number);
        Identity { number, name: format!("{prefix}-{number}"), addr: (ip, DEFAULT_PORT).into() }
    }

    pub(super) fn publish(&self, addr: SocketAddr) {
        lock(&self.0).addrs.push(addr);
    }

    pub(super) fn withdraw(&self, addr: SocketAddr) {
        lock(&self.0).addrs.retain(|other| *other != addr);
    }

    /// Sets whether a DNS lookup returns only the address of the oldest replica, instead of all addresses.
    pub(super) fn set_returns_one(&self, returns_one: bool) {
        lock(&self.0).returns_one = returns_one;
    }

    pub(super) fn resolver(&self, fails_once: bool) -> impl Resolver + use<> {
        NodeResolver { dns: self.clone(), fails_next: AtomicBool::new(fails_once) }
    }
}

struct NodeResolver {
    dns: Dns,
    fails_next: AtomicBool,
}

impl Resolver for NodeResolver {
    fn resolve(&self, name: &str, _port: u16) -> Resolving {
        let records = lock(&self.dns.0);
        let count = if records.returns_one { 1 } else { usize::MAX };
        let addrs: Vec<_> = records.addrs.iter().copied().take(count).collect();
        let result = if self.fails_next.swap(false, Relaxed) || name != SERVICE_NAME || addrs.is_empty() {
            Err(io::Error::new(io::ErrorKind::NotFound, "no such name"))
        } else {
            Ok(addrs)
        };
        Box::pin(std::future::ready(result))
    }
}

/// A wrapper around the in-memory network that gives one node its own wall clock, which a test can set.
#[derive(Clone)]
pub(super) struct WallClock {
    network: MemoryNetwork,
    /// The most recent setting of this clock, or `None` if the test has never set it. The first element is
    /// the time that the test set. The second is the network's own wall-clock time at that moment.
    setting: Arc<Mutex<Option<(SystemTime, SystemTime)>>>,
}

impl WallClock {
    pub(super) fn new(network: &MemoryNetwork) -> Self {
        Self { network: network.clone(), setting: Arc::default() }
    }

    pub(super) fn network(&self) -> &MemoryNetwork {
        &self.network
    }

    pub(super) fn set(&self, time: SystemTime) {
        *lock(&self.setting) = Some((time, self.network.time_of_day()));
    }
}

impl Network for WallClock {
    fn bind(&self, addr: SocketAddr) -> Binding {
        self.network.bind(addr)
    }

    fn time_of_day(&self) -> SystemTime {
        let correct = self.network.time_of_day();
        lock(&self.setting)
            .map_or(correct, |(time, set_at)| time + correct.duration_since(set_at).unwrap_or_default())
    }

    fn note_start(&self, name: &str, rng_seed: u64) -> u64 {
        self.network.note_start(name, rng_seed)
    }
}
