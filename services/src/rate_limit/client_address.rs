//! The key for limiting the clients of a web service by their address.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Once};

use ipnet::IpNet;

/// Finds the address of an HTTP client, as a key for a [`RateLimiter`](super::RateLimiter).
///
/// Clients can forge the header `X-Forwarded-For`, so it is believed only as far as trusted proxies have written it.
/// IPv6 addresses are grouped by their first 64 bits, because one client usually has a whole such network.
///
/// ```
/// # use actix_memberlist_services::rate_limit::{ClientAddress, InvalidProxy};
/// let clients = ClientAddress::behind(["10.0.0.0/8"])?;
/// let header = ["forged, 203.0.113.7".as_bytes()];
/// assert_eq!(clients.key("10.1.2.3".parse().ok(), header), "203.0.113.7");
/// assert_eq!(clients.key("198.51.100.1".parse().ok(), header), "198.51.100.1");
/// # Ok::<(), InvalidProxy>(())
/// ```
#[derive(Clone, Debug)]
pub struct ClientAddress {
    proxies: Arc<[IpNet]>,
    trusts_unix_socket: bool,
}

/// The error for a proxy that is neither an IP address nor a network.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid proxy {0:?}: expected an IP address, or a network such as 10.0.0.0/8")]
pub struct InvalidProxy(String);

actix_memberlist::debug_as_display!(InvalidProxy);

impl ClientAddress {
    /// Uses the address of each connection, for a service that clients reach directly. Behind a proxy, all clients
    /// would share one limit.
    pub fn direct() -> Self {
        Self { proxies: Arc::default(), trusts_unix_socket: false }
    }

    /// Believes `X-Forwarded-For` from these proxies, which are IP addresses or networks such as `10.0.0.0/8`.
    /// The word `unix` stands for a proxy that connects over a Unix socket. Surrounding whitespace and empty strings are ignored.
    ///
    /// # Errors
    /// Returns [`InvalidProxy`] for the first string that is invalid.
    pub fn behind(proxies: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self, InvalidProxy> {
        let (mut networks, mut trusts_unix_socket) = (Vec::new(), false);
        for proxy in proxies {
            match proxy.as_ref().trim() {
                "" => {}
                "unix" => trusts_unix_socket = true,
                text => {
                    let network =
                        text.parse().or_else(|_| text.parse::<IpAddr>().map(|ip| ip.to_canonical().into()));
                    networks.push(network.map_err(|_| InvalidProxy(text.to_owned()))?);
                }
            }
        }
        Ok(Self { proxies: networks.into(), trusts_unix_socket })
    }

    /// Returns the key for a request from the address `peer`, with the values of its `X-Forwarded-For` headers in their
    /// order. All clients whose address is unknown share one key, and the first of them causes a warning.
    pub fn key<'h>(
        &self,
        peer: Option<IpAddr>,
        forwarded_for: impl IntoIterator<Item = &'h [u8], IntoIter: DoubleEndedIterator>,
    ) -> String {
        // Each proxy appends the address from which it got the request.
        let mut hops = forwarded_for.into_iter().rev().flat_map(|header| header.rsplit(|byte| *byte == b','));
        let behind_socket = || self.trusts_unix_socket.then(|| hops.next().and_then(parse_hop)).flatten();
        let Some(mut client) = peer.map(|peer| peer.to_canonical()).or_else(behind_socket) else {
            static WARNING: Once = Once::new();
            WARNING.call_once(|| {
                tracing::warn!("the address of a client is unknown, so all such clients share one rate limit")
            });
            return "unknown".to_owned();
        };
        while self.proxies.iter().any(|proxy| proxy.contains(&client))
            && let Some(previous) = hops.next().and_then(parse_hop)
        {
            client = previous;
        }
        match client {
            IpAddr::V4(address) => address.to_string(),
            IpAddr::V6(address) => format!("{}/64", Ipv6Addr::from_bits(address.to_bits() >> 64 << 64)),
        }
    }
}

/// Some proxies add a port, or brackets around an IPv6 address.
fn parse_hop(hop: &[u8]) -> Option<IpAddr> {
    let hop = str::from_utf8(hop).ok()?.trim();
    let with_port = || hop.parse::<SocketAddr>().ok().map(|address| address.ip());
    hop.trim_matches(['[', ']']).parse().ok().or_else(with_port).map(|ip: IpAddr| ip.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_is_believed_only_as_far_as_trusted_proxies_wrote_it() {
        let clients = ClientAddress::behind("10.0.0.0/8, fd00::1,unix,".split(',')).unwrap();
        let key = |peer: &str, headers: &[&str]| {
            clients.key(peer.parse().ok(), headers.iter().map(|text| text.as_bytes()))
        };
        assert_eq!(key("1.1.1.1", &["2.2.2.2"]), "1.1.1.1");
        assert_eq!(key("10.0.0.1", &[]), "10.0.0.1");
        assert_eq!(key("::ffff:10.0.0.1", &["6.6.6.6, 2.2.2.2:443", "10.0.0.2"]), "2.2.2.2");
        assert_eq!(key("fd00::1", &["6.6.6.6, unknown"]), "fd00::/64");
        assert_eq!(key("no address", &["::ffff:2.2.2.2"]), "2.2.2.2");
        for hop in ["2001:db8:1:2::7", "[2001:db8:1:2:ffff::1]", "[2001:DB8:1:2::9]:80"] {
            assert_eq!(key("10.0.0.1", &[hop]), "2001:db8:1:2::/64");
        }
        assert_eq!(ClientAddress::behind(["127.0.0.1"]).unwrap().key(None, [&b"2.2.2.2"[..]]), "unknown");
        assert_eq!(
            ClientAddress::behind(["proxy.internal"]).unwrap_err(),
            InvalidProxy("proxy.internal".into())
        );
    }
}
