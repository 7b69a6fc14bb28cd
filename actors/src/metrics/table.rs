//! The table of metrics: one row makes a counter, its field in [`Metrics`], its name in [`TABLE`] and its sample.
//!
//! To add a metric, write its row here and one in `docs/metrics.md`, and count with `core.counters`.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::SystemTime;

use memberlist_protocol::membership::Name;
use memberlist_protocol::wire::message::Message;

use super::accusers::{Accusers, OTHER};
use super::histogram::{Buckets, ByteSizes, LongTimes, ShortTimes};
use super::lanes::LaneCounters;
use super::reasons::REASONS;
use super::samples::{Described, Kind, Sample, ToSamples};
use super::services::{ByName, JobMetrics, KeyedMetrics, ScheduleMetrics, part};
use super::{ACTORS, Histogram, InboxMetrics, LabelledCounters, LaneMetrics, MapMetrics, Reason};

/// The type of a counter: a plain number unless its row says otherwise.
macro_rules! store {
    () => {
        AtomicU64
    };
    ($store:ty) => {
        $store
    };
}

trait Read {
    fn read(&self) -> u64;
}

impl Read for AtomicU64 {
    fn read(&self) -> u64 {
        self.load(Relaxed)
    }
}

/// Makes [`Counters`], [`Metrics`], [`TABLE`] and [`Metrics::samples`] of rows. A row is
///
/// ```text
/// /// The documentation of the field.
/// field of Metrics: type = field of Counters: type { kind "exported name" "unit" ["labels"] "help" }
/// ```
///
/// A field without a counter is set by [`Counters::read`] or its caller. A row without a field exports an expression.
macro_rules! metrics_table {
    (
        counters { $($counters:tt)* }
        |$metrics:ident|
        $(
            $( $(#[$doc:meta])+ $field:ident: $type:ty $( = $counter:ident $(: $store:ty)? )? )?
            { $( $kind:ident $name:literal $unit:literal $labels:tt $help:literal )* }
            $( = $value:expr; )?
        )*
    ) => {
        /// The counters of one node.
        #[derive(Debug, Default)]
        pub(crate) struct Counters {
            $($counters)*
            $($($( pub(crate) $counter: store!($($store)?), )?)?)*
        }

        impl Counters {
            /// The values of the counters that the table names.
            pub(super) fn read_table(&self) -> Metrics {
                Metrics { $($($( $field: self.$counter.read(), )?)?)* ..Metrics::default() }
            }
        }

        /// The counters of a node since its start, and its current values such as lengths of queues.
        /// Times are in seconds.
        ///
        /// [`Metrics::samples`] is the same under the names that dashboards know, which are HashiCorp memberlist's
        /// where there is a counterpart. The exact meaning of each metric is in
        /// [docs/metrics.md](https://github.com/actix-memberlist/actix-memberlist/blob/main/docs/metrics.md).
        #[derive(Clone, Debug, Default)]
        #[non_exhaustive]
        pub struct Metrics {
            $($( $(#[$doc])+ pub $field: $type, )?)*
            /// The keyed actors that this node hosts or has hosted, by name. The lease of a numbered job appears under
            /// `job/NAME`. Beyond 256 names, further ones share one entry.
            pub keyed: BTreeMap<Name, KeyedMetrics>,
            /// The jobs for which this node stands by or has stood by, by name.
            pub jobs: BTreeMap<Name, JobMetrics>,
            /// The jobs that this node schedules or has scheduled, by name.
            pub schedules: BTreeMap<Name, ScheduleMetrics>,
            /// The shared maps, sets, cells and counters that are open on this node, by name.
            pub maps: BTreeMap<Name, MapMetrics>,
        }

        /// All metrics: first those that HashiCorp's memberlist has too, then the others.
        pub const TABLE: &[Described] =
            &[$($( Described::new($name, Kind::$kind, $unit, &$labels, $help), )*)*];

        impl Metrics {
            /// Each value under its name of the [`TABLE`], in that order.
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
        pub(crate) suspicion_refuted: Buckets<LongTimes>,
        pub(crate) suspicion_dead: Buckets<LongTimes>,
        pub(crate) suspicion_left: Buckets<LongTimes>,
        pub(crate) spread_news: Buckets<LongTimes>,
        pub(crate) spread_user: Buckets<LongTimes>,
        pub(crate) lanes: [LaneCounters; 3],
        pub(super) sent: LabelledCounters<{ Message::KINDS }>,
        pub(super) received: LabelledCounters<{ Message::KINDS }>,
        pub(super) dropped: LabelledCounters<REASONS>,
        pub(super) restarts: LabelledCounters<{ ACTORS.len() }>,
    }
    |metrics|

    /// Alive messages that were accepted: members that are new, back or changed, and this node's
    /// refutations of alive messages about itself.
    alive_messages: u64 = msg_alive { Counter "memberlist_msg_alive" "" [] "alive messages accepted" }
    /// Suspicions that began.
    suspect_messages: u64 = msg_suspect { Counter "memberlist_msg_suspect" "" [] "suspicions begun" }
    /// Members that were found dead, or left, this node included.
    dead_messages: u64 = msg_dead { Counter "memberlist_msg_dead" "" [] "members found dead or gone" }
    /// Probes that took longer because local health was doubtful.
    degraded_probes: u64 = degraded_probes {
        Counter "memberlist_degraded_probe" "" [] "probes lengthened for doubtful local health"
    }
    /// Suspicions that ran out with fewer confirmations than hoped for.
    degraded_timeouts: u64 = degraded_timeouts {
        Counter "memberlist_degraded_timeout" "" [] "suspicions run out with too few confirmations"
    }
    /// Duration of a probe round, until an answer or the end of the wait for one.
    probe_time: Histogram = probe: Buckets<ShortTimes> {
        Histogram "memberlist_probeNode" "seconds" [] "duration of a probe round"
    }
    /// Time to pack one round of gossip and to pass it to the network.
    gossip_time: Histogram = gossip: Buckets<ShortTimes> {
        Histogram "memberlist_gossip" "seconds" [] "duration of a gossip tick"
    }
    /// Duration of a push/pull that this node began, until the peer's state was merged.
    push_pull_time: Histogram = push_pull: Buckets<ShortTimes> {
        Histogram "memberlist_pushPullNode" "seconds" [] "duration of an exchange of states"
    }
    /// Streams opened by others.
    streams_accepted: u64 = streams_accepted { Counter "memberlist_tcp_accept" "" [] "streams accepted" }
    /// Streams opened to others for a push/pull.
    states_dialled: u64 = states_dialled {
        Counter "memberlist_tcp_connect" "" [] "streams dialled for an exchange of states"
    }
    /// Bytes sent on streams.
    stream_bytes_sent: u64 = stream_bytes_sent {
        Counter "memberlist_tcp_sent" "bytes" [] "bytes sent on streams"
    }
    /// Bytes of datagrams sent.
    bytes_sent: u64 = bytes_sent { Counter "memberlist_udp_sent" "bytes" [] "bytes of datagrams sent" }
    /// Bytes of datagrams received.
    bytes_received: u64 = bytes_received {
        Counter "memberlist_udp_received" "bytes" [] "bytes of datagrams received"
    }
    /// Bytes of this node's full state when it was last sent to a peer.
    state_size: u64 = size_local { Gauge "memberlist_size_local" "bytes" [] "size of the own full state" }
    /// Bytes of the full states that peers have sent.
    remote_state_size: Histogram = size_remote: Buckets<ByteSizes> {
        Histogram "memberlist_size_remote" "bytes" [] "size of peers' full states"
    }
    /// Members by state: `alive`, `suspect`, `dead`, `left`.
    members: BTreeMap<&'static str, u64> {
        Gauge "memberlist_node_instances" "" ["node_state"] "members by state"
    }
    /// Members by name, in states that an operator should know of: 1 while they are in the state, 0 afterwards.
    member_states: BTreeMap<&'static str, BTreeMap<Name, u64>> {
        Gauge "memberlist_member_state" "" ["state", "member"] "1 while a member is in a state"
    }
    /// Membership updates and users' broadcasts that wait to be gossiped.
    broadcasts_queued: u64 = broadcasts_queued { Gauge "memberlist_queue_broadcasts" "" [] "broadcasts that wait to be gossiped" }
    /// Membership updates that wait to be gossiped.
    news_queued: u64 = news_queued {}
    /// Local health: 0 is good.
    health_score: u64 = health { Gauge "memberlist_health_score" "" [] "local health, 0 is good" }
    /// Members that are [unreachable](crate::View::is_unreachable). They are suspects, too.
    unreachable: u64 { Gauge "memberlist_unreachable" "" [] "members whose hosts are silent" }
    /// Bytes received on streams.
    stream_bytes_received: u64 = stream_bytes_received {
        Counter "memberlist_tcp_received" "bytes" [] "bytes received on streams"
    }
    /// Streams opened to others.
    streams_dialled: u64 = streams_dialled {
        Counter "memberlist_streams_dialled" "" [] "streams dialled for any purpose"
    }
    /// Connections of links that have come up.
    links_up: u64 = links_up { Counter "memberlist_links_up" "" [] "connections of links that have come up" }
    /// Connections of links that peers have opened to this node, and that are open now.
    links_open: u64 = links_open {
        Gauge "memberlist_links_open" "" [] "connections of links that peers have opened"
    }
    /// Connections of links that have ended.
    links_down: u64 = links_down {
        Counter "memberlist_links_down" "" [] "connections of links that have ended"
    }
    /// Peers that this node has a link to.
    links: u64 { Gauge "memberlist_links" "" [] "peers with a link" }
    /// Bytes of users' messages that wait to be sent to peers, without broadcasts.
    links_queued_bytes: u64 {
        Gauge "memberlist_links_queued_bytes" "bytes" [] "bytes of users that wait for peers"
    }
    /// Messages over links, by lane: `urgent`, `ordered`, `bulk`.
    lanes: BTreeMap<&'static str, LaneMetrics> {
        Counter "memberlist_lane_queued" "" ["lane"] "messages taken to be sent over links"
        Counter "memberlist_lane_queued_bytes" "bytes" ["lane"] "their bytes"
        Counter "memberlist_lane_delivered" "" ["lane"] "messages over links that peers have taken"
        Counter "memberlist_lane_undelivered" "" ["lane"] "messages over links that may not have got through"
        Counter "memberlist_lane_received" "" ["lane"] "messages that have come over links"
        Counter "memberlist_lane_received_bytes" "bytes" ["lane"] "their bytes"
        Counter "memberlist_lane_refused" "" ["lane"] "messages over links that no handler has taken"
    }
    /// Streams that are open, either way.
    streams_open: u64 = streams_open { Gauge "memberlist_streams_open" "" [] "streams open" }
    /// Datagrams sent.
    packets_sent: u64 = packets_sent { Counter "memberlist_packets_sent" "" [] "datagrams sent" }
    /// Datagrams received, bad ones too.
    packets_received: u64 = packets_received {
        Counter "memberlist_packets_received" "" [] "datagrams received"
    }
    /// Commands about keys, labels and encryption that other nodes have sent.
    orders: u64 = orders {
        Counter "memberlist_orders" "" [] "orders about keys, labels and seals that other nodes gave"
    }
    /// Newcomers with an older key or label to which this node has sent the present one.
    handed_over: u64 = handed_over {
        Counter "memberlist_handed_over" "" [] "newcomers under an older key or label that were told of the present one"
    }
    /// Unencrypted packets that this node has accepted although it has a key. When this does not grow
    /// any more, no node sends such packets, and
    /// [`Config::gossip_verify_incoming`](crate::Config::gossip_verify_incoming) can be switched on.
    packets_unsealed: u64 = packets_unsealed {
        Counter "memberlist_packets_unsealed" "" [] "datagrams taken in though a key is there and they are not sealed"
    }
    /// Unencrypted streams that this node has accepted although it has a key.
    streams_unsealed: u64 = streams_unsealed {
        Counter "memberlist_streams_unsealed" "" [] "streams served though a key is there and they are not sealed"
    }
    /// Broadcasts of other nodes that this one has relayed to some of the members.
    broadcasts_relayed: u64 = broadcasts_relayed {
        Counter "memberlist_broadcasts_relayed" "" [] "broadcasts of others that this node handed on"
    }
    /// Broadcasts that went by gossip because there were too many to relay them.
    broadcasts_held_back: u64 = broadcasts_held_back {
        Counter "memberlist_broadcasts_held_back" "" [] "broadcasts that were too many to be relayed"
    }
    /// Messages in datagrams sent, by kind, without the gossip in the same datagrams.
    messages_sent: BTreeMap<&'static str, u64> {
        Counter "memberlist_messages_sent" "" ["kind"] "messages sent at the head of datagrams"
    }
    /// Messages in datagrams received, by kind.
    messages_received: BTreeMap<&'static str, u64> {
        Counter "memberlist_messages_received" "" ["kind"] "messages received in datagrams"
    }
    /// Suspicions that this node raised itself, by evidence.
    suspicions_own: BTreeMap<&'static str, u64> {}
    /// Suspicions that others raised, by evidence.
    suspicions_heard: BTreeMap<&'static str, u64> {}
    { Counter "memberlist_suspicions" "" ["accuser", "evidence"] "suspicions by evidence" }
        = vec![("self", &metrics.suspicions_own), ("others", &metrics.suspicions_heard)];
    /// Suspicions by the name of the first accuser, this node included; at most 32 names.
    accusers: BTreeMap<Name, u64> {}
    /// Suspicions by accusers that have no place in `accusers`, or are no members.
    other_accusers: u64 {}
    { Counter "memberlist_accusations" "" ["accuser"] "suspicions by the accuser's name" }
        = (&metrics.accusers, vec![(OTHER, metrics.other_accusers)]);
    /// Accusations against this node that it has refuted.
    refutations: u64 = refutations {}
    /// Suspicions that other members refuted.
    refuted_by_others: u64 = refuted_by_others {}
    { Counter "memberlist_refutations" "" ["by"] "suspicions refuted" }
        = vec![("self", metrics.refutations), ("others", metrics.refuted_by_others)];
    /// Members that answered over a stream when no datagram came through.
    udp_lost: u64 = udp_lost {
        Counter "memberlist_udp_lost" "" [] "members that answered over a stream only"
    }
    /// Time from a direct ping to its answer.
    probe_rtt: Histogram = probe_rtt: Buckets<ShortTimes> {
        Histogram "memberlist_probe_rtt_seconds" "seconds" [] "time from a direct ping to its answer"
    }
    { Histogram "memberlist_probe_seconds" "seconds" [] "duration of a probe round" } = metrics.probe_time;
    { Histogram "memberlist_push_pull_seconds" "seconds" [] "duration of an exchange of states" }
        = metrics.push_pull_time;
    /// Time from the start of this node's failed probe until the member was declared dead.
    detection_time: Histogram = detection: Buckets<LongTimes> {
        Histogram "memberlist_detection_seconds" "seconds" [] "time from the failed probe to the verdict"
    }
    /// Time from the start of a suspicion here to its end, by how it ended: `refuted`, `dead`, `left`.
    suspicion_time: BTreeMap<&'static str, Histogram> {
        Histogram "memberlist_suspicion_seconds" "seconds" ["outcome"] "duration of a suspicion"
    }
    /// Time from queueing until this node had sent it as often as it should: `news` of members, and `user`
    /// broadcasts.
    spread_time: BTreeMap<&'static str, Histogram> {
        Histogram "memberlist_spread_seconds" "seconds" ["kind"] "time from queueing to the last transmission"
    }
    /// Packets, messages, streams and events that were dropped, by reason.
    dropped: BTreeMap<&'static str, u64> {}
    { Counter "memberlist_dropped" "" ["queue", "reason"] "what was dropped" }
        = Reason::queues()
            .map(|(reason, queue)| (queue, vec![(reason, metrics.dropped.get(reason).copied().unwrap_or(0))]))
            .collect::<Vec<_>>();
    /// The counters of the inbox of each actor.
    inboxes: BTreeMap<&'static str, InboxMetrics> {
        Counter "memberlist_inbox_offered" "" ["actor"] "messages put into an inbox"
        Counter "memberlist_inbox_taken" "" ["actor"] "messages taken from an inbox"
        Counter "memberlist_inbox_dropped" "" ["actor"] "news that made room for newer"
        Counter "memberlist_inbox_coalesced" "" ["actor"] "accusations that gave way to a higher one"
        Counter "memberlist_inbox_refused" "" ["actor"] "commands refused for want of room"
        Gauge "memberlist_inbox_waiting" "" ["actor"] "messages that wait in an inbox"
    }
    /// Restarts, by actor.
    restarts: BTreeMap<&'static str, u64> {
        Counter "memberlist_restarts" "" ["actor"] "restarts after panics"
    }
    /// Times that a source of seeds was asked.
    discoveries: u64 = discoveries {
        Counter "memberlist_discoveries" "" [] "times that a source of seeds was asked"
    }
    /// Times that a source of seeds failed, panicked or did not answer in time.
    discoveries_failed: u64 = discoveries_failed {
        Counter "memberlist_discoveries_failed" "" [] "times that a source of seeds gave no answer"
    }
    /// Attempts to reach a dead member, or a seed at whose address no member is present.
    heal_attempts: u64 = heal_attempts {
        Counter "memberlist_heal_attempts" "" [] "attempts to reach somebody who is missing"
    }
    /// Attempts to reach a missing member or seed that ended with a push/pull.
    heals: u64 = heals { Counter "memberlist_heals" "" [] "attempts that ended with an exchange of states" }
    /// Push/pulls with a member whose view differed from this node's long after the last change.
    settlings: u64 = settlings {
        Counter "memberlist_settlings" "" [] "exchanges of states with members whose view differed"
    }
    /// Members that were put on probation, because they flap.
    probations: u64 = probations {
        Counter "memberlist_probations" "" [] "members that were put on probation, because they flap"
    }
    /// Times that the rejoin file was written.
    rejoin_saves: u64 = rejoin_saves {
        Counter "memberlist_rejoin_saves" "" [] "times that the rejoin file was written"
    }
    /// Times that the rejoin file could not be read, used or written.
    rejoin_failures: u64 = rejoin_failures {
        Counter "memberlist_rejoin_failures" "" [] "times that the rejoin file was of no use"
    }
    /// 1 while the rejoin file cannot be written.
    rejoin_failing: u64 = rejoin_failing {
        Gauge "memberlist_rejoin_failing" "" [] "1 while the rejoin file cannot be written"
    }
    /// Users' messages that were sent over a stream and delivered.
    user_messages_sent: u64 = user_messages_sent {
        Counter "memberlist_user_messages_sent" "" [] "users' messages over streams that were taken"
    }
    /// Messages of users to single nodes that wait to be sent.
    user_messages_waiting: u64 {
        Gauge "memberlist_user_messages_waiting" "" [] "users' messages to single nodes that wait"
    }
    /// Handlers of the node's own that hung.
    stalls: u64 = stalls { Counter "memberlist_stalls" "" [] "handlers of the node that hung" }
    /// When the node's own certificate runs out; `None` without TLS, and with [`Tls::with_configs`](crate::Tls::with_configs).
    certificate_expiry: Option<SystemTime> {
        Gauge "memberlist_certificate_expiry_timestamp_seconds" "seconds" []
            "time at which the own certificate runs out, since 1970"
    }
    /// Lines of the log that were only counted, because their kind had been logged shortly before.
    log_lines_left_out: u64 {
        Counter "memberlist_log_lines_left_out" "" [] "lines of the log that were only counted"
    }
    { Gauge "memberlist_keyed_slots" "" ["name", "state"] "slots of keyed actors that this node owns" }
    = part(&metrics.keyed, |keyed| &keyed.slots);
    {
        Gauge "memberlist_keyed_keys" "" ["name"] "keys with an actor or with waiting requests"
        Gauge "memberlist_keyed_requests" "" ["name"] "requests to keyed actors that wait or are being handled"
        Gauge "memberlist_keyed_states" "" ["name"] "states of keyed actors that a crash would lose"
        Counter "memberlist_keyed_refused_states" "" ["name"] "states that a successor could not read"
    } = part(&metrics.keyed, |keyed| [keyed.keys, keyed.requests, keyed.states, keyed.refused_states]);
    { Counter "memberlist_keyed_events" "" ["name", "event"] "starts, moves and failures of keyed actors" }
    = part(&metrics.keyed, |keyed| &keyed.events);
    { Counter "memberlist_keyed_lost_states" "" ["name", "reason"] "states of keyed actors that were lost" }
    = part(&metrics.keyed, |keyed| &keyed.lost_states);
    { Gauge "memberlist_job_running" "" ["name"] "1 while the job runs on this node" }
    = part(&metrics.jobs, |job| job.running);
    { Counter "memberlist_job_events" "" ["name", "event"] "starts and ends of a job" }
    = part(&metrics.jobs, |job| &job.events);
    { Gauge "memberlist_schedule_last_success_timestamp_seconds" "seconds" ["name"] "Unix time at which the last successful run of a scheduled job ended" }
    = part(&metrics.schedules, |job| job.last_success);
    { Gauge "memberlist_schedule_last_duration_seconds" "seconds" ["name"] "duration of the last successful run of a scheduled job" }
    = part(&metrics.schedules, |job| job.last_success.map(|_| job.last_duration));
    { Gauge "memberlist_schedule_next_occurrence_timestamp_seconds" "seconds" ["name"] "Unix time of the next occurrence of a scheduled job" }
    = part(&metrics.schedules, |job| job.next_occurrence);
    { Gauge "memberlist_schedule_overdue_seconds" "seconds" ["name"] "how long a scheduled job has been overdue" }
    = part(&metrics.schedules, |job| job.overdue);
    { Counter "memberlist_schedule_failures" "" ["name", "reason"] "failed runs of a scheduled job" }
    = part(&metrics.schedules, |job| &job.failures);
    { Counter "memberlist_schedule_skipped" "" ["name", "reason"] "skipped occurrences of a scheduled job" }
    = part(&metrics.schedules, |job| &job.skipped);
    { Gauge "memberlist_schedule_record_ahead" "" ["name"] "1 while the record of a scheduled job is over an hour ahead of this node's clock" }
    = part(&metrics.schedules, |job| u64::from(job.is_record_ahead));
    {
        Gauge "memberlist_map_entries" "" ["name"] "live entries of a shared map"
        Gauge "memberlist_map_tombstones" "" ["name"] "removed keys that a shared map remembers"
        Gauge "memberlist_map_bytes" "bytes" ["name"] "size of a shared map"
        Gauge "memberlist_map_budget_bytes" "bytes" ["name"] "budget of a shared map"
        Gauge "memberlist_map_budget_used_bytes" "bytes" ["name"] "bytes that count against the budget of a shared map"
        Gauge "memberlist_map_holders" "" ["name"] "other members that have a shared map open"
        Gauge "memberlist_map_synced" "" ["name"] "0 while a shared map may lack entries of other holders"
        Gauge "memberlist_map_differing_holders" "" ["name"] "members whose copy has differed for over a minute"
        Gauge "memberlist_map_holders_without_ttl" "" ["name"] "holders without a TTL while another holder has one"
        Counter "memberlist_map_save_failures" "" ["name"] "failed attempts to save a shared map"
        Gauge "memberlist_map_save_failing" "" ["name"] "1 while a shared map cannot be saved"
    } = part(&metrics.maps, MapMetrics::values);
}
