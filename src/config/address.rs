//! Parsing of user-supplied addresses: the node's own address ([`BindAddr`]) and the addresses of peers
//! ([`Seed`]).

use std::fmt;
use std::fmt::Display;
use std::net::{IpAddr, Ipv6Addr};

use crate::util::text::Shown;

mod bind;
mod seed;

pub use bind::BindAddr;
pub use seed::{Seed, is_service};

/// The default cluster port.
pub const DEFAULT_PORT: u16 = 7946;

/// Maximum length of the input quoted in an error, in characters.
const MAX_QUOTED_CHARS: usize = 300;

/// A host with an optional port, such as `10.0.0.1`, `db.example:7946` or `[::1]:7946`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address {
    /// The IP address or host name.
    pub host: Host,
    /// The port, if specified.
    pub port: Option<u16>,
}

/// An IP address or a host name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Host {
    /// An IP address.
    Ip(IpAddr),
    /// A host name to resolve, or an IPv6 address with a zone, such as `fe80::1%eth0`.
    Name(String),
}

impl Address {
    /// Returns this address, with `port` as the default if no port was specified.
    pub fn or_port(self, port: u16) -> Self {
        Self { port: self.port.or(Some(port)), ..self }
    }
}

impl Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.host {
            Host::Ip(IpAddr::V6(ip)) => write!(f, "[{ip}]")?,
            Host::Ip(ip) => write!(f, "{ip}")?,
            Host::Name(name) if name.contains(':') => write!(f, "[{name}]")?,
            Host::Name(name) => write!(f, "{name}")?,
        }
        self.port.map_or(Ok(()), |port| write!(f, ":{port}"))
    }
}

/// The error returned when a string is not a valid address.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AddressError {
    /// The rejected input.
    pub text: String,
    /// The reason why the input is invalid.
    pub reason: &'static str,
    /// A suggested correction of the input, if it is clear which address was meant.
    pub instead: Option<String>,
}

impl AddressError {
    /// Returns the reason why the address is invalid, followed by the suggested correction if there is one.
    pub fn why(&self) -> String {
        let instead = self.instead.as_ref().map(|instead| format!("; write {instead}"));
        self.reason.to_owned() + &instead.unwrap_or_default()
    }
}

impl Display for AddressError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\" is not a valid address: {}", Shown(&self.text, MAX_QUOTED_CHARS), self.why())
    }
}

impl std::error::Error for AddressError {}

crate::debug_as_display!(AddressError);

/// The reason why an address is invalid, and a suggested correction. Unlike [`AddressError`], this type does
/// not include the rejected input.
struct InvalidAddress(&'static str, Option<String>);

impl From<&'static str> for InvalidAddress {
    fn from(reason: &'static str) -> Self {
        Self(reason, None)
    }
}

impl InvalidAddress {
    fn with(self, text: &str) -> AddressError {
        AddressError { text: text.to_owned(), reason: self.0, instead: self.1 }
    }
}

/// Parses an optional host and an optional port.
fn read(text: &str) -> Result<(Option<Host>, Option<u16>), InvalidAddress> {
    let suggest = |text: &str| read(text).is_ok().then(|| text.to_owned());
    if text.is_empty() {
        return Err("the address is empty".into());
    }
    if let Some((_, rest)) = text.split_once("://") {
        let address = rest.split('/').next().unwrap_or_default();
        return Err(InvalidAddress("expected a host and port, found a URL", suggest(address)));
    }
    if let Some((address, rest)) = text.split_once('/') {
        return Err(if is_digits(rest) {
            "expected a single host, found a network".into()
        } else {
            InvalidAddress("unexpected text after the slash", suggest(address))
        });
    }
    let (name, port) = match text.strip_prefix('[').map(|rest| rest.split_once(']')) {
        Some(Some((name, ""))) => (name, None),
        Some(Some((name, port))) => {
            (name, Some(port.strip_prefix(':').ok_or("missing colon after the closing bracket")?))
        }
        Some(None) => return Err("unclosed bracket".into()),
        None if is_ipv6(text) && !ends_in_port(text) => (text, None),
        None => match text.rsplit_once(':') {
            Some((ip, port)) if ip.contains(':') => {
                let ip = if ip == ":" { "::" } else { ip };
                let suggest = suggest(&format!("[{ip}]:{port}"));
                return Err(InvalidAddress(
                    "an IPv6 address must be enclosed in brackets when a port follows",
                    suggest,
                ));
            }
            Some((name, port)) => (name, Some(port)),
            None => (text, None),
        },
    };
    let port = match port {
        Some(port) if !is_digits(port) => Err(()),
        port => port.map(str::parse).transpose().map_err(drop),
    };
    Ok((host(name)?, port.map_err(|()| "the port must be a number from 1 to 65535")?))
}

fn host(name: &str) -> Result<Option<Host>, InvalidAddress> {
    let last = name.trim_end_matches('.').rsplit('.').next().unwrap_or_default();
    if matches!(name, "" | "*") {
        Ok(None)
    } else if let Ok(ip) = name.parse() {
        Ok(Some(Host::Ip(ip)))
    } else if is_ipv6(name) {
        Ok(Some(Host::Name(name.to_owned())))
    } else if name.len() > 253 {
        Err("the host name is too long (max 253 bytes)".into())
    } else if !name.chars().all(|c| c.is_alphanumeric() || "-._".contains(c)) {
        Err("invalid character in the host name".into())
    } else if name.parse::<u16>().is_ok() {
        Err("expected a host, found only a number".into())
    } else if name.contains('.') && is_digits(last) {
        // The system resolver would accept `010.0.0.1` and `10.1`, but resolve them to unexpected addresses.
        Err("an IPv4 address must be four numbers from 0 to 255, without leading zeros".into())
    } else {
        Ok(Some(Host::Name(name.to_ascii_lowercase())))
    }
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns whether `text` is an IPv6 address, with or without a zone.
fn is_ipv6(text: &str) -> bool {
    let (ip, interface) = text.split_once('%').unwrap_or((text, "0"));
    let is_name =
        !interface.is_empty() && interface.chars().all(|c| c.is_alphanumeric() || "-._".contains(c));
    is_name && ip.parse::<Ipv6Addr>().is_ok()
}

/// Returns whether the last group of an IPv6 address was probably meant as a port, as in `::1:7946`.
///
/// The last group of a randomly generated address can also look like a port. To tell the two cases apart,
/// this also checks that the preceding group is short, which is typical of manually assigned addresses.
fn ends_in_port(ip: &str) -> bool {
    let Some((host, port)) = ip.rsplit_once(':') else { return false };
    let host = if host == ":" { "::" } else { host };
    let short = host.rsplit(':').next().is_some_and(|group| group.len() <= 2);
    let is_port = port.parse() == Ok(DEFAULT_PORT) || (short && port.len() == 4 && !port.starts_with('0'));
    is_port && is_digits(port) && is_ipv6(host)
}

#[cfg(test)]
mod tests {
    use rand::rngs::Xoshiro256PlusPlus;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn ipv6_address_with_unbracketed_port_is_detected() {
        for ip in [
            "::1",
            "::",
            "fd00::1:2",
            "fd00::1:80",
            "fd00::5054:ff:fe12:3456",
            "fd00::7:a946",
            "1:2:3:4:5:6:7:7946",
        ] {
            assert!(!ends_in_port(ip), "{ip}");
        }
        for ip in ["::1:7946", "::1:7000", "2001:db8::5:7946", "fd00::5054:ff:fe12:7946", "::7946"] {
            assert!(ends_in_port(ip), "{ip}");
        }
    }

    #[test]
    #[ignore = "slow without optimization; .ci/run quick runs it"]
    fn addresses_round_trip_and_never_panic() {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        let some = [
            "[",
            "]",
            ":",
            "::",
            "/",
            "://",
            "%",
            ".",
            "0",
            "1",
            "10.0.0.1",
            "fd00::1",
            "7946",
            "65536",
            "localhost",
            "db",
            "É",
            "_a._b.",
            "*",
            "\"",
            "\u{feff}",
            "fe80::1%2",
            "tcp",
        ];
        let mut read = 0;
        for _ in 0..50_000 {
            let text: String =
                (0..rng.random_range(0..6)).map(|_| some[rng.random_range(0..some.len())]).collect();
            if let Ok(bind) = text.parse::<BindAddr>() {
                assert_eq!(bind.to_string().parse(), Ok(bind), "{text}");
                read += 1;
            }
            match text.parse::<Seed>() {
                Ok(seed) => assert_eq!(seed.to_string().parse(), Ok(seed), "{text}"),
                Err(AddressError { instead: Some(instead), .. }) => {
                    assert!(instead.parse::<Seed>().is_ok(), "{text}: {instead}");
                }
                Err(_) => {}
            }
        }
        assert!(read > 1000, "{read}");
    }
}
