//! Parsing of IP networks.

use std::fmt;
use std::fmt::Display;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;

use crate::config::parse::{ParseError, clean, read_from_text};

/// An IP network parsed from a string: `10.0.0.0/8`, `10.0.0.0/255.0.0.0`, or a single address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Network(pub IpNet);

impl Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Network {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let (ip, prefix) = match clean(text).split_once('/') {
            Some((ip, prefix)) => (ip.trim(), Some(prefix.trim())),
            None => (clean(text), None),
        };
        let Ok(ip) = ip.parse::<IpAddr>() else {
            return Err(ParseError::new(
                text,
                "is not an IP address or a network such as 10.0.0.0/8 or fd00::/8",
            ));
        };

        let max_prefix_len = if ip.is_ipv4() { 32 } else { 128 };
        let network = match prefix {
            Some(prefix) => with_prefix(ip, prefix),
            None => IpNet::new(ip, max_prefix_len).ok(),
        };
        network.map(Self).ok_or_else(|| {
            let why = format!("is not a valid network: the prefix length must be from 0 to {max_prefix_len}");
            ParseError::new(text, why)
        })
    }
}

/// `prefix` is either a netmask or a prefix length.
fn with_prefix(ip: IpAddr, prefix: &str) -> Option<IpNet> {
    match prefix.parse::<IpAddr>() {
        Ok(mask) => IpNet::with_netmask(ip, mask).ok(),
        Err(_) => IpNet::new(ip, prefix.parse().ok()?).ok(),
    }
}

read_from_text!(Network(IpNet), "a network such as \"10.0.0.0/8\"");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_are_read_with_a_prefix_a_mask_or_neither() {
        for (text, expected) in [
            ("10.0.0.0/255.0.0.0", "10.0.0.0/8"),
            ("10.0.0.0 / 8", "10.0.0.0/8"),
            ("fd00::1", "fd00::1/128"),
            ("'::ffff:10.0.0.0/104'", "::ffff:10.0.0.0/104"),
        ] {
            let network: Network = text.parse().unwrap();
            assert_eq!(network.to_string(), expected);
            assert_eq!(expected.parse(), Ok(network));
        }
        for (text, reason) in [
            ("", "such as"),
            ("localhost", "such as"),
            ("fd00::/129", "0 to 128"),
            ("10.0.0.0/", "0 to 32"),
            ("10.0.0.0/255.0.255.0", "0 to 32"),
            ("10.0.0.0/-1", "0 to 32"),
        ] {
            let error = text.parse::<Network>().expect_err(text).to_string();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
