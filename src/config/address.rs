//! Parsing of user-supplied addresses: the node's own address ([`BindAddr`]) and the addresses of peers
//! ([`Seed`]).

use std::fmt;
use std::fmt::Display;
use std::net::{IpAddr, Ipv6Addr};

use crate::util::text::Shown;

mod bind;
pub(crate) mod seed;

pub use bind::BindAddr;
pub use seed::Seed;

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
        if let Some(port) = self.port {
            write!(f, ":{port}")?;
        }
        Ok(())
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
        match &self.instead {
            Some(instead) => format!("{}; write {instead}", self.reason),
            None => self.reason.to_owned(),
        }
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
struct InvalidAddress {
    reason: &'static str,
    suggestion: Option<String>,
}

impl From<&'static str> for InvalidAddress {
    fn from(reason: &'static str) -> Self {
        Self { reason, suggestion: None }
    }
}

impl InvalidAddress {
    /// Suggests `correction`, if that is a valid address.
    fn suggesting(reason: &'static str, correction: &str) -> Self {
        let suggestion = parse_host_and_port(correction).is_ok().then(|| correction.to_owned());
        Self { reason, suggestion }
    }

    fn with_input(self, text: &str) -> AddressError {
        AddressError { text: text.to_owned(), reason: self.reason, instead: self.suggestion }
    }
}

/// Parses an optional host and an optional port.
fn parse_host_and_port(text: &str) -> Result<(Option<Host>, Option<u16>), InvalidAddress> {
    if text.is_empty() {
        return Err("the address is empty".into());
    }
    check_no_slash(text)?;

    let (host, port) = split_off_port(text)?;
    let host = parse_host(host)?;
    let port = port.map(parse_port).transpose()?;
    Ok((host, port))
}

/// Explains the usual mistakes that contain a slash: a URL, a network, and a suffix such as `/udp`.
fn check_no_slash(text: &str) -> Result<(), InvalidAddress> {
    if let Some((_scheme, rest)) = text.split_once("://") {
        let address = rest.split('/').next().unwrap_or_default();
        return Err(InvalidAddress::suggesting("expected a host and port, found a URL", address));
    }

    match text.split_once('/') {
        None => Ok(()),
        Some((_, suffix)) if is_digits(suffix) => Err("expected a single host, found a network".into()),
        Some((address, _)) => Err(InvalidAddress::suggesting("unexpected text after the slash", address)),
    }
}

/// Splits an address into its host, without brackets, and its port.
fn split_off_port(text: &str) -> Result<(&str, Option<&str>), InvalidAddress> {
    if let Some(bracketed) = text.strip_prefix('[') {
        let (host, rest) = bracketed.split_once(']').ok_or("unclosed bracket")?;
        if rest.is_empty() {
            return Ok((host, None));
        }
        let port = rest.strip_prefix(':').ok_or("missing colon after the closing bracket")?;
        return Ok((host, Some(port)));
    }

    // Text such as `::1:7946` is a valid IPv6 address, but was probably meant to have a port. It is rejected below.
    if is_ipv6(text) && !ends_in_port(text) {
        return Ok((text, None));
    }

    match split_at_last_colon(text) {
        Some((ip, port)) if ip.contains(':') => {
            let reason = "an IPv6 address must be enclosed in brackets when a port follows";
            Err(InvalidAddress::suggesting(reason, &format!("[{ip}]:{port}")))
        }
        Some((host, port)) => Ok((host, Some(port))),
        None => Ok((text, None)),
    }
}

/// Splits `text` into a host and a port. As a special case, `::7946` yields the host `::` instead of `:`.
fn split_at_last_colon(text: &str) -> Option<(&str, &str)> {
    match text.rsplit_once(':')? {
        (":", port) => Some(("::", port)),
        parts => Some(parts),
    }
}

fn parse_port(text: &str) -> Result<u16, InvalidAddress> {
    // `parse` alone would accept a plus sign.
    match text.parse() {
        Ok(port) if is_digits(text) => Ok(port),
        _ => Err("the port must be a number from 1 to 65535".into()),
    }
}

/// Returns `None` for an empty host and for `*`.
fn parse_host(name: &str) -> Result<Option<Host>, InvalidAddress> {
    if matches!(name, "" | "*") {
        return Ok(None);
    }
    if let Ok(ip) = name.parse() {
        return Ok(Some(Host::Ip(ip)));
    }
    // An IPv6 address that `IpAddr` rejects has a zone.
    if is_ipv6(name) {
        return Ok(Some(Host::Name(name.to_owned())));
    }

    check_host_name(name)?;
    Ok(Some(Host::Name(name.to_ascii_lowercase())))
}

fn check_host_name(name: &str) -> Result<(), &'static str> {
    let last_label = name.trim_end_matches('.').rsplit('.').next().unwrap_or_default();
    if name.len() > 253 {
        Err("the host name is too long (max 253 bytes)")
    } else if !name.chars().all(is_name_character) {
        Err("invalid character in the host name")
    } else if name.parse::<u16>().is_ok() {
        Err("expected a host, found only a number")
    } else if name.contains('.') && is_digits(last_label) {
        // The system resolver would accept `010.0.0.1` and `10.1`, but resolve them to unexpected addresses.
        Err("an IPv4 address must be four numbers from 0 to 255, without leading zeros")
    } else {
        Ok(())
    }
}

fn is_name_character(character: char) -> bool {
    character.is_alphanumeric() || "-._".contains(character)
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns whether `text` is an IPv6 address, with or without a zone.
fn is_ipv6(text: &str) -> bool {
    let ip = match text.split_once('%') {
        Some((_, zone)) if zone.is_empty() || !zone.chars().all(is_name_character) => return false,
        Some((ip, _)) => ip,
        None => text,
    };
    ip.parse::<Ipv6Addr>().is_ok()
}

/// Returns whether the last group of an IPv6 address was probably meant as a port, as in `::1:7946`.
///
/// The default port always counts. Another four-digit number could be the last group of a randomly generated
/// address, so it counts only after a short group, which is typical of manually assigned addresses.
fn ends_in_port(ip: &str) -> bool {
    let Some((host, port)) = split_at_last_colon(ip) else { return false };
    if !is_digits(port) || !is_ipv6(host) {
        return false;
    }

    let follows_short_group = host.rsplit(':').next().is_some_and(|group| group.len() <= 2);
    let has_four_digits = port.len() == 4 && !port.starts_with('0');
    port.parse() == Ok(DEFAULT_PORT) || (follows_short_group && has_four_digits)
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
            "fd00::abc:7000",
            "fd00::1:0700",
            "fd00::7:a946",
            "1:2:3:4:5:6:7:7946",
        ] {
            assert!(!ends_in_port(ip), "{ip}");
        }
        for ip in ["::1:7946", "::12:7000", "2001:db8::5:7946", "fd00::5054:ff:fe12:7946", "::7946"] {
            assert!(ends_in_port(ip), "{ip}");
        }
    }

    #[test]
    fn host_name_may_have_253_bytes() {
        assert_eq!([253, 254].map(|len| "a".repeat(len).parse::<Seed>().is_ok()), [true, false]);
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
