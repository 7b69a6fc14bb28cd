//! Addresses as people write them: the one on which a node listens ([`BindAddr`]), and those of
//! other nodes ([`Seed`]).

use std::fmt;
use std::fmt::Display;
use std::net::{IpAddr, Ipv6Addr};

use crate::util::text::Shown;

mod bind;
mod seed;

pub use bind::BindAddr;
pub use seed::{Seed, is_service};

/// The usual port of a cluster's nodes.
pub const DEFAULT_PORT: u16 = 7946;

/// Most of a text that an error repeats, in characters.
const QUOTED: usize = 300;

/// A host, and a port if one is written: `10.0.0.1`, `db.example:7946`, `[::1]:7946`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address {
    /// The host.
    pub host: Host,
    /// The port, if it was written.
    pub port: Option<u16>,
}

/// A host.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Host {
    /// An address.
    Ip(IpAddr),
    /// A name to be resolved, or an IPv6 address with its interface: `fe80::1%eth0`.
    Name(String),
}

impl Address {
    /// The same address, with this port if it has none.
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

/// The error for a text that is no address.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AddressError {
    /// The text.
    pub text: String,
    /// What is wrong with it.
    pub reason: &'static str,
    /// The right form, if the meaning is clear.
    pub instead: Option<String>,
}

impl AddressError {
    /// The reason, with the right form if there is one.
    pub fn why(&self) -> String {
        let instead = self.instead.as_ref().map(|instead| format!("; write {instead}"));
        self.reason.to_owned() + &instead.unwrap_or_default()
    }
}

impl Display for AddressError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\" is not a valid address: {}", Shown(&self.text, QUOTED), self.why())
    }
}

impl std::error::Error for AddressError {}

crate::debug_as_display!(AddressError);

/// The error before the text is known.
struct Wrong(&'static str, Option<String>);

impl From<&'static str> for Wrong {
    fn from(reason: &'static str) -> Self {
        Self(reason, None)
    }
}

impl Wrong {
    fn with(self, text: &str) -> AddressError {
        AddressError { text: text.to_owned(), reason: self.0, instead: self.1 }
    }
}

/// Reads the host and the port that are there.
fn read(text: &str) -> Result<(Option<Host>, Option<u16>), Wrong> {
    let right = |text: &str| read(text).is_ok().then(|| text.to_owned());
    if text.is_empty() {
        return Err("it is empty: there is no host in it".into());
    }
    if let Some((_, rest)) = text.split_once("://") {
        let address = rest.split('/').next().unwrap_or_default();
        return Err(Wrong("it is a URL, where a host and its port are wanted", right(address)));
    }
    if let Some((address, rest)) = text.split_once('/') {
        return Err(if is_digits(rest) {
            "it is a network, where one host is wanted".into()
        } else {
            Wrong("what follows the slash is no part of an address", right(address))
        });
    }
    let (name, port) = match text.strip_prefix('[').map(|rest| rest.split_once(']')) {
        Some(Some((name, ""))) => (name, None),
        Some(Some((name, port))) => {
            (name, Some(port.strip_prefix(':').ok_or("there is no colon after the bracket")?))
        }
        Some(None) => return Err("a bracket is open".into()),
        None if is_ipv6(text) && !ends_in_port(text) => (text, None),
        None => match text.rsplit_once(':') {
            Some((ip, port)) if ip.contains(':') => {
                let ip = if ip == ":" { "::" } else { ip };
                let right = right(&format!("[{ip}]:{port}"));
                return Err(Wrong(
                    "it has several colons: an IPv6 address stands in brackets if a port follows",
                    right,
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
    Ok((host(name)?, port.map_err(|()| "the port is no number from 1 to 65535")?))
}

fn host(name: &str) -> Result<Option<Host>, Wrong> {
    let last = name.trim_end_matches('.').rsplit('.').next().unwrap_or_default();
    if matches!(name, "" | "*") {
        Ok(None)
    } else if let Ok(ip) = name.parse() {
        Ok(Some(Host::Ip(ip)))
    } else if is_ipv6(name) {
        Ok(Some(Host::Name(name.to_owned())))
    } else if name.len() > 253 {
        Err("a host name has at most 253 bytes".into())
    } else if !name.chars().all(|c| c.is_alphanumeric() || "-._".contains(c)) {
        Err("there is a character in it that no host name has".into())
    } else if name.parse::<u16>().is_ok() {
        Err("it is a number alone, where a host is wanted".into())
    } else if name.contains('.') && is_digits(last) {
        // The system's resolver would accept 010.0.0.1 and 10.1 as other addresses.
        Err("an IPv4 address has four numbers, up to 255 and without zeros in front".into())
    } else {
        Ok(Some(Host::Name(name.to_ascii_lowercase())))
    }
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Whether it is an IPv6 address, with or without an interface.
fn is_ipv6(text: &str) -> bool {
    let (ip, interface) = text.split_once('%').unwrap_or((text, "0"));
    let is_name =
        !interface.is_empty() && interface.chars().all(|c| c.is_alphanumeric() || "-._".contains(c));
    is_name && ip.parse::<Ipv6Addr>().is_ok()
}

/// Whether the last group of an IPv6 address is more likely a port, as in `::1:7946`. Random groups
/// may look like one as well, but then the group before is rarely as short as those that people
/// choose.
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
    fn an_ipv6_address_is_one_unless_it_ends_in_a_port() {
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
    fn addresses_are_read_back_as_printed_and_nothing_panics() {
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
