//! The names, addresses, DNS and wall clocks of the replicas in a test.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use memberlist_protocol::internal::lock;

use crate::DEFAULT_PORT;
use crate::discover::{Resolver, Resolving};
use crate::network::memory::MemoryNetwork;
use crate::network::{Binding, Network};

/// The host name that every test node uses as its seed. Only the simulated [`Dns`] can resolve it.
pub(super) const SERVICE_NAME: &str = "replicas.test";

/// The address of a node is this address plus the node's number.
const BASE_IP: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 0);

/// The name and the address of a node.
#[derive(Clone, Debug)]
pub(super) struct Identity {
    /// Counts the identities of a test, starting at 1.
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
    identity_count: u32,
    /// The published addresses, oldest first.
    addrs: Vec<SocketAddr>,
    returns_only_oldest: bool,
}

impl Dns {
    pub(super) fn new_identity(&self, prefix: &str) -> Identity {
        let mut records = lock(&self.0);
        records.identity_count += 1;
        let number = records.identity_count;

        let ip = Ipv4Addr::from_bits(BASE_IP.to_bits() + number);
        Identity { number, name: format!("{prefix}-{number}"), addr: (ip, DEFAULT_PORT).into() }
    }

    pub(super) fn publish(&self, addr: SocketAddr) {
        lock(&self.0).addrs.push(addr);
    }

    pub(super) fn withdraw(&self, addr: SocketAddr) {
        lock(&self.0).addrs.retain(|other| *other != addr);
    }

    /// Sets whether a DNS lookup returns only the address of the oldest replica, instead of all addresses.
    pub(super) fn set_returns_only_oldest(&self, returns_only_oldest: bool) {
        lock(&self.0).returns_only_oldest = returns_only_oldest;
    }

    pub(super) fn resolver(&self, fails_first_lookup: bool) -> impl Resolver + use<> {
        NodeResolver { dns: self.clone(), fails_next_lookup: AtomicBool::new(fails_first_lookup) }
    }
}

/// One node's client of the simulated [`Dns`].
struct NodeResolver {
    dns: Dns,
    fails_next_lookup: AtomicBool,
}

impl Resolver for NodeResolver {
    fn resolve(&self, name: &str, _port: u16) -> Resolving {
        let records = lock(&self.dns.0);
        let max_addrs = if records.returns_only_oldest { 1 } else { usize::MAX };
        let addrs: Vec<_> = records.addrs.iter().copied().take(max_addrs).collect();

        let must_fail = self.fails_next_lookup.swap(false, Relaxed);
        let result = if must_fail || name != SERVICE_NAME || addrs.is_empty() {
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
    /// The most recent setting of this clock, or `None` if the test has never set it.
    setting: Arc<Mutex<Option<ClockSetting>>>,
}

#[derive(Clone, Copy)]
struct ClockSetting {
    /// The time that the test set.
    node_time: SystemTime,
    /// The network's own wall-clock time at that moment.
    true_time: SystemTime,
}

impl WallClock {
    pub(super) fn new(network: &MemoryNetwork) -> Self {
        Self { network: network.clone(), setting: Arc::default() }
    }

    pub(super) fn network(&self) -> &MemoryNetwork {
        &self.network
    }

    pub(super) fn set(&self, time: SystemTime) {
        let setting = ClockSetting { node_time: time, true_time: self.network.time_of_day() };
        *lock(&self.setting) = Some(setting);
    }
}

impl Network for WallClock {
    fn bind(&self, addr: SocketAddr) -> Binding {
        self.network.bind(addr)
    }

    fn time_of_day(&self) -> SystemTime {
        let true_time = self.network.time_of_day();
        let Some(setting) = *lock(&self.setting) else { return true_time };
        let elapsed = true_time.duration_since(setting.true_time).unwrap_or_default();
        setting.node_time + elapsed
    }

    fn note_start(&self, name: &str, rng_seed: u64) -> u64 {
        self.network.note_start(name, rng_seed)
    }
}
