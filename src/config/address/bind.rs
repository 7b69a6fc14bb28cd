//! The address that a node binds or advertises.

use std::convert::Infallible;
use std::fmt;
use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use super::{Address, AddressError, Host, parse_host, parse_host_and_port};
use crate::config::parse::{clean, read_from_text};

/// The address that a node binds or advertises: `127.0.0.1:7946`, `10.0.0.1`, `[::1]:7946`, `localhost:7946`,
/// or `:7946` for all interfaces.
///
/// ```
/// # use memberlist_protocol::config::address::{BindAddr, DEFAULT_PORT};
/// let bind: BindAddr = ":7000".parse()?;
/// assert_eq!(bind.to_string(), "0.0.0.0:7000");
/// let bind: BindAddr = "::1".parse()?;
/// assert_eq!(bind.0.or_port(DEFAULT_PORT).to_string(), "[::1]:7946");
/// # Ok::<(), memberlist_protocol::config::address::AddressError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BindAddr(pub Address);

impl Display for BindAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Returns the host to bind. A missing host means all interfaces.
fn bind_host(host: Option<Host>) -> Host {
    match host {
        None => Host::Ip(Ipv4Addr::UNSPECIFIED.into()),
        Some(Host::Name(name)) if name == "localhost" => Host::Ip(Ipv4Addr::LOCALHOST.into()),
        Some(host) => host,
    }
}

impl FromStr for BindAddr {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let (host, port) = parse_host_and_port(clean(text)).map_err(|error| error.with_input(text))?;
        Ok(Self(Address { host: bind_host(host), port }))
    }
}

read_from_text!(BindAddr, "an address such as \"0.0.0.0:7946\"");

/// Lets one `TryInto<BindAddr>` bound accept both strings and the types whose conversion cannot fail.
impl From<Infallible> for AddressError {
    fn from(never: Infallible) -> Self {
        match never {}
    }
}

impl From<SocketAddr> for BindAddr {
    fn from(addr: SocketAddr) -> Self {
        let host = match addr {
            // `IpAddr` cannot hold a zone, so such an address is kept as text.
            SocketAddr::V6(addr) if addr.scope_id() != 0 => {
                Host::Name(format!("{}%{}", addr.ip(), addr.scope_id()))
            }
            addr => Host::Ip(addr.ip()),
        };
        Self(Address { host, port: Some(addr.port()) })
    }
}

macro_rules! from_text {
    ($($text:ty),*) => { $(
        impl TryFrom<$text> for BindAddr {
            type Error = AddressError;

            fn try_from(text: $text) -> Result<Self, AddressError> {
                text.parse()
            }
        }

        impl TryFrom<($text, u16)> for BindAddr {
            type Error = AddressError;

            fn try_from((name, port): ($text, u16)) -> Result<Self, AddressError> {
                let host = parse_host(clean(&name)).map_err(|error| error.with_input(&name))?;
                Ok(Self(Address { host: bind_host(host), port: Some(port) }))
            }
        }
    )* };
}

from_text!(&str, &String, String);

macro_rules! from_ip {
    ($($ip:ty),*) => { $(
        impl From<($ip, u16)> for BindAddr {
            fn from(addr: ($ip, u16)) -> Self {
                SocketAddr::from(addr).into()
            }
        }
    )* };
}

from_ip!(IpAddr, Ipv4Addr, Ipv6Addr);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bind_address_from_rust_types_matches_parsed_string() {
        let read = |text: &str| text.parse::<BindAddr>();
        let socket = |text: &str| BindAddr::from(text.parse::<SocketAddr>().unwrap());
        assert_eq!(read("10.0.0.1:7"), Ok(socket("10.0.0.1:7")));
        assert_eq!(read("[fe80::1%2]:7"), Ok(socket("[fe80::1%2]:7")));
        assert_eq!(read("10.0.0.1:7"), BindAddr::try_from(("10.0.0.1", 7)));
        assert_eq!(read("[::1]:7"), Ok(BindAddr::from((Ipv6Addr::LOCALHOST, 7))));
        assert_eq!(read("localhost:7"), BindAddr::try_from(("LOCALHOST".to_owned(), 7)));
        assert_eq!(read("*:7"), Ok(BindAddr::from((Ipv4Addr::UNSPECIFIED, 7))));
    }

    #[test]
    fn address_error_gives_reason_and_suggestion() {
        for (text, expected) in [
            ("", "empty"),
            ("7946", "only a number"),
            ("[::1", "unclosed bracket"),
            ("[::1]7946", "missing colon"),
            ("::1:7946", "write [::1]:7946"),
            (":::7946", "write [::]:7946"),
            ("https://[::1]:7946/metrics", "write [::1]:7946"),
            ("127.0.0.1:7946/udp", "write 127.0.0.1:7946"),
            ("10.0.0.5/24", "found a network"),
            ("10.0.0.256", "four numbers"),
            ("010.0.0.1:7946", "four numbers"),
            ("db:+7", "the port must be a number"),
            ("db:", "the port must be a number"),
            ("a b:7", "character"),
        ] {
            let error = text.parse::<BindAddr>().expect_err(text).to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
