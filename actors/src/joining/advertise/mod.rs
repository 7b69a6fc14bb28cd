//! Selection and validation of the advertised address.
//!
//! The node advertises the configured address, or otherwise the bind address. A node that is bound to a
//! wildcard address chooses among the addresses of its host, and then follows the [`route`] to its first peer.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::{Ipv4Net, Ipv6Net};
use memberlist_protocol::config::{Config, ConfigError};
use memberlist_protocol::membership::canonical;

use crate::network::Host;

mod choice;
pub(crate) mod route;
mod watch;

use choice::AddressChoice;
pub(crate) use watch::watch;

/// Addresses for private use (RFC 6890, sections 2.2.2 and 2.2.3).
const PRIVATE_V4: [Ipv4Net; 4] = [
    Ipv4Net::new_assert(Ipv4Addr::new(10, 0, 0, 0), 8),
    Ipv4Net::new_assert(Ipv4Addr::new(172, 16, 0, 0), 12),
    Ipv4Net::new_assert(Ipv4Addr::new(192, 168, 0, 0), 16),
    Ipv4Net::new_assert(Ipv4Addr::new(100, 64, 0, 0), 10),
];
const PRIVATE_V6: [Ipv6Net; 1] = [Ipv6Net::new_assert(Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, 0), 7)];

/// Addresses reserved for documentation, which are not routed (RFC 6890, RFC 9637).
const DOCUMENTATION_V4: [Ipv4Net; 3] = [
    Ipv4Net::new_assert(Ipv4Addr::new(192, 0, 2, 0), 24),
    Ipv4Net::new_assert(Ipv4Addr::new(198, 51, 100, 0), 24),
    Ipv4Net::new_assert(Ipv4Addr::new(203, 0, 113, 0), 24),
];
const DOCUMENTATION_V6: [Ipv6Net; 2] = [
    Ipv6Net::new_assert(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0), 32),
    Ipv6Net::new_assert(Ipv6Addr::new(0x3fff, 0, 0, 0, 0, 0, 0, 0), 20),
];

/// Addresses that never identify a reachable host (RFC 6890), and multicast groups (RFC 5771, RFC 4291).
const UNREACHABLE_V4: [Ipv4Net; 4] = [
    Ipv4Net::new_assert(Ipv4Addr::new(0, 0, 0, 0), 8),
    Ipv4Net::new_assert(Ipv4Addr::new(192, 0, 0, 0), 24),
    Ipv4Net::new_assert(Ipv4Addr::new(224, 0, 0, 0), 4),
    Ipv4Net::new_assert(Ipv4Addr::new(240, 0, 0, 0), 4),
];
const UNREACHABLE_V6: [Ipv6Net; 2] = [
    Ipv6Net::new_assert(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0), 8),
    Ipv6Net::new_assert(Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 0), 64),
];

/// Maximum number of networks from `cidrs_allowed` that are quoted in an error.
const MAX_QUOTED_NETWORKS: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AddressKind {
    Public,
    Private,
    Loopback,
    LinkLocal,
    Documentation,
    Unreachable,
}

fn classify(ip: IpAddr) -> AddressKind {
    let is_in = |v4_networks: &[Ipv4Net], v6_networks: &[Ipv6Net]| match ip {
        IpAddr::V4(ip) => v4_networks.iter().any(|network| network.contains(&ip)),
        IpAddr::V6(ip) => v6_networks.iter().any(|network| network.contains(&ip)),
    };
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };

    if ip.is_loopback() {
        AddressKind::Loopback
    } else if ip.is_unspecified() || is_in(&UNREACHABLE_V4, &UNREACHABLE_V6) {
        AddressKind::Unreachable
    } else if is_link_local {
        AddressKind::LinkLocal
    } else if is_in(&DOCUMENTATION_V4, &DOCUMENTATION_V6) {
        AddressKind::Documentation
    } else if is_in(&PRIVATE_V4, &PRIVATE_V6) {
        AddressKind::Private
    } else {
        AddressKind::Public
    }
}

/// Returns whether peers on other hosts and network segments can use `ip`.
fn is_routable(ip: IpAddr) -> bool {
    matches!(classify(ip), AddressKind::Private | AddressKind::Public)
}

/// Returns whether a node that is bound to the wildcard address `bind` listens on `ip`. The IPv6 wildcard covers both
/// IP versions.
fn is_covered_by_wildcard(ip: IpAddr, bind: IpAddr) -> bool {
    bind.is_ipv6() || ip.is_ipv4()
}

/// An advertised address, with details for the startup log.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Advertised {
    /// The address to advertise to peers. If the port in this address is 0, the node advertises its bound
    /// port instead.
    pub(crate) addr: SocketAddr,
    /// A warning to log if some peers may be unable to reach the advertised address.
    pub(crate) warning: Option<&'static str>,
    /// Details of how the advertised address was chosen, if it was chosen automatically. An automatically
    /// chosen address may change while the node runs.
    pub(crate) choice: Option<AddressChoice>,
}

/// Chooses the advertised address of a node that is bound to `bind`. `query_host` is called only if the address must be
/// chosen automatically.
///
/// # Errors
/// Returns [`ConfigError`] if no peer could reach the address, or if `cidrs_allowed` excludes it.
pub(crate) fn choose(
    bind: SocketAddr,
    configured: Option<SocketAddr>,
    config: &Config,
    query_host: impl FnOnce() -> Host,
) -> Result<Advertised, ConfigError> {
    let bind = canonical(bind);
    let (addr, choice) = match configured {
        Some(configured) => (canonical(configured), None),
        None if bind.ip().is_unspecified() => {
            let host = query_host();
            let Some(chosen) = AddressChoice::at_start(bind.ip(), &host, config) else {
                return Err(no_suitable_address(bind, &host));
            };
            // Port 0 stands for the bound port.
            (SocketAddr::new(chosen.ip, 0), Some(chosen))
        }
        None => (bind, None),
    };

    // An error names the setting from which the address comes.
    let is_bind_address = configured.is_none() && choice.is_none();
    let setting = if is_bind_address { "bind" } else { "advertise" };
    let warning = check_reachability(bind.ip(), addr.ip(), choice.as_ref())
        .map_err(|requirement| ConfigError::new(setting, addr.to_string(), requirement))?;
    check_allowed(addr.ip(), config)?;
    Ok(Advertised { addr, warning, choice })
}

fn no_suitable_address(bind: SocketAddr, host: &Host) -> ConfigError {
    let value = format!(
        "not set, and none of the {} host addresses for {bind} has the default route or is private",
        host.interfaces.len()
    );

    let has_ipv6 = AddressChoice::best(Ipv6Addr::UNSPECIFIED.into(), host).is_some();
    let hint = if has_ipv6 { ", or the bind address [::], because this host has IPv6" } else { "" };
    let requirement = format!("an address that peers can reach, set with .advertise_addr(..){hint}");
    ConfigError::new("advertise", value, requirement)
}

/// Checks whether peers can reach `ip`. Returns a warning if only some peers can. If no peer can, the error describes
/// which kind of address is required.
fn check_reachability(
    bind: IpAddr,
    ip: IpAddr,
    choice: Option<&AddressChoice>,
) -> Result<Option<&'static str>, &'static str> {
    match classify(ip) {
        AddressKind::Public | AddressKind::Private => {
            let choice_warning = choice.and_then(AddressChoice::warning);
            Ok(bind_mismatch_warning(bind, ip).or(choice_warning))
        }
        AddressKind::Unreachable => Err("a unicast address that peers can reach"),

        AddressKind::Loopback if bind.is_loopback() => Ok(None),
        AddressKind::Loopback if bind.is_unspecified() => {
            Ok(Some("it is a loopback address, so peers on other hosts cannot reach it"))
        }
        AddressKind::Loopback => {
            Err("an address that the node listens on (the node is not bound to loopback)")
        }

        // An IPv6 link-local address needs a scope ID, which differs from host to host.
        AddressKind::LinkLocal if ip.is_ipv6() => Err("an address that does not require a scope ID"),
        AddressKind::LinkLocal => {
            Ok(Some("it is link-local, so only peers on the same network segment can reach it"))
        }
        AddressKind::Documentation => Ok(Some("it is reserved for documentation and is not routable")),
    }
}

/// Fails if `cidrs_allowed` lists networks, and none of them includes `ip`.
fn check_allowed(ip: IpAddr, config: &Config) -> Result<(), ConfigError> {
    let networks = config.cidrs_allowed.as_deref().unwrap_or_default();
    if networks.is_empty() || config.allows(ip) {
        return Ok(());
    }

    let quoted: Vec<_> = networks.iter().take(MAX_QUOTED_NETWORKS).map(ToString::to_string).collect();
    let requirement = format!("networks that include this node's address {ip}");
    Err(ConfigError::new("cidrs_allowed", quoted.join(", "), requirement))
}

/// Returns a warning if a node that is bound to `bind` probably does not receive traffic sent to `ip`.
fn bind_mismatch_warning(bind: IpAddr, ip: IpAddr) -> Option<&'static str> {
    if bind.is_loopback() {
        Some("the node is bound to loopback, so peers can reach it only through port forwarding")
    } else if bind.is_ipv4() && ip.is_ipv6() {
        Some("it is an IPv6 address, but the node is bound to an IPv4 address")
    } else if bind.is_ipv6() && !bind.is_unspecified() && ip.is_ipv4() {
        Some("it is an IPv4 address, but the node is bound to an IPv6 address")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::Interface;

    fn host(routed: &[&str], interfaces: &[(&str, bool)]) -> Host {
        Host {
            routed: routed.iter().map(|ip| ip.parse().unwrap()).collect(),
            interfaces: interfaces
                .iter()
                .enumerate()
                .map(|(i, (ip, up))| Interface { name: format!("eth{i}"), ip: ip.parse().unwrap(), up: *up })
                .collect(),
        }
    }

    fn chosen(bind: &str, configured: Option<&str>, host: Host) -> Result<Advertised, ConfigError> {
        let configured = configured.map(|addr| addr.parse().unwrap());
        choose(bind.parse().unwrap(), configured, &Config::lan(), || host)
    }

    #[test]
    fn advertised_address_is_chosen_only_if_none_is_configured_or_bound() {
        let never = || -> Host { panic!("the host's addresses must not be queried") };
        let lan = Config::lan();
        let named = choose("0.0.0.0:1".parse().unwrap(), Some("10.0.0.9:7".parse().unwrap()), &lan, never);
        assert_eq!(
            named,
            Ok(Advertised { addr: "10.0.0.9:7".parse().unwrap(), warning: None, choice: None })
        );
        let bound = choose("[::ffff:10.0.0.8]:7".parse().unwrap(), None, &lan, never);
        assert_eq!(
            bound,
            Ok(Advertised { addr: "10.0.0.8:7".parse().unwrap(), warning: None, choice: None })
        );
        let chosen = chosen("0.0.0.0:7946", None, host(&["10.0.0.7"], &[])).unwrap();
        assert_eq!(chosen.addr, "10.0.0.7:0".parse().unwrap(), "port 0 means the bound port");
    }

    #[test]
    fn host_without_a_suitable_address_is_an_error_with_advice() {
        let error = chosen("0.0.0.0:7946", None, host(&[], &[("127.0.0.1", true)])).unwrap_err();
        assert_eq!(error.field, "advertise");
        assert!(error.to_string().contains(".advertise_addr(..)"), "{error}");
        assert!(!error.to_string().contains("[::]"), "{error}");
        let error = chosen("0.0.0.0:7946", None, host(&[], &[("fd00::1", true)])).unwrap_err();
        assert!(error.to_string().contains("the bind address [::]"), "{error}");
    }

    #[test]
    fn advertised_address_that_no_node_can_reach_is_an_error() {
        let cases: [(&str, &str, Option<&str>); 22] = [
            ("127.0.0.1:1", "10.9.9.9:1", Some("bound to loopback")),
            ("0.0.0.0:1", "[2a00:1450::1]:1", Some("IPv6 address")),
            ("[2a00:1450::1]:1", "10.9.9.9:1", Some("IPv4 address")),
            ("[::]:1", "10.9.9.9:1", None),
            ("10.0.0.1:1", "10.0.0.1:1", None),
            ("10.0.0.1:1", "8.8.4.4:1", None),
            ("127.0.0.1:1", "127.0.0.1:1", None),
            ("[::1]:1", "[::1]:1", None),
            ("0.0.0.0:1", "127.0.0.1:1", Some("loopback")),
            ("10.0.0.1:1", "169.254.1.1:1", Some("link-local")),
            ("10.0.0.1:1", "203.0.113.5:1", Some("documentation")),
            ("10.0.0.1:1", "[2001:db8::1]:1", Some("documentation")),
            ("10.0.0.1:1", "127.0.0.1:1", Some("error")),
            ("10.0.0.1:1", "[::1]:1", Some("error")),
            ("10.0.0.1:1", "[fe80::1]:1", Some("error")),
            ("10.0.0.1:1", "0.0.0.0:1", Some("error")),
            ("10.0.0.1:1", "[::]:1", Some("error")),
            ("10.0.0.1:1", "0.1.2.3:1", Some("error")),
            ("10.0.0.1:1", "224.0.0.1:1", Some("error")),
            ("10.0.0.1:1", "[ff02::1]:1", Some("error")),
            ("10.0.0.1:1", "255.255.255.255:1", Some("error")),
            ("10.0.0.1:1", "192.0.0.9:1", Some("error")),
        ];
        for (bind, named, expected) in cases {
            match (chosen(bind, Some(named), Host::default()), expected) {
                (Ok(Advertised { warning: None, .. }), None) => {}
                (Ok(Advertised { warning: Some(text), .. }), Some(expected)) if text.contains(expected) => {}
                (Err(error), Some("error")) => assert_eq!((error.field, &*error.value), ("advertise", named)),
                (result, _) => panic!("{bind} {named}: {result:?}"),
            }
        }
        assert_eq!(chosen("224.0.0.1:1", None, Host::default()).unwrap_err().field, "bind");
        assert_eq!(chosen("[fe80::1]:1", None, Host::default()).unwrap_err().field, "bind");
    }

    #[test]
    fn node_outside_its_own_allowed_networks_does_not_start() {
        let with = |nets: &[&str]| {
            let cidrs_allowed = Some(nets.iter().map(|net| net.parse().unwrap()).collect());
            let config = Config { cidrs_allowed, ..Config::lan() };
            choose("10.0.0.1:1".parse().unwrap(), None, &config, Host::default)
        };
        let error = with(&["192.168.0.0/16", "fd00::/8"]).unwrap_err();
        assert_eq!((error.field, &*error.value), ("cidrs_allowed", "192.168.0.0/16, fd00::/8"));
        assert!(error.limit.contains("10.0.0.1"), "{error}");
        assert!(with(&["192.168.0.0/16", "10.0.0.0/8"]).is_ok());
        assert!(with(&[]).is_ok(), "an empty list must not prevent startup");
    }

    #[test]
    fn automatic_address_is_inside_the_allowed_networks() {
        let with = |net: &str| {
            let config = Config { cidrs_allowed: Some(vec![net.parse().unwrap()]), ..Config::lan() };
            let host = host(&["10.0.0.7"], &[("10.0.0.7", true), ("fd00::7", true), ("8.8.4.4", true)]);
            choose("[::]:1".parse().unwrap(), None, &config, || host).map(|own| own.addr.ip().to_string())
        };
        for (net, ip) in [("10.0.0.0/8", "10.0.0.7"), ("fd00::/8", "fd00::7"), ("8.8.4.0/24", "8.8.4.4")] {
            assert_eq!(with(net).as_deref(), Ok(ip));
        }
        assert_eq!(with("192.168.0.0/16").unwrap_err().field, "cidrs_allowed");
    }
}
