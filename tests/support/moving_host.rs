//! A host on the in-memory network whose address changes while its node runs.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::task::{Context as Cx, Poll};

use actix_memberlist::network::memory::MemoryNetwork;
use actix_memberlist::network::{Binding, Connection, Dialing, Endpoint, Host, Interface, Network};

use crate::{World, addr};

/// A host with several addresses, whose interfaces the test controls.
#[derive(Clone)]
pub struct Machine {
    network: MemoryNetwork,
    places: Vec<SocketAddr>,
    /// The index of the current source address in `places`.
    from: Arc<AtomicUsize>,
    host: Arc<Mutex<Host>>,
}

impl Machine {
    /// Creates a host that has the addresses of the given node indices.
    pub fn new(world: &World, places: &[usize], host: Host) -> Self {
        Self::at(world, places.iter().map(|place| addr(*place)).collect(), host)
    }

    /// Creates a host that has these addresses. It uses the first address for peers outside its networks.
    pub fn at(world: &World, places: Vec<SocketAddr>, host: Host) -> Self {
        Self { network: world.network.clone(), places, from: Arc::default(), host: Arc::new(host.into()) }
    }

    /// Moves the host to its address with index `to`, and replaces its interfaces.
    pub fn moves(&self, to: usize, host: Host) {
        for place in &self.places {
            self.network.unplug(*place);
        }
        self.network.plug_in(self.places[to]);
        self.from.store(to, Relaxed);
        self.set_host(host);
    }

    /// Replaces the host's interfaces.
    pub fn set_host(&self, host: Host) {
        *self.host.lock().expect("lock poisoned") = host;
    }

    /// Returns the index in `places` of the source address for `to`.
    fn place_for(&self, to: SocketAddr) -> usize {
        let source = self.source_address(to.ip());
        self.places.iter().position(|place| Some(place.ip()) == source).unwrap_or(self.from.load(Relaxed))
    }
}

impl Network for Machine {
    fn bind(&self, _: SocketAddr) -> Binding {
        let machine = self.clone();
        Box::pin(async move {
            let mut endpoints = Vec::new();
            for place in &machine.places {
                endpoints.push(machine.network.bind(*place).await?);
            }
            Ok(Arc::new(WildcardEndpoint { endpoints, machine }) as Arc<dyn Endpoint>)
        })
    }

    fn host(&self) -> Host {
        self.host.lock().expect("lock poisoned").clone()
    }

    /// Prefers an interface in the same /16 or /64 network to the default route.
    fn source_address(&self, to: IpAddr) -> Option<IpAddr> {
        let host = self.host();
        let is_on_link = |ip: &IpAddr| match (ip, to) {
            (IpAddr::V4(ip), IpAddr::V4(to)) => ip.octets()[..2] == to.octets()[..2],
            (IpAddr::V6(ip), IpAddr::V6(to)) => ip.octets()[..8] == to.octets()[..8],
            _ => false,
        };
        let on_link = host.interfaces.iter().map(|interface| interface.ip).find(is_on_link);
        on_link.or(host.routed.into_iter().find(|ip| ip.is_ipv4() == to.is_ipv4()))
    }
}

/// A socket that is bound to all addresses of a machine.
struct WildcardEndpoint {
    /// One endpoint for each address, in the same order.
    endpoints: Vec<Arc<dyn Endpoint>>,
    machine: Machine,
}

impl Endpoint for WildcardEndpoint {
    fn local_addr(&self) -> SocketAddr {
        anywhere()
    }

    fn poll_readable(&self, cx: &mut Cx<'_>) -> Poll<io::Result<()>> {
        let mut is_readable = false;
        for endpoint in &self.endpoints {
            is_readable |= endpoint.poll_readable(cx).is_ready();
        }
        if is_readable { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    fn try_recv(&self, buf: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        for endpoint in &self.endpoints {
            if let Ok(received) = endpoint.try_recv(buf) {
                return Ok(received);
            }
        }
        Err(io::ErrorKind::WouldBlock.into())
    }

    fn try_send(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        self.endpoints[self.machine.place_for(to)].try_send(datagram, to)
    }

    fn poll_accept(&self, cx: &mut Cx<'_>) -> Poll<io::Result<(Box<dyn Connection>, SocketAddr)>> {
        for endpoint in &self.endpoints {
            if let Poll::Ready(accepted) = endpoint.poll_accept(cx) {
                return Poll::Ready(accepted);
            }
        }
        Poll::Pending
    }

    fn dial(&self, to: SocketAddr) -> Dialing {
        self.endpoints[self.machine.place_for(to)].dial(to)
    }
}

/// Returns a host with these interfaces. The first interface has the default route, unless it is a bridge.
pub fn host(interfaces: &[(&str, IpAddr)]) -> Host {
    let routed =
        interfaces.iter().take(1).filter(|(name, _)| *name != "docker0").map(|(_, ip)| *ip).collect();
    let interfaces =
        interfaces.iter().map(|(name, ip)| Interface { name: (*name).into(), ip: *ip, up: true });
    Host { routed, interfaces: interfaces.collect() }
}

/// Returns an interface with the address of node `i`.
pub fn eth(i: usize) -> (&'static str, IpAddr) {
    ("eth0", addr(i).ip())
}

/// Returns the wildcard address that a node on a [`Machine`] binds.
pub fn anywhere() -> SocketAddr {
    "0.0.0.0:7946".parse().expect("invalid address")
}
