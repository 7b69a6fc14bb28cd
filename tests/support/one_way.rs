//! Stateful firewalls, which let traffic begin in only one direction.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use actix_memberlist::network::{Binding, Connection, Dialing, Endpoint, Network};
use actix_memberlist::testing::memory::MemoryNetwork;
use tokio::time::Instant;

/// How long a firewall admits replies after a datagram. This is the default of Linux's connection tracking.
const FLOW_TIMEOUT: Duration = Duration::from_secs(30);

/// An unplugged address that receives the blocked dials, so that a sidecar still accepts them.
const BLACK_HOLE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 1);

/// The traffic that a host's firewall silently drops, over both TCP and UDP. Replies always pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Blocked {
    /// No peer can dial the host.
    Inbound,
    /// The host cannot dial any peer.
    Outbound,
}

/// An in-memory network with one-way firewalls. All nodes of a test must use clones of the same value.
#[derive(Clone)]
pub struct OneWayNetwork {
    inner: MemoryNetwork,
    firewalls: Arc<Mutex<Firewalls>>,
}

impl OneWayNetwork {
    /// Wraps `inner`, whose own faults still apply.
    pub fn new(inner: &MemoryNetwork) -> Self {
        Self { inner: inner.clone(), firewalls: Arc::default() }
    }

    /// Sets the firewall of the host at `addr`. `None` removes the firewall. Open streams are not affected.
    pub fn block(&self, addr: SocketAddr, blocked: Option<Blocked>) {
        match blocked {
            Some(blocked) => self.firewalls().rules.insert(addr, blocked),
            None => self.firewalls().rules.remove(&addr),
        };
    }

    /// Sets whether traffic that `from` begins is dropped on its way to `to`. Open streams are not affected.
    pub fn block_path(&self, from: SocketAddr, to: SocketAddr, is_blocked: bool) {
        if is_blocked {
            self.firewalls().blocked_paths.insert((from, to));
        } else {
            self.firewalls().blocked_paths.remove(&(from, to));
        }
    }

    fn firewalls(&self) -> MutexGuard<'_, Firewalls> {
        self.firewalls.lock().expect("lock poisoned")
    }
}

impl Network for OneWayNetwork {
    fn bind(&self, addr: SocketAddr) -> Binding {
        let network = self.clone();
        Box::pin(async move {
            let inner = network.inner.bind(addr).await?;
            Ok(Arc::new(OneWayEndpoint { inner, network }) as Arc<dyn Endpoint>)
        })
    }

    fn time_of_day(&self) -> SystemTime {
        self.inner.time_of_day()
    }

    fn note_start(&self, name: &str, rng_seed: u64) -> u64 {
        self.inner.note_start(name, rng_seed)
    }
}

#[derive(Default)]
struct Firewalls {
    rules: BTreeMap<SocketAddr, Blocked>,
    blocked_paths: BTreeSet<(SocketAddr, SocketAddr)>,
    /// When the latest datagram passed, by source and destination.
    flows: BTreeMap<(SocketAddr, SocketAddr), Instant>,
}

impl Firewalls {
    fn may_initiate(&self, from: SocketAddr, to: SocketAddr) -> bool {
        self.rules.get(&from) != Some(&Blocked::Outbound)
            && self.rules.get(&to) != Some(&Blocked::Inbound)
            && !self.blocked_paths.contains(&(from, to))
    }

    fn pass_datagram(&mut self, from: SocketAddr, to: SocketAddr) -> bool {
        let is_reply = self.flows.get(&(to, from)).is_some_and(|latest| latest.elapsed() < FLOW_TIMEOUT);
        let passes = is_reply || self.may_initiate(from, to);
        if passes {
            self.flows.insert((from, to), Instant::now());
        }
        passes
    }
}

struct OneWayEndpoint {
    inner: Arc<dyn Endpoint>,
    network: OneWayNetwork,
}

impl Endpoint for OneWayEndpoint {
    fn local_addr(&self) -> SocketAddr {
        self.inner.local_addr()
    }

    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner.poll_readable(cx)
    }

    fn try_recv(&self, buf: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        self.inner.try_recv(buf)
    }

    fn try_send(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        let passes = self.network.firewalls().pass_datagram(self.local_addr(), to);
        if passes { self.inner.try_send(datagram, to) } else { Ok(()) }
    }

    fn poll_writable(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.inner.poll_writable(cx)
    }

    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<(Box<dyn Connection>, SocketAddr)>> {
        self.inner.poll_accept(cx)
    }

    fn dial(&self, to: SocketAddr) -> Dialing {
        if self.network.firewalls().may_initiate(self.local_addr(), to) {
            return self.inner.dial(to);
        }

        // `MemoryNetwork::heal` may have plugged the address in since the previous dial.
        self.network.inner.unplug(BLACK_HOLE);
        self.inner.dial(BLACK_HOLE)
    }
}
