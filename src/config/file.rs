//! Types for settings that have a special representation in configuration files.

use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Deserializer};

use super::fields::Fields;
use super::{Config, Network};
use crate::config::parse;
use crate::config::parse::{ParseError, choose, read_from_text};
use crate::membership::VersionRange;
use crate::restart::RestartPolicy;
use crate::wire::Wire;

/// The name of a preset: `lan`, `wan` or `local`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Preset {
    /// The preset [`Config::lan`].
    #[default]
    Lan,
    /// The preset [`Config::wan`].
    Wan,
    /// The preset [`Config::local`].
    Local,
}

impl FromStr for Preset {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        choose(text, "preset", &[("lan", Self::Lan), ("wan", Self::Wan), ("local", Self::Local)])
    }
}

read_from_text!(Preset, "a preset such as \"lan\"");

impl From<Preset> for Config {
    fn from(preset: Preset) -> Self {
        match preset {
            Preset::Lan => Self::lan(),
            Preset::Wan => Self::wan(),
            Preset::Local => Self::local(),
        }
    }
}

/// A wire format, deserialized from its name.
pub(super) struct WireName(Wire);

impl<'de> Deserialize<'de> for WireName {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        parse::deserialize(from, "a wire format such as \"native\"").map(Self)
    }
}

impl From<WireName> for Wire {
    fn from(name: WireName) -> Self {
        name.0
    }
}

/// The list of allowed networks (`cidrs_allowed`), as written in a configuration file.
#[derive(Deserialize)]
pub(super) struct Networks(Vec<Network>);

impl From<Networks> for Option<Vec<IpNet>> {
    fn from(networks: Networks) -> Self {
        Some(networks.0.into_iter().map(IpNet::from).collect())
    }
}

/// A wrapper that deserializes a struct nested in the settings, suggesting the closest name for an unknown
/// field.
pub(super) struct Nested<T>(T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Nested<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        T::deserialize(Fields::of(from)).map(Self)
    }
}

impl From<Nested<VersionRange>> for VersionRange {
    fn from(part: Nested<Self>) -> Self {
        part.0
    }
}

impl From<Nested<RestartPolicy>> for RestartPolicy {
    fn from(part: Nested<Self>) -> Self {
        part.0.with_limit()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn read(text: &str) -> Result<Config, String> {
        toml::from_str(text).map_err(|error: toml::de::Error| error.message().to_owned())
    }

    #[test]
    fn file_overrides_its_preset() {
        assert_eq!(read(""), Ok(Config::lan()));
        assert_eq!(read("preset = \"local\""), Ok(Config::local()));
        let some =
            "probe_interval = \"7s 500ms\"\npreset = \"wan\"\ngossip_nodes = 5\n[restarts]\nimmediate = 9";
        let expected = Config {
            probe_interval: Duration::from_millis(7500),
            gossip_nodes: 5,
            restarts: RestartPolicy { immediate: 9, ..RestartPolicy::escalating() },
            ..Config::wan()
        };
        assert_eq!(read(some), Ok(expected));
    }

    /// This test also fails if the file format lacks a field of `Config`, because unknown fields are
    /// rejected.
    #[test]
    fn every_setting_round_trips() {
        let mut written = Config {
            cidrs_allowed: Some(vec!["10.0.0.0/8".parse().unwrap(), "fd00::/8".parse().unwrap()]),
            disable_tcp_pings_for: ["a".to_owned(), "b".to_owned()].into(),
            delegate_version: VersionRange { min: 1, max: 3, current: 2 },
            restarts: RestartPolicy::never(),
            ..Config::wan()
        };
        written.gossip_interval = Duration::ZERO;
        assert_eq!(read(&toml::to_string(&written).unwrap()), Ok(written.clone()));
        let json = serde_json::to_string(&written).unwrap();
        assert_eq!(serde_json::from_str::<Config>(&json).unwrap(), written);
        let json = serde_json::to_string(&Config::local()).unwrap();
        assert_eq!(serde_json::from_str::<Config>(&json).unwrap(), Config::local());
        assert!(json.contains("\"probe_timeout\":\"200ms\""), "{json}");
    }

    #[test]
    fn settings_file_errors_name_what_is_wrong() {
        let cases = [
            ("probe_intervall = \"1s\"", "unknown field `probe_intervall`: did you mean `probe_interval`?"),
            ("[restarts]\nimediate = 1", "unknown field `imediate`: did you mean `immediate`?"),
            ("delegate_version = { min = 1, maxx = 2 }", "unknown field `maxx`: did you mean `max`?"),
            ("preset = \"lunar\"", "\"lunar\" is not a valid preset: the choices are lan, wan and local"),
            ("wire = \"serf\"", "\"serf\" is not a valid wire: the choices are native and hashicorp"),
            ("probe_interval = \"soon\"", "\"soon\" is not a valid duration such as \"200ms\""),
            ("probe_interval = \"99999999999999999999y\"", "is not a valid duration"),
            ("probe_interval = 1", "1 has no unit: write \"1s\""),
            ("probe_interval = 0.5", "write \"0.5s\""),
            ("probe_interval = true", "expected a duration such as"),
            ("max_message_size = -1", "\"-1\" is not a valid size"),
            ("gossip_nodes = -1", "invalid value: integer `-1`"),
            ("cidrs_allowed = [\"10.0.0.0/33\"]", "\"10.0.0.0/33\" is not a valid network"),
        ];
        for (text, expected) in cases {
            let error = read(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn a_value_out_of_range_is_named_with_its_limit_by_validate() {
        let config = read("preset = \"wan\"\ngossip_nodes = 65").unwrap();
        assert_eq!(config.validate().unwrap_err().to_string(), "gossip_nodes is 65; allowed: 0 to 64");
    }
}
