//! Firewalls, service-mesh sidecars and idle timeouts in front of the hosts of an in-memory network.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use memberlist_protocol::internal::{SortedMap, SortedSet};

use super::state::{Delivery, MemoryState, Pair};
use super::{MemoryNetwork, set};

/// How a firewall rejects traffic. See [`MemoryNetwork::set_firewall`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Firewall {
    /// Rejects with an ICMP error, like `iptables -j REJECT`. Dials fail with
    /// [`io::ErrorKind::HostUnreachable`]. Open streams stall until the firewall is removed.
    Icmp,
    /// Rejects with a TCP reset, like `iptables -j REJECT --reject-with tcp-reset`. Dials are refused. An open
    /// stream is reset when either end writes to it or closes it, so an idle stream survives.
    TcpReset,
}

/// The state of a host's service-mesh proxy. See [`MemoryNetwork::set_sidecar`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Sidecar {
    /// The proxy accepts every inbound and outbound dial.
    Running,
    /// The proxy has exited. Its streams are closed with a FIN, and inbound and outbound dials are refused.
    Stopped,
}

/// The middleboxes of all hosts, by bound address.
#[derive(Default)]
pub(super) struct Middleboxes {
    firewalls: SortedMap<SocketAddr, Firewall>,
    udp_blocked: SortedSet<SocketAddr>,
    sidecars: SortedMap<SocketAddr, Sidecar>,
    idle_timeouts: SortedMap<SocketAddr, Duration>,
}

impl MemoryNetwork {
    /// Puts a firewall in front of the host at `addr`. The firewall rejects TCP and drops datagrams, in both
    /// directions. `None` removes the firewall.
    pub fn set_firewall(&self, addr: SocketAddr, firewall: Option<Firewall>) {
        self.with(|state| {
            set(&mut state.middleboxes.firewalls, addr, firewall);
            state.release();
        });
    }

    /// Drops all datagrams to and from `addr` while `blocked` is true. Streams are not affected.
    pub fn set_udp_blocked(&self, addr: SocketAddr, blocked: bool) {
        self.with(|state| {
            let hosts = &mut state.middleboxes.udp_blocked;
            if blocked { hosts.insert(addr) } else { hosts.remove(&addr) }
        });
    }

    /// Routes the new streams of the host at `addr` through a proxy on that host, as Istio does. Datagrams
    /// bypass the proxy. `None` removes the proxy, and closes its streams.
    ///
    /// - A running proxy accepts a dial before it contacts the destination. If the destination refuses or
    ///   rejects the connection, the proxy closes the stream. If the destination is unplugged, the stream
    ///   hangs.
    /// - A reader sees the end of a proxied stream as a FIN, never as a reset.
    /// - The node at `addr` sees inbound streams coming from `127.0.0.6`, or from `::6` with IPv6.
    pub fn set_sidecar(&self, addr: SocketAddr, sidecar: Option<Sidecar>) {
        self.with(|state| {
            set(&mut state.middleboxes.sidecars, addr, sidecar);
            if sidecar == Some(Sidecar::Running) {
                return;
            }
            for (stream, side) in state.sides_where(|side| side.bound == addr && side.has_sidecar) {
                state.reset(stream, side);
            }
        });
    }

    /// Resets each stream of the host at `addr` that carries nothing for `timeout`, as a NAT gateway or a
    /// load balancer does. Both ends see the reset. `None` removes the timeout.
    pub fn set_idle_timeout(&self, addr: SocketAddr, timeout: Option<Duration>) {
        self.with(|state| {
            set(&mut state.middleboxes.idle_timeouts, addr, timeout);
            for (stream, _) in state.sides_where(|side| side.bound == addr) {
                state.check_idle(stream);
            }
        });
    }
}

impl Middleboxes {
    /// Returns the first firewall on the path between two hosts.
    pub(super) fn firewall(&self, (from, to): Pair) -> Option<Firewall> {
        self.firewalls.get(&from).or_else(|| self.firewalls.get(&to)).copied()
    }

    pub(super) fn sidecar(&self, addr: SocketAddr) -> Option<Sidecar> {
        self.sidecars.get(&addr).copied()
    }

    pub(super) fn drops_datagrams(&self, pair: Pair) -> bool {
        self.firewall(pair).is_some()
            || self.udp_blocked.contains(&pair.0)
            || self.udp_blocked.contains(&pair.1)
    }

    /// Returns the error with which a firewall or the destination's stopped sidecar answers a dial.
    pub(super) fn rejection(&self, pair: Pair) -> Option<io::ErrorKind> {
        match (self.firewall(pair), self.sidecar(pair.1)) {
            (Some(Firewall::Icmp), _) => Some(io::ErrorKind::HostUnreachable),
            (Some(Firewall::TcpReset), _) | (None, Some(Sidecar::Stopped)) => {
                Some(io::ErrorKind::ConnectionRefused)
            }
            (None, Some(Sidecar::Running) | None) => None,
        }
    }

    /// Returns the source address that the acceptor of a stream sees.
    pub(super) fn source_ip(&self, (from, to): Pair) -> IpAddr {
        match (self.sidecar(to), to) {
            (None, _) => from.ip(),
            (Some(_), SocketAddr::V4(_)) => Ipv4Addr::new(127, 0, 0, 6).into(),
            (Some(_), SocketAddr::V6(_)) => Ipv6Addr::new(0, 0, 0, 0, 0, 0, 0, 6).into(),
        }
    }
}

impl MemoryState {
    /// Returns true if an ICMP firewall holds back the items of a stream.
    pub(super) fn is_stalled_by_firewall(&self, stream: u64) -> bool {
        self.streams.get(&stream).is_some_and(|[dialler, acceptor]| {
            // A sidecar that is still connecting receives the ICMP error, and closes the stream.
            let is_connecting = dialler.has_sidecar && acceptor.owner.is_none();
            !is_connecting
                && self.middleboxes.firewall((dialler.bound, acceptor.bound)) == Some(Firewall::Icmp)
        })
    }

    /// Resets a stream if its idle timeout has expired. Otherwise schedules the next check.
    pub(super) fn check_idle(&mut self, stream: u64) {
        let Some(sides) = self.streams.get(&stream).filter(|sides| !sides.iter().any(|side| side.reset))
        else {
            return;
        };
        let timeouts = sides.iter().filter_map(|side| self.middleboxes.idle_timeouts.get(&side.bound));
        let Some(timeout) = timeouts.min() else { return };
        let idle = sides[0].last_arrival.max(sides[1].last_arrival).elapsed();
        match timeout.saturating_sub(idle) {
            Duration::ZERO => self.reset_both(stream),
            left => self.schedule_after(left.min(MAX_CHECK_DELAY), Delivery::IdleCheck(stream)),
        }
    }
}

/// Maximum delay of an idle check, so that a huge timeout cannot overflow the clock.
const MAX_CHECK_DELAY: Duration = Duration::from_secs(86_400);
