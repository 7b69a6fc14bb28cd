//! Firewalls, service-mesh sidecars and idle timeouts in front of the hosts of an in-memory network.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use memberlist_protocol::internal::{SortedMap, SortedSet};

use super::state::{Delivery, MemoryState, Route};
use super::stream::StreamState;
use super::{MemoryNetwork, insert_or_remove};

/// The source addresses from which a sidecar forwards inbound streams to its node, as in Istio.
const SIDECAR_SOURCE_V4: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 6);
const SIDECAR_SOURCE_V6: Ipv6Addr = Ipv6Addr::new(0, 0, 0, 0, 0, 0, 0, 6);

/// Maximum delay of an idle check, so that a huge timeout cannot overflow the clock.
const MAX_CHECK_DELAY: Duration = Duration::from_secs(86_400);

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
        self.with_state(|state| {
            insert_or_remove(&mut state.middleboxes.firewalls, addr, firewall);
            state.release_held();
        });
    }

    /// Drops all datagrams to and from `addr` while `blocked` is true. Streams are not affected.
    pub fn set_udp_blocked(&self, addr: SocketAddr, blocked: bool) {
        self.with_state(|state| {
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
        self.with_state(|state| {
            insert_or_remove(&mut state.middleboxes.sidecars, addr, sidecar);
            if sidecar == Some(Sidecar::Running) {
                return;
            }

            // A reader sees the reset of a proxied stream as a FIN.
            let proxied_sockets = state.find_sockets(|socket| socket.addr == addr && socket.has_sidecar);
            for socket in proxied_sockets {
                state.reset(socket);
            }
        });
    }

    /// Resets each stream of the host at `addr` that carries nothing for `timeout`, as a NAT gateway or a
    /// load balancer does. Both ends see the reset. `None` removes the timeout.
    pub fn set_idle_timeout(&self, addr: SocketAddr, timeout: Option<Duration>) {
        self.with_state(|state| {
            insert_or_remove(&mut state.middleboxes.idle_timeouts, addr, timeout);
            for socket in state.find_sockets(|socket| socket.addr == addr) {
                state.check_idle(socket.stream_id);
            }
        });
    }
}

impl Middleboxes {
    /// Returns the first firewall on the path between two hosts.
    pub(super) fn firewall(&self, route: Route) -> Option<Firewall> {
        self.firewalls.get(&route.from).or_else(|| self.firewalls.get(&route.to)).copied()
    }

    pub(super) fn sidecar(&self, addr: SocketAddr) -> Option<Sidecar> {
        self.sidecars.get(&addr).copied()
    }

    pub(super) fn drops_datagrams(&self, route: Route) -> bool {
        self.firewall(route).is_some()
            || self.udp_blocked.contains(&route.from)
            || self.udp_blocked.contains(&route.to)
    }

    /// Returns the error with which a firewall or the destination's stopped sidecar responds to a dial.
    pub(super) fn rejection(&self, route: Route) -> Option<io::ErrorKind> {
        match self.firewall(route) {
            Some(Firewall::Icmp) => Some(io::ErrorKind::HostUnreachable),
            Some(Firewall::TcpReset) => Some(io::ErrorKind::ConnectionRefused),
            None if self.sidecar(route.to) == Some(Sidecar::Stopped) => {
                Some(io::ErrorKind::ConnectionRefused)
            }
            None => None,
        }
    }

    /// Returns the source address that the acceptor of a stream sees.
    pub(super) fn source_ip(&self, route: Route) -> IpAddr {
        if self.sidecar(route.to).is_none() {
            return route.from.ip();
        }
        match route.to {
            SocketAddr::V4(_) => SIDECAR_SOURCE_V4.into(),
            SocketAddr::V6(_) => SIDECAR_SOURCE_V6.into(),
        }
    }

    /// Returns the shorter of the idle timeouts of a stream's two hosts.
    fn idle_timeout(&self, stream: &StreamState) -> Option<Duration> {
        let hosts = [stream.dialler.addr, stream.acceptor.addr];
        hosts.iter().filter_map(|host| self.idle_timeouts.get(host)).min().copied()
    }
}

impl MemoryState {
    /// Returns true if an ICMP firewall holds back the items of a stream.
    pub(super) fn is_stalled_by_firewall(&self, stream_id: u64) -> bool {
        let Some(StreamState { dialler, acceptor }) = self.streams.get(&stream_id) else { return false };

        // A sidecar that is still connecting receives the ICMP error, and closes the stream.
        let is_sidecar_connecting = dialler.has_sidecar && acceptor.owner.is_none();
        let route = Route { from: dialler.addr, to: acceptor.addr };
        !is_sidecar_connecting && self.middleboxes.firewall(route) == Some(Firewall::Icmp)
    }

    /// Resets a stream if its idle timeout has expired. Otherwise schedules the next check.
    pub(super) fn check_idle(&mut self, stream_id: u64) {
        let Some(stream) = self.streams.get(&stream_id) else { return };
        if stream.dialler.is_reset || stream.acceptor.is_reset {
            return;
        }
        let Some(timeout) = self.middleboxes.idle_timeout(stream) else { return };

        let last_arrival = stream.dialler.last_arrival.max(stream.acceptor.last_arrival);
        let time_left = timeout.saturating_sub(last_arrival.elapsed());
        if time_left.is_zero() {
            self.reset_both(stream_id);
        } else {
            self.schedule_after(time_left.min(MAX_CHECK_DELAY), Delivery::IdleCheck(stream_id));
        }
    }
}
