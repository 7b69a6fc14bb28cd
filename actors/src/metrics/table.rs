//! The table of metrics. Each row defines a counter, a field of [`Metrics`], an entry of [`TABLE`] and a
//! sample.
//!
//! To add a metric, add a row here and in `docs/reference/metrics.md`, and update the counter through `core.counters`.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime};

use memberlist_protocol::membership::Name;
use memberlist_protocol::wire::message::Message;

use super::accusers::{Accusers, OTHER};
use super::histogram::{Buckets, ByteSizes, LongTimes, ShortTimes};
use super::lanes::LaneCounters;
use super::reasons::REASON_COUNT;
use super::samples::{Described, Kind, Sample, ToSamples};
use super::services::{ByName, JobMetrics, KeyedMetrics, RateLimitMetrics, ScheduleMetrics, per_name};
use super::stalls::RecentStalls;
use super::topics::{RegistryMetrics, TopicMetrics, TopicsByKind};
use super::{ACTORS, Histogram, InboxMetrics, LabelledCounters, LaneMetrics, MapMetrics, Reason};

/// Expands to the storage type of a counter: `AtomicU64`, unless the row specifies a type.
macro_rules! counter_type {
    () => {
        AtomicU64
    };
    ($type:ty) => {
        $type
    };
}

/// Gives `AtomicU64` the same `read` method that histograms have, so that the table can read every counter alike.
trait Read {
    fn read(&self) -> u64;
}

impl Read for AtomicU64 {
    fn read(&self) -> u64 {
        self.load(Relaxed)
    }
}

/// Defines [`Counters`], [`Metrics`], [`TABLE`] and [`Metrics::samples`] from a table.
///
/// The braces in each row describe the exported metrics as `Kind "name" "unit" ["label keys"] "help"`. A row
/// has one of four forms:
///
/// ```text
/// // A field of `Metrics`, which is read from the field `pings_sent` of `Counters`. That counter is an
/// // `AtomicU64`, unless a type follows its name.
/// pings: u64 = pings_sent { Counter "memberlist_pings" "" [] "pings sent" }
///
/// // A field without a counter. `Counters::read` or its caller sets the field.
/// links: u64 { Gauge "memberlist_links" "" [] "peers with a link" }
///
/// // A field that this row does not export.
/// refutations: u64 = refutations {}
///
/// // A metric without a field. Its value is an expression, which `ToSamples` turns into samples.
/// { Counter "memberlist_refutations" "" ["by"] "suspicions refuted" } = vec![("self", metrics.refutations)];
/// ```
macro_rules! metrics_table {
    (
        // The fields of `Counters` that no row declares.
        counters { $($counters:tt)* }
        // The name under which the expressions in the rows see the `Metrics`.
        |$metrics:ident|
        $(
            // The field of `Metrics` and its counter, which are both optional.
            $( $(#[$doc:meta])+ $field:ident: $type:ty $( = $counter:ident $(: $counter_type:ty)? )? )?
            // The exported metrics.
            { $( $kind:ident $name:literal $unit:literal $labels:tt $help:literal )* }
            // The value, in a row without a field.
            $( = $value:expr; )?
        )*
    ) => {
        /// The counters of one node.
        #[derive(Debug, Default)]
        pub(crate) struct Counters {
            $($counters)*
            $($($( pub(crate) $counter: counter_type!($($counter_type)?), )?)?)*
        }

        impl Counters {
            /// Returns the values of the counters that are defined in the table.
            pub(super) fn read_table(&self) -> Metrics {
                Metrics { $($($( $field: self.$counter.read(), )?)?)* ..Metrics::default() }
            }
        }

        /// A snapshot of a node's metrics: counters since startup, and gauges such as queue lengths.
        /// Histograms of durations are in seconds.
        ///
        /// [`Metrics::samples`] returns the same values under their exported names, which match HashiCorp's
        /// memberlist where it has an equivalent metric.
        /// [docs/reference/metrics.md](https://github.com/actix-memberlist/actix-memberlist/blob/main/docs/reference/metrics.md)
        /// lists those names.
        ///
        /// The number of label values is bounded, so unknown senders cannot create unlimited time series.
        #[derive(Clone, Debug, Default)]
        #[non_exhaustive]
        pub struct Metrics {
            $($( $(#[$doc])+ pub $field: $type, )?)*
            /// The metrics of the keyed actors that this node hosts or has hosted, by name. The lease of a
            /// singleton or job with fenced placement (`fenced`) appears under `job/NAME`. After the first 256 names,
            /// further names share one entry.
            pub keyed: BTreeMap<Name, KeyedMetrics>,
            /// The singletons and jobs that this node is or was eligible to run, by name.
            pub jobs: BTreeMap<Name, JobMetrics>,
            /// The jobs that this node schedules or has scheduled, by name.
            pub schedules: BTreeMap<Name, ScheduleMetrics>,
            /// The rate limiters that this node has started, by name.
            pub rate_limits: BTreeMap<Name, RateLimitMetrics>,
            /// The shared maps, sets, cells and counters that are open on this node, by name.
            pub maps: BTreeMap<Name, MapMetrics>,
            /// The topics that this node has used, by the `KIND` of their messages.
            pub topics: BTreeMap<Name, TopicMetrics>,
            /// The size of the registry, or `None` if this node does not run `Services`.
            pub registry: Option<RegistryMetrics>,
        }

        /// The descriptors of all metrics. Metrics that also exist in HashiCorp's memberlist come first.
        pub const TABLE: &[Described] =
            &[$($( Described::new($name, Kind::$kind, $unit, &$labels, $help), )*)*];

        impl Metrics {
            /// Returns all values with their exported names and labels, in the order of [`TABLE`].
            #[must_use]
            pub fn samples(&self) -> Vec<Sample> {
                let $metrics = self;
                let mut samples = Vec::with_capacity(256);
                $({
                    let row: &[Described] =
                        &[$( Described::new($name, Kind::$kind, $unit, &$labels, $help), )*];
                    $( $metrics.$field.export(row, &[], &mut samples); )?
                    $( $value.export(row, &[], &mut samples); )?
                })*
                samples
            }
        }
    };
}

metrics_table! {
    counters {
        pub(crate) accusers: Accusers,
        pub(crate) keyed: ByName<KeyedMetrics>,
        pub(crate) jobs: ByName<JobMetrics>,
        pub(crate) schedules: ByName<ScheduleMetrics>,
        pub(crate) rate_limits: ByName<RateLimitMetrics>,
        pub(crate) topics: TopicsByKind,
        pub(crate) registry: Mutex<Option<RegistryMetrics>>,
        pub(crate) recent_stalls: RecentStalls,
        pub(crate) suspicion_refuted: Buckets<LongTimes>,
        pub(crate) suspicion_dead: Buckets<LongTimes>,
        pub(crate) suspicion_left: Buckets<LongTimes>,
        pub(crate) spread_news: Buckets<LongTimes>,
        pub(crate) spread_user: Buckets<LongTimes>,
        pub(crate) lanes: [LaneCounters; 3],
        pub(super) sent: LabelledCounters<{ Message::KINDS }>,
        pub(super) received: LabelledCounters<{ Message::KINDS }>,
        pub(super) dropped: LabelledCounters<REASON_COUNT>,
        pub(super) restarts: LabelledCounters<{ ACTORS.len() }>,
    }
    |metrics|

    // Membership, and the metrics that HashiCorp's memberlist has too.

    /// The number of accepted "alive" messages, which report that a member has joined, returned or changed.
    /// This also counts the times that this node refuted an "alive" message about itself.
    alive_messages: u64 = msg_alive { Counter "memberlist_msg_alive" "" [] "alive messages accepted" }
    /// The number of times that a member became suspect. Confirmations of an existing suspicion are not counted.
    suspect_messages: u64 = msg_suspect { Counter "memberlist_msg_suspect" "" [] "suspicions started" }
    /// Members that were declared dead or left, including this node.
    dead_messages: u64 = msg_dead { Counter "memberlist_msg_dead" "" [] "members that were declared dead or left" }
    /// Probes that used a longer interval because local health was degraded.
    degraded_probes: u64 = degraded_probes {
        Counter "memberlist_degraded_probe" "" [] "probes extended because of degraded local health"
    }
    /// Suspicions that timed out with fewer confirmations than expected.
    degraded_timeouts: u64 = degraded_timeouts {
        Counter "memberlist_degraded_timeout" "" [] "suspicions that timed out with too few confirmations"
    }
    /// Duration of a probe round, until an ack arrives or the probe times out.
    probe_time: Histogram = probe: Buckets<ShortTimes> {
        Histogram "memberlist_probeNode" "seconds" [] "duration of a probe round"
    }
    /// Time taken to pack one round of gossip and hand it to the network. Rounds without updates are not counted.
    gossip_time: Histogram = gossip: Buckets<ShortTimes> {
        Histogram "memberlist_gossip" "seconds" [] "duration of a gossip tick"
    }
    /// Duration of an outgoing push/pull, until the peer's state is merged. A refused state counts too, but an
    /// unanswered attempt does not.
    push_pull_time: Histogram = push_pull: Buckets<ShortTimes> {
        Histogram "memberlist_pushPullNode" "seconds" [] "duration of an outgoing push/pull"
    }
    /// Inbound streams accepted.
    streams_accepted: u64 = streams_accepted { Counter "memberlist_tcp_accept" "" [] "streams accepted" }
    /// Outbound streams dialled for a push/pull.
    states_dialled: u64 = states_dialled {
        Counter "memberlist_tcp_connect" "" [] "streams dialled for a push/pull"
    }
    /// Bytes sent on streams. This includes the framing.
    stream_bytes_sent: u64 = stream_bytes_sent {
        Counter "memberlist_tcp_sent" "bytes" [] "bytes sent on streams"
    }
    /// Bytes sent in datagrams.
    bytes_sent: u64 = bytes_sent { Counter "memberlist_udp_sent" "bytes" [] "bytes sent in datagrams" }
    /// Bytes received in datagrams. This includes invalid datagrams.
    bytes_received: u64 = bytes_received {
        Counter "memberlist_udp_received" "bytes" [] "bytes received in datagrams"
    }
    /// Size of this node's full state when it was last sent to a peer, in bytes. Initially, this is the size of the
    /// node's own record.
    state_size: u64 = size_local { Gauge "memberlist_size_local" "bytes" [] "size of this node's full state" }
    /// Sizes of the full states received from peers, in bytes. Each of the two steps of a delta exchange counts as a
    /// state too.
    remote_state_size: Histogram = size_remote: Buckets<ByteSizes> {
        Histogram "memberlist_size_remote" "bytes" [] "size of peers' full states"
    }
    /// The number of members in each state: `alive`, `suspect`, `dead` and `left`.
    members: BTreeMap<&'static str, u64> {
        Gauge "memberlist_node_instances" "" ["node_state"] "members by state"
    }
    /// Gauges that report which members are in a state such as dead or flapping, keyed by state and member
    /// name. A gauge is 1 while the member is in that state, and 0 afterwards.
    ///
    /// A node lists at most 32 members as `flapping`, and the 32 most recent deaths as `dead` or `dead_together`. The
    /// latter state means that at least three members died, each within 10 s of the previous one. A member on probation
    /// is `flapping` instead. `refused` and `duplicate_name` last for 30 s after the latest refusal. A node that cannot
    /// join because of its key, label or version also reports itself as `refused`.
    member_states: BTreeMap<&'static str, BTreeMap<Name, u64>> {
        Gauge "memberlist_member_state" "" ["state", "member"] "1 while the member is in the given state"
    }
    /// Membership updates and application broadcasts queued for gossip.
    broadcasts_queued: u64 = broadcasts_queued { Gauge "memberlist_queue_broadcasts" "" [] "broadcasts queued for gossip" }
    /// Membership updates queued for gossip.
    news_queued: u64 = news_queued {}
    /// The local health score. 0 is healthy, and higher is worse.
    health_score: u64 = health { Gauge "memberlist_health_score" "" [] "local health score (0 is healthy)" }
    /// The number of [unreachable](crate::View::is_unreachable) members. These members are also included in
    /// the number of suspect members.
    unreachable: u64 { Gauge "memberlist_unreachable" "" [] "members whose hosts are unreachable" }

    // Streams, links and packets.

    /// Bytes received on streams. Only complete frames count.
    stream_bytes_received: u64 = stream_bytes_received {
        Counter "memberlist_tcp_received" "bytes" [] "bytes received on streams"
    }
    /// Outbound streams dialled, for any purpose.
    streams_dialled: u64 = streams_dialled {
        Counter "memberlist_streams_dialled" "" [] "streams dialled for any purpose"
    }
    /// Outbound link connections established.
    links_up: u64 = links_up {
        Counter "memberlist_links_up" "" [] "outbound link connections established"
    }
    /// Inbound link connections that are currently open.
    links_open: u64 = links_open {
        Gauge "memberlist_links_open" "" [] "open inbound link connections"
    }
    /// Outbound link connections closed. This includes idle connections.
    links_down: u64 = links_down {
        Counter "memberlist_links_down" "" [] "outbound link connections closed"
    }
    /// How often a busy link connection has moved to the application thread that uses it.
    links_lent: u64 = links_lent {
        Counter "memberlist_links_lent" "" [] "moves of a busy link connection to an application thread"
    }
    /// Peers to which this node has a link. The link need not be connected.
    links: u64 { Gauge "memberlist_links" "" [] "peers with a link" }
    /// Bytes of application messages queued for peers, excluding broadcasts. This includes messages that are sent but
    /// unacknowledged.
    links_queued_bytes: u64 {
        Gauge "memberlist_links_queued_bytes" "bytes" [] "bytes of application messages queued for peers"
    }
    /// Counters of messages over links, by lane: `urgent`, `ordered` and `bulk`.
    lanes: BTreeMap<&'static str, LaneMetrics> {
        Counter "memberlist_lane_queued" "" ["lane"] "messages queued on links"
        Counter "memberlist_lane_queued_bytes" "bytes" ["lane"] "bytes queued on links"
        Counter "memberlist_lane_delivered" "" ["lane"] "messages delivered over links"
        Counter "memberlist_lane_undelivered" "" ["lane"] "messages on links that failed or whose outcome is unknown"
        Counter "memberlist_lane_received" "" ["lane"] "messages received over links"
        Counter "memberlist_lane_received_bytes" "bytes" ["lane"] "bytes received over links"
        Counter "memberlist_lane_refused" "" ["lane"] "messages received over links that no handler accepted"
    }
    /// Inbound and outbound streams that are currently open. Links and packet streams are not counted. The value is
    /// updated whenever the `Transport` actor runs.
    streams_open: u64 = streams_open { Gauge "memberlist_streams_open" "" [] "open streams" }
    /// Packet streams that are currently open.
    packet_streams: u64 = packet_streams { Gauge "memberlist_packet_streams" "" [] "open packet streams" }
    /// Open packet streams that pass through a proxy, such as the sidecar of a service mesh.
    proxied_streams: u64 = proxied_streams {
        Gauge "memberlist_proxied_streams" "" [] "open packet streams that pass through a proxy"
    }
    /// 1 while the node sends its packets over TCP because it has found UDP to be blocked, and 0 otherwise.
    udp_fallback: u64 = udp_fallback {
        Gauge "memberlist_udp_fallback" "" [] "whether the node has fallen back from UDP to TCP"
    }
    /// Packets sent, over UDP or packet streams.
    packets_sent: u64 = packets_sent { Counter "memberlist_packets_sent" "" [] "packets sent" }
    /// Packets received over UDP or packet streams, including invalid packets.
    packets_received: u64 = packets_received {
        Counter "memberlist_packets_received" "" [] "packets received"
    }
    /// Commands received from peers to change the key, the label or the encryption mode.
    orders: u64 = orders {
        Counter "memberlist_orders" "" [] "key, label and encryption commands received from peers"
    }
    /// Joining nodes that had an older key or label, and received the current key or label from this node.
    handed_over: u64 = handed_over {
        Counter "memberlist_handed_over" "" [] "joining nodes whose older key or label this node updated"
    }
    /// Unencrypted packets that this node accepted although it has a key. Once this counter stops increasing,
    /// all peers encrypt, and you can enable
    /// [`Config::gossip_verify_incoming`](crate::Config::gossip_verify_incoming).
    packets_unsealed: u64 = packets_unsealed {
        Counter "memberlist_packets_unsealed" "" [] "unencrypted packets accepted although a key is configured"
    }
    /// Unencrypted streams that this node accepted although it has a key.
    streams_unsealed: u64 = streams_unsealed {
        Counter "memberlist_streams_unsealed" "" [] "unencrypted streams accepted although a key is configured"
    }
    /// Broadcasts from peers that this node relayed to other members.
    broadcasts_relayed: u64 = broadcasts_relayed {
        Counter "memberlist_broadcasts_relayed" "" [] "broadcasts relayed for peers"
    }
    /// Broadcasts that fell back to gossip because the relay rate limit was reached. That limit is 2,000 broadcasts per
    /// second.
    broadcasts_held_back: u64 = broadcasts_held_back {
        Counter "memberlist_broadcasts_held_back" "" [] "broadcasts gossiped because the relay rate limit was reached"
    }
    /// Messages sent in packets, by kind. Piggybacked gossip is not counted.
    messages_sent: BTreeMap<&'static str, u64> {
        Counter "memberlist_messages_sent" "" ["kind"] "messages sent in packets, excluding piggybacked gossip"
    }
    /// Messages received in packets, by kind.
    messages_received: BTreeMap<&'static str, u64> {
        Counter "memberlist_messages_received" "" ["kind"] "messages received in packets"
    }

    // Failure detection and gossip.

    /// Suspicions raised by this node, by kind of evidence.
    suspicions_own: BTreeMap<&'static str, u64> {}
    /// Suspicions raised by peers, by kind of evidence.
    suspicions_heard: BTreeMap<&'static str, u64> {}
    { Counter "memberlist_suspicions" "" ["accuser", "evidence"] "suspicions by evidence" }
        = vec![("self", &metrics.suspicions_own), ("others", &metrics.suspicions_heard)];
    /// The number of suspicions that each node was the first to raise, by node name. The map may include this
    /// node, and holds at most 32 names.
    accusers: BTreeMap<Name, u64> {}
    /// Suspicions that are not counted in `accusers`, because a non-member raised them or because `accusers` is full.
    /// They are exported with the label value `other`.
    other_accusers: u64 {}
    { Counter "memberlist_accusations" "" ["accuser"] "suspicions by the node that first raised them" }
        = (&metrics.accusers, vec![(OTHER, metrics.other_accusers)]);
    /// Times this node refuted a report that it was suspect or dead.
    refutations: u64 = refutations {}
    /// Suspicions that peers refuted.
    refuted_by_others: u64 = refuted_by_others {}
    { Counter "memberlist_refutations" "" ["by"] "suspicions refuted" }
        = vec![("self", metrics.refutations), ("others", metrics.refuted_by_others)];
    /// Probes to which a member responded over a stream because no datagram got through.
    udp_lost: u64 = udp_lost {
        Counter "memberlist_udp_lost" "" [] "probes answered only over a stream"
    }
    /// Round-trip time of direct pings.
    probe_rtt: Histogram = probe_rtt: Buckets<ShortTimes> {
        Histogram "memberlist_probe_rtt_seconds" "seconds" [] "round-trip time of a direct ping"
    }
    { Histogram "memberlist_probe_seconds" "seconds" [] "duration of a probe round" } = metrics.probe_time;
    { Histogram "memberlist_push_pull_seconds" "seconds" [] "duration of an outgoing push/pull" }
        = metrics.push_pull_time;
    /// Time from the start of this node's failed probe until the member was declared dead. The member may have failed
    /// up to one round of probes earlier.
    detection_time: Histogram = detection: Buckets<LongTimes> {
        Histogram "memberlist_detection_seconds" "seconds" [] "time from a failed probe until the member is declared dead"
    }
    /// Duration of suspicions on this node, by outcome: `refuted`, `dead` or `left`.
    suspicion_time: BTreeMap<&'static str, Histogram> {
        Histogram "memberlist_suspicion_seconds" "seconds" ["outcome"] "duration of a suspicion"
    }
    /// Time from queueing a broadcast until this node transmits it for the last time. The key is `news` for membership
    /// updates, and `user` for application broadcasts. Arrival is not measured, because the clocks of hosts differ.
    spread_time: BTreeMap<&'static str, Histogram> {
        Histogram "memberlist_spread_seconds" "seconds" ["kind"] "time from queueing a broadcast to its last transmission"
    }

    // Drops, inboxes and restarts.

    /// Packets, messages, streams and events that were dropped, by reason.
    ///
    /// The exported label `queue` shows where an item was dropped: `wire` for incoming data that could not be decoded
    /// or accepted, `members` for membership updates, `probes` for pings and their responses, `users` for application
    /// messages, events and shared state, `outbox` for outgoing application messages, and `questions` for requests from
    /// the node to the application. The other values name a part of the node.
    dropped: BTreeMap<&'static str, u64> {}
    { Counter "memberlist_dropped" "" ["queue", "reason"] "dropped packets, messages, streams and events" }
        = drops_by_queue(metrics);
    /// Inbox counters, by actor.
    inboxes: BTreeMap<&'static str, InboxMetrics> {
        Counter "memberlist_inbox_offered" "" ["actor"] "messages added to an inbox"
        Counter "memberlist_inbox_taken" "" ["actor"] "messages taken from an inbox"
        Counter "memberlist_inbox_dropped" "" ["actor"] "membership updates evicted from a full inbox"
        Counter "memberlist_inbox_coalesced" "" ["actor"] "suspicions of this node superseded by a higher incarnation"
        Counter "memberlist_inbox_refused" "" ["actor"] "commands refused because an inbox was full"
        Gauge "memberlist_inbox_waiting" "" ["actor"] "messages waiting in an inbox"
    }
    /// Restarts after panics, by actor. Background tasks are counted too.
    restarts: BTreeMap<&'static str, u64> {
        Counter "memberlist_restarts" "" ["actor"] "restarts after panics"
    }

    // Joining, reconnecting and the rejoin file.

    /// Queries of seed sources.
    discoveries: u64 = discoveries {
        Counter "memberlist_discoveries" "" [] "queries of seed sources"
    }
    /// Queries of seed sources that failed, panicked or timed out.
    discoveries_failed: u64 = discoveries_failed {
        Counter "memberlist_discoveries_failed" "" [] "queries of seed sources that failed, panicked or timed out"
    }
    /// Attempts to reconnect to a dead member, or to a seed that is not currently a member.
    heal_attempts: u64 = heal_attempts {
        Counter "memberlist_heal_attempts" "" [] "attempts to reach a dead member or a missing seed"
    }
    /// Successful attempts to reconnect to a dead member or a missing seed. Each led to a push/pull.
    heals: u64 = heals { Counter "memberlist_heals" "" [] "heal attempts that resulted in a push/pull" }
    /// Push/pulls started because a peer's membership view still differed from this node's view long after
    /// the last membership change.
    settlings: u64 = settlings {
        Counter "memberlist_settlings" "" [] "push/pulls started because a member's view differed"
    }
    /// Times that a flapping member was put on probation (flap damping).
    probations: u64 = probations {
        Counter "memberlist_probations" "" [] "flapping members put on probation"
    }
    /// Successful writes of the rejoin file.
    rejoin_saves: u64 = rejoin_saves {
        Counter "memberlist_rejoin_saves" "" [] "successful writes of the rejoin file"
    }
    /// Times that the rejoin file could not be read, used or written. A file is unusable if it is corrupt or outdated,
    /// or belongs to another cluster.
    rejoin_failures: u64 = rejoin_failures {
        Counter "memberlist_rejoin_failures" "" [] "failures to read, use or write the rejoin file"
    }
    /// 1 while the rejoin file cannot be written, otherwise 0.
    rejoin_failing: u64 = rejoin_failing {
        Gauge "memberlist_rejoin_failing" "" [] "1 while the rejoin file cannot be written"
    }

    // Application messages.

    /// Application messages delivered over a stream.
    user_messages_sent: u64 = user_messages_sent {
        Counter "memberlist_user_messages_sent" "" [] "application messages delivered over a stream"
    }
    /// Application messages to individual peers that are waiting to be sent.
    user_messages_waiting: u64 {
        Gauge "memberlist_user_messages_waiting" "" [] "application messages to individual peers waiting to be sent"
    }

    // Stalls, the certificate and the log.

    /// Times that one of the node's internal handlers stalled.
    stalls: u64 = stalls { Counter "memberlist_stalls" "" [] "stalls of the node's internal handlers" }
    /// The longest time in the last minute for which one actor or task of the node kept the node's thread. Zero if none
    /// kept it for a millisecond. This includes time without a CPU.
    longest_stall: Duration {
        Gauge "memberlist_longest_stall_seconds" "seconds" [] "longest stall of the node's thread in the last minute"
    }
    /// The time at which this node's TLS certificate expires. `None` if TLS is not used, or if it was
    /// configured with [`Tls::with_configs`](crate::Tls::with_configs).
    certificate_expiry: Option<SystemTime> {
        Gauge "memberlist_certificate_expiry_timestamp_seconds" "seconds" []
            "Unix time at which this node's certificate expires"
    }
    /// 1 while the node has a [certificate warning](crate::Cluster::certificate_warning), otherwise 0.
    certificate_expiring: u64 {
        Gauge "memberlist_certificate_expiring" "" [] "1 while this node's certificate expires soon or is not valid"
    }
    /// Log lines that were suppressed by rate limiting.
    log_lines_left_out: u64 {
        Counter "memberlist_log_lines_left_out" "" [] "log lines suppressed by rate limiting"
    }

    // Keyed actors.

    { Gauge "memberlist_keyed_slots" "" ["name", "state"] "slots of keyed actors that this node owns" }
    = per_name(&metrics.keyed, |keyed| &keyed.slots);
    {
        Gauge "memberlist_keyed_keys" "" ["name"] "keys with an actor, a kept state or pending requests"
        Gauge "memberlist_keyed_requests" "" ["name"] "requests to keyed actors that are queued or being handled"
        Gauge "memberlist_keyed_states" "" ["name"] "states of keyed actors that a crash would lose"
        Counter "memberlist_keyed_refused_states" "" ["name"] "handed-off states that this node has refused"
    } = per_name(&metrics.keyed, |keyed| [keyed.keys, keyed.requests, keyed.states, keyed.refused_states]);
    {
        Gauge "memberlist_keyed_unprotected_states" "" ["name"] "kept states that have no backup"
        Gauge "memberlist_keyed_backups" "" ["name"] "kept states of which this node holds a backup"
        Gauge "memberlist_keyed_state_bytes" "bytes" ["name"] "size of the kept states and backups on this node"
        Gauge "memberlist_keyed_percent_full" "" ["name"] "share of the limits for kept states that is in use"
    } = per_name(&metrics.keyed, |keyed| {
        [keyed.unprotected_states, keyed.backups, keyed.state_bytes, keyed.percent_full]
    });
    { Counter "memberlist_keyed_events" "" ["name", "event"] "starts, moves and failures of keyed actors" }
    = per_name(&metrics.keyed, |keyed| &keyed.events);
    { Counter "memberlist_keyed_lost_states" "" ["name", "reason"] "states of keyed actors that were lost" }
    = per_name(&metrics.keyed, |keyed| &keyed.lost_states);

    // Singletons and scheduled jobs.

    { Gauge "memberlist_job_running" "" ["name"] "1 while the singleton or job runs on this node" }
    = per_name(&metrics.jobs, |job| job.running);
    { Counter "memberlist_job_events" "" ["name", "event"] "runs of a singleton or job that started, finished, were interrupted or panicked" }
    = per_name(&metrics.jobs, |job| &job.events);
    { Gauge "memberlist_schedule_last_success_timestamp_seconds" "seconds" ["name"] "Unix time at which the last successful run of a scheduled job ended" }
    = per_name(&metrics.schedules, |job| job.last_success);
    { Gauge "memberlist_schedule_last_duration_seconds" "seconds" ["name"] "duration of the last successful run of a scheduled job" }
    = per_name(&metrics.schedules, |job| job.last_success.map(|_| job.last_duration));
    { Gauge "memberlist_schedule_next_occurrence_timestamp_seconds" "seconds" ["name"] "Unix time of the next occurrence of a scheduled job" }
    = per_name(&metrics.schedules, |job| job.next_occurrence);
    { Gauge "memberlist_schedule_overdue_seconds" "seconds" ["name"] "how long a scheduled job has been overdue" }
    = per_name(&metrics.schedules, |job| job.overdue);
    { Counter "memberlist_schedule_failures" "" ["name", "reason"] "failed runs of a scheduled job" }
    = per_name(&metrics.schedules, |job| &job.failures);
    { Counter "memberlist_schedule_skipped" "" ["name", "reason"] "skipped occurrences of a scheduled job" }
    = per_name(&metrics.schedules, |job| &job.skipped);
    { Gauge "memberlist_schedule_record_ahead" "" ["name"] "1 while the record of a scheduled job is over an hour ahead of this node's clock" }
    = per_name(&metrics.schedules, |job| u64::from(job.is_record_ahead));
    { Gauge "memberlist_schedule_paused" "" ["name"] "1 while an operator has paused a scheduled job" }
    = per_name(&metrics.schedules, |job| u64::from(job.is_paused));
    { Gauge "memberlist_schedule_open_pause_seconds" "seconds" ["name"] "how long a scheduled job has been paused without a limit" }
    = per_name(&metrics.schedules, |job| job.open_pause);

    // Rate limiters.

    { Counter "memberlist_rate_limit_allowed" "" ["name"] "checks of a rate limiter that were allowed" }
    = per_name(&metrics.rate_limits, |limiter| limiter.allowed);
    { Counter "memberlist_rate_limit_refused" "" ["name"] "checks of a rate limiter that were refused" }
    = per_name(&metrics.rate_limits, |limiter| limiter.refused);
    { Counter "memberlist_rate_limit_fallbacks" "" ["name"] "checks of a rate limiter that were decided without the key's owner" }
    = per_name(&metrics.rate_limits, |limiter| limiter.fallbacks);
    { Gauge "memberlist_rate_limit_keys" "" ["name"] "keys that a rate limiter stores on this node" }
    = per_name(&metrics.rate_limits, |limiter| limiter.keys);
    { Counter "memberlist_rate_limit_forgotten" "" ["name"] "keys whose usage a rate limiter has forgotten" }
    = per_name(&metrics.rate_limits, |limiter| limiter.forgotten);

    // Shared maps, topics and the registry.

    {
        Gauge "memberlist_map_entries" "" ["name"] "live entries of a shared map"
        Gauge "memberlist_map_tombstones" "" ["name"] "tombstones of a shared map"
        Gauge "memberlist_map_bytes" "bytes" ["name"] "size of a shared map"
        Gauge "memberlist_map_budget_bytes" "bytes" ["name"] "memory budget of a shared map"
        Gauge "memberlist_map_budget_used_bytes" "bytes" ["name"] "bytes that count against the budget of a shared map"
        Gauge "memberlist_map_holders" "" ["name"] "other members that have a shared map open"
        Gauge "memberlist_map_synced" "" ["name"] "0 while a shared map may lack entries of other holders"
        Gauge "memberlist_map_differing_holders" "" ["name"] "members whose copy has differed for over a minute"
        Gauge "memberlist_map_holders_without_ttl" "" ["name"] "holders without a TTL while another holder has one"
        Counter "memberlist_map_save_failures" "" ["name"] "failed attempts to save a shared map"
        Gauge "memberlist_map_save_failing" "" ["name"] "1 while a shared map cannot be saved"
        Counter "memberlist_map_evictions" "" ["name"] "entries that a session store has evicted without logging a user out"
        Counter "memberlist_map_evictions_in_use" "" ["name"] "sessions that were evicted although they had been used"
    } = per_name(&metrics.maps, MapMetrics::values);
    {
        Gauge "memberlist_topic_open" "" ["kind"] "topics that have subscribers on this node"
        Gauge "memberlist_topic_subscribers" "" ["kind"] "subscribers on this node"
        Gauge "memberlist_topic_backlog" "" ["kind"] "received messages that some subscriber has not got yet"
        Counter "memberlist_topic_published" "" ["kind"] "messages that this node has published"
        Counter "memberlist_topic_received" "" ["kind"] "messages that this node has received for its subscribers"
        Counter "memberlist_topic_lost" "" ["kind"] "published messages that did not reach this node"
        Counter "memberlist_topic_skipped" "" ["kind"] "messages that were skipped for a slow subscriber"
    } = per_name(&metrics.topics, TopicMetrics::values);
    {
        Gauge "memberlist_registry_entries" "" [] "entries in the registry"
        Gauge "memberlist_registry_bytes" "bytes" [] "size of the registry"
        Gauge "memberlist_registry_budget_bytes" "bytes" [] "size limit of the registry"
        Counter "memberlist_registry_refused" "" [] "registrations that were refused because the registry was full"
    } = metrics.registry.map(|registry| [registry.entries, registry.bytes, registry.budget, registry.refused]);
}

/// Returns each drop count under its two label values, as `(queue, [(reason, count)])`.
fn drops_by_queue(metrics: &Metrics) -> Vec<(&'static str, Vec<(&'static str, u64)>)> {
    let mut drops = Vec::new();
    for labels in Reason::all_labels() {
        let count = metrics.dropped.get(labels.reason).copied().unwrap_or(0);
        drops.push((labels.queue, vec![(labels.reason, count)]));
    }
    drops
}
