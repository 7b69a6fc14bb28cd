//! The table of reasons for which a node drops a packet, a message or an event. Each reason has a counter
//! with two metric labels, `reason` and `queue`.
//!
//! To add a reason, add a row here. Reasons that are defined in the protocol crate are listed in that crate
//! instead.

use memberlist_protocol::detector::probe::ProbeDropReason;
use memberlist_protocol::membership::table::UpdateDropReason;
use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::state::Refusal;

/// Defines the [`DropReason`] enum from a table. Each row has a variant name, the value of its `queue` metric
/// label, and the value of its `reason` metric label.
macro_rules! drop_reasons {
    ($( $(#[$doc:meta])+ $reason:ident $queue:literal $name:literal )*) => {
        /// The reason why the node dropped a packet, a stream, a message or an event. The protocol crate
        /// defines further reasons.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum DropReason {
            $( $(#[$doc])+ $reason, )*
        }

        impl DropReason {
            #[cfg(test)]
            pub(super) const ALL: &[Self] = &[$( Self::$reason, )*];

            /// The labels of all reasons, in declaration order.
            const LABELS: &[DropLabels] = &[$( DropLabels { queue: $queue, reason: $name }, )*];
        }
    };
}

/// The values of the metric labels of one drop counter.
#[derive(Clone, Copy)]
pub(super) struct DropLabels {
    pub(super) queue: &'static str,
    pub(super) reason: &'static str,
}

drop_reasons! {
    /// A membership update was dropped because an inbox was full.
    InboxNews "inboxes" "inbox_news"
    /// A control message was dropped because an inbox was full.
    InboxControl "inboxes" "inbox_control"
    /// The socket's send buffer was full.
    WouldBlock "packets_out" "would_block"
    /// Sending a packet failed.
    SendFailed "packets_out" "send_failed"
    /// A packet was dropped because the queue of its packet stream was full.
    PacketStreamFull "packets_out" "packet_stream_full"
    /// A packet was dropped because its packet stream could not be opened, or has ended.
    PacketStreamLost "packets_out" "packet_stream_lost"
    /// A packet stream was not opened or not accepted, because too many were open.
    TooManyPacketStreams "streams" "too_many_packet_streams"
    /// A message was too large for any packet, or too many large broadcasts were in flight.
    NoRoom "broadcasts" "no_room"
    /// A membership update or broadcast was evicted to make room for newer entries.
    Pruned "broadcasts" "pruned"
    /// A stream was not opened because the stream limit was reached.
    TooManyStreams "streams" "too_many_streams"
    /// A stream was closed because its source address had too many pending streams.
    TooManyStreamsOfSource "streams" "too_many_streams_of_source"
    /// A peer's push/pull request was not answered, because this node was already sending too many push/pull
    /// responses.
    TooManyStates "streams" "too_many_states"
    /// A stream timed out.
    StreamTimeout "streams" "stream_timeout"
    /// A stream failed with an I/O error.
    StreamBroken "streams" "stream_broken"
    /// The peer refused a stream because the cluster label or the encryption key did not match.
    StreamRefused "streams" "stream_refused"
    /// A stream was closed because its key was removed, or because encryption became required.
    StreamRevoked "streams" "stream_revoked"
    /// The peer on a stream does not use TLS.
    NoTls "streams" "no_tls"
    /// The peer's certificate was rejected. This includes a missing certificate.
    TlsCertificate "streams" "tls_certificate"
    /// The peer ended a stream with a TLS alert. The alert is usually about this node's certificate.
    TlsAlert "streams" "tls_alert"
    /// A stream ended without a TLS `close_notify`. For example, the peer was killed.
    TlsCut "streams" "tls_cut"
    /// A stream had an invalid TLS handshake or record.
    TlsBroken "streams" "tls_broken"
    /// An application broadcast was a duplicate.
    SeenBroadcast "users" "seen_broadcast"
    /// This node has no handler for an application message.
    NoHandler "users" "no_handler"
    /// The queue of a message's handler was full.
    HandlerBusy "users" "handler_busy"
    /// An application message was refused because this node is leaving.
    HandlerLeaving "users" "handler_leaving"
    /// An application message did not decode as the type that its handler expects.
    Undecodable "users" "undecodable"
    /// The response to a peer's request could not be sent. It was too large or could not be encoded, it expired behind
    /// other responses, or its caller had stopped reading.
    ResponseUnfit "users" "answer_lost"
    /// A peer's response was a duplicate, or arrived when this node was no longer waiting for it.
    ResponseUnheard "users" "answer_unheard"
    /// A probe result was dropped because a subscriber's queue was full.
    PingUnheard "users" "ping_unheard"
    /// A link event was dropped because a subscriber's queue was full.
    LinkUnheard "users" "link_unheard"
    /// A subscriber lagged, and received a snapshot instead of the missed events.
    SubscriberLagged "users" "subscriber_lagged"
    /// A message's handler panicked.
    Panicked "actors" "panicked"
    /// A handler stopped while messages or events were still queued for it. This also counts a handler that lost its
    /// claim, and a message whose handler panicked.
    HandlerGone "users" "handler_gone"
    /// A peer's request expired before its handler was free. This includes a request that an overloaded handler
    /// skipped.
    Expired "users" "expired"
    /// An application message on a stream was not delivered, or its outcome is unknown.
    Undelivered "outbox" "undelivered"
    /// An application message was refused because its send queue was full, or because it was too large. This also
    /// counts any other refusal of `send_all`, `SendTo` or `BroadcastMessage`.
    NotQueued "outbox" "not_queued"
    /// An application message was addressed to another node.
    NotForUs "users" "not_for_us"
    /// An application message was dropped because no node responded at its destination address.
    NobodyThere "outbox" "nobody_there"
    /// The application did not respond in time to a request from the node, such as an admission check.
    QuestionLate "questions" "question_late"
    /// An application actor had stopped, or panicked while handling a request.
    QuestionFailed "questions" "question_failed"
    /// A shared state was dropped because it exceeded its size limit, or because this node does not share that state.
    /// This also counts a write to a shared value that was too large, or whose budget was full.
    Unshared "users" "unshared"
    /// A peer's write to a shared map had a timestamp more than an hour in the future.
    DeferredWrite "users" "deferred_write"
    /// A write to a shared map was received from a peer, but its TTL had already expired on this node. This also counts
    /// an entry that was dropped from an old file.
    ExpiredWrite "users" "expired_write"
    /// The entries of a shared map were lost, because the map was not stored in a file and no other member
    /// had a copy. The loss occurs when the map is closed or when this node leaves.
    LostMap "users" "lost_map"
    /// A joining node rejected this node at the end of the join handshake.
    JoinRefused "exchanges" "join_refused"
    /// Reading from a socket failed.
    ReadFailed "sockets" "read_failed"
    /// Accepting a stream failed.
    AcceptFailed "sockets" "accept_failed"
    /// A packet came from outside the allowed networks.
    NotAllowedPacket "allow_list" "not_allowed_packet"
    /// A stream came from outside the allowed networks.
    NotAllowedStream "allow_list" "not_allowed_stream"
    /// A peer was refused because its protocol version is incompatible.
    RefusedVersion "exchanges" "refused_version"
    /// A peer was refused because its address is outside the allowed networks.
    RefusedAddress "exchanges" "refused_address"
    /// A peer was refused because another member has its name.
    RefusedName "exchanges" "refused_name"
    /// A peer was refused for another reason.
    RefusedOther "exchanges" "refused_other"
    /// A seed source returned more seed addresses than the limit allows.
    TooManySeeds "seeds" "too_many_seeds"
    /// A host name resolved to more addresses than this node will try.
    TooManyAddrs "seeds" "too_many_addresses"
}

impl DropReason {
    /// Returns the drop reason to count when this node rejects a peer with `refusal`.
    pub(crate) fn refused(refusal: &Refusal) -> Self {
        match refusal {
            Refusal::Version | Refusal::TooOld(_) => Self::RefusedVersion,
            Refusal::Address => Self::RefusedAddress,
            Refusal::NameTaken => Self::RefusedName,
            _ => Self::RefusedOther,
        }
    }
}

/// Identifies a drop counter. The counters form four consecutive ranges, one for each type of reason:
///
/// 1. [`WireError`]: a packet or stream could not be decoded.
/// 2. [`UpdateDropReason`]: a membership update was ignored.
/// 3. [`ProbeDropReason`]: a probe message was ignored.
/// 4. [`DropReason`]: all other reasons.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reason {
    pub(super) index: usize,
}

const FIRST_UPDATE_INDEX: usize = WireError::ALL.len();
const FIRST_PROBE_INDEX: usize = FIRST_UPDATE_INDEX + UpdateDropReason::ALL.len();
const FIRST_OTHER_INDEX: usize = FIRST_PROBE_INDEX + ProbeDropReason::ALL.len();
pub(crate) const REASON_COUNT: usize = FIRST_OTHER_INDEX + DropReason::LABELS.len();

impl From<WireError> for Reason {
    fn from(error: WireError) -> Self {
        Self { index: index_of(&WireError::ALL, error) }
    }
}

impl From<UpdateDropReason> for Reason {
    fn from(reason: UpdateDropReason) -> Self {
        Self { index: FIRST_UPDATE_INDEX + index_of(&UpdateDropReason::ALL, reason) }
    }
}

impl From<ProbeDropReason> for Reason {
    fn from(reason: ProbeDropReason) -> Self {
        Self { index: FIRST_PROBE_INDEX + index_of(&ProbeDropReason::ALL, reason) }
    }
}

impl From<DropReason> for Reason {
    fn from(reason: DropReason) -> Self {
        Self { index: FIRST_OTHER_INDEX + reason as usize }
    }
}

impl Reason {
    /// Returns the labels of all drop counters, in the order of their indices.
    pub(super) fn all_labels() -> impl Iterator<Item = DropLabels> {
        let wire = WireError::ALL.iter().map(|error| DropLabels { queue: "wire", reason: error.name() });
        let updates =
            UpdateDropReason::ALL.iter().map(|reason| DropLabels { queue: "members", reason: reason.name() });
        let probes =
            ProbeDropReason::ALL.iter().map(|reason| DropLabels { queue: "probes", reason: reason.name() });
        let others = DropReason::LABELS.iter().copied();
        wire.chain(updates).chain(probes).chain(others)
    }
}

fn index_of<T: PartialEq>(all: &[T], wanted: T) -> usize {
    all.iter().position(|item| *item == wanted).unwrap_or(0)
}
