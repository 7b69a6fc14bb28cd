//! The allow list of networks from which peers are accepted.

use std::net::IpAddr;

use ipnet::IpNet;

use super::Config;

/// Prefix length of an IPv4-mapped IPv6 address, `::ffff:a.b.c.d`, in bits.
const MAPPED_PREFIX_LEN: u8 = 96;

impl Config {
    /// Returns whether `ip` is in an allowed network.
    ///
    /// IPv4-mapped addresses and networks are treated as IPv4. `::/0` matches every IPv6 address and no IPv4
    /// address.
    pub fn allows(&self, ip: IpAddr) -> bool {
        let Some(networks) = &self.cidrs_allowed else { return true };
        networks.iter().any(|network| contains(network, ip.to_canonical()))
    }
}

/// Returns whether `net` contains `ip`. An IPv4 address also matches a network of IPv4-mapped IPv6 addresses, but
/// not a wider network such as `::/0`.
fn contains(net: &IpNet, ip: IpAddr) -> bool {
    match (net, ip) {
        (IpNet::V6(net), IpAddr::V4(ip)) if net.prefix_len() >= MAPPED_PREFIX_LEN => {
            net.contains(&ip.to_ipv6_mapped())
        }
        _ => net.contains(&ip),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allows(nets: &[&str], ip: &str) -> bool {
        let nets = nets.iter().map(|net| net.parse().unwrap()).collect();
        Config { cidrs_allowed: Some(nets), ..Config::lan() }.allows(ip.parse().unwrap())
    }

    #[test]
    fn missing_allow_list_allows_every_address() {
        for ip in ["10.0.0.1", "203.0.113.9", "::1", "2001:db8::1"] {
            assert!(Config::lan().allows(ip.parse().unwrap()), "{ip}");
        }
    }

    #[test]
    fn empty_allow_list_allows_no_address() {
        assert!(!allows(&[], "127.0.0.1") && !allows(&[], "::1"));
    }

    #[test]
    fn allow_list_covers_both_forms_of_an_ipv4_address() {
        let cases = [
            (&["10.0.0.0/8"][..], "10.1.2.3", true),
            (&["10.0.0.0/8"], "::ffff:10.1.2.3", true),
            (&["10.0.0.0/8"], "11.0.0.1", false),
            (&["10.0.0.0/8"], "fd00::1", false),
            (&["::ffff:10.0.0.0/104"], "10.1.2.3", true),
            (&["::ffff:10.0.0.0/104"], "11.1.2.3", false),
            (&["::ffff:0:0/96"], "10.1.2.3", true),
            (&["::fffe:0:0/95"], "10.1.2.3", false),
            (&["::/0"], "fd00::1", true),
            (&["::/0"], "10.1.2.3", false),
            (&["0.0.0.0/0"], "fd00::1", false),
            (&["10.0.0.0/8", "fd00::/8", "192.0.2.7/32"], "fd12::1", true),
            (&["10.0.0.0/8", "fd00::/8", "192.0.2.7/32"], "192.0.2.7", true),
            (&["10.0.0.0/8", "fd00::/8", "192.0.2.7/32"], "192.0.2.8", false),
        ];
        for (nets, ip, expected) in cases {
            assert_eq!(allows(nets, ip), expected, "{ip} in {nets:?}");
        }
    }
}
