//! The table of drop reasons: each has a counter, a name in the metrics, and the queue where it occurs.
//!
//! To add one, write its row here. Reasons of the protocol crate come from the lists that it keeps of them.

use memberlist_protocol::detector::probe::Unheard;
use memberlist_protocol::membership::table::UpdateDropReason;
use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::state::Refusal;

/// Makes [`DropReason`] of rows: the reason, the queue where it occurs, and its name in the metrics.
macro_rules! drop_reasons {
    ($( $(#[$doc:meta])+ $reason:ident $queue:literal $name:literal )*) => {
        /// The reason for which the node itself dropped something.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum DropReason {
            $( $(#[$doc])+ $reason, )*
        }

        impl DropReason {
            /// All reasons in their order, each with its queue and its name.
            pub(super) const ALL: &[(Self, &str, &str)] = &[$( (Self::$reason, $queue, $name), )*];
        }
    };
}

drop_reasons! {
    /// A membership update that found its inbox full.
    InboxNews "inboxes" "inbox_news"
    /// A control message that found its inbox full.
    InboxControl "inboxes" "inbox_control"
    /// A packet for which the socket had no room just then.
    WouldBlock "packets_out" "would_block"
    /// A packet that could not be sent at all.
    SendFailed "packets_out" "send_failed"
    /// Messages that fit into no packet.
    NoRoom "broadcasts" "no_room"
    /// Membership updates or broadcasts that had to make room for newer ones.
    Pruned "broadcasts" "pruned"
    /// A stream that was not opened for want of room.
    TooManyStreams "streams" "too_many_streams"
    /// A stream that was closed because too many from its address are open and wait.
    TooManyStreamsOfSource "streams" "too_many_streams_of_source"
    /// A push/pull that was not answered because too many answers to others were being sent.
    TooManyStates "streams" "too_many_states"
    /// A stream that took too long.
    StreamTimeout "streams" "stream_timeout"
    /// A stream that broke.
    StreamBroken "streams" "stream_broken"
    /// A stream that the other side refused for its label or its key.
    StreamRefused "streams" "stream_refused"
    /// A stream with a peer that speaks no TLS.
    NoTls "streams" "no_tls"
    /// A stream with a peer whose certificate is not accepted.
    TlsCertificate "streams" "tls_certificate"
    /// A stream that the other side has ended with a TLS alert.
    TlsAlert "streams" "tls_alert"
    /// A stream that ended without TLS's `close_notify`.
    TlsCut "streams" "tls_cut"
    /// A stream with a broken TLS handshake or broken TLS records.
    TlsBroken "streams" "tls_broken"
    /// A user's broadcast that was a duplicate.
    SeenBroadcast "users" "seen_broadcast"
    /// A user's message for which this node has no handler.
    NoHandler "users" "no_handler"
    /// A user's message whose handler has a full queue.
    HandlerBusy "users" "handler_busy"
    /// A user's message that is not of the type that its handler wants.
    Undecodable "users" "undecodable"
    /// An answer to a peer's request for which there was no room.
    AnswerUnfit "users" "answer_lost"
    /// An answer of a peer to a request that is over, or was answered before.
    AnswerUnheard "users" "answer_unheard"
    /// An answered probe that a subscriber had no room for.
    PingUnheard "users" "ping_unheard"
    /// An event of a link that a subscriber had no room for.
    LinkUnheard "users" "link_unheard"
    /// A subscriber that lagged behind, and got a snapshot instead of events.
    SubscriberLagged "users" "subscriber_lagged"
    /// A message whose handler panicked.
    Panicked "actors" "panicked"
    /// Messages and events that a handler took with it when it stopped.
    HandlerGone "users" "handler_gone"
    /// A peer's request whose time was over before its handler was free.
    Expired "users" "expired"
    /// A user's message over a stream that was not delivered, or whose delivery is unknown.
    Undelivered "outbox" "undelivered"
    /// A user's bytes that were for another node.
    NotForUs "users" "not_for_us"
    /// A user's bytes for an address that has not answered.
    NobodyThere "outbox" "nobody_there"
    /// A request that the application did not answer in time.
    QuestionLate "questions" "question_late"
    /// A request to an actor of the application that had stopped, or panicked over it.
    QuestionFailed "questions" "question_failed"
    /// A shared state for which there was no room, or which this node does not share.
    Unshared "users" "unshared"
    /// A peer's write to a shared map whose timestamp is more than an hour in the future.
    DeferredWrite "users" "deferred_write"
    /// A pushed write to a shared map that had already expired on this node.
    ExpiredWrite "users" "expired_write"
    /// An unpersisted shared map with entries for which a leave or a close found no other holder.
    LostMap "users" "lost_map"
    /// A joining node that refused this one in the end.
    JoinRefused "exchanges" "join_refused"
    /// A socket that reported an error on reading.
    ReadFailed "sockets" "read_failed"
    /// A socket that reported an error on accepting a stream.
    AcceptFailed "sockets" "accept_failed"
    /// A packet from outside the networks that are allowed.
    NotAllowedPacket "allow_list" "not_allowed_packet"
    /// A stream from outside the networks that are allowed.
    NotAllowedStream "allow_list" "not_allowed_stream"
    /// A peer whose protocol version this node does not understand, or the other way round.
    RefusedVersion "exchanges" "refused_version"
    /// A peer whose address is outside the networks that are allowed.
    RefusedAddress "exchanges" "refused_address"
    /// A peer whose name belongs to another one.
    RefusedName "exchanges" "refused_name"
    /// A peer that was refused for another reason.
    RefusedOther "exchanges" "refused_other"
    /// A seed beyond those that a source may give.
    TooManySeeds "seeds" "too_many_seeds"
    /// An address beyond those that one name may have.
    TooManyAddrs "seeds" "too_many_addresses"
}

impl DropReason {
    /// The reason as which a refusal by this node is counted.
    pub(crate) fn refused(refusal: &Refusal) -> Self {
        match refusal {
            Refusal::Version => Self::RefusedVersion,
            Refusal::Address => Self::RefusedAddress,
            Refusal::NameTaken => Self::RefusedName,
            _ => Self::RefusedOther,
        }
    }
}

/// Any drop reason by the place of its counter: a peer's bytes, a message that changes nothing, or the node's own limits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reason(pub(super) usize);

impl From<WireError> for Reason {
    fn from(error: WireError) -> Self {
        Self(place(&WireError::ALL, error))
    }
}

impl From<UpdateDropReason> for Reason {
    fn from(ignored: UpdateDropReason) -> Self {
        Self(WIRE + place(&UpdateDropReason::ALL, ignored))
    }
}

impl From<Unheard> for Reason {
    fn from(unheard: Unheard) -> Self {
        Self(IGNORED + place(&Unheard::ALL, unheard))
    }
}

impl From<DropReason> for Reason {
    fn from(reason: DropReason) -> Self {
        Self(UNHEARD + reason as usize)
    }
}

const WIRE: usize = WireError::ALL.len();

const IGNORED: usize = WIRE + UpdateDropReason::ALL.len();

const UNHEARD: usize = IGNORED + Unheard::ALL.len();

pub(crate) const REASONS: usize = UNHEARD + DropReason::ALL.len();

impl Reason {
    /// The names of all reasons, each with the queue where it occurs.
    pub(super) fn queues() -> impl Iterator<Item = (&'static str, &'static str)> {
        let wire = WireError::ALL.iter().map(|error| (error.name(), "wire"));
        let ignored = UpdateDropReason::ALL.iter().map(|ignored| (ignored.name(), "members"));
        let unheard = Unheard::ALL.iter().map(|unheard| (unheard.name(), "probes"));
        let node = DropReason::ALL.iter().map(|(_, queue, name)| (*name, *queue));
        wire.chain(ignored).chain(unheard).chain(node)
    }
}

fn place<T: PartialEq>(all: &[T], one: T) -> usize {
    all.iter().position(|each| *each == one).unwrap_or(0)
}
