//! The key for limiting the clients of a web service by their address.
//!
//! The *peer* is the other end of the TCP connection, and is either the client or a proxy. It is `None` if the server
//! reports no IP address, as for a Unix socket. A proxy is *listed* if the application trusts it. Each proxy appends an
//! *entry* to a header, with the address from which it got the request.

use std::borrow::Cow;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;

use super::proxy_warning::ProxyWarning;

/// The well-known /96 prefix of NAT64 (RFC 6052).
const NAT64_PREFIX: Ipv6Addr = Ipv6Addr::new(0x64, 0xff9b, 0, 0, 0, 0, 0, 0);

/// The /48 prefix for local translators (RFC 8215), in which the position of the IPv4 address varies.
const LOCAL_NAT64_PREFIX: [u16; 3] = [0x64, 0xff9b, 1];

/// The address from which Istio's sidecar connects to its application.
const SIDECAR: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 6));
const SIDECAR_V6: IpAddr = IpAddr::V6(Ipv6Addr::from_bits(6));

/// Finds the address of an HTTP client, as a key for a [`RateLimiter`](super::RateLimiter).
///
/// Clients can forge the header `X-Forwarded-For`, so it is believed only as far as trusted proxies have written it.
/// IPv6 addresses are grouped by their first 64 bits, because one client usually has a whole such network.
///
/// If a request suggests that the settings do not match the proxies, a warning is logged once per process. The
/// [manual](https://github.com/actix-memberlist/actix-memberlist/blob/main/docs/services/rate-limits.md#client-addresses) has
/// the settings for common platforms.
///
/// Behind AWS CloudFront, `header("CloudFront-Viewer-Address")` also works if the origin request policy adds that
/// header. The tests run nginx and HAProxy. They use the header formats of the other platforms, but not those services
/// themselves.
///
/// The warnings and their fixes are:
///
/// - "a request did not come from a listed proxy": Add the proxy's network to `behind`.
/// - "a listed proxy sent no client address": Make the proxy write the header, or correct `header` or `hops`.
/// - "a request was forwarded by an unlisted address": Set `hops` or `header`.
/// - "a client's address is in a listed network": Raise `hops`, or name a header of the outermost proxy.
/// - "the address of a client is unknown": List `unix` for a Unix socket. In axum, use `serve_axum`, or
///   provide `ConnectInfo`.
///
/// A health check, an internal client or a forged header can cause a warning although the settings are correct.
/// There is no warning if `hops` selects an unlisted proxy, or if you use `direct` behind a proxy that writes none of
/// `X-Forwarded-For`, `X-Real-IP` and `Forwarded`, unless that proxy is Istio's sidecar.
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
    /// The name of the header that contains the client's address, in lower case.
    header: Cow<'static, str>,
    /// The position of the client from the end of the header. Without it, listed proxies are skipped.
    hops: Option<usize>,
    nat64_prefix: Ipv6Addr,
}

/// The error for a proxy that is neither an IP address nor a network.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid proxy {0:?}: expected an IP address, or a network such as 10.0.0.0/8")]
pub struct InvalidProxy(String);

actix_memberlist::internal::debug_as_display!(InvalidProxy);

/// The error for a name that [`ClientAddress::header`] cannot use.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid header {0:?}: expected the name of a header that contains only IP addresses, such as X-Real-IP"
)]
pub struct InvalidAddressHeader(String);

actix_memberlist::internal::debug_as_display!(InvalidAddressHeader);

impl ClientAddress {
    /// Uses the address of each connection, for a service that clients reach directly. Behind a proxy, all clients
    /// would share one limit.
    pub fn direct() -> Self {
        Self {
            proxies: Arc::default(),
            trusts_unix_socket: false,
            header: "x-forwarded-for".into(),
            hops: None,
            nat64_prefix: NAT64_PREFIX,
        }
    }

    /// Believes `X-Forwarded-For` from these proxies, which are IP addresses or networks such as `10.0.0.0/8`.
    /// The word `unix` stands for a proxy that connects over a Unix socket. Surrounding whitespace and empty strings are ignored.
    ///
    /// The client is the last address in the header that is not listed. A client inside a listed network can therefore
    /// choose its key, unless you set [`hops`](Self::hops) or [`header`](Self::header). If such a client connects
    /// directly, it counts as a proxy, and can choose its key with any setting.
    ///
    /// # Errors
    /// Returns [`InvalidProxy`] for the first string that is invalid.
    pub fn behind(proxies: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self, InvalidProxy> {
        let mut networks = Vec::new();
        let mut trusts_unix_socket = false;
        for proxy in proxies {
            match proxy.as_ref().trim() {
                "" => {}
                "unix" => trusts_unix_socket = true,
                text => networks.push(parse_network(text)?),
            }
        }
        Ok(Self { proxies: networks.into(), trusts_unix_socket, ..Self::direct() })
    }

    /// Takes the client's address from a fixed position in the header: 1 is the last address, 2 is the address before
    /// it, and 0 is the connection's address. Only the proxy that connects to the service then has to be
    /// [listed](Self::behind).
    ///
    /// Pass the number of addresses that your proxies append, such as 2 for Google's Application Load Balancer. If the
    /// number is too high, or a client can bypass the outermost proxy, the client can choose its key.
    #[must_use]
    pub fn hops(self, hops: usize) -> Self {
        Self { hops: Some(hops), ..self }
    }

    /// Reads this header instead of `X-Forwarded-For`, if the request comes from a [listed](Self::behind) proxy. The
    /// last address counts, unless you set [`hops`](Self::hops).
    ///
    /// Your proxy must write the header in every request. Otherwise, a client can choose its key.
    ///
    /// ```
    /// # use actix_memberlist_services::rate_limit::ClientAddress;
    /// let clients = ClientAddress::behind(["127.0.0.1"])?.header("X-Real-IP")?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// Returns [`InvalidAddressHeader`] if the name is invalid, or is `Forwarded`, whose syntax is not supported.
    pub fn header(self, name: &str) -> Result<Self, InvalidAddressHeader> {
        let header = name.trim().to_ascii_lowercase();
        let is_valid = header.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        if header.is_empty() || !is_valid || header == "forwarded" {
            return Err(InvalidAddressHeader(name.to_owned()));
        }
        Ok(Self { header: header.into(), hops: self.hops.or(Some(1)), ..self })
    }

    /// Sets the /96 prefix of a translator through which IPv4 clients reach the service. The key of such a client is
    /// its IPv4 address. The well-known prefix `64:ff9b::` always applies.
    ///
    /// Within `64:ff9b:1::/48`, the key is the whole IPv6 address by default.
    #[doc(alias = "SIIT")]
    #[must_use]
    pub fn nat64_prefix(self, prefix: Ipv6Addr) -> Self {
        Self { nat64_prefix: prefix, ..self }
    }

    /// Returns the key for a request from the address `peer`, with the values of its `X-Forwarded-For` headers in their
    /// order, or those of the [named header](Self::header). All clients whose address is unknown share one key.
    pub fn key<'h>(
        &self,
        peer: Option<IpAddr>,
        forwarded_for: impl IntoIterator<Item = &'h [u8], IntoIter: DoubleEndedIterator>,
    ) -> String {
        // The entries are read from the end, where the nearest proxy has written. The client can forge the first ones.
        let entries = forwarded_for.into_iter().rev().flat_map(|header| header.rsplit(|byte| *byte == b','));
        let peer = peer.map(|peer| peer.to_canonical());

        let (client, warning) = self.find_client(peer, entries);
        let Some(client) = client else {
            ProxyWarning::UnknownPeer.log(peer, &self.header);
            return "unknown".to_owned();
        };
        if let Some(warning) = warning {
            warning.log(peer, &self.header);
        }

        match client {
            IpAddr::V4(address) => address.to_string(),
            IpAddr::V6(address) => self.ipv6_key(address),
        }
    }

    /// Returns the key of a request. `values` returns the values of the header with a given name.
    #[cfg(any(feature = "rate-limit-actix-web", feature = "rate-limit-tower"))]
    pub(super) fn key_of_request<'h, V: DoubleEndedIterator<Item = &'h [u8]>>(
        &self,
        peer: Option<IpAddr>,
        values: impl Fn(&str) -> V,
    ) -> String {
        // `key` sees only one header. Other headers also reveal a proxy in front of a service that expects none. They
        // cause a warning, but never affect the key.
        let is_present = |name: &&str| values(name).next().is_some();
        if !self.expects_proxy()
            && let Some(header) = ["x-real-ip", "forwarded"].into_iter().find(is_present)
        {
            ProxyWarning::UnlistedProxy.log(peer, header);
        }

        self.key(peer, values(&self.header))
    }

    /// Returns the address to limit, and a warning if the request does not match the settings. `entries` starts at the
    /// end of the header.
    ///
    /// If no trusted entry names the client, a proxy or the peer stands in for it. The address is therefore `None` only
    /// if the peer has none.
    fn find_client<'h>(
        &self,
        peer: Option<IpAddr>,
        mut entries: impl Iterator<Item = &'h [u8]>,
    ) -> (Option<IpAddr>, Option<ProxyWarning>) {
        if !self.is_listed_peer(peer) {
            // The header is not believed, so the peer counts as the client. That is wrong if the peer is a proxy.
            let is_sidecar = matches!(peer, Some(SIDECAR | SIDECAR_V6));
            let mut has_forwarding_header = || entries.next().is_some();
            let suspects_unlisted_proxy = self.expects_proxy() || is_sidecar || has_forwarding_header();
            return (peer, suspects_unlisted_proxy.then_some(ProxyWarning::UnlistedProxy));
        }

        match self.hops {
            None => self.first_unlisted(peer, entries),
            Some(0) => (peer, None),
            Some(hops) => {
                let Some(client) = entries.nth(hops - 1).and_then(|entry| self.parse_entry(entry)) else {
                    // No other entry is a safe substitute, because the client may have written it.
                    return (peer, Some(ProxyWarning::NoClientAddress));
                };
                let warning = self.is_listed(client).then_some(ProxyWarning::ListedClient);
                (Some(client), warning)
            }
        }
    }

    /// Follows the entries back from a listed `peer` to the first address that is not listed. If the entries end before
    /// that, or one is invalid, returns the outermost listed proxy instead.
    fn first_unlisted<'h>(
        &self,
        peer: Option<IpAddr>,
        mut entries: impl Iterator<Item = &'h [u8]>,
    ) -> (Option<IpAddr>, Option<ProxyWarning>) {
        let mut outermost_proxy = peer;
        while let Some(address) = entries.next().and_then(|entry| self.parse_entry(entry)) {
            if !self.is_listed(address) {
                // A further entry is either forged, or the real client of a proxy that is not listed.
                let has_further_entry = entries.next().is_some();
                return (Some(address), has_further_entry.then_some(ProxyWarning::UnlistedHop));
            }
            outermost_proxy = Some(address);
        }
        (outermost_proxy, Some(ProxyWarning::NoClientAddress))
    }

    /// Returns whether the application has listed any proxy.
    fn expects_proxy(&self) -> bool {
        self.trusts_unix_socket || !self.proxies.is_empty()
    }

    /// A peer without an address is assumed to connect over a Unix socket.
    fn is_listed_peer(&self, peer: Option<IpAddr>) -> bool {
        match peer {
            Some(address) => self.is_listed(address),
            None => self.trusts_unix_socket,
        }
    }

    fn is_listed(&self, address: IpAddr) -> bool {
        self.proxies.iter().any(|proxy| proxy.contains(&address))
    }

    /// Parses an entry of the header, such as `192.0.2.1`, `192.0.2.1:80`, `::1`, `[::1]` or `[::1]:80`.
    fn parse_entry(&self, entry: &[u8]) -> Option<IpAddr> {
        let mut text = str::from_utf8(entry).ok()?.trim();
        // CloudFront appends the port without brackets, so it could pass for a part of an IPv6 address.
        if self.header == "cloudfront-viewer-address" {
            let (without_port, _port) = text.rsplit_once(':')?;
            text = without_port;
        }

        let address = match text.trim_matches(['[', ']']).parse::<IpAddr>() {
            Ok(address) => address,
            Err(_) => text.parse::<SocketAddr>().ok()?.ip(),
        };
        Some(address.to_canonical())
    }

    /// Returns the /64 network of an address. A NAT64 translator maps all IPv4 clients into one such network, so the
    /// key of a translated address is the IPv4 address in its last 32 bits. If the position of the IPv4 address varies,
    /// the key is the whole address.
    fn ipv6_key(&self, address: Ipv6Addr) -> String {
        let bits = address.to_bits();
        let shares_96_bits = |prefix: Ipv6Addr| prefix.to_bits() >> 32 == bits >> 32;
        if shares_96_bits(NAT64_PREFIX) || shares_96_bits(self.nat64_prefix) {
            Ipv4Addr::from_bits(bits as u32).to_string()
        } else if address.segments().starts_with(&LOCAL_NAT64_PREFIX) {
            address.to_string()
        } else {
            let network = Ipv6Addr::from_bits(bits >> 64 << 64);
            format!("{network}/64")
        }
    }
}

/// Parses a network, or a single address as a network.
fn parse_network(text: &str) -> Result<IpNet, InvalidProxy> {
    if let Ok(network) = text.parse() {
        return Ok(network);
    }
    let address: IpAddr = text.parse().map_err(|_| InvalidProxy(text.to_owned()))?;
    Ok(address.to_canonical().into())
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
