//! Parses seeds, which are IP addresses or host names with an optional port.

use std::net::SocketAddr;

use memberlist_protocol::config::address;
use memberlist_protocol::config::address::{Address, Host};
use memberlist_protocol::internal::is_service;
use memberlist_protocol::membership::Name;

use crate::public_types::JoinError;

/// Maximum number of characters of an invalid seed that are quoted in an error.
pub(crate) const MAX_QUOTED_CHARS: usize = 300;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Seed {
    Addr(SocketAddr),
    Host(String, u16),
    /// The name and last known address of a member from the rejoin file. A different node may now be using
    /// the address.
    Member(Name, SocketAddr),
}

/// Parses one seed. `default_port` is used if the seed does not specify a port.
pub(crate) fn parse(seed: &str, default_port: u16) -> Result<Seed, JoinError> {
    let Address { host, port } = match seed.parse() {
        Ok(address::Seed(address)) => address,
        Err(error) => {
            let quoted_seed = seed.chars().take(MAX_QUOTED_CHARS).collect();
            return Err(JoinError::BadSeed { seed: quoted_seed, reason: error.reason });
        }
    };

    let port = port.unwrap_or(default_port);
    match host {
        Host::Ip(ip) => Ok(Seed::Addr(SocketAddr::new(ip, port))),
        Host::Name(name) => Ok(Seed::Host(name, port)),
    }
}

/// Returns true if the seed specifies no port. The joining node dials such a seed using its own port number.
/// Returns false for a DNS service name, because SRV records supply the ports.
pub(crate) fn lacks_port(seed: &str) -> bool {
    let Ok(address::Seed(Address { host, port })) = seed.parse() else { return false };
    let is_service = matches!(host, Host::Name(name) if is_service(&name));
    port.is_none() && !is_service
}

/// Splits each string into the individual seeds that it lists. A string that contains no seed is kept
/// unchanged, so that it is later reported as invalid.
pub(crate) fn split_all(texts: Vec<String>) -> Vec<String> {
    let mut seeds = Vec::with_capacity(texts.len());
    for text in texts {
        let previous_len = seeds.len();
        seeds.extend(address::Seed::split(&text).map(str::to_owned));
        if seeds.len() == previous_len {
            seeds.push(text);
        }
    }
    seeds
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_parse_in_all_common_formats() {
        let addr = |text: &str| Ok(Seed::Addr(text.parse().unwrap()));
        let host = |text: &str, port| Ok(Seed::Host(text.into(), port));
        for (seed, expected) in [
            ("10.0.0.1:9", addr("10.0.0.1:9")),
            ("10.0.0.1", addr("10.0.0.1:7946")),
            ("name/10.0.0.1:9", addr("10.0.0.1:9")),
            ("::1", addr("[::1]:7946")),
            ("[::1]", addr("[::1]:7946")),
            ("[::1]:9", addr("[::1]:9")),
            ("[::ffff:10.0.0.1]:9", addr("10.0.0.1:9")),
            ("db", host("db", 7946)),
            ("db.example:9", host("db.example", 9)),
            ("n1/db.example", host("db.example", 7946)),
            ("my_db:9", host("my_db", 9)),
            ("db.example.", host("db.example.", 7946)),
            ("_gossip._tcp.db.example", host("_gossip._tcp.db.example", 7946)),
        ] {
            assert_eq!(parse(seed, 7946), expected, "{seed}");
        }
    }

    #[test]
    fn invalid_seed_error_names_the_seed_and_the_reason() {
        for (seed, reason) in [
            ("", "empty"),
            (":80", "missing host"),
            ("/10.0.0.1:9", "before the slash"),
            ("db:http", "must be a number"),
            ("db:65536", "must be a number"),
            ("db:0", "must not be 0"),
            ("10.0.0.1:0", "must not be 0"),
            ("_gossip._tcp.db.example:9", "must not have a port"),
            ("a b", "character"),
            ("http://x", "URL"),
            ("127.0.0.1:7946/tcp", "after the slash"),
            ("10.0.0.0/8", "network"),
        ] {
            match parse(seed, 7946) {
                Err(JoinError::BadSeed { seed: named, reason: why }) => {
                    assert_eq!(named, seed);
                    assert!(why.contains(reason), "{seed}: {why}");
                }
                other => panic!("{seed}: {other:?}"),
            }
        }
    }

    #[test]
    fn bad_seed_error_shows_the_correct_form() {
        let message = |seed| parse(seed, 7946).unwrap_err().to_string();
        assert!(message("::1:7000").ends_with("; write [::1]:7000"), "{}", message("::1:7000"));
        assert!(message("http://a.example:7000").ends_with("; write a.example:7000"));
        assert!(message("db:0").ends_with("the port must not be 0"));
    }

    #[test]
    fn seed_strings_are_split_and_empty_strings_are_kept() {
        let texts = ["a:1,b", " \"c\"; d\n", "", " , "].map(str::to_owned).to_vec();
        assert_eq!(split_all(texts), ["a:1", "b", "c", "d", "", " , "]);
    }
}
