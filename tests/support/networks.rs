//! Simulated deployment environments, and the short disturbances that a cluster must survive in them.

use std::net::SocketAddr;
use std::time::Duration;

use actix_memberlist::testing::memory::{Firewall, MemoryNetwork, Sidecar};
use actix_memberlist::{ClusterBuilder, Key};
use tokio::time::sleep;

use crate::secs;

/// A kind of network, together with the node setting that it requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Environment {
    /// UDP and TCP reach every host directly.
    Plain,
    /// UDP is blocked, and all nodes are in TCP-only mode.
    TcpOnly,
    /// UDP is blocked, but the nodes have default settings.
    UdpBlocked,
    /// Every host has a sidecar, which UDP bypasses.
    Mesh,
    /// Every host has a sidecar, UDP is blocked, and all nodes are in TCP-only mode.
    MeshTcpOnly,
    /// Like `Plain`, but a router answers with ICMP errors on behalf of an unplugged host.
    Icmp,
}

impl Environment {
    /// All environments.
    pub const ALL: [Self; 6] =
        [Self::Plain, Self::TcpOnly, Self::UdpBlocked, Self::Mesh, Self::MeshTcpOnly, Self::Icmp];

    /// Returns the name used in tables.
    pub fn name(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::TcpOnly => "tcp-only",
            Self::UdpBlocked => "udp-blocked",
            Self::Mesh => "mesh",
            Self::MeshTcpOnly => "mesh-tcp-only",
            Self::Icmp => "icmp",
        }
    }

    fn has_sidecars(self) -> bool {
        matches!(self, Self::Mesh | Self::MeshTcpOnly)
    }

    /// Places the host at `addr` in this environment, and configures the host's node. A node behind a sidecar
    /// gets a key, because source addresses do not identify its peers.
    pub fn prepare(self, network: &MemoryNetwork, addr: SocketAddr, node: ClusterBuilder) -> ClusterBuilder {
        let tcp_only = matches!(self, Self::TcpOnly | Self::MeshTcpOnly);
        if tcp_only || self == Self::UdpBlocked {
            network.set_udp_blocked(addr, true);
        }
        let node = node.tcp_only(tcp_only);
        if !self.has_sidecars() {
            return node;
        }
        network.set_sidecar(addr, Some(Sidecar::Running));
        node.key(Key::from_bytes(&[1; 32]).expect("the key length is valid"))
    }

    /// Disconnects the host at `addr`.
    pub fn unplug(self, network: &MemoryNetwork, addr: SocketAddr) {
        match self {
            Self::Icmp => network.set_firewall(addr, Some(Firewall::Icmp)),
            _ => network.unplug(addr),
        }
    }
}

/// A temporary fault at one host whose node keeps running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disturbance {
    /// A firewall rejects all traffic for this long.
    Reject(Firewall, Duration),
    /// The process is suspended for this long, as with `SIGSTOP`.
    Pause(Duration),
    /// The host's sidecar is down for this long.
    SidecarRestart(Duration),
    /// For half a minute, a middlebox resets the streams that are idle for this long.
    IdleResets(Duration),
}

impl Disturbance {
    /// Returns whether the disturbance is possible in `environment`.
    pub fn applies_to(self, environment: Environment) -> bool {
        environment.has_sidecars() || !matches!(self, Self::SidecarRestart(_))
    }

    /// Disturbs the host at `addr`, and returns when the disturbance is over.
    pub async fn run(self, network: &MemoryNetwork, addr: SocketAddr) {
        match self {
            Self::Reject(firewall, duration) => {
                network.set_firewall(addr, Some(firewall));
                sleep(duration).await;
                network.set_firewall(addr, None);
            }
            Self::Pause(duration) => {
                network.stop(addr);
                sleep(duration).await;
                network.continue_process(addr);
            }
            Self::SidecarRestart(duration) => {
                network.set_sidecar(addr, Some(Sidecar::Stopped));
                sleep(duration).await;
                network.set_sidecar(addr, Some(Sidecar::Running));
            }
            Self::IdleResets(timeout) => {
                network.set_idle_timeout(addr, Some(timeout));
                sleep(secs(30)).await;
                network.set_idle_timeout(addr, None);
            }
        }
    }
}
