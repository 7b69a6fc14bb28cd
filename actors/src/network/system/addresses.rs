//! Lists the addresses of this host, with permanent addresses first.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use if_addrs::IfOperStatus;
use ipnet::Ipv6Net;
use memberlist_protocol::internal::{SortedMap, sort_by_key};

use super::super::{Host, Interface};

/// Returns the IP addresses of this host. The call usually takes a fraction of a millisecond, but takes
/// longer on a host with thousands of interfaces.
pub(super) fn host() -> Host {
    host_with(DOCUMENTATION.into_iter().filter_map(source).collect(), &Flags::of_host())
}

/// Returns the source address of the route to `to`. A temporary IPv6 address is replaced by a permanent
/// address in the same network.
pub(super) fn source_address(to: IpAddr) -> Option<IpAddr> {
    let ip = source(to.to_canonical())?;
    match ip.is_ipv6().then(Flags::of_host) {
        Some(flags) if flags.has(ip, Flags::TEMPORARY | Flags::UNUSABLE) => {
            host_with(vec![ip], &flags).routed.pop()
        }
        _ => Some(ip),
    }
}

fn host_with(routed: Vec<IpAddr>, flags: &Flags) -> Host {
    let interfaces = if_addrs::get_if_addrs().unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot list network interfaces");
        Vec::new()
    });
    let interfaces = interfaces.into_iter().map(|one| {
        let up = match &one.oper_status {
            IfOperStatus::Up => true,
            // On Linux, this status means no carrier. Other systems do not report a status, so any interface
            // with an address counts as up.
            IfOperStatus::Unknown => !cfg!(target_os = "linux"),
            status => !matches!(status, IfOperStatus::Down | IfOperStatus::NotPresent),
        };
        Interface { ip: one.ip(), up, name: one.name }
    });
    prefer_permanent(Host { routed, interfaces: interfaces.collect() }, flags)
}

/// Addresses reserved for documentation (RFC 5737, RFC 3849). No specific route should match these addresses,
/// so a route lookup for them finds the host's default routes.
const DOCUMENTATION: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1))];

/// Returns the source address of packets to `to`. No packet is sent, because connecting a UDP socket only
/// looks up the route.
fn source(to: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = std::net::UdpSocket::bind((any, 0)).ok()?;
    socket.connect((to, 9)).ok()?;
    socket.local_addr().ok().map(|addr| addr.ip())
}

/// The flags of each IPv6 address on Linux, as in `if_addr.h`.
struct Flags(SortedMap<IpAddr, u8>);

impl Flags {
    /// The flag of a temporary IPv6 privacy address, which is random and is used for about a day (RFC 8981).
    const TEMPORARY: u8 = 0x01;

    /// The flags that make an address unusable. They mark duplicate addresses, deprecated addresses, and
    /// addresses that are still undergoing duplicate address detection.
    const UNUSABLE: u8 = 0x08 | 0x20 | 0x40;

    fn of_host() -> Self {
        // This file exists only on Linux.
        Self::read(&std::fs::read_to_string("/proc/net/if_inet6").unwrap_or_default())
    }

    /// Parses `/proc/net/if_inet6`. Its columns are address, interface index, prefix length, scope, flags and
    /// interface name.
    fn read(text: &str) -> Self {
        let line = |line: &str| {
            let mut words = line.split_whitespace();
            let ip = u128::from_str_radix(words.next()?, 16).ok()?;
            let flags = u8::from_str_radix(words.nth(3)?, 16).ok()?;
            Some((Ipv6Addr::from_bits(ip).into(), flags))
        };
        Self(text.lines().filter_map(line).collect())
    }

    fn has(&self, ip: IpAddr, any: u8) -> bool {
        self.0.get(&ip).is_some_and(|flags| flags & any != 0)
    }
}

/// Moves the host's temporary IPv6 addresses to the end of its interface list. Also replaces each temporary
/// address in `host.routed` with a permanent address from the same network.
fn prefer_permanent(mut host: Host, flags: &Flags) -> Host {
    for one in &mut host.interfaces {
        one.up &= !flags.has(one.ip, Flags::UNUSABLE);
    }
    sort_by_key(&mut host.interfaces, |one| flags.has(one.ip, Flags::TEMPORARY));
    for ip in &mut host.routed {
        if let IpAddr::V6(own) = *ip
            && flags.has(*ip, Flags::TEMPORARY | Flags::UNUSABLE)
            && let Ok(network) = Ipv6Net::new(own, 64)
        {
            let in_network = |ip: IpAddr| matches!(ip, IpAddr::V6(ip) if network.contains(&ip));
            let mut others = host.interfaces.iter().filter(|one| one.up && in_network(one.ip));
            *ip = others.find(|one| !flags.has(one.ip, Flags::TEMPORARY)).map_or(*ip, |one| one.ip);
        }
    }
    host
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sample contents of `/proc/net/if_inet6` for a host on the network 2001:db8:7::/64. The host sends from
    /// its temporary address `::bad`.
    const FLAGS: &str = "\
20010db8000700000000000000000bad 02 40 00 01     eth0
20010db8000700000000000000000001 02 40 00 00     eth0
20010db800070000000000000000001d 02 40 00 20     eth0
fe8000000000000000fc00fffe000001 02 40 20 80     eth0
00000000000000000000000000000001 01 80 10 80       lo
a line of another kind
";

    #[test]
    fn temporary_address_is_replaced_by_a_permanent_address_in_its_network() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let (temporary, old, own) = ("2001:db8:7::bad", "2001:db8:7::1d", "2001:db8:7::1");
        let interface = |text: &str| Interface { name: "eth0".into(), ip: ip(text), up: true };
        let on = |all: &[&str]| {
            let interfaces = all.iter().map(|text| interface(text)).collect();
            prefer_permanent(
                Host { routed: vec![ip("10.0.0.7"), ip(temporary)], interfaces },
                &Flags::read(FLAGS),
            )
        };
        let host = on(&[temporary, old, "10.0.0.7", own]);
        assert_eq!(host.routed, [ip("10.0.0.7"), ip(own)]);
        let order: Vec<_> = host.interfaces.iter().map(|one| (one.ip, one.up)).collect();
        assert_eq!(order, [(ip(old), false), (ip("10.0.0.7"), true), (ip(own), true), (ip(temporary), true)]);
        // An address in another network is not a replacement, because a temporary address is better than a
        // wrong address.
        assert_eq!(on(&[temporary, old, "2001:db8:8::1"]).routed[1], ip(temporary));
    }
}
