//! Lists the addresses of this host, with permanent addresses first.
//!
//! A host with IPv6 privacy extensions (RFC 8981) sends from a temporary address, which it replaces about once a
//! day. A node should advertise a permanent address instead.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use if_addrs::IfOperStatus;
use ipnet::Ipv6Net;
use memberlist_protocol::internal::{SortedMap, sort_by_key};

use super::super::{Host, Interface};

/// Addresses reserved for documentation (RFC 5737, RFC 3849). No specific route should match these addresses,
/// so a route lookup for them finds the host's default routes.
const DOCUMENTATION_IPS: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1))];

/// The destination port of a route lookup. Nothing is sent to it.
const DISCARD_PORT: u16 = 9;

/// The prefix length of an IPv6 network in which hosts generate their own addresses, in bits.
const IPV6_PREFIX_LEN: u8 = 64;

/// Returns the IP addresses of this host. The call usually takes a fraction of a millisecond, but takes
/// longer on a host with thousands of interfaces.
pub(super) fn host() -> Host {
    let routed = DOCUMENTATION_IPS.into_iter().filter_map(route_source).collect();
    let flags = Ipv6Flags::of_host();
    prefer_permanent(Host { routed, interfaces: list_interfaces() }, &flags)
}

/// Returns the source address of the route to `to`. A temporary IPv6 address is replaced by a permanent
/// address in the same network.
pub(super) fn source_address(to: IpAddr) -> Option<IpAddr> {
    let source = route_source(to.to_canonical())?;
    if source.is_ipv4() {
        return Some(source);
    }
    let flags = Ipv6Flags::of_host();
    if !flags.needs_replacement(source) {
        return Some(source);
    }

    let host = Host { routed: vec![source], interfaces: list_interfaces() };
    prefer_permanent(host, &flags).routed.pop()
}

/// Returns the source address of packets to `to`. No packet is sent, because connecting a UDP socket only
/// looks up the route.
fn route_source(to: IpAddr) -> Option<IpAddr> {
    let wildcard: IpAddr =
        if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = std::net::UdpSocket::bind((wildcard, 0)).ok()?;
    socket.connect((to, DISCARD_PORT)).ok()?;
    socket.local_addr().ok().map(|addr| addr.ip())
}

fn list_interfaces() -> Vec<Interface> {
    let interfaces = if_addrs::get_if_addrs().unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot list network interfaces");
        Vec::new()
    });
    interfaces
        .into_iter()
        .map(|interface| Interface {
            ip: interface.ip(),
            up: is_up(&interface.oper_status),
            name: interface.name,
        })
        .collect()
}

fn is_up(status: &IfOperStatus) -> bool {
    match status {
        IfOperStatus::Down | IfOperStatus::NotPresent => false,
        // On Linux, this status means no carrier. Other systems do not report a status, so any interface
        // with an address counts as up.
        IfOperStatus::Unknown => !cfg!(target_os = "linux"),
        _ => true,
    }
}

/// Moves the host's temporary IPv6 addresses to the end of its interface list, and marks unusable addresses as
/// down. Also replaces each temporary or unusable address in `host.routed` with a permanent address from the same
/// network, if there is one.
fn prefer_permanent(mut host: Host, flags: &Ipv6Flags) -> Host {
    for interface in &mut host.interfaces {
        if flags.is_unusable(interface.ip) {
            interface.up = false;
        }
    }
    sort_by_key(&mut host.interfaces, |interface| flags.is_temporary(interface.ip));

    for ip in &mut host.routed {
        if flags.needs_replacement(*ip)
            && let Some(permanent) = permanent_ip_in_same_network(*ip, &host.interfaces, flags)
        {
            *ip = permanent;
        }
    }
    host
}

fn permanent_ip_in_same_network(ip: IpAddr, interfaces: &[Interface], flags: &Ipv6Flags) -> Option<IpAddr> {
    let IpAddr::V6(ip) = ip else { return None };
    let network = Ipv6Net::new(ip, IPV6_PREFIX_LEN).ok()?;
    let is_in_network = |ip: IpAddr| matches!(ip, IpAddr::V6(ip) if network.contains(&ip));

    let mut usable_ips = interfaces.iter().filter(|interface| interface.up).map(|interface| interface.ip);
    usable_ips.find(|&ip| is_in_network(ip) && !flags.is_temporary(ip))
}

/// The flags of each IPv6 address on Linux, as in `if_addr.h`.
struct Ipv6Flags {
    by_ip: SortedMap<IpAddr, u8>,
}

impl Ipv6Flags {
    const TEMPORARY: u8 = 0x01;
    /// Another host uses the same address.
    const DUPLICATE: u8 = 0x08;
    const DEPRECATED: u8 = 0x20;
    /// Duplicate address detection has not finished yet.
    const TENTATIVE: u8 = 0x40;

    fn of_host() -> Self {
        // This file exists only on Linux.
        let text = std::fs::read_to_string("/proc/net/if_inet6").unwrap_or_default();
        Self::parse(&text)
    }

    fn parse(text: &str) -> Self {
        Self { by_ip: text.lines().filter_map(Self::parse_line).collect() }
    }

    /// Parses a line of `/proc/net/if_inet6`. Its columns are address, interface index, prefix length, scope, flags
    /// and interface name.
    fn parse_line(line: &str) -> Option<(IpAddr, u8)> {
        let mut columns = line.split_whitespace();
        let address_column = columns.next()?;
        let flags_column = columns.nth(3)?;

        let address = u128::from_str_radix(address_column, 16).ok()?;
        let flags = u8::from_str_radix(flags_column, 16).ok()?;
        Some((Ipv6Addr::from_bits(address).into(), flags))
    }

    fn is_temporary(&self, ip: IpAddr) -> bool {
        self.has_any(ip, Self::TEMPORARY)
    }

    fn is_unusable(&self, ip: IpAddr) -> bool {
        self.has_any(ip, Self::DUPLICATE | Self::DEPRECATED | Self::TENTATIVE)
    }

    fn needs_replacement(&self, ip: IpAddr) -> bool {
        self.is_temporary(ip) || self.is_unusable(ip)
    }

    fn has_any(&self, ip: IpAddr, mask: u8) -> bool {
        self.by_ip.get(&ip).is_some_and(|flags| flags & mask != 0)
    }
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

    const TEMPORARY: &str = "2001:db8:7::bad";
    const DEPRECATED: &str = "2001:db8:7::1d";
    const PERMANENT: &str = "2001:db8:7::1";
    const IPV4: &str = "10.0.0.7";

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    /// Applies `prefer_permanent` to a host that has these addresses, and sends from `IPV4` and `TEMPORARY`.
    fn host_with(addresses: &[&str]) -> Host {
        let interface = |address: &&str| Interface { name: "eth0".into(), ip: ip(address), up: true };
        let interfaces = addresses.iter().map(interface).collect();
        let host = Host { routed: vec![ip(IPV4), ip(TEMPORARY)], interfaces };
        prefer_permanent(host, &Ipv6Flags::parse(FLAGS))
    }

    #[test]
    fn temporary_address_is_replaced_by_a_permanent_address_in_its_network() {
        let host = host_with(&[TEMPORARY, DEPRECATED, IPV4, PERMANENT]);

        assert_eq!(host.routed, [ip(IPV4), ip(PERMANENT)]);
        let order: Vec<_> = host.interfaces.iter().map(|interface| (interface.ip, interface.up)).collect();
        assert_eq!(
            order,
            [(ip(DEPRECATED), false), (ip(IPV4), true), (ip(PERMANENT), true), (ip(TEMPORARY), true)]
        );
    }

    /// A temporary address is better than a wrong address.
    #[test]
    fn temporary_address_is_not_replaced_by_an_address_in_another_network() {
        let host = host_with(&[TEMPORARY, DEPRECATED, "2001:db8:8::1"]);

        assert_eq!(host.routed[1], ip(TEMPORARY));
    }
}
