//! Automatic selection of the advertised address, for a node that is bound to a wildcard address and has no
//! configured address to advertise.

use std::fmt;
use std::net::IpAddr;

use memberlist_protocol::config::Config;
use memberlist_protocol::internal::sort_by_key;

use super::{AddressKind, classify, is_covered_by_wildcard, is_routable};
use crate::network::{Host, Interface};

/// How suitable an address is for advertising to peers. More suitable addresses sort first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum AddressRank {
    /// The source address of the route to this peer.
    Peer(IpAddr),
    /// The source address of the default route.
    Routed,
    /// A private address on an interface that is up.
    Private,
    /// An address inside `cidrs_allowed`, on a host whose best address is outside.
    Allowed,
    /// The address is deprecated, or belongs to a network interface that is down.
    Down,
    /// The address belongs to a bridge interface for local containers or virtual machines. Other hosts cannot
    /// reach such an address.
    Bridge,
}

impl AddressRank {
    /// Returns whether peers can probably reach an address of this rank.
    fn is_good(self) -> bool {
        !matches!(self, Self::Down | Self::Bridge)
    }
}

impl fmt::Display for AddressRank {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Peer(peer) => write!(f, "it has the route to the peer {peer}"),
            Self::Routed => f.write_str("it has the default route"),
            Self::Private => f.write_str("it has a private address and no interface has the default route"),
            Self::Allowed => f.write_str("its address is in cidrs_allowed"),
            Self::Down => f.write_str("it is down and no suitable interface is up"),
            Self::Bridge => f.write_str("it is a container bridge and no other interface is suitable"),
        }
    }
}

/// Name prefixes of the interfaces that containers and virtual machines use.
const BRIDGE_PREFIXES: [&str; 20] = [
    "cali",
    "cbr",
    "cilium",
    "cni",
    "docker",
    "flannel",
    "incusbr",
    "kube-",
    "lxc",
    "lxdbr",
    "nerdctl",
    "nodelocaldns",
    "podman",
    "tunl",
    "vboxnet",
    "veth",
    "virbr",
    "vmnet",
    "vnet",
    "weave",
];

fn is_bridge(interface_name: &str) -> bool {
    BRIDGE_PREFIXES.iter().any(|prefix| interface_name.starts_with(prefix))
        || is_docker_network(interface_name)
}

/// Docker names its networks `br-` plus twelve hexadecimal digits. Any other `br-` interface may be a LAN bridge.
fn is_docker_network(interface_name: &str) -> bool {
    let Some(id) = interface_name.strip_prefix("br-") else { return false };
    id.len() == 12 && id.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
}

/// The address that the node automatically chose to advertise, and the reason for the choice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AddressChoice {
    pub(super) ip: IpAddr,
    rank: AddressRank,
    interface_name: Option<String>,
    /// Descriptions of the host's other addresses, for the log.
    alternatives: Vec<String>,
}

/// Maximum number of alternative addresses that are listed when the node logs its choice of advertised
/// address.
const MAX_LOGGED_ALTERNATIVES: usize = 8;

impl AddressChoice {
    /// Returns the best address to advertise for a node that is bound to the wildcard address `bind`. Returns
    /// `None` if peers could not reach any of the host's addresses.
    ///
    /// The first choice is the source address of the default route. The second choice is the first private
    /// address on an interface that is up. IPv4 is preferred to IPv6.
    pub(super) fn best(bind: IpAddr, host: &Host) -> Option<Self> {
        let mut candidates = candidates(bind, host);
        sort_by_key(&mut candidates, |candidate| (candidate.rank, candidate.ip.is_ipv6()));
        let (best, others) = candidates.split_first()?;

        let alternatives = others
            .iter()
            .filter(|other| other.ip != best.ip)
            .take(MAX_LOGGED_ALTERNATIVES)
            .map(Candidate::describe)
            .collect();
        let interface_name = best.interface.map(|interface| interface.name.clone());
        Some(Self { ip: best.ip, rank: best.rank, interface_name, alternatives })
    }

    /// Like [`best`](Self::best), but prefers an address inside `cidrs_allowed`.
    pub(super) fn at_start(bind: IpAddr, host: &Host, config: &Config) -> Option<Self> {
        let best = Self::best(bind, host);
        let is_best_allowed = best.as_ref().is_some_and(|best| config.allows(best.ip));
        if config.cidrs_allowed.is_none() || is_best_allowed {
            return best;
        }

        let allowed_host = keep_allowed(host.clone(), config);
        let best_allowed =
            Self::best(bind, &allowed_host).or_else(|| Self::first_routable(bind, &allowed_host));
        // If no address is allowed, the caller's error names the best one.
        let Some(mut choice) = best_allowed else { return best };

        // The address has won only because of `cidrs_allowed`, so that is its reason. A bad rank stays, for the
        // warning.
        if choice.rank.is_good() {
            choice.rank = AddressRank::Allowed;
        }
        Some(choice)
    }

    /// Returns the first routable address on an interface that is up. Unlike [`best`](Self::best), this function
    /// accepts a public address that does not have the default route.
    fn first_routable(bind: IpAddr, host: &Host) -> Option<Self> {
        let ip = host
            .interfaces
            .iter()
            .filter(|interface| interface.up)
            .map(|interface| interface.ip.to_canonical())
            .find(|ip| is_routable(*ip) && is_covered_by_wildcard(*ip, bind))?;
        Some(Self::new(ip, AddressRank::Allowed, host))
    }

    fn new(ip: IpAddr, rank: AddressRank, host: &Host) -> Self {
        let interface_name = interface_with(ip, host).map(|interface| interface.name.clone());
        Self { ip, rank, interface_name, alternatives: Vec::new() }
    }

    /// Returns the choice of `ip`, which is the source address of the route to `peer`. Returns `None` if `ip`
    /// belongs to a container bridge, because local containers also reach the host's other addresses.
    pub(super) fn towards(
        &self,
        peer: IpAddr,
        ip: IpAddr,
        query_host: impl FnOnce() -> Host,
    ) -> Option<Self> {
        // If a route has already selected this address, the current choice stays, with its reason.
        let is_chosen_by_route = matches!(self.rank, AddressRank::Routed | AddressRank::Peer(_));
        if ip == self.ip && is_chosen_by_route {
            return Some(self.clone());
        }

        let choice = Self::new(ip, AddressRank::Peer(peer), &query_host());
        let is_on_bridge = choice.interface_name.as_deref().is_some_and(is_bridge);
        if is_on_bridge { None } else { Some(choice) }
    }

    /// Returns the address to switch to, if the host's addresses have changed since this choice was made. If the
    /// address stays, its rank may improve. `route_source` looks up the source address of the route to a peer.
    pub(super) fn reconsider(
        &mut self,
        bind: IpAddr,
        host: &Host,
        route_source: impl FnOnce(IpAddr) -> Option<IpAddr>,
    ) -> Option<Self> {
        match self.rank {
            AddressRank::Peer(peer) => self.replacement(peer, host, route_source),
            _ => self.update_rank_or_find_better(bind, host),
        }
    }

    /// Returns a replacement for a choice that follows the route to `peer`, if the host has lost the chosen address.
    fn replacement(
        &self,
        peer: IpAddr,
        host: &Host,
        route_source: impl FnOnce(IpAddr) -> Option<IpAddr>,
    ) -> Option<Self> {
        let is_usable = |interface: &&Interface| {
            let ip = interface.ip.to_canonical();
            let has_same_ip_version = ip.is_ipv4() == self.ip.is_ipv4();
            interface.up && is_routable(ip) && has_same_ip_version
        };
        let usable_interfaces: Vec<&Interface> = host.interfaces.iter().filter(is_usable).collect();
        let is_still_usable =
            usable_interfaces.iter().any(|interface| interface.ip.to_canonical() == self.ip);
        if is_still_usable {
            return None;
        }

        // Prefer the interface that now has the route to the peer, unless that route is only a fallback. While a
        // private interface is down, the route falls back to the default route, over which peers cannot reach this
        // node.
        let source = route_source(peer);
        let is_same_interface = |interface: &Interface| self.interface_name.as_ref() == Some(&interface.name);
        let interface_to_peer = usable_interfaces.iter().find(|interface| {
            let is_fallback = host.routed.contains(&interface.ip) && !is_same_interface(interface);
            source == Some(interface.ip.to_canonical()) && !is_fallback
        });

        // Otherwise, use the new address of the interface that was chosen before.
        let same_interface = usable_interfaces.iter().find(|interface| is_same_interface(interface));
        let interface = interface_to_peer.or(same_interface)?;
        Some(Self::new(interface.ip.to_canonical(), self.rank, host))
    }

    /// Returns a better address, for a choice that does not follow the route to a peer. If the chosen address is still
    /// the best, its rank may improve.
    fn update_rank_or_find_better(&mut self, bind: IpAddr, host: &Host) -> Option<Self> {
        let best = Self::best(bind, host).filter(|best| best.rank.is_good())?;
        if best.ip == self.ip {
            self.rank = self.rank.min(best.rank);
            return None;
        }

        // A lower rank is more suitable.
        let is_better = self.current_rank(bind, host).is_none_or(|current_rank| best.rank < current_rank);
        is_better.then_some(best)
    }

    /// Returns the rank that the chosen address has now, or `None` if the address is no longer a candidate.
    fn current_rank(&self, bind: IpAddr, host: &Host) -> Option<AddressRank> {
        // The current address stays reachable if a tunnel temporarily takes over the default route.
        let is_up =
            host.interfaces.iter().any(|interface| interface.up && interface.ip.to_canonical() == self.ip);
        if is_up && self.rank == AddressRank::Routed {
            return Some(AddressRank::Routed);
        }

        let candidates = candidates(bind, host);
        candidates.iter().filter(|candidate| candidate.ip == self.ip).map(|candidate| candidate.rank).min()
    }

    /// Returns a warning if peers are unlikely to reach this address.
    pub(super) fn warning(&self) -> Option<&'static str> {
        match self.rank {
            AddressRank::Peer(_) | AddressRank::Routed | AddressRank::Private | AddressRank::Allowed => None,
            AddressRank::Down => Some(
                "its interface is down; the node will switch to a better address when one is \
                    available",
            ),
            AddressRank::Bridge => Some(
                "it belongs to a container bridge; the node will switch to a better address when one \
                    is available",
            ),
        }
    }
}

/// Formats the choice, for example as `eth0, because it has the default route; alternatives: docker0
/// 172.17.0.1, eth1 10.1.0.5 (down)`.
impl fmt::Display for AddressChoice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let interface = self.interface_name.as_deref().unwrap_or("an unknown interface");
        write!(f, "{interface}, because {}", self.rank)?;
        if !self.alternatives.is_empty() {
            write!(f, "; alternatives: {}", self.alternatives.join(", "))?;
        }
        Ok(())
    }
}

/// Removes the addresses outside `cidrs_allowed` from `host`.
pub(super) fn keep_allowed(mut host: Host, config: &Config) -> Host {
    host.routed.retain(|ip| config.allows(*ip));
    host.interfaces.retain(|interface| config.allows(interface.ip));
    host
}

/// An address of the host that peers might be able to reach.
struct Candidate<'a> {
    ip: IpAddr,
    rank: AddressRank,
    interface: Option<&'a Interface>,
}

impl Candidate<'_> {
    fn describe(&self) -> String {
        let ip = self.ip;
        match self.interface {
            Some(interface) if interface.up => format!("{} {ip}", interface.name),
            Some(interface) => format!("{} {ip} (down)", interface.name),
            None => ip.to_string(),
        }
    }
}

/// Returns the source addresses of the default routes, followed by the private addresses. An address may be both.
fn candidates(bind: IpAddr, host: &Host) -> Vec<Candidate<'_>> {
    let mut candidates = Vec::new();
    for ip in &host.routed {
        let ip = ip.to_canonical();
        if is_covered_by_wildcard(ip, bind) && is_routable(ip) {
            let interface = interface_with(ip, host);
            // The default route may still point to an unplugged interface.
            let is_up = interface.is_none_or(|interface| interface.up);
            let rank = if is_up { AddressRank::Routed } else { AddressRank::Down };
            candidates.push(Candidate { ip, rank, interface });
        }
    }

    for interface in &host.interfaces {
        let ip = interface.ip.to_canonical();
        if is_covered_by_wildcard(ip, bind) && classify(ip) == AddressKind::Private {
            let rank = rank_of_private_address(interface);
            candidates.push(Candidate { ip, rank, interface: Some(interface) });
        }
    }
    candidates
}

fn rank_of_private_address(interface: &Interface) -> AddressRank {
    if is_bridge(&interface.name) {
        AddressRank::Bridge
    } else if interface.up {
        AddressRank::Private
    } else {
        AddressRank::Down
    }
}

fn interface_with(ip: IpAddr, host: &Host) -> Option<&Interface> {
    host.interfaces.iter().find(|interface| interface.ip.to_canonical() == ip)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    /// Builds a `Host` for a test. `routed` lists the source addresses of the default routes. `interfaces`
    /// lists descriptions such as `eth0 10.0.0.7` or `eth1 10.0.0.8 down`.
    fn host(routed: &[&str], interfaces: &[&str]) -> Host {
        let interface = |text: &&str| {
            let mut words = text.split(' ');
            let name = words.next().unwrap().to_owned();
            let ip = ip(words.next().unwrap());
            Interface { name, ip, up: words.next().is_none() }
        };
        Host {
            routed: routed.iter().map(|text| ip(text)).collect(),
            interfaces: interfaces.iter().map(interface).collect(),
        }
    }

    fn chosen(host: &Host) -> AddressChoice {
        AddressChoice::best(ip("::"), host).unwrap()
    }

    #[test]
    fn address_choice_prefers_the_default_route_then_a_private_address() {
        let cases: [(&str, Host, Option<&str>); 15] = [
            (
                "0.0.0.0",
                host(&["10.0.0.7"], &["eth 127.0.0.1", "eth 192.168.1.1", "eth 10.0.0.7"]),
                Some("10.0.0.7"),
            ),
            // A host with a public address and an unreachable container bridge.
            ("0.0.0.0", host(&["8.8.4.4"], &["eth 8.8.4.4", "eth 172.17.0.1"]), Some("8.8.4.4")),
            ("0.0.0.0", host(&[], &["eth 8.8.4.4", "eth 172.17.0.1"]), Some("172.17.0.1")),
            (
                "0.0.0.0",
                host(&[], &["eth 10.0.0.1 down", "eth 100.64.0.9", "eth 10.0.0.2"]),
                Some("100.64.0.9"),
            ),
            ("0.0.0.0", host(&[], &["eth 127.0.0.1", "eth 169.254.3.4"]), None),
            // The cable is not plugged in yet.
            ("0.0.0.0", host(&[], &["eth 10.0.0.1 down", "eth 127.0.0.1"]), Some("10.0.0.1")),
            // HashiCorp's memberlist would choose the IPv6 address here, although the socket is IPv4.
            ("0.0.0.0", host(&["fd00::1"], &["eth 203.0.113.5", "eth fd00::1"]), None),
            ("::", host(&["fd00::1"], &["eth 203.0.113.5", "eth fd00::1"]), Some("fd00::1")),
            ("::", host(&["fd00::1", "10.0.0.7"], &[]), Some("10.0.0.7")),
            (
                "::",
                host(&["fe80::1", "127.0.0.1"], &["eth fe80::1", "eth fd00::2", "eth 10.0.0.3"]),
                Some("10.0.0.3"),
            ),
            ("::", host(&[], &["eth 2a00:1450::1", "eth ::1"]), None),
            ("::", host(&["2a00:1450::1"], &["eth 2a00:1450::1"]), Some("2a00:1450::1")),
            ("::", host(&["::ffff:10.0.0.7"], &[]), Some("10.0.0.7")),
            ("0.0.0.0", host(&["203.0.113.5"], &[]), None),
            ("0.0.0.0", Host::default(), None),
        ];
        for (bind, host, expected) in cases {
            let chosen = AddressChoice::best(bind.parse().unwrap(), &host).map(|choice| choice.ip);
            assert_eq!(chosen, expected.map(|ip| ip.parse().unwrap()), "{bind} {host:?}");
        }
    }

    #[test]
    fn address_choice_ranks_container_bridges_last() {
        for bridge in ["docker0", "br-0a1b2c3d4e5f", "veth12ab", "virbr0", "cni0", "podman1", "kube-ipvs0"] {
            let bridge = format!("{bridge} 172.17.0.1");
            assert_eq!(chosen(&host(&[], &[&bridge, "eth0 10.0.0.7"])).ip, ip("10.0.0.7"), "{bridge}");
            assert_eq!(chosen(&host(&[], &[&bridge, "eth0 10.0.0.7 down"])).ip, ip("10.0.0.7"), "{bridge}");
            let alone = chosen(&host(&[], &[&bridge]));
            assert!(alone.ip == ip("172.17.0.1") && alone.warning().is_some(), "{bridge}");
        }
    }

    #[test]
    fn address_choice_does_not_mistake_a_lan_bridge_for_a_container_bridge() {
        // LAN bridges, as found on a router or on a host with bridged virtual machines.
        for lan in ["br-lan 192.168.1.1", "br0 192.168.1.1"] {
            assert_eq!(chosen(&host(&[], &["docker0 172.17.0.1", lan])).ip, ip("192.168.1.1"));
        }
    }

    #[test]
    fn address_choice_avoids_a_default_route_whose_interface_is_down() {
        // The route through an unplugged interface usually remains.
        let cables = host(&["10.1.0.5"], &["eth0 10.1.0.5 down", "eth1 10.2.0.5"]);
        assert_eq!(chosen(&cables).ip, ip("10.2.0.5"));
    }

    #[test]
    fn address_choice_displays_its_reason_and_the_other_addresses() {
        let all = ["docker0 172.17.0.1", "eth0 10.0.0.7", "eth1 10.1.0.5 down", "lo 127.0.0.1"];
        assert_eq!(
            chosen(&host(&["10.0.0.7"], &all)).to_string(),
            "eth0, because it has the default route; alternatives: eth1 10.1.0.5 (down), docker0 \
                172.17.0.1"
        );
        assert_eq!(
            chosen(&host(&[], &all[1..2])).to_string(),
            "eth0, because it has a private address and no interface has the default route"
        );
    }

    #[test]
    fn address_choice_changes_only_to_a_better_address() {
        let early = ["docker0 172.17.0.1"];
        let late = ["docker0 172.17.0.1", "eth0 10.0.0.7"];
        let better = |was: &Host, is: &Host| {
            chosen(was).update_rank_or_find_better(ip("::"), is).map(|choice| choice.ip.to_string())
        };
        let dhcp = host(&["10.0.0.7"], &late);
        let other = host(&["10.0.0.8"], &["eth0 10.0.0.8"]);
        let unplugged = host(&["10.0.0.7"], &["eth0 10.0.0.7 down", "eth1 10.1.0.5"]);
        let tunnel = host(&["10.9.0.2"], &["eth0 10.0.0.7", "tun0 10.9.0.2"]);
        let before_the_route = host(&[], &["eth1 10.1.0.5"]);
        let routed = host(&["10.0.0.7"], &["eth1 10.1.0.5", "eth0 10.0.0.7"]);
        for (was, is, expected) in [
            (&host(&[], &early), &dhcp, Some("10.0.0.7")),
            (&dhcp, &other, Some("10.0.0.8")),
            (&dhcp, &unplugged, Some("10.1.0.5")),
            (&before_the_route, &routed, Some("10.0.0.7")),
            (&dhcp, &dhcp, None),
            (&dhcp, &tunnel, None),
            // The network is being reconfigured, and the remaining addresses are unreachable.
            (&dhcp, &host(&[], &early), None),
            (&dhcp, &Host::default(), None),
        ] {
            assert_eq!(better(was, is).as_deref(), expected, "{was:?} to {is:?}");
        }
    }
}
