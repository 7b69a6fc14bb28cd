//! Seed addresses.

use std::fmt;
use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use super::{Address, AddressError, Host, InvalidAddress, is_digits, parse_host_and_port};
use crate::config::parse::{clean, is_padding, read_from_text};
use crate::membership::check_name;

/// An address through which a node joins a cluster: `10.0.0.1:7946`, `db.example`, `[::1]:7946`, or a DNS SRV
/// name such as `_gossip._tcp.shop.example`.
///
/// The address may have a node name as a prefix, as in `n1/10.0.0.1`. The name is not compared with the
/// peer's name.
///
/// ```
/// # use memberlist_protocol::config::address::Seed;
/// let seeds = Seed::list("10.0.0.1:7946, db.example")?;
/// assert_eq!(seeds[1].to_string(), "db.example");
/// let error = Seed::list("http://db.example:7946").unwrap_err();
/// assert!(error.to_string().ends_with("write db.example:7946"));
/// # Ok::<(), memberlist_protocol::config::address::AddressError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Seed(pub Address);

impl Seed {
    /// Splits a list of seeds at commas, semicolons and whitespace.
    pub fn split(text: &str) -> impl Iterator<Item = &str> {
        let is_separator = |character| is_padding(character) || matches!(character, ',' | ';');
        text.split(is_separator).filter(|seed| !seed.is_empty())
    }

    /// Parses a list of seeds. An empty string yields an empty list.
    ///
    /// # Errors
    /// Returns an [`AddressError`] for the first invalid seed.
    pub fn list(text: &str) -> Result<Vec<Self>, AddressError> {
        Self::split(text).map(str::parse).collect()
    }
}

impl Display for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

read_from_text!(Seed, "a seed such as \"10.0.0.1:7946\"");

impl From<Seed> for String {
    fn from(seed: Seed) -> Self {
        seed.to_string()
    }
}

impl FromStr for Seed {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        parse_seed(clean(text)).map_err(|mut error| {
            // Drop the suggestion unless it is a valid seed itself.
            error.suggestion = error.suggestion.filter(|suggestion| parse_seed(suggestion).is_ok());
            error.with_input(text)
        })
    }
}

fn parse_seed(text: &str) -> Result<Seed, InvalidAddress> {
    let (host, port) = parse_host_and_port(strip_node_name(text)?)?;
    let host = match host.ok_or("missing host")? {
        Host::Ip(ip) => Host::Ip(check_unicast(ip.to_canonical())?),
        // This is an IPv6 address with a zone, such as `fe80::1%eth0`.
        Host::Name(name) if name.contains('%') => return Err(LINK_LOCAL.into()),
        Host::Name(name) if port.is_some() && is_service(&name) => {
            return Err("an SRV name must not have a port, because the SRV records provide the ports".into());
        }
        name => name,
    };

    if port == Some(0) {
        return Err("the port must not be 0".into());
    }
    Ok(Seed(Address { host, port }))
}

/// Removes the node name from a seed such as `n1/10.0.0.1`. Any other slash stays in the text, so that
/// `parse_host_and_port` can explain the mistake.
fn strip_node_name(text: &str) -> Result<&str, InvalidAddress> {
    let Some((before, after)) = text.split_once('/') else { return Ok(text) };
    let is_url = text.contains("://");
    if is_url || is_address_suffix(before, after) {
        return Ok(text);
    }

    check_name(before).map_err(|_| "invalid node name before the slash")?;
    Ok(after)
}

/// Returns whether the text after a slash in a seed is a prefix length or protocol, as in `10.0.0.0/8` and
/// `10.0.0.1:7946/tcp`. If not, the slash separates a node name from an address.
fn is_address_suffix(address: &str, rest: &str) -> bool {
    if rest.is_empty() || is_digits(rest) {
        return true;
    }
    let may_be_protocol = !rest.contains(['.', ':']);
    may_be_protocol && matches!(parse_host_and_port(address), Ok((Some(_host), Some(_port))))
}

const LINK_LOCAL: &str = "link-local IPv6 addresses are not supported, because the interface differs between hosts; use \
    another address of that node";

/// Checks that `ip` is a unicast address that a node can have. Maps the unspecified address to loopback.
fn check_unicast(ip: IpAddr) -> Result<IpAddr, InvalidAddress> {
    match ip {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ok(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ok(Ipv6Addr::LOCALHOST.into()),
        IpAddr::V6(ip) if ip.is_unicast_link_local() => Err(LINK_LOCAL.into()),
        ip if ip.is_multicast() || ip == IpAddr::V4(Ipv4Addr::BROADCAST) => {
            Err("cannot join a multicast or broadcast address".into())
        }
        ip => Ok(ip),
    }
}

/// Returns whether `name` is a DNS SRV name of the form `_service._proto.domain` (RFC 2782).
pub fn is_service(name: &str) -> bool {
    let has_underscore = |label: &str| label.len() > 1 && label.starts_with('_');
    let mut labels = name.split('.');
    labels.next().is_some_and(has_underscore)
        && labels.next().is_some_and(has_underscore)
        && labels.next().is_some_and(|domain| !domain.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::address::BindAddr;

    #[test]
    fn seed_at_a_multicast_or_link_local_address_is_refused() {
        for (seed, reason) in [
            ("255.255.255.255:1", "multicast or broadcast"),
            ("224.0.0.1", "multicast or broadcast"),
            ("[ff02::1]:7946", "multicast or broadcast"),
            ("fe80::1%2", "interface"),
            ("[fe80::1%eth0]:7946", "interface"),
            ("fe80::1", "interface"),
            ("7946", "only a number"),
            ("db.example:7946/", "write db.example:7946"),
            ("https://db.example/x", "write db.example"),
            ("[\"a\"", "unclosed bracket"),
        ] {
            let error = Seed::list(seed).expect_err(seed).to_string();
            assert!(error.contains(reason), "{error}");
        }
        assert_eq!("0.0.0.0:9".parse(), "127.0.0.1:9".parse::<Seed>());
    }

    #[test]
    fn bind_address_and_seeds_deserialize() {
        #[derive(serde::Deserialize)]
        struct Settings {
            bind: BindAddr,
            seeds: Vec<Seed>,
        }
        let read = toml::from_str::<Settings>;
        let settings = read("bind = \":7946\"\nseeds = [\"db\", \" ::1 \"]").unwrap();
        assert_eq!(settings.bind.to_string(), "0.0.0.0:7946");
        assert_eq!(settings.seeds, Seed::list("db,[::1]").unwrap());
        let error = read("bind = \"http://a\"\nseeds = []").map(|_| ()).unwrap_err();
        assert!(error.message().ends_with("write a"), "{error}");
    }

    #[test]
    fn service_name_has_two_labels_with_underscores_and_a_domain() {
        assert!(is_service("_a._b.c"));
        for name in ["a._b.c", "_a.b.c", "_._b.c", "_a._b", "_a._b."] {
            assert!(!is_service(name), "{name}");
        }
    }
}
