//! Stateful firewalls, which let traffic begin in only one direction.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use actix_memberlist::network::{Dialing, Endpoint, Network};
use actix_memberlist::testing::memory::MemoryNetwork;
use tokio::time::Instant;

use crate::altered_network::{Alteration, Altered};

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

/// The one-way firewalls of an in-memory network. Clones share the firewalls.
#[derive(Clone)]
pub struct Firewalls {
    inner: MemoryNetwork,
    state: Arc<Mutex<State>>,
}

impl Firewalls {
    /// Wraps `inner`, whose own faults still apply.
    pub fn new(inner: &MemoryNetwork) -> Self {
        Self { inner: inner.clone(), state: Arc::default() }
    }

    /// Returns the network behind the firewalls. All nodes of a test must use it.
    pub fn network(&self) -> impl Network + use<> {
        Altered(self.inner.clone(), self.clone())
    }

    /// Sets the firewall of the host at `addr`. `None` removes the firewall. Open streams are not affected.
    pub fn block(&self, addr: SocketAddr, blocked: Option<Blocked>) {
        match blocked {
            Some(blocked) => self.state().rules.insert(addr, blocked),
            None => self.state().rules.remove(&addr),
        };
    }

    /// Sets whether traffic that `from` begins is dropped on its way to `to`. Open streams are not affected.
    pub fn block_path(&self, from: SocketAddr, to: SocketAddr, is_blocked: bool) {
        if is_blocked {
            self.state().blocked_paths.insert((from, to));
        } else {
            self.state().blocked_paths.remove(&(from, to));
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("lock poisoned")
    }
}

impl Alteration for Firewalls {
    fn before_send(&self, _: &[u8], from: SocketAddr, to: SocketAddr) -> io::Result<bool> {
        Ok(self.state().pass_datagram(from, to))
    }

    fn dial(&self, endpoint: &dyn Endpoint, to: SocketAddr) -> Dialing {
        if self.state().may_initiate(endpoint.local_addr(), to) {
            return endpoint.dial(to);
        }

        // `MemoryNetwork::heal` may have plugged the address in since the previous dial.
        self.inner.unplug(BLACK_HOLE);
        endpoint.dial(BLACK_HOLE)
    }
}

#[derive(Default)]
struct State {
    rules: BTreeMap<SocketAddr, Blocked>,
    blocked_paths: BTreeSet<(SocketAddr, SocketAddr)>,
    /// When the latest datagram passed, by source and destination.
    flows: BTreeMap<(SocketAddr, SocketAddr), Instant>,
}

impl State {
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
