//! Automatic selection of the advertised address, for a node that is bound to a wildcard address and has no
//! configured address to advertise.

use std::fmt;
use std::net::IpAddr;

use memberlist_protocol::config::Config;
use memberlist_protocol::internal::sort_by_key;

use super::{AddressKind, is_routable, kind};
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
    fn is_good(self) -> bool {
        self <= Self::Allowed
    }
}

impl fmt::Display for AddressRank {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Peer(peer) => return write!(f, "it has the route to the peer {peer}"),
            Self::Allowed => "its address is in cidrs_allowed",
            Self::Routed => "it has the default route",
            Self::Private => "it has a private address and no interface has the default route",
            Self::Down => "it is down and no suitable interface is up",
            Self::Bridge => "it is a container bridge and no other interface is suitable",
        })
    }
}

/// Name prefixes of the interfaces that containers and virtual machines use.
const BRIDGES: [&str; 20] = [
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

fn is_bridge(name: &str) -> bool {
    // Docker names its networks `br-` plus twelve hexadecimal digits. Any other `br-` interface may be a LAN
    // bridge.
    let docker = |id: &str| id.len() == 12 && id.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    BRIDGES.iter().any(|bridge| name.starts_with(bridge)) || name.strip_prefix("br-").is_some_and(docker)
}

/// The address that the node automatically chose to advertise, and the reason for the choice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AddressChoice {
    pub(super) ip: IpAddr,
    rank: AddressRank,
    interface: Option<String>,
    others: Vec<String>,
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
    pub(super) fn of(bind: IpAddr, host: &Host) -> Option<Self> {
        let mut all = candidates(bind, host);
        sort_by_key(&mut all, |(ip, rank, _)| (*rank, ip.is_ipv6()));
        let mut all = all.into_iter();
        let (ip, rank, on) = all.next()?;
        let others = all.filter(|(other, ..)| *other != ip).take(MAX_LOGGED_ALTERNATIVES);
        let others = others.map(|(ip, _, on)| match on {
            Some(on) if on.up => format!("{} {ip}", on.name),
            Some(on) => format!("{} {ip} (down)", on.name),
            None => ip.to_string(),
        });
        Some(Self { ip, rank, interface: on.map(|on| on.name.clone()), others: others.collect() })
    }

    /// Like [`of`](Self::of), but prefers an address inside `cidrs_allowed`.
    pub(super) fn at_start(bind: IpAddr, host: &Host, config: &Config) -> Option<Self> {
        let best = Self::of(bind, host);
        if config.cidrs_allowed.is_none() || best.as_ref().is_some_and(|best| config.allows(best.ip)) {
            return best;
        }
        let host = allowed(host.clone(), config);
        let public = || {
            let fits = |ip: IpAddr| is_routable(ip) && (bind.is_ipv6() || ip.is_ipv4());
            let on = host.interfaces.iter().find(|one| one.up && fits(one.ip.to_canonical()))?;
            Some(Self::on(on.ip.to_canonical(), AddressRank::Allowed, &host))
        };
        let inside = Self::of(bind, &host).or_else(public);
        inside.map(|inside| Self { rank: inside.rank.max(AddressRank::Allowed), ..inside }).or(best)
    }

    fn on(ip: IpAddr, rank: AddressRank, host: &Host) -> Self {
        let on = host.interfaces.iter().find(|one| one.ip.to_canonical() == ip);
        Self { ip, rank, interface: on.map(|on| on.name.clone()), others: Vec::new() }
    }

    /// Returns the choice of `ip`, which is the source address of the route to `peer`. Returns `None` if `ip`
    /// belongs to a container bridge, because local containers also reach the host's other addresses.
    pub(super) fn towards(&self, peer: IpAddr, ip: IpAddr, host: impl FnOnce() -> Host) -> Option<Self> {
        if ip == self.ip && matches!(self.rank, AddressRank::Routed | AddressRank::Peer(_)) {
            return Some(self.clone());
        }
        let host = host();
        let choice = Self::on(ip, AddressRank::Peer(peer), &host);
        (!choice.interface.as_deref().is_some_and(is_bridge)).then_some(choice)
    }

    /// Returns the address to switch to, if the host's addresses have changed since this choice was made.
    /// `source` looks up the source address of a route.
    pub(super) fn next(
        &mut self,
        bind: IpAddr,
        host: &Host,
        source: impl FnOnce(IpAddr) -> Option<IpAddr>,
    ) -> Option<Self> {
        let AddressRank::Peer(peer) = self.rank else { return self.better(bind, host) };
        let usable = host.interfaces.iter().filter(|one| one.up).map(|one| (one.ip.to_canonical(), one));
        let mut usable = usable.filter(|(ip, _)| is_routable(*ip) && ip.is_ipv4() == self.ip.is_ipv4());
        if usable.clone().any(|(ip, _)| ip == self.ip) {
            return None;
        }
        let is_same_interface = |one: &Interface| self.interface.as_ref() == Some(&one.name);
        // While a private interface is down, the route to the peer falls back to the default route, over
        // which peers cannot reach this node.
        let source = source(peer);
        let routed = usable.clone().find(|(ip, one)| {
            Some(*ip) == source && (is_same_interface(one) || !host.routed.contains(&one.ip))
        });
        let (ip, _) = routed.or_else(|| usable.find(|(_, one)| is_same_interface(one)))?;
        Some(Self::on(ip, self.rank, host))
    }

    /// Returns a better address, for a choice that does not follow the route to a peer.
    fn better(&mut self, bind: IpAddr, host: &Host) -> Option<Self> {
        let best = Self::of(bind, host).filter(|best| best.rank.is_good())?;
        if best.ip == self.ip {
            self.rank = self.rank.min(best.rank);
            return None;
        }
        let works = host.interfaces.iter().any(|one| one.up && one.ip.to_canonical() == self.ip);
        let now = if works && self.rank == AddressRank::Routed {
            // The current address stays reachable if a tunnel temporarily takes over the default route.
            Some(AddressRank::Routed)
        } else {
            candidates(bind, host)
                .into_iter()
                .filter(|(ip, ..)| *ip == self.ip)
                .map(|(_, rank, _)| rank)
                .min()
        };
        now.is_none_or(|now| best.rank < now).then_some(best)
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
        write!(f, "{}, because {}", self.interface.as_deref().unwrap_or("an unknown interface"), self.rank)?;
        if self.others.is_empty() { Ok(()) } else { write!(f, "; alternatives: {}", self.others.join(", ")) }
    }
}

/// Removes the addresses outside `cidrs_allowed` from `host`.
pub(super) fn allowed(mut host: Host, config: &Config) -> Host {
    host.routed.retain(|ip| config.allows(*ip));
    host.interfaces.retain(|one| config.allows(one.ip));
    host
}

/// Returns the host's addresses that peers might be able to reach, each with its rank and network interface.
fn candidates(bind: IpAddr, host: &Host) -> Vec<(IpAddr, AddressRank, Option<&Interface>)> {
    let fits = |ip: &IpAddr| bind.is_ipv6() || ip.is_ipv4();
    let routed = host.routed.iter().map(|ip| ip.to_canonical()).filter(fits);
    let routed = routed.filter(|ip| is_routable(*ip)).map(|ip| {
        let on = host.interfaces.iter().find(|one| one.ip.to_canonical() == ip);
        // The default route may still point to an unplugged interface.
        (ip, if on.is_none_or(|on| on.up) { AddressRank::Routed } else { AddressRank::Down }, on)
    });
    let private = host.interfaces.iter().map(|one| (one.ip.to_canonical(), one));
    let private = private.filter(|(ip, _)| fits(ip) && kind(*ip) == AddressKind::Private).map(|(ip, one)| {
        let rank = match one {
            one if is_bridge(&one.name) => AddressRank::Bridge,
            one if one.up => AddressRank::Private,
            _ => AddressRank::Down,
        };
        (ip, rank, Some(one))
    });
    routed.chain(private).collect()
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
            let (name, ip) = (words.next().unwrap().to_owned(), ip(words.next().unwrap()));
            Interface { name, ip, up: words.next().is_none() }
        };
        Host {
            routed: routed.iter().map(|text| ip(text)).collect(),
            interfaces: interfaces.iter().map(interface).collect(),
        }
    }

    fn chosen(host: &Host) -> AddressChoice {
        AddressChoice::of(ip("::"), host).unwrap()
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
            let chosen = AddressChoice::of(bind.parse().unwrap(), &host).map(|choice| choice.ip);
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
        // LAN bridges, as found on a router or on a host with bridged virtual machines.
        for lan in ["br-lan 192.168.1.1", "br0 192.168.1.1"] {
            assert_eq!(chosen(&host(&[], &["docker0 172.17.0.1", lan])).ip, ip("192.168.1.1"));
        }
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
        let (early, late) = (["docker0 172.17.0.1"], ["docker0 172.17.0.1", "eth0 10.0.0.7"]);
        let better =
            |was: &Host, is: &Host| chosen(was).better(ip("::"), is).map(|choice| choice.ip.to_string());
        let (dhcp, other) = (host(&["10.0.0.7"], &late), host(&["10.0.0.8"], &["eth0 10.0.0.8"]));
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
