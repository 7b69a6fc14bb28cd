//! The definitions of all settings.
//!
//! Each entry has the documentation, the name, the type (`as` gives the type that deserializes it), the
//! default of each preset, and the range. Tests check `docs/reference/settings.md` against these entries.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::ops::RangeInclusive;
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Deserializer, Serialize};

use super::fields::Fields;
use super::file::{Nested, Networks, Preset, WireName};
use super::{ConfigError, Size, Span};
use crate::membership::VersionRange;
use crate::restart::RestartPolicy;
use crate::wire::Wire;

pub(super) const fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

pub(super) const fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

pub(super) const HOUR: Duration = secs(3600);
const YEAR: Duration = secs(366 * 24 * 3600);
const MAX_COUNT: usize = 1_000_000;

/// A packet size that fits the MTU of every network path, in bytes. IPv6 guarantees an MTU of 1,280,
/// including the IP and UDP headers (RFC 9000, section 14.1).
pub(super) const SAFE_PACKET: usize = 1200;

/// The default value of `udp_buffer_size`, which is the same as in HashiCorp's memberlist. A packet of this
/// size fits an MTU of 1,500 bytes unless the network path includes a tunnel.
pub(super) const DEFAULT_PACKET: usize = 1400;

/// The minimum packet size, in bytes. A packet of this size can hold any single protocol message, even with a
/// 255-byte node name and 512 bytes of metadata.
const MIN_PACKET: usize = 1024;

/// The maximum packet size, in bytes. A packet of this size still fits in a UDP datagram over IPv6 after
/// encryption.
const MAX_PACKET: usize = 65_000;

/// Checks that a setting is within `range`.
pub(super) fn check_range<T: PartialOrd + Default + Debug>(
    field: &'static str,
    value: T,
    range: RangeInclusive<T>,
) -> Result<(), ConfigError> {
    check_range_or_zero(field, value, range, "")
}

/// Checks that a setting is within `range`, or is an allowed zero.
///
/// `or_zero` is the text that `settings!` builds from an entry: `", or 0"` if zero is allowed, and otherwise empty.
/// The error message shows it after the range.
fn check_range_or_zero<T: PartialOrd + Default + Debug>(
    field: &'static str,
    value: T,
    range: RangeInclusive<T>,
    or_zero: &str,
) -> Result<(), ConfigError> {
    let is_allowed_zero = !or_zero.is_empty() && value == T::default();
    if range.contains(&value) || is_allowed_zero {
        return Ok(());
    }
    let limit = format!("{:?} to {:?}{or_zero}", range.start(), range.end());
    Err(ConfigError::new(field, format!("{value:?}"), limit))
}

/// Expands to the type that deserializes a setting.
macro_rules! deserialized_as {
    ($type:ty) => {
        $type
    };
    ($type:ty, $read:ty) => {
        $read
    };
}

/// Defines `Config`, its presets, its range checks and its file format from one list. An entry reads:
///
/// ```text
/// name: Type as TypeInFiles = lan_default, wan: wan_default, local: local_default => range, or 0;
/// ```
///
/// Only the name, the type and the first default are required. `or 0` allows zero outside the range.
macro_rules! settings {
    ($(#[$about:meta])* pub struct $config:ident;
    $($(#[$meta:meta])* $name:ident: $type:ty $(as $read:ty)? = $lan:expr $(, wan: $wan:expr)? $(, local: $local:expr)?
        $(=> $range:expr $(, or $zero:literal)?)?;)*) => {
        $(#[$about])*
        pub struct $config {
            $($(#[$meta])* pub $name: $type,)*
        }

        impl $config {
            /// Returns the preset for a single data centre. This is the default.
            pub fn lan() -> Self {
                Self { $($name: $lan,)* }
            }

            /// Returns the preset for wide-area networks, with longer intervals and timeouts.
            pub fn wan() -> Self {
                Self { $($($name: $wan,)?)* ..Self::lan() }
            }

            /// Returns the preset for nodes on a single host, as in tests and demos.
            pub fn local() -> Self {
                Self { $($($name: $local,)?)* ..Self::lan() }
            }

            pub(super) fn check_ranges(&self) -> Result<(), ConfigError> {
                $($(check_range_or_zero(stringify!($name), self.$name, $range, concat!($(", or ", $zero)?))?;)?)*
                Ok(())
            }
        }

        /// The contents of a configuration file. Every field is optional.
        #[derive(Default, Deserialize)]
        #[serde(default, deny_unknown_fields)]
        struct Settings {
            preset: Preset,
            $($name: Option<deserialized_as!($type $(, $read)?)>,)*
        }

        impl From<Settings> for $config {
            fn from(settings: Settings) -> Self {
                let mut config = Self::from(settings.preset);
                $(if let Some(value) = settings.$name {
                    config.$name = value.into();
                })*
                config
            }
        }
    };
}

settings! {
    /// The settings of a node.
    ///
    /// Start from [`Config::lan`], [`Config::wan`] or [`Config::local`] and override individual fields. All
    /// nodes of a cluster should use the same settings.
    ///
    /// Setting an interval to zero disables the corresponding periodic task.
    ///
    /// # Loading from a file
    ///
    /// `Config` can be deserialized from any serde format. The `preset` field selects the defaults (`lan` if
    /// omitted), and the other fields override them. Durations are strings such as `"200ms"`. Unknown fields
    /// are rejected during deserialization. Ranges are checked by [`Config::validate`], which the node calls
    /// at startup.
    ///
    /// Quotes, whitespace and line endings around a value are ignored. Case is ignored too, except in base64 keys
    /// and in the duration unit `m`. Ambiguous values are rejected, such as the durations `5` and `"5M"`, and the
    /// size `"64K"`.
    ///
    /// A `toml` error quotes the offending line. If the file also contains encryption keys, log only the
    /// error's `message()`.
    ///
    /// ```
    /// # use memberlist_protocol::config::Config;
    /// let file = r#"
    ///     preset = "wan"
    ///     probe_interval = "4s"
    ///     cidrs_allowed = ["10.0.0.0/8", "fd00::/8"]
    ///     disable_tcp_pings_for = ["behind-a-firewall"]
    ///     delegate_version = { min = 1, max = 3, current = 2 }
    ///
    ///     [restarts]
    ///     immediate = 5
    /// "#;
    /// let config: Config = toml::from_str(file)?;
    /// config.validate()?;
    /// assert_eq!(config.probe_interval.as_secs(), 4);
    /// assert_eq!(config.probe_timeout, Config::wan().probe_timeout);
    ///
    /// let error = toml::from_str::<Config>("probe_intervall = \"4s\"").unwrap_err();
    /// assert!(error.message().starts_with("unknown field `probe_intervall`"));
    /// let slow: Config = toml::from_str("probe_timeout = \"2s\"")?;
    /// let error = slow.validate().unwrap_err();
    /// assert_eq!(error.to_string(), "probe_timeout is 2s; allowed: at most probe_interval, 1s");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// The [configuration
    /// reference](https://github.com/actix-memberlist/actix-memberlist/blob/main/docs/reference/settings.md) lists
    /// all defaults and ranges.
    #[derive(Clone, Debug, PartialEq, Serialize)]
    pub struct Config;

    /// Interval between probes. Each probe checks one member. A shorter interval detects failures sooner but
    /// sends more packets.
    ///
    /// Range: 10 ms to 1 min, or 0 to disable probing. Default: 1 s (WAN: 5 s).
    #[serde(with = "crate::config::span")]
    probe_interval: Duration as Span = secs(1), wan: secs(5) => ms(10)..=secs(60), or 0;
    /// Timeout of a direct ping, after which the node asks other members to ping the target. Set it to the
    /// 99th percentile of the round-trip time.
    ///
    /// Must not exceed `probe_interval`. Default: 500 ms (WAN: 3 s, local: 200 ms).
    #[serde(with = "crate::config::span")]
    probe_timeout: Duration as Span = ms(500), wan: secs(3), local: ms(200) => ms(1)..=secs(60);
    /// Number of members asked to ping a target that did not respond to a direct ping (indirect probes).
    ///
    /// Range: 0 to 16. Default: 3 (local: 1).
    indirect_checks: u32 = 3, local: 1 => 0..=16;
    /// Whether to skip the fallback TCP ping that is sent alongside indirect probes. Default: `false`.
    disable_tcp_pings: bool = false;
    /// Names of members for which the fallback TCP ping is skipped.
    ///
    /// At most 4,096 names. Default: empty.
    disable_tcp_pings_for: BTreeSet<String> = BTreeSet::new();
    /// Exclusive upper bound of the local health score. The score rises when this node is unhealthy, and a
    /// higher score slows down its probes. If this setting is 1, local health does not affect probing.
    ///
    /// The score rises when the node must refute a suspicion, when an internal handler runs for longer than
    /// `stall_after`, and when a probe fails and a member that was asked for an indirect probe does not respond.
    ///
    /// Range: 1 to 64. Default: 8.
    awareness_max_multiplier: u32 = 8 => 1..=64;

    /// Minimum suspicion timeout, in probe intervals. The timeout also grows with the logarithm of the
    /// cluster size. The timeout drops to its minimum once `suspicion_mult - 2` other members have confirmed
    /// the suspicion.
    ///
    /// Range: 1 to 64. Default: 4 (WAN: 6, local: 3).
    suspicion_mult: u32 = 4, wan: 6, local: 3 => 1..=64;
    /// Maximum suspicion timeout, as a multiple of the minimum.
    ///
    /// Range: 1 to 64. Default: 6.
    suspicion_max_timeout_mult: u32 = 6 => 1..=64;

    /// Whether nacks for indirect probes are sent early. In an indirect probe, this node pings a target on
    /// another member's behalf. If the target does not respond, this node sends a nack to the requesting
    /// member.
    ///
    /// If enabled, the nack is sent early enough to arrive before the requesting member's probe ends. If
    /// disabled, the node sends the nack only after its own ping times out. That is too late if
    /// `probe_interval` is twice `probe_timeout`. HashiCorp's memberlist behaves in this way, so its nacks are not
    /// counted with its LAN and WAN presets. Default: `true`.
    early_nacks: bool = true;
    /// Whether each node decides independently that a member is dead.
    ///
    /// If enabled, a dead message from a peer does not take effect directly. The node only records the
    /// suspicions that led to the message. The member can refute these suspicions until the suspicion timeout
    /// expires. Before that, each node that still suspects the member pings it. This ping is skipped if
    /// enough healthy peers have found the member unresponsive.
    ///
    /// If disabled, dead messages take effect immediately. Default: `true`.
    own_verdicts: bool = true;
    /// Whether strong evidence of a failure shortens the suspicion timeout.
    ///
    /// If enabled, extra confirmations of a suspicion shorten the timeout further, down to half of the usual
    /// minimum. An extra confirmation counts only if the confirming member is healthy. That member must also
    /// have received a nack for each of its indirect probes.
    ///
    /// Members also cooperate to detect unresponsive hosts. For such a host, the timeout is
    /// `frozen_host_limit`. Default: `true`.
    early_verdicts: bool = true;
    /// Maximum time that a host may be unresponsive without being declared dead, for example during a VM
    /// migration or a switch failover.
    ///
    /// A host is unresponsive if it neither responds to pings nor accepts connections. If other members confirm
    /// this, the host is declared dead soon after the limit. A stopped or overloaded process gets more time,
    /// because its kernel still accepts connections. A lower limit detects failures sooner. With a limit of 1.5 s, an
    /// idle node sends one extra datagram per second.
    ///
    /// Range: 100 ms to 1 h, and at least 1.5 probe intervals. Default: `None`, which means three probe
    /// intervals (3 s on a LAN).
    ///
    /// # Exceptions
    ///
    /// - A host is flapping if its pauses cause more than `flap_limit` suspicions within 60 probe intervals. A
    ///   flapping host is declared dead, even if each pause is shorter than this limit.
    /// - The limit has no effect with the HashiCorp wire format, or if `early_verdicts` is disabled. The usual
    ///   suspicion timeout then applies, and no host is reported as unreachable.
    /// - If a firewall drops TCP, or if connections pass through a proxy, a paused process counts as an
    ///   unresponsive host.
    ///
    /// In the following cases, an unresponsive host is not reported as unreachable. It is treated like a paused
    /// process, which has a longer timeout:
    ///
    /// - A proxy accepts connections on the host's behalf, and the nodes have not recognized the proxy.
    /// - The probing nodes are unhealthy, or have lost more than 30 % of their recent pings.
    /// - `probe_interval` and `probe_timeout` leave less than 100 ms, or less than three round-trip times, for a
    ///   connection attempt.
    #[serde(serialize_with = "crate::config::span::serialize_option")]
    frozen_host_limit: Option<Duration> as Span = None;

    /// Whether a refused connection to a member is treated as evidence that the member's process has exited.
    ///
    /// If enabled, a refusal prompts other members to try connecting too. The member is declared dead as soon
    /// as enough of their connections are refused. It takes as many refusals as it takes confirmations to
    /// reduce the suspicion timeout to its minimum.
    ///
    /// Each node also keeps an idle connection to one member, and probes that member as soon as the
    /// connection closes. If the member's process closed it, refusals from all available peers are enough,
    /// even in a cluster of two.
    ///
    /// If disabled, a refused connection is treated like a timeout. Default: `true`.
    count_refusals: bool = true;

    /// Whether probes adapt to measured round-trip times.
    ///
    /// If enabled, indirect probes start as soon as an ack is overdue. An ack is overdue after the measured
    /// round-trip time plus four times its deviation, but never before a tenth of `probe_timeout`. An
    /// indirect probe request that gets no response is retried once. Members are not suspected any sooner.
    /// Probes and gossip also slow down when most acks are slow, because that indicates an overloaded cluster
    /// rather than a failed member.
    ///
    /// If disabled, or while this node is unhealthy, indirect probes start after `probe_timeout`. Default:
    /// `true`.
    measured_timeouts: bool = true;

    /// Whether suspicions from unreliable sources are disregarded.
    ///
    /// If enabled, suspicions raised by dead members are ignored. In addition, a node that appears unable to
    /// receive packets does not gossip its own suspicions. A node assumes that it cannot receive packets when
    /// it asks two or more members for an indirect probe and gets no nack. This check requires `early_nacks`.
    ///
    /// If disabled, a single member that cannot receive packets causes suspicions throughout the cluster.
    /// Default: `true`.
    weigh_accusers: bool = true;

    /// Whether members compare digests of their membership views (anti-entropy).
    ///
    /// If enabled, a node that has seen no updates for a while adds a 4-byte digest of the live members to
    /// its acks. If a node receives two consecutive digests that differ from its own, it immediately runs a
    /// push/pull with the sender of the second digest. The node retries after a sixth of
    /// `push_pull_interval`, and backs off if the views still differ.
    ///
    /// If disabled, missed updates are repaired only by the next regular push/pull, which can take minutes in
    /// large clusters. The same is true while updates arrive continuously. Default: `true`.
    compare_views: bool = true;

    /// The flap damping period. A member flaps if it fails and returns repeatedly. Such a member remains
    /// listed as dead until this period passes without a well-founded suspicion against it. See `flap_limit`
    /// for the definition of well-founded.
    ///
    /// Damping applies to a member that is declared dead twice within ten times this period. It also applies
    /// to a member that exceeds `flap_limit` far more often than its peers. Damping is suspended while many members
    /// flap simultaneously.
    ///
    /// Choose a period that is longer than the disturbance you want to damp. For example, a network path
    /// might alternate between up and down every 20 s.
    ///
    /// There is no damping in a cluster of fewer than five members, or for two members that flap together in a cluster
    /// of up to nineteen. Three restarts without a leave within ten periods count as a crash loop, which is only
    /// reported. The value 0 also disables the reports of flapping.
    ///
    /// Range: 1 s to 1 h, or 0 to disable. Default: 30 s (WAN: 2 min, local: 10 s).
    #[serde(with = "crate::config::span")]
    flap_probation: Duration as Span = secs(30), wan: secs(120), local: secs(10) => secs(1)..=HOUR, or 0;
    /// Maximum number of well-founded suspicions that a member may refute within 60 probe intervals. If the
    /// member is suspected once more, it is declared dead.
    ///
    /// A suspicion is well-founded if it comes from a healthy node and all of that node's indirect probes
    /// also failed to reach the member. The limit applies only to members that are suspected much more often
    /// than their peers.
    ///
    /// Range: 2 to 1,000, or 0 for no limit. Default: 8.
    flap_limit: u32 = 8 => 2..=1000, or 0;

    /// Interval between gossip rounds while there are updates to send.
    ///
    /// Range: 10 ms to 1 min, or 0 to send updates only piggybacked on pings and acks. Default: 200 ms (WAN:
    /// 500 ms, local: 100 ms).
    #[serde(with = "crate::config::span")]
    gossip_interval: Duration as Span = ms(200), wan: ms(500), local: ms(100) => ms(10)..=secs(60), or 0;
    /// Whether new membership updates are sent without waiting for the next gossip round.
    ///
    /// Enabling this adds at most eight extra gossip rounds per `gossip_interval`. It does not change how
    /// many times each update is sent. Default: `true`.
    gossip_at_once: bool = true;
    /// Number of members that each gossip round is sent to (the fanout).
    ///
    /// Range: 0 to 64, where 0 disables gossip rounds. Default: 3 (WAN: 4).
    gossip_nodes: usize = 3, wan: 4 => 0..=64;
    /// How long a member still receives gossip after being declared dead, so that it can refute the
    /// declaration.
    ///
    /// With the HashiCorp wire format, dead members are also omitted from push/pull exchanges after this
    /// time, because HashiCorp's memberlist has forgotten them by then. Default: 30 s (WAN: 60 s, local: 15
    /// s).
    #[serde(with = "crate::config::span")]
    gossip_to_the_dead_time: Duration as Span = secs(30), wan: secs(60), local: secs(15) => ms(1)..=YEAR, or 0;
    /// Multiplier that determines how many times each node sends an update. The number of transmissions is
    /// `retransmit_mult * ceil(log10(members + 1))`, but at least `min(members, 6)`.
    ///
    /// Range: 1 to 64. Default: 4 (local: 2).
    retransmit_mult: u32 = 4, local: 2 => 1..=64;
    /// Maximum packet size, in bytes.
    ///
    /// The value determines how messages are batched into packets:
    ///
    /// - Up to 1,400: batches are limited to 1,200 bytes, because that size fits the MTU of every network
    ///   path. A single message may be larger than this. If that message cannot be sent over a stream, it is
    ///   sent alone in a larger packet.
    /// - Above 1,400: batches are filled up to the configured size, so every network path must support
    ///   packets of that size. For example, use 8,900 with jumbo frames.
    ///
    /// Range: 1,024 to 65,000. Default: 1,400.
    udp_buffer_size: usize as Size = DEFAULT_PACKET => MIN_PACKET..=MAX_PACKET;

    /// The wire format, which must be the same on all nodes.
    ///
    /// With `hashicorp`, the node can join a HashiCorp memberlist cluster, and features that this format
    /// cannot express are disabled (see `docs/reference/hashicorp.md`). Default: `native`.
    wire: Wire as WireName = Wire::Native;
    /// The memberlist protocol version that this node sends with the HashiCorp wire format. The node accepts
    /// all versions.
    ///
    /// Range: 1 to 5. Default: 2.
    hashicorp_protocol: u8 = 2 => 1..=5;

    /// Whether a node that has a key encrypts outgoing packets.
    ///
    /// Disable this for the first of the three steps that enable encryption in a running cluster (see
    /// [`EncryptionMode`](crate::keyring::EncryptionMode)). Default: `true`.
    gossip_verify_outgoing: bool = true;
    /// Whether a node that has a key rejects unencrypted packets.
    ///
    /// Requires `gossip_verify_outgoing`, because nodes would otherwise reject each other's packets. Default:
    /// `true`.
    gossip_verify_incoming: bool = true;
    /// Whether unencrypted packets carry a checksum. Received checksums are always verified. Default: `true`.
    packet_checksum: bool = true;
    /// Whether packets are compressed when that reduces their size.
    ///
    /// An attacker who controls part of a packet's content can infer information about the rest from the
    /// packet's length. Default: `false`.
    compress_packets: bool = false;
    /// Whether large stream payloads are compressed when that reduces their size. This applies to push/pull
    /// states, uploads, and messages on the bulk lane of a link. Messages on the ordered lane are never
    /// compressed. Default: `true`.
    compress_streams: bool = true;

    /// Interval between full state exchanges (push/pull) with a random member. The interval is scaled up in
    /// clusters of more than 32 members.
    ///
    /// Range: 100 ms to 1 h, or 0 to run push/pull only when joining. Default: 30 s (WAN: 60 s, local: 15 s).
    #[serde(with = "crate::config::span")]
    push_pull_interval: Duration as Span = secs(30), wan: secs(60), local: secs(15) => ms(100)..=HOUR, or 0;
    /// Timeout for opening a TCP connection, and for each phase of the exchange that follows.
    ///
    /// Range: 10 ms to 5 min. Default: 10 s (WAN: 30 s, local: 1 s).
    #[serde(with = "crate::config::span")]
    tcp_timeout: Duration as Span = secs(10), wan: secs(30), local: secs(1) => ms(10)..=secs(300);
    /// Overall timeout of a join.
    ///
    /// Range: 10 ms to 10 min. Default: 10 s (WAN: 30 s, local: 2 s).
    #[serde(with = "crate::config::span")]
    join_timeout: Duration as Span = secs(10), wan: secs(30), local: secs(2) => ms(10)..=secs(600);
    /// Interval at which a node queries each of its seed sources for addresses, with ±25 % jitter.
    ///
    /// The interval applies while the node has peers. A node without peers queries the sources after 1 s, and
    /// then backs off to every 10 s. If a source stops returning any seeds, some members query that source
    /// every second for ten minutes.
    ///
    /// The frequent retries of a lost seed apply only to a source with at most eight addresses, and not to an
    /// address passed to `Cluster::join`. Each retry queries the source again, so a source that runs a command runs
    /// it once per retry. An interval of 0 disables these retries, and a restarted seed then does not join through
    /// a peer that probes its previous instance.
    ///
    /// Range: 100 ms to 1 h, or 0 to query only while the node has no peers. Default: 30 s (WAN: 60 s, local:
    /// 15 s).
    #[serde(with = "crate::config::span")]
    discover_interval: Duration as Span = secs(30), wan: secs(60), local: secs(15) => ms(100)..=HOUR, or 0;
    /// Interval between reconnection attempts after a partition, with ±50 % jitter.
    ///
    /// The node tries to contact dead members, but not members that left. It also tries each seed address at
    /// which it knows no live member. The two sides of a partition therefore merge no matter how long the
    /// partition lasted. The node sends nothing while all members and seeds are present.
    ///
    /// Range: 100 ms to 1 h, or 0 to disable. Default: 5 s.
    #[serde(with = "crate::config::span")]
    heal_interval: Duration as Span = secs(5) => ms(100)..=HOUR, or 0;
    /// Minimum interval between writes of the rejoin file (the membership snapshot). The file is written only
    /// when its content changes.
    ///
    /// Range: 100 ms to 1 h, or 0 to write only at shutdown. Default: 5 s.
    #[serde(with = "crate::config::span")]
    rejoin_interval: Duration as Span = secs(5) => ms(100)..=HOUR, or 0;

    /// Allow list of networks. The node drops packets and streams from unlisted networks without reading
    /// them. It also rejects members and seeds whose addresses are in unlisted networks.
    ///
    /// At most 256 networks. An empty list allows only this node. Default: `None`, which allows all networks.
    cidrs_allowed: Option<Vec<IpNet>> as Networks = None;
    /// Versions of the application's own protocol. Two nodes can be in the same cluster only if each supports
    /// the other's current version.
    ///
    /// A seed refuses a node that is incompatible with any live member that it knows. As in HashiCorp's memberlist,
    /// two incompatible nodes can both be admitted if they join different seeds at the same moment. They then
    /// never list each other.
    ///
    /// Requires `min <= current <= max`. Default: all zero.
    delegate_version: VersionRange as Nested<VersionRange> = VersionRange { min: 0, max: 0, current: 0 };

    /// How long a dead member stays in the member table. The record of a dead or departed member uses more memory than
    /// the record of a live member. Default: 72 h.
    #[serde(with = "crate::config::span")]
    dead_retention: Duration as Span = secs(72 * 3600) => ms(1)..=YEAR;
    /// How long a member that left stays in the member table. Default: 24 h.
    #[serde(with = "crate::config::span")]
    left_retention: Duration as Span = secs(24 * 3600) => ms(1)..=YEAR;
    /// How long a dead member's name stays reserved. After this time, a node at another address may reuse the
    /// name. Applies only to the HashiCorp wire format.
    ///
    /// The native format has no such delay. A new instance can reuse the name immediately, and so can the
    /// same instance with a higher incarnation. Default: 0, which means `gossip_to_the_dead_time`.
    #[serde(with = "crate::config::span")]
    dead_node_reclaim_time: Duration as Span = Duration::ZERO => ms(1)..=YEAR, or 0;
    /// How long the last incarnation of a removed member is kept as a tombstone, so that stale updates cannot
    /// revive the member. Default: 24 h.
    #[serde(with = "crate::config::span")]
    tombstone_retention: Duration as Span = secs(24 * 3600) => ms(1)..=YEAR, or 0;
    /// Maximum number of tombstones. Default: 4,096.
    max_tombstones: usize = 4096 => 0..=MAX_COUNT;
    /// Maximum number of members in the table, including dead members. Twice the expected cluster size is a
    /// good value.
    ///
    /// When the table is full, the dead or departed member that would expire first is evicted. If there is no
    /// such member, the new member is rejected. A single push/pull can fill the table, because a joining node
    /// must learn all members in one exchange. Forged members are probed like real members, and so delay the
    /// probes of real members.
    ///
    /// Range: 1 to 1,000,000. Default: 100,000.
    max_members: usize = 100_000 => 1..=MAX_COUNT;

    /// Capacity of each internal actor's queue of membership updates. When a queue is full, its oldest update
    /// is dropped.
    ///
    /// Range: 64 to 1,000,000. Default: 4,096.
    handoff_queue_depth: usize = 4096 => 64..=MAX_COUNT;
    /// Capacity of the queue for acks, commands, and updates about this node. When the queue is full,
    /// commands fail as "busy".
    ///
    /// Range: 64 to 1,000,000. Default: 1,024.
    control_queue_depth: usize = 1024 => 64..=MAX_COUNT;
    /// Capacity of the gossip queue, in updates. Updates that do not fit are dropped, and counted as `pruned`.
    ///
    /// Gossip carries about 16 membership changes per second, so the updates from 5,000 restarts circulate for five
    /// minutes. With the native protocol, views converge much sooner, because nodes also exchange their differences.
    ///
    /// Range: 16 to 1,000,000. Default: 16,384.
    max_broadcasts: usize = 16_384 => 16..=MAX_COUNT;
    /// Capacity of the gossip queue, in bytes.
    ///
    /// Range: 64 KiB to 1 GiB. Default: 4 MiB.
    max_broadcast_bytes: usize as Size = 4 << 20 => 64 << 10..=1 << 30;
    /// Capacity of the queue of application broadcasts, in messages.
    ///
    /// Range: 16 to 1,000,000. Default: 4,096.
    max_user_broadcasts: usize = 4096 => 16..=MAX_COUNT;
    /// Capacity of the queue of application broadcasts, in bytes.
    ///
    /// Range: 64 KiB to 1 GiB. Default: 4 MiB.
    max_user_broadcast_bytes: usize as Size = 4 << 20 => 64 << 10..=1 << 30;
    /// Capacity of each subscriber's event queue. A subscriber that falls further behind receives a snapshot
    /// instead of the missed events.
    ///
    /// Range: 1 to 1,000,000. Default: 1,024.
    subscriber_queue_depth: usize = 1024 => 1..=MAX_COUNT;
    /// Maximum size of an application broadcast that is sent by gossip, in bytes. A larger broadcast is sent
    /// to each member over a stream instead. A stream is also used if the broadcast and its header do not fit
    /// in one packet.
    ///
    /// Range: 0 to 65,000. Default: 700, which is half a packet.
    gossiped_broadcast_size: usize as Size = 700 => 0..=MAX_PACKET;
    /// Maximum size of an application message sent over a stream, in bytes. With the HashiCorp wire format,
    /// memberlist's own limit also applies: 20 MiB, or slightly less with a key.
    ///
    /// Range: 1 KiB to 1 GiB. Default: 20 MiB.
    max_message_size: usize as Size = 20 << 20 => 1 << 10..=1 << 30;
    /// Capacity of the send queue for each peer, in application messages. Handlers that have little in a full
    /// queue can use a reserve of the same size. The two limits in bytes have such a reserve too.
    ///
    /// Range: 1 to 1,000,000. Default: 4,096.
    peer_queue_depth: usize = 4096 => 1..=MAX_COUNT;
    /// Capacity of the send queue for each peer, in bytes. A single message may exceed this limit.
    ///
    /// Range: 1 KiB to 1 GiB. Default: 32 MiB.
    peer_queue_bytes: usize as Size = 32 << 20 => 1 << 10..=1 << 30;
    /// Total capacity of the send queues for all peers, in bytes. A message to several peers counts once per
    /// peer. A message that is larger than this limit is accepted only while the queues are empty. The
    /// overflow of `send_all` and large broadcasts each have another limit of this size. A full handler queue still
    /// accepts four times this size from senders that have not paused yet, and all handler queues together six times.
    ///
    /// Range: 1 KiB to 1 GiB. Default: 64 MiB.
    total_queue_bytes: usize as Size = 64 << 20 => 1 << 10..=1 << 30;
    /// Maximum size of a message on the ordered and urgent lanes of a link, in bytes. A link is a reliable
    /// channel to a peer, and its lanes are priority classes. Larger messages use the bulk lane.
    ///
    /// Range: 1 KiB to 1 MiB. Default: 64 KiB.
    max_ordered_size: usize as Size = 64 << 10 => 1 << 10..=1 << 20;
    /// How long a link (a reliable channel to a peer) keeps its pending messages after losing its connection.
    /// Messages wait equally long for a handler that makes no progress.
    ///
    /// Range: 1 s to 10 min. Default: 30 s.
    #[serde(with = "crate::config::span")]
    link_window: Duration as Span = secs(30) => secs(1)..=secs(600);
    /// Maximum number of open link connections, counted separately for inbound and outbound connections. They
    /// do not count towards `max_streams`.
    ///
    /// Each connection uses one file descriptor. The agent raises its open file limit to the host's maximum, but other
    /// applications must do so themselves.
    ///
    /// Range: 4 to 65,536. Default: 2,048.
    max_links: usize = 2048 => 4..=65_536;
    /// Timeout for two kinds of call into the application: deciding whether to admit a new member, and
    /// providing the application's state for a push/pull.
    ///
    /// If the admission decision times out, the member is rejected. If the request for state times out, an
    /// empty state is sent. The timeout is capped at a quarter of `tcp_timeout`, because the peer is waiting
    /// on the stream.
    ///
    /// Range: 10 ms to 1 min. Default: 1 s.
    #[serde(with = "crate::config::span")]
    question_timeout: Duration as Span = secs(1) => ms(10)..=secs(60);
    /// Maximum number of joining nodes that are waiting for the application's admission decision. Further
    /// nodes are not admitted until they retry.
    ///
    /// Range: 1 to 1,000,000. Default: 1,024.
    admit_queue_depth: usize = 1024 => 1..=MAX_COUNT;
    /// Maximum total size of the states that the application shares with peers, in bytes. The effective limit
    /// is at most half of `max_state_size`.
    ///
    /// A state that would exceed the limit is not sent, and a counter records the omission.
    ///
    /// Range: 0 to 1 GiB. Default: 8 MiB.
    max_shared_state: usize as Size = 8 << 20 => 0..=1 << 30;
    /// Maximum size of a push/pull state accepted from a peer, in bytes. Also limits the memory used for
    /// push/pull responses in flight.
    ///
    /// Range: 64 KiB to 1 GiB. Default: 20 MiB.
    max_state_size: usize as Size = 20 << 20 => 64 << 10..=1 << 30;
    /// Maximum number of open streams. At the limit, inbound streams wait to be accepted and outbound streams
    /// are not opened. Inbound streams may use at most half of the limit. Uploads have a separate limit of the
    /// same size.
    ///
    /// Range: 4 to 65,536. Default: 512.
    max_streams: usize = 512 => 4..=65_536;
    /// Maximum number of concurrent inbound streams from one IP address.
    ///
    /// Beyond the limit, up to the same number of streams are queued, and any further streams are closed.
    /// Loopback addresses are exempt, because all processes on the host share them. If many nodes share one
    /// address, set this to the number of nodes that may join simultaneously.
    ///
    /// Range: 1 to 65,536. Default: 32.
    max_streams_per_source: usize = 32 => 1..=65_536;
    /// Maximum number of concurrent indirect pings on behalf of other members.
    ///
    /// Range: 0 to 65,536. Default: 1,024.
    max_relays: usize = 1024 => 0..=65_536;
    /// Maximum number of concurrent indirect pings on behalf of a single member. A well-behaved member
    /// requests one per probe interval.
    ///
    /// Range: 1 to 65,536. Default: 16.
    max_relays_per_source: usize = 16 => 1..=65_536;
    /// Maximum number of pings from unknown senders that this node responds to per second, across all such
    /// senders.
    ///
    /// A sender is unknown if it is not a member, or if it sends from an address other than its advertised
    /// address. Some of these pings must be answered, because a joining node is briefly unknown.
    ///
    /// Range: 1 to 1,000,000. Default: 1,000.
    max_stranger_answers: usize = 1000 => 1..=MAX_COUNT;
    /// Maximum amount by which a member may raise its own incarnation in one message.
    ///
    /// Larger steps are rejected, because a series of them could exhaust a member's incarnation numbers. A
    /// suspect or dead message may raise the incarnation by only half as much. The member's refutation then
    /// stays within the limit, even for a node that missed the suspect or dead message.
    ///
    /// Keep this value large. If a member's incarnation grows by more than this value while the member is
    /// unreachable, the member cannot rejoin.
    ///
    /// Range: 65,536 to 2,147,483,648. Default: 16,777,216.
    max_incarnation_step: u32 = 1 << 24 => 1 << 16..=1 << 31;

    /// How long one of the node's internal handlers may run before it is reported as stalled. Any task
    /// that keeps the node's thread for half of this time causes a warning.
    ///
    /// Range: 10 ms to 1 min. Default: 1 s.
    #[serde(with = "crate::config::span")]
    stall_after: Duration as Span = secs(1) => ms(10)..=secs(60);
    /// The supervisor's policy for restarting actors that panic. A `delayed_before_all` without a limit counts as 10.
    ///
    /// Default: [`RestartPolicy::escalating`].
    restarts: RestartPolicy as Nested<RestartPolicy> = RestartPolicy::escalating();
}

impl<'de> Deserialize<'de> for Config {
    /// Deserializes a preset and its overrides. Does not validate the result.
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Settings::deserialize(Fields::of(from)).map(Self::from)
    }
}
