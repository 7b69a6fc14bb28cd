//! Node configuration: [`Config`], its validation, and the values derived from it.

use std::time::Duration;

use crate::keyring::EncryptionMode;
use crate::membership::{VersionRange, Versions, check_name};

pub mod address;
mod cidr;
pub(crate) mod fields;
mod file;
mod network;
pub mod parse;
mod settings;
mod size;
pub(crate) mod span;
#[cfg(test)]
mod table;

pub use self::file::Preset;
pub use self::network::Network;
pub use self::settings::Config;
use self::settings::{DEFAULT_PACKET, HOUR, SAFE_PACKET, check_range, ms, secs};
pub use self::size::Size;
pub use self::span::Span;

impl Config {
    /// Returns the protocol versions that a node with these settings supports.
    pub fn versions(&self) -> Versions {
        let protocol = self.wire.protocol_versions(self.hashicorp_protocol);
        Versions { protocol, delegate: self.delegate_version }
    }

    /// Adapts these settings to the selected wire format by disabling the features that the format does not
    /// support.
    ///
    /// The HashiCorp wire format carries neither evidence for suspicions nor digests of the membership view.
    /// With that format, the node accepts suspect and dead messages as memberlist does, applies no flap
    /// damping, and does not compare its view with those of its peers.
    pub fn on_its_wire(self) -> Self {
        if self.wire.has_evidence() {
            return self;
        }

        // Zero selects the default: after `gossip_to_the_dead_time`, memberlist peers have forgotten the dead
        // member, and so its name is free.
        let dead_node_reclaim_time = match self.dead_node_reclaim_time {
            Duration::ZERO => self.gossip_to_the_dead_time,
            time => time,
        };
        Self {
            own_verdicts: false,
            early_verdicts: false,
            weigh_accusers: false,
            compare_views: false,
            flap_probation: Duration::ZERO,
            flap_limit: 0,
            dead_node_reclaim_time,
            ..self
        }
    }

    /// Returns the initial encryption mode of a node that has a key.
    #[doc(alias = "encryption_mode")]
    pub fn sealing(&self) -> EncryptionMode {
        match (self.gossip_verify_outgoing, self.gossip_verify_incoming) {
            (true, true) => EncryptionMode::Required,
            (true, false) => EncryptionMode::Outgoing,
            // `validate` rejects `(false, true)`.
            (false, _) => EncryptionMode::Off,
        }
    }

    /// Returns the interval from which suspicion timeouts are computed. This is the probe interval, or one
    /// second if probing is disabled.
    pub fn suspicion_base(&self) -> Duration {
        if self.probe_interval.is_zero() { secs(1) } else { self.probe_interval }
    }

    /// Returns how long a host may be unresponsive without being declared dead:
    /// [`frozen_host_limit`](Self::frozen_host_limit), or three probe intervals by default.
    ///
    /// Returns `None` if `early_verdicts` is off. In that case, the suspicion timeout is not shortened for
    /// unresponsive hosts.
    pub fn frozen_limit(&self) -> Option<Duration> {
        self.early_verdicts.then(|| self.frozen_host_limit.unwrap_or(3 * self.suspicion_base()))
    }

    /// Returns how long this node waits for an ack when it pings a target on another member's behalf (an
    /// indirect probe). After this delay, the node sends a nack to the requesting member.
    ///
    /// The delay is `0.8 * min(probe_timeout, probe_interval - probe_timeout)`, so that the nack arrives
    /// before the probe's deadline (Lifeguard, section IV.A, uses 80 % of the timeout). That is 400 ms with
    /// the LAN preset, 1.6 s with the WAN preset and 160 ms with the local preset. If `early_nacks` is off,
    /// the delay is `probe_timeout`.
    pub fn nack_delay(&self) -> Duration {
        if !self.early_nacks {
            return self.probe_timeout;
        }
        let time_for_indirect_probes = self.suspicion_base().saturating_sub(self.probe_timeout);
        self.probe_timeout.min(time_for_indirect_probes).mul_f64(0.8)
    }

    /// Returns the effective timeout for calls into the application: `question_timeout`, capped at a quarter
    /// of `tcp_timeout`.
    ///
    /// A peer may be waiting on a stream during these calls. The cap ensures that three consecutive calls
    /// finish before that stream times out.
    pub fn question_limit(&self) -> Duration {
        self.question_timeout.min(self.tcp_timeout / 4)
    }

    /// Returns the target size of packets, in bytes.
    ///
    /// If [`udp_buffer_size`](Self::udp_buffer_size) is above 1,400, the result equals that setting.
    /// Otherwise the result is the smaller of that setting and 1,200 bytes. A packet of 1,200 bytes fits the
    /// MTU of every network path.
    pub fn packet_size(&self) -> usize {
        if self.udp_buffer_size > DEFAULT_PACKET {
            self.udp_buffer_size
        } else {
            self.udp_buffer_size.min(SAFE_PACKET)
        }
    }

    /// Returns how many times a node sends each update in a cluster of `members`.
    ///
    /// The limit is `retransmit_mult * ceil(log10(members + 1))` (SWIM, section 4.1), but at least
    /// `min(members, 6)`. The minimum is needed because, with eight nodes and two transmissions, one or two
    /// nodes often miss an update.
    pub fn retransmit_limit(&self, members: usize) -> u32 {
        let digits = ((members + 1) as f64).log10().ceil() as u32;
        (self.retransmit_mult * digits).max(members.min(6) as u32)
    }

    /// Returns the expected time for an update to spread through a cluster of `members` nodes. The estimate
    /// allows one gossip round for each time that a node sends the update. Individual members may still miss
    /// the update.
    pub fn settling_time(&self, members: usize) -> Duration {
        self.gossip_round() * self.retransmit_limit(members)
    }

    /// Returns how far the incarnation in a suspect or dead message may exceed the member's known
    /// incarnation. The limit is half of [`max_incarnation_step`](Self::max_incarnation_step).
    pub fn accusation_step(&self) -> u32 {
        self.max_incarnation_step / 2
    }

    /// Returns the duration of a gossip round that is assumed when timeouts are computed. This is
    /// [`gossip_interval`](Self::gossip_interval), but at least 100 ms.
    pub fn gossip_round(&self) -> Duration {
        self.gossip_interval.max(ms(100))
    }

    /// Returns the push/pull interval for a cluster of `members`. Above 32 members, each doubling of the
    /// cluster adds one `push_pull_interval`.
    pub fn push_pull_pace(&self, members: usize) -> Duration {
        if members <= 32 {
            return self.push_pull_interval;
        }
        // 32 is 2 to the power of 5.
        let doublings_above_32 = ((members as f64).log2() - 5.0).ceil() as u32;
        self.push_pull_interval * (doublings_above_32 + 1)
    }

    /// Validates the settings.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] with the field, value and limit of the first invalid setting.
    pub fn validate(&self) -> Result<(), ConfigError> {
        self.check_ranges()?;
        self.check_probe_timeout()?;
        self.check_frozen_host_limit()?;
        self.check_tcp_ping_exceptions()?;
        self.check_encryption_mode()?;
        check_range("cidrs_allowed", self.cidrs_allowed.as_ref().map_or(0, Vec::len), 0..=256)?;
        self.check_delegate_version()?;
        self.check_restart_policy()
    }

    fn check_probe_timeout(&self) -> Result<(), ConfigError> {
        if !self.probe_interval.is_zero() && self.probe_timeout > self.probe_interval {
            let limit = format!("at most probe_interval, {:?}", self.probe_interval);
            return Err(ConfigError::new("probe_timeout", format!("{:?}", self.probe_timeout), limit));
        }
        Ok(())
    }

    fn check_frozen_host_limit(&self) -> Result<(), ConfigError> {
        let Some(limit) = self.frozen_host_limit else { return Ok(()) };
        check_range("frozen_host_limit", limit, ms(100)..=HOUR)?;

        // With a lower limit, the normal gap between two acks could exceed the limit, so a node could be
        // declared dead without noticing.
        let min = self.probe_interval * 3 / 2;
        if limit < min {
            let allowed = format!("at least 1.5 times probe_interval, {min:?}");
            return Err(ConfigError::new("frozen_host_limit", format!("{limit:?}"), allowed));
        }
        Ok(())
    }

    fn check_tcp_ping_exceptions(&self) -> Result<(), ConfigError> {
        check_range("disable_tcp_pings_for", self.disable_tcp_pings_for.len(), 0..=4096)?;
        for name in &self.disable_tcp_pings_for {
            if let Err(error) = check_name(name) {
                let shortened: String = name.chars().take(40).collect();
                return Err(ConfigError::new(
                    "disable_tcp_pings_for",
                    format!("{shortened:?}"),
                    error.to_string(),
                ));
            }
        }
        Ok(())
    }

    fn check_encryption_mode(&self) -> Result<(), ConfigError> {
        if self.gossip_verify_incoming && !self.gossip_verify_outgoing {
            let allowed =
                "false when gossip_verify_outgoing is false, because nodes would reject each other's packets";
            return Err(ConfigError::new("gossip_verify_incoming", "true", allowed));
        }
        Ok(())
    }

    fn check_delegate_version(&self) -> Result<(), ConfigError> {
        if !self.delegate_version.is_sound() {
            let VersionRange { min, max, current } = self.delegate_version;
            let value = format!("min {min}, max {max}, current {current}");
            return Err(ConfigError::new("delegate_version", value, "min <= current <= max"));
        }
        Ok(())
    }

    fn check_restart_policy(&self) -> Result<(), ConfigError> {
        let restarts = self.restarts.clone().with_limit();
        check_range("restarts.immediate", restarts.immediate, 0..=1000)?;
        check_range("restarts.delayed_before_all", restarts.delayed_before_all, 1..=1000)?;

        let durations = [
            ("restarts.window", restarts.window),
            ("restarts.first_delay", restarts.first_delay),
            ("restarts.max_delay", restarts.max_delay),
            ("restarts.quiet", restarts.quiet),
            ("restarts.escalation_window", restarts.escalation_window),
        ];
        for (field, duration) in durations {
            check_range(field, duration, ms(1)..=HOUR)?;
        }
        Ok(())
    }
}

impl Default for Config {
    /// Returns [`Config::lan`].
    fn default() -> Self {
        Self::lan()
    }
}

/// The error returned when a setting is out of range.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field} is {value}; allowed: {limit}")]
pub struct ConfigError {
    /// The name of the setting or builder method.
    pub field: &'static str,
    /// The rejected value.
    pub value: String,
    /// A description of the values that the setting allows.
    pub limit: String,
}

crate::debug_as_display!(ConfigError);

impl ConfigError {
    /// Creates an error stating that `value` is not allowed for `field`. `limit` describes the allowed
    /// values.
    pub fn new(field: &'static str, value: impl Into<String>, limit: impl Into<String>) -> Self {
        Self { field, value: value.into(), limit: limit.into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Wire;

    #[test]
    fn packet_size_is_capped_at_1200_unless_set_above_1400() {
        let filled = |udp_buffer_size| Config { udp_buffer_size, ..Config::lan() }.packet_size();
        assert_eq!([1024, 1200, 1400, 1401, 8900].map(filled), [1024, 1200, 1200, 1401, 8900]);
    }

    #[test]
    fn the_presets_are_valid() {
        for config in [Config::lan(), Config::wan(), Config::local()] {
            assert_eq!(config.validate(), Ok(()));
        }
    }

    #[test]
    fn hashicorp_wire_disables_settings_that_need_evidence() {
        let config = Config { wire: Wire::HashiCorp, hashicorp_protocol: 4, ..Config::lan() }.on_its_wire();
        assert!(!config.own_verdicts && !config.early_verdicts && !config.weigh_accusers);
        assert!(!config.compare_views);
        assert_eq!((config.flap_probation, config.flap_limit), (Duration::ZERO, 0));
        assert_eq!(config.versions().protocol, VersionRange { min: 1, max: 5, current: 4 });
        assert_eq!(Config::lan().on_its_wire(), Config::lan());
        let later = Config { hashicorp_protocol: 6, ..config };
        assert_eq!(later.validate().unwrap_err().to_string(), "hashicorp_protocol is 6; allowed: 1 to 5");
    }

    #[test]
    fn an_error_names_the_field_the_value_and_the_limit() {
        let config = Config { probe_timeout: secs(2), ..Config::lan() };
        let error = config.validate().unwrap_err();
        assert_eq!(error.field, "probe_timeout");
        assert_eq!(error.to_string(), "probe_timeout is 2s; allowed: at most probe_interval, 1s");
    }

    #[test]
    fn probe_timeout_may_equal_the_probe_interval() {
        let is_valid = |millis| Config { probe_timeout: ms(millis), ..Config::lan() }.validate().is_ok();
        assert_eq!([1000, 1001].map(is_valid), [true, false]);
    }

    #[test]
    fn name_in_disable_tcp_pings_for_must_be_valid_and_is_shortened_in_the_error() {
        let with = |name: String| Config { disable_tcp_pings_for: [name].into(), ..Config::lan() }.validate();
        assert_eq!(with("n".repeat(255)), Ok(()));

        let error = with("n".repeat(256)).unwrap_err().to_string();
        assert!(error.starts_with(&format!("disable_tcp_pings_for is {:?};", "n".repeat(40))), "{error}");
    }

    #[test]
    fn current_delegate_version_must_be_in_its_range() {
        let with = |current| {
            Config { delegate_version: VersionRange { min: 2, max: 3, current }, ..Config::lan() }.validate()
        };
        assert_eq!([1, 2, 3, 4].map(|current| with(current).is_ok()), [false, true, true, false]);
        assert_eq!(
            with(4).unwrap_err().to_string(),
            "delegate_version is min 2, max 3, current 4; allowed: min <= current <= max"
        );
    }

    #[test]
    fn frozen_host_limit_leaves_room_for_an_ack() {
        let with = |preset| Config { frozen_host_limit: Some(ms(1500)), ..preset }.validate();
        assert!(with(Config::lan()).is_ok());
        assert_eq!(
            with(Config::wan()).unwrap_err().to_string(),
            "frozen_host_limit is 1.5s; allowed: at least 1.5 times probe_interval, 7.5s"
        );
    }

    #[test]
    fn settings_that_would_spin_or_starve_are_refused() {
        type Break = fn(&mut Config);
        let cases: [(&str, Break); 10] = [
            ("awareness_max_multiplier", |c| c.awareness_max_multiplier = 0),
            ("udp_buffer_size", |c| c.udp_buffer_size = 10),
            ("udp_buffer_size", |c| c.udp_buffer_size = 1 << 20),
            ("handoff_queue_depth", |c| c.handoff_queue_depth = 0),
            ("probe_interval", |c| c.probe_interval = Duration::from_nanos(1)),
            ("gossip_interval", |c| c.gossip_interval = Duration::from_nanos(1)),
            ("suspicion_mult", |c| c.suspicion_mult = 0),
            ("tcp_timeout", |c| c.tcp_timeout = Duration::ZERO),
            ("discover_interval", |c| c.discover_interval = ms(1)),
            ("heal_interval", |c| c.heal_interval = ms(1)),
        ];
        for (field, break_it) in cases {
            let mut config = Config::lan();
            break_it(&mut config);
            assert_eq!(config.validate().unwrap_err().field, field);
        }
    }

    #[test]
    fn zero_interval_is_allowed_where_it_disables_a_task() {
        let config = Config {
            probe_interval: Duration::ZERO,
            gossip_interval: Duration::ZERO,
            push_pull_interval: Duration::ZERO,
            discover_interval: Duration::ZERO,
            heal_interval: Duration::ZERO,
            gossip_nodes: 0,
            ..Config::lan()
        };
        assert_eq!(config.validate(), Ok(()));
        assert_eq!(config.suspicion_base(), secs(1));
    }

    #[test]
    fn nack_delay_lets_a_nack_arrive_before_the_probe_ends() {
        for (config, delay) in
            [(Config::lan(), ms(400)), (Config::wan(), ms(1600)), (Config::local(), ms(160))]
        {
            assert_eq!(config.nack_delay(), delay);
            assert!(config.probe_timeout + config.nack_delay() < config.probe_interval);
        }
    }

    #[test]
    fn retransmissions_and_push_pull_scale_with_the_cluster() {
        let config = Config { retransmit_mult: 3, ..Config::lan() };
        assert_eq!([0, 1, 5, 9, 10, 99].map(|n| config.retransmit_limit(n)), [0, 3, 5, 6, 6, 6]);
        let pace = |n| Config::lan().push_pull_pace(n).as_secs() / 30;
        assert_eq!([1, 32, 33, 64, 65, 128].map(pace), [1, 1, 2, 2, 3, 3]);
    }
}
