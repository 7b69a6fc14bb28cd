//! The table of settings. A setting is one row of it: the meaning, the name, the type (`as` the one
//! that it is read from a file by), the default of each preset, and the range. The documentation of
//! all of them in `docs/configuration.md` is tested against it.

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
const MANY: usize = 1_000_000;

/// Bytes of a packet that every path carries: IPv6 wants 1,280, with its own headers and UDP's (RFC
/// 9000, section 14.1).
pub(super) const SAFE_PACKET: usize = 1200;

/// The default of `udp_buffer_size`, memberlist's. A path that carries 1,500 bytes has room for it,
/// if no tunnel is on it.
pub(super) const USUAL_PACKET: usize = 1400;

/// Smallest packet that holds each single message of the protocol: 255 bytes of name, 512 of metadata.
const MIN_PACKET: usize = 1024;

/// Largest packet that UDP over IPv6 carries, with room for encryption.
const MAX_PACKET: usize = 65_000;

/// Checks the value of a setting. `or_zero` is empty, or says that 0 is allowed as well.
pub(super) fn check_range<T: PartialOrd + Default + Debug>(
    field: &'static str,
    value: T,
    range: RangeInclusive<T>,
    or_zero: &str,
) -> Result<(), ConfigError> {
    if range.contains(&value) || !or_zero.is_empty() && value == T::default() {
        return Ok(());
    }
    let limit = format!("{:?} to {:?}{or_zero}", range.start(), range.end());
    Err(ConfigError::new(field, format!("{value:?}"), limit))
}

/// The type that a setting is read from a file by.
macro_rules! read_by {
    ($type:ty) => {
        $type
    };
    ($type:ty, $read:ty) => {
        $read
    };
}

macro_rules! settings {
    ($(#[$about:meta])* pub struct $config:ident;
    $($(#[$meta:meta])* $name:ident: $type:ty $(as $read:ty)? = $lan:expr $(, wan: $wan:expr)? $(, local: $local:expr)?
        $(=> $range:expr $(, or $zero:literal)?)?;)*) => {
        $(#[$about])*
        pub struct $config {
            $($(#[$meta])* pub $name: $type,)*
        }

        impl $config {
            /// The settings for one data centre.
            pub fn lan() -> Self {
                Self { $($name: $lan,)* }
            }

            /// The settings for nodes that are far apart: slower and more patient.
            pub fn wan() -> Self {
                Self { $($($name: $wan,)?)* ..Self::lan() }
            }

            /// The settings for one host, in tests and demonstrations.
            pub fn local() -> Self {
                Self { $($($name: $local,)?)* ..Self::lan() }
            }

            pub(super) fn check_ranges(&self) -> Result<(), ConfigError> {
                $($(check_range(stringify!($name), self.$name, $range, concat!($(", or ", $zero)?))?;)?)*
                Ok(())
            }
        }

        /// The settings of a file, each of which may be left out.
        #[derive(Default, Deserialize)]
        #[serde(default, deny_unknown_fields)]
        struct Settings {
            preset: Preset,
            $($name: Option<read_by!($type $(, $read)?)>,)*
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
    /// The settings of a node. Start from [`Config::lan`], [`Config::wan`] or [`Config::local`] and
    /// change what you must. All nodes of a cluster should have the same ones.
    ///
    /// An interval of zero switches its loop off.
    ///
    /// # As data
    ///
    /// Settings can be read from a file, in any format that serde knows. `preset` says where it
    /// starts from, `lan` if it is left out; then follows what differs. Spans of time are texts. A
    /// field that does not exist is an error that names it; a value out of its range is found by
    /// [`Config::validate`], which a node calls when it starts.
    ///
    /// An error of `toml` shows the line that it is about. If there are keys in the file as well,
    /// log its `message()` alone.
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
    /// The [table of all
    /// settings](https://github.com/actix-memberlist/actix-memberlist/blob/main/docs/configuration.md)
    /// has defaults and ranges.
    #[derive(Clone, Debug, PartialEq, Serialize)]
    pub struct Config;

    /// Time between two probes by this node; each probes one member. A shorter one finds crashes
    /// sooner and costs packets. 10 ms to 1 min; 0 = this node probes no members. LAN 1 s, WAN 5 s,
    /// local 1 s.
    #[serde(with = "crate::config::span")]
    probe_interval: Duration as Span = secs(1), wan: secs(5) => ms(10)..=secs(60), or 0;
    /// Time that a direct ping has for its answer before other members are asked to ping. Set it to
    /// the 99th percentile of the round-trip time. At most `probe_interval`. LAN 500 ms, WAN 3 s,
    /// local 200 ms.
    #[serde(with = "crate::config::span")]
    probe_timeout: Duration as Span = ms(500), wan: secs(3), local: ms(200) => ms(1)..=secs(60);
    /// Members that are asked to ping one that did not answer (indirect probes). 0 to 16. LAN 3,
    /// WAN 3, local 1.
    indirect_checks: u32 = 3, local: 1 => 0..=16;
    /// Whether to leave out the ping over a stream that is tried beside the indirect ones. Off.
    disable_tcp_pings: bool = false;
    /// Names of members for which it is left out. At most 4,096. None.
    disable_tcp_pings_for: BTreeSet<String> = BTreeSet::new();
    /// Bound of the local health score, which goes from 0 to one less than this. 1 to 64; 1 = the
    /// same pace in any health. 8.
    awareness_max_multiplier: u32 = 8 => 1..=64;

    /// Shortest time-out of a suspicion, in probe intervals, which grows with the logarithm of the
    /// cluster's size. Two less is the number of confirmations that it waits for. 1 to 64. LAN 4,
    /// WAN 6, local 3.
    suspicion_mult: u32 = 4, wan: 6, local: 3 => 1..=64;
    /// Longest time-out of a suspicion, as a multiple of the shortest. 1 to 64. 6.
    suspicion_max_timeout_mult: u32 = 6 => 1..=64;

    /// Whether a helper without an answer sends its nack early enough to arrive before the probe
    /// ends. If not, it waits until its own ping times out, which is too late wherever
    /// `probe_interval` is twice `probe_timeout`. On.
    early_nacks: bool = true;
    /// Whether each node judges for itself. Another node's message that a member is dead then
    /// counts as the accusations behind it, and the member has the time of a suspicion to refute
    /// them. Before it is over, each node that still suspects the member pings it, unless enough
    /// others in good health found it silent. If off, the message is believed at once. On.
    own_verdicts: bool = true;
    /// Whether more confirmations than a suspicion needs end it sooner, down to half of its
    /// shortest time-out. Only those of members in good health count, whose helpers have all said
    /// that they had no answer either. And whether members find out together that a host is silent,
    /// with `frozen_host_limit` as its time-out. On.
    early_verdicts: bool = true;
    /// Longest time for which a host may stand still and be silent, without being declared dead: as
    /// when a virtual machine is moved, or a switch fails over. A host that other members found
    /// silent, too, is dead soon after that: it answers no ping and takes no connection. A process
    /// that is stopped or overloaded has more time, since its kernel still takes connections. A
    /// host that stands still again and again falls under `flap_limit`. 100 ms to 1 h, and at least
    /// one and a half probe intervals. None: three probe intervals, which is 3 s on a LAN.
    #[serde(serialize_with = "crate::config::span::serialize_option")]
    frozen_host_limit: Option<Duration> as Span = None;

    /// Whether a refused connection to a member's address is evidence that its process is gone.
    /// Others then look for it as well, and the suspicion ends at once when as many have seen it as
    /// would bring the time-out down to its shortest. If off, a refusal counts as much as silence.
    /// On.
    count_refusals: bool = true;

    /// Whether other members are asked to ping as soon as an answer is later than usual (the
    /// measured round trip and four deviations, at least a tenth of `probe_timeout`), and helpers
    /// that stay silent once more. If off, or while this node's own health is in doubt, they are
    /// asked after `probe_timeout`. Accusations come no sooner. And whether probes and gossip wait
    /// where most answers take long: the cluster is overloaded then, and nobody at fault. On.
    measured_timeouts: bool = true;

    /// Whether accusations are weighed by their source. Those by dead members then count nothing,
    /// and an accusation is not sent on if none of its two or more helpers has at least said that
    /// it has no answer (which takes `early_nacks`). If off, one member that receives nothing makes
    /// all others suspect each other. On.
    weigh_accusers: bool = true;

    /// Whether members compare their views (anti-entropy). Answers to pings then carry a digest of
    /// the present members, 4 bytes, once there have been no updates for a while. A node whose
    /// digest differs from two in a row exchanges states with the second at once, and again after a
    /// sixth of `push_pull_interval`, but less and less often if that does not help. If off, or
    /// while there are updates all the time, what gossip has missed waits for the next regular
    /// exchange, which takes minutes in large clusters. On.
    compare_views: bool = true;

    /// Probation of a member that flaps: the time without a well-founded accusation, by any member,
    /// before it counts as alive again. It concerns members that die again within ten times this,
    /// or that exceeded `flap_limit`, and is suspended while many flap at once. Make it longer than
    /// the disturbances that it is to outlast, such as a path that is gone every other 20 s. 1 s to
    /// 1 h; 0 = none. LAN 30 s, WAN 2 min, local 10 s.
    #[serde(with = "crate::config::span")]
    flap_probation: Duration as Span = secs(30), wan: secs(120), local: secs(10) => secs(1)..=HOUR, or 0;
    /// Well-founded accusations (by a node in good health, all of whose helpers had no answer
    /// either) that a member can refute within 60 probe intervals; the next one is its death. It
    /// applies only to members that have many more of them than the others. 2 to 1,000; 0 = any
    /// number. 8.
    flap_limit: u32 = 8 => 2..=1000, or 0;

    /// Time between two rounds of gossip, while there are updates to send. 10 ms to 1 min; 0 = no
    /// rounds: updates travel on pings and acks alone. LAN 200 ms, WAN 500 ms, local 100 ms.
    #[serde(with = "crate::config::span")]
    gossip_interval: Duration as Span = ms(200), wan: ms(500), local: ms(100) => ms(10)..=secs(60), or 0;
    /// Whether new updates are sent before the next round, in at most eight more rounds per
    /// `gossip_interval`. Each update is sent as often as without that. On.
    gossip_at_once: bool = true;
    /// Members to which a round of gossip goes. 0 to 64; 0 = no rounds. LAN 3, WAN 4, local 3.
    gossip_nodes: usize = 3, wan: 4 => 0..=64;
    /// Time for which a dead member still gets gossip, so that it can learn of its death and refute
    /// it. On HashiCorp's wire it is also the time for which full states include dead members,
    /// because memberlist forgets them then. LAN 30 s, WAN 60 s, local 15 s.
    #[serde(with = "crate::config::span")]
    gossip_to_the_dead_time: Duration as Span = secs(30), wan: secs(60), local: secs(15) => ms(1)..=YEAR, or 0;
    /// Factor of the number of times that each node sends an update:
    /// `retransmit_mult * ceil(log10(members + 1))`, but at least six times, or as often as there
    /// are members if these are fewer. 1 to 64. LAN 4, WAN 4, local 2.
    retransmit_mult: u32 = 4, local: 2 => 1..=64;
    /// Size of the largest packet, in bytes. Up to 1,400, messages share packets of at most 1,200,
    /// which every path carries; only a longer message that cannot go over a stream makes a longer
    /// packet. A higher value says that all paths carry as much, such as 8,900 with jumbo frames,
    /// and packets are filled up to it. 1,024 to 65,000. 1,400.
    udp_buffer_size: usize as Size = USUAL_PACKET => MIN_PACKET..=MAX_PACKET;

    /// Wire format, the same on all nodes. `native`; with `hashicorp` this node joins a cluster of
    /// HashiCorp's memberlist, and what that wire cannot say is off: see `docs/hashicorp.md`.
    wire: Wire as WireName = Wire::Native;
    /// Version of HashiCorp's protocol that this node speaks on that wire; it understands all of
    /// them. 1 to 5. 2.
    hashicorp_protocol: u8 = 2 => 1..=5;

    /// Whether outgoing packets are encrypted, if this node has a key. On. Off is the first of
    /// three steps from a plain to an encrypted cluster: see
    /// [`EncryptionMode`](crate::keyring::EncryptionMode).
    gossip_verify_outgoing: bool = true;
    /// Whether only encrypted packets are accepted, if this node has a key. On. It requires
    /// `gossip_verify_outgoing`: otherwise such nodes would not accept each other's packets.
    gossip_verify_incoming: bool = true;
    /// Whether packets without encryption carry a checksum. Received checksums are always checked. On.
    packet_checksum: bool = true;
    /// Whether packets are compressed if that makes them shorter. An attacker who can choose a part
    /// of a packet's content learns something about the rest from its length. Off.
    compress_packets: bool = false;
    /// Whether streams are compressed if that makes them shorter: full states, messages of the bulk
    /// lane, and uploads. Ordered messages are not. On.
    compress_streams: bool = true;

    /// Time between two exchanges of the full state with a random member (push/pull); clusters
    /// above 32 members stretch it. 100 ms to 1 h; 0 = only when joining. LAN 30 s, WAN 60 s, local
    /// 15 s.
    #[serde(with = "crate::config::span")]
    push_pull_interval: Duration as Span = secs(30), wan: secs(60), local: secs(15) => ms(100)..=HOUR, or 0;
    /// Time-out of connecting, and of each phase of a stream. 10 ms to 5 min. LAN 10 s, WAN 30 s,
    /// local 1 s.
    #[serde(with = "crate::config::span")]
    tcp_timeout: Duration as Span = secs(10), wan: secs(30), local: secs(1) => ms(10)..=secs(300);
    /// Time-out of a whole join. 10 ms to 10 min. LAN 10 s, WAN 30 s, local 2 s.
    #[serde(with = "crate::config::span")]
    join_timeout: Duration as Span = secs(10), wan: secs(30), local: secs(2) => ms(10)..=secs(600);
    /// Time between two queries of each source of seeds once this node has found others, give or
    /// take a quarter. While it is alone, it queries after 1 s and then less and less often, down
    /// to every 10 s. When the last seed of a source has gone, some members query every second for
    /// ten minutes. 100 ms to 1 h; 0 = only while it is alone. LAN 30 s, WAN 60 s, local 15 s.
    #[serde(with = "crate::config::span")]
    discover_interval: Duration as Span = secs(30), wan: secs(60), local: secs(15) => ms(100)..=HOUR, or 0;
    /// Time between two attempts to reconnect after a partition, give or take a half. They go to
    /// dead members, not to those that left, and to seeds where no member is present, so the halves
    /// of a partition find each other however long it lasted. If none is missing, nothing is sent.
    /// 100 ms to 1 h; 0 = no attempts. 5 s.
    #[serde(with = "crate::config::span")]
    heal_interval: Duration as Span = secs(5) => ms(100)..=HOUR, or 0;
    /// Shortest time between two writes of the snapshot (the rejoin file), which is written when
    /// something in it has changed. 100 ms to 1 h; 0 = only when this node ends. 5 s.
    #[serde(with = "crate::config::span")]
    rejoin_interval: Duration as Span = secs(5) => ms(100)..=HOUR, or 0;

    /// Allow list of networks. Packets and streams from elsewhere are dropped unread; members and
    /// seeds with an address elsewhere are refused. At most 256. None, which allows all; an empty
    /// list allows this node alone.
    cidrs_allowed: Option<Vec<IpNet>> as Networks = None;
    /// Versions of the application's own protocol. Two nodes are members of one cluster only if
    /// each understands what the other one speaks. Anything with `min <= current <= max`. All zero.
    delegate_version: VersionRange as Nested<VersionRange> = VersionRange { min: 0, max: 0, current: 0 };

    /// Time for which a dead member stays in the table. 72 h.
    #[serde(with = "crate::config::span")]
    dead_retention: Duration as Span = secs(72 * 3600) => ms(1)..=YEAR;
    /// Time for which a member that left stays in the table. 24 h.
    #[serde(with = "crate::config::span")]
    left_retention: Duration as Span = secs(24 * 3600) => ms(1)..=YEAR;
    /// On HashiCorp's wire, the time after which a dead member's name can be taken at another
    /// address; 0 = `gossip_to_the_dead_time`. On the native wire there is no wait: another
    /// instance, or the same one with a higher incarnation, can take it at once. 0.
    #[serde(with = "crate::config::span")]
    dead_node_reclaim_time: Duration as Span = Duration::ZERO => ms(1)..=YEAR, or 0;
    /// Time for which the last incarnation of a forgotten member is kept (its tombstone), so that
    /// old updates cannot revive it. 24 h.
    #[serde(with = "crate::config::span")]
    tombstone_retention: Duration as Span = secs(24 * 3600) => ms(1)..=YEAR, or 0;
    /// Most tombstones. 4,096.
    max_tombstones: usize = 4096 => 0..=MANY;
    /// Most members in the table, dead ones included. Beyond it, the gone member that would be
    /// forgotten first makes room; if there is none, the new one is refused. One exchange of
    /// states may fill the table, since a new node has to learn of all members at once; invented
    /// members are probed like all others, and delay their probes. Twice the expected number of
    /// members is a good bound. 1 to 1,000,000. 100,000.
    max_members: usize = 100_000 => 1..=MANY;

    /// Capacity of each actor's queue of membership updates; beyond it the oldest is dropped. 64 to
    /// 1,000,000. 4,096.
    handoff_queue_depth: usize = 4096 => 64..=MANY;
    /// Capacity of the queue of acks, commands, and updates about this node itself. A command
    /// beyond it fails as "busy". 64 to 1,000,000. 1,024.
    control_queue_depth: usize = 1024 => 64..=MANY;
    /// Capacity of the gossip queue, in updates. 16 to 1,000,000. 16,384.
    max_broadcasts: usize = 16_384 => 16..=MANY;
    /// Capacity of the gossip queue, in bytes. 64 KiB to 1 GiB. 4 MiB.
    max_broadcast_bytes: usize as Size = 4 << 20 => 64 << 10..=1 << 30;
    /// Capacity of the queue of application broadcasts, in messages. 16 to 1,000,000. 4,096.
    max_user_broadcasts: usize = 4096 => 16..=MANY;
    /// Capacity of the queue of application broadcasts, in bytes. 64 KiB to 1 GiB. 4 MiB.
    max_user_broadcast_bytes: usize as Size = 4 << 20 => 64 << 10..=1 << 30;
    /// Capacity of each subscriber's queue of events. A subscriber that lags further behind gets a
    /// snapshot instead. 1 to 1,000,000. 1,024.
    subscriber_queue_depth: usize = 1024 => 1..=MANY;
    /// Largest application broadcast that goes by gossip, in bytes. A larger one, or one that fits
    /// into no packet beside the names in front of it, goes over a stream to each member. 0 to
    /// 65,000. Half a packet: 700.
    gossiped_broadcast_size: usize as Size = 700 => 0..=MAX_PACKET;
    /// Largest application message over a stream, in bytes. On HashiCorp's wire it is no larger
    /// than memberlist accepts: see `docs/hashicorp.md`. 1 KiB to 1 GiB. 20 MiB.
    max_message_size: usize as Size = 20 << 20 => 1 << 10..=1 << 30;
    /// Capacity of the queue to one peer, in application messages. 1 to 1,000,000. 4,096.
    peer_queue_depth: usize = 4096 => 1..=MANY;
    /// Capacity of the queue to one peer, in bytes; a single message may be larger. 1 KiB to 1 GiB.
    /// 32 MiB.
    peer_queue_bytes: usize as Size = 32 << 20 => 1 << 10..=1 << 30;
    /// Capacity of the queues to all peers together, in bytes. A message to several peers counts
    /// for each of them, broadcasts have a bound of their own, and a single message may be larger.
    /// 1 KiB to 1 GiB. 64 MiB.
    total_queue_bytes: usize as Size = 64 << 20 => 1 << 10..=1 << 30;
    /// Largest message on the ordered and urgent lanes of a link, in bytes. A larger one takes the
    /// bulk lane. 1 KiB to 1 MiB. 64 KiB.
    max_ordered_size: usize as Size = 64 << 10 => 1 << 10..=1 << 20;
    /// Time for which a link without a connection keeps its messages. 1 s to 10 min. 30 s.
    #[serde(with = "crate::config::span")]
    link_window: Duration as Span = secs(30) => secs(1)..=secs(600);
    /// Most open connections of links, counted separately for those that this node has dialled and
    /// those that others have. They do not count for `max_streams`. 4 to 65,536. 2,048.
    max_links: usize = 2048 => 4..=65_536;
    /// Time that the application has for an answer: whether to admit a new member, or what its
    /// state is. Without an answer the member is refused, or the state is empty. It is never more
    /// than a quarter of `tcp_timeout`, because the other end of a stream waits. 10 ms to 1 min. 1
    /// s.
    #[serde(with = "crate::config::span")]
    question_timeout: Duration as Span = secs(1) => ms(10)..=secs(60);
    /// Most new members about which the application is being asked. Further ones are not admitted
    /// yet, and try again. 1 to 1,000,000. 1,024.
    admit_queue_depth: usize = 1024 => 1..=MANY;
    /// Most bytes of the application's shared states, all keys together, and never more than half
    /// of `max_state_size`. A state without room is not sent, and is counted. The shared maps that
    /// were opened without options have this budget again, together. 0 to 1 GiB. 8 MiB.
    max_shared_state: usize as Size = 8 << 20 => 0..=1 << 30;
    /// Largest full state that is accepted from a peer, in bytes, and the memory for those that are
    /// being sent in answer. 64 KiB to 1 GiB. 20 MiB.
    max_state_size: usize as Size = 20 << 20 => 64 << 10..=1 << 30;
    /// Most open streams. Further ones wait to be accepted, or are not dialled. Streams that others
    /// have dialled take at most half of them. 4 to 65,536. 512.
    max_streams: usize = 512 => 4..=65_536;
    /// Most streams from one address that are served at once. As many again wait, and further ones
    /// are closed. Loopback addresses do not count, since all processes of the host share them.
    /// With many nodes behind one address, set it to the number of them that may join at the same
    /// moment. 1 to 65,536. 32.
    max_streams_per_source: usize = 32 => 1..=65_536;
    /// Most indirect pings for other members at once. 0 to 65,536. 1,024.
    max_relays: usize = 1024 => 0..=65_536;
    /// Most indirect pings for one member at once; an honest one asks for one in each probe
    /// interval. 1 to 65,536. 16.
    max_relays_per_source: usize = 16 => 1..=65_536;
    /// Rate limit of answers to pings of strangers, per second and all together. Strangers are
    /// senders that are no members, or that send from another address than theirs. A new member is
    /// one for a moment, so some have to be answered. 1 to 1,000,000. 1,000.
    max_stranger_answers: usize = 1000 => 1..=MANY;
    /// Largest step that a member's own message may raise its incarnation by; an accusation may
    /// raise it by half as much, so that the answer to it is believed by members that have not
    /// received it, too. Larger steps are refused, because a chain of them would use up the
    /// incarnations of a name. It must not be small: a member that refuted or changed more often
    /// than that while it was out of reach could not come back. 65,536 to 2,147,483,648.
    /// 16,777,216.
    max_incarnation_step: u32 = 1 << 24 => 1 << 16..=1 << 31;

    /// Running time after which one of the node's own handlers is reported as stalled. 10 ms to 1
    /// min. 1 s.
    #[serde(with = "crate::config::span")]
    stall_after: Duration as Span = secs(1) => ms(10)..=secs(60);
    /// The rules by which the supervisor restarts an actor that panicked.
    restarts: RestartPolicy as Nested<RestartPolicy> = RestartPolicy::default();
}

impl<'de> Deserialize<'de> for Config {
    /// Reads a preset and the settings that differ from it. The result is not validated yet.
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Settings::deserialize(Fields::of(from)).map(Self::from)
    }
}
