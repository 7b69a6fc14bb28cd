//! Validates this node's broadcasts, and passes them to the BroadcastQueue actor, which sends them.

use std::borrow::Cow;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use memberlist_protocol::wire::message::UserBroadcast;
use tokio::sync::oneshot;

use crate::context::actor_messages::{BroadcastRequest, Reservation, ToQueue, WhenAlone};
use crate::messaging::broadcasts::{encode_header, is_gossiped};
use crate::messaging::context::MessagingContext;
use crate::messaging::requests::Outcome;
use crate::messaging::send_queues::WhenFull;
use crate::messaging::send_queues::budget::ENTRY_BYTES;
use crate::metrics::DropReason;
use crate::public_types::message_type::MessageType;
use crate::public_types::peer_message::{self, PeerMessage};
use crate::public_types::{NotSent, SendError};
use crate::runtime::{LogLine, log};

/// Maximum combined length of a broadcast's name and the names in its `replaces` list, in bytes. One extra
/// byte is counted for each name.
const MAX_NAMES_LEN: usize = 4096;

/// A broadcast of untyped bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[doc(alias = "Invalidates", alias = "NamedBroadcast", alias = "UniqueBroadcast")]
pub struct Broadcast {
    /// The payload, of at most [`Config::max_message_size`](crate::Config::max_message_size) bytes.
    ///
    /// A payload of up to [`Config::gossiped_broadcast_size`](crate::Config::gossiped_broadcast_size) bytes
    /// spreads from member to member in datagrams. A payload that is larger, or does not fit into a packet,
    /// is sent to each member over a stream.
    pub bytes: Bytes,
    /// An optional name. A broadcast replaces any older broadcast with the same name that is still queued on
    /// this node.
    ///
    /// This name and the names in `replaces` may total at most 4,096 bytes, counting one extra byte per name.
    pub name: Option<String>,
    /// The names of other queued broadcasts that this broadcast replaces. This corresponds to `Invalidates`
    /// in HashiCorp's memberlist.
    pub replaces: Vec<String>,
}

impl Broadcast {
    /// Creates an unnamed broadcast, which later broadcasts cannot replace.
    pub fn new(bytes: impl Into<Bytes>) -> Self {
        Self { bytes: bytes.into(), ..Self::default() }
    }
}

/// A future for the outcome of a broadcast.
///
/// The future resolves when this node has finished sending the broadcast, or has given up. Dropping the
/// future does not cancel the broadcast.
///
/// Completion depends on how the broadcast is sent:
///
/// - A relayed broadcast is finished when the relaying members have acknowledged it, or after one second
///   without their acknowledgements.
/// - A broadcast over streams is finished when every member has received it or has proved unreachable. Each
///   unreachable member is counted in the metrics as `undelivered`.
/// - A gossiped broadcast is finished when it reaches the retransmit limit. If gossip and probes are
///   disabled, the broadcast stays queued until peers contact this node.
/// - If the node knows no other member, the future resolves to `Ok` by the next gossip round. The node still
///   [holds the broadcast](crate::Cluster::broadcast) for its first peers.
///
/// Members can reject a broadcast that is sent over streams. If at least one member does so, the error is
/// `Never` with the cause `TooLarge`, `Undecodable` or `Busy`. Other members may still have received the
/// broadcast. The log names the member that rejected it.
///
/// The error `Never(NoHandler)` means that no member has a handler for the broadcast. If a broadcast is sent
/// in datagrams, rejections are not reported.
///
/// Retry a failed broadcast only if it is idempotent, even if `is_outcome_unknown()` returns `false`.
#[derive(Debug)]
#[doc(alias = "Spread", alias = "Finished")]
pub struct BroadcastSent(pub(crate) Outcome);

impl Future for BroadcastSent {
    type Output = Result<(), NotSent>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(cx)
    }
}

impl MessagingContext {
    /// Queues a broadcast to all peers. If the node knows no other member, the broadcast is discarded.
    pub(crate) fn broadcast(
        &self,
        kind: &'static str,
        broadcast: Broadcast,
    ) -> Result<BroadcastSent, SendError> {
        self.shared.check_kind(kind)?;
        self.queue_broadcast(kind.into(), broadcast, WhenAlone::Discard, WhenFull::Overflow)
    }

    /// Like [`broadcast`](Self::broadcast), but a node that has not joined yet holds the broadcast until it has.
    pub(crate) fn broadcast_or_hold(
        &self,
        kind: &'static str,
        broadcast: Broadcast,
    ) -> Result<BroadcastSent, SendError> {
        self.shared.check_kind(kind)?;
        self.queue_broadcast(kind.into(), broadcast, WhenAlone::Hold, WhenFull::Overflow)
    }

    /// Queues a typed broadcast. See [`Cluster::broadcast`](crate::Cluster::broadcast).
    pub(crate) fn broadcast_message<M: PeerMessage>(
        &self,
        message: &M,
        when_alone: WhenAlone,
        when_full: WhenFull,
    ) -> Result<BroadcastSent, SendError> {
        peer_message::check_tagged::<M>();
        let bytes = peer_message::encode(message)?;
        self.broadcast_checked(&MessageType::of::<M>(), bytes, when_alone, when_full)
    }

    /// Queues a broadcast, tagged with the fingerprint of its type.
    pub(crate) fn broadcast_checked(
        &self,
        message_type: &MessageType,
        bytes: Bytes,
        when_alone: WhenAlone,
        when_full: WhenFull,
    ) -> Result<BroadcastSent, SendError> {
        let wire_kind = self.shared.wire_kind(message_type, None)?;
        self.queue_broadcast(wire_kind.to_owned().into(), Broadcast::new(bytes), when_alone, when_full)
    }

    fn queue_broadcast(
        &self,
        kind: Cow<'static, str>,
        Broadcast { bytes, name, replaces }: Broadcast,
        when_alone: WhenAlone,
        when_full: WhenFull,
    ) -> Result<BroadcastSent, SendError> {
        let origin = self.core.view().local().id.clone();
        let message = UserBroadcast { origin, id: self.core.next_id(), kind, bytes };

        let names_len = name.iter().chain(&replaces).map(|name| name.len() + 1).sum();
        if names_len > MAX_NAMES_LEN {
            return Err(SendError::TooLarge { len: names_len, max: MAX_NAMES_LEN });
        }
        // The header counts towards the size limit.
        let header_len = encode_header(&message).len();
        let max_payload_len = self.shared.max_message().saturating_sub(header_len);
        if message.bytes.len() > max_payload_len {
            return Err(SendError::TooLarge { len: message.bytes.len(), max: max_payload_len });
        }

        let gossiped = is_gossiped(&self.shared, &message);
        let is_limited = when_full != WhenFull::AlwaysOverflow;
        let reserved = if is_limited && !gossiped { Some(self.reserve_large(&message)?) } else { None };

        let (outcome_sender, outcome_receiver) = oneshot::channel();
        let request = BroadcastRequest {
            gossiped,
            reserved,
            name: name.map(Arc::from),
            replaces,
            message,
            when_alone,
            responder: outcome_sender,
            unsent_token: self.broadcasts.clone(),
        };
        let inbox = &self.shared.mailboxes.queue;
        let request = ToQueue::Broadcast(Box::new(request));
        if is_limited && gossiped {
            inbox.command(request)?;
        } else {
            inbox.push_unbounded(request)?;
        }
        Ok(BroadcastSent(Outcome::new(outcome_receiver, &self.core)))
    }

    /// Reserves the memory for a large broadcast, and for its entry in the queue of each member.
    fn reserve_large(&self, message: &UserBroadcast) -> Result<Reservation, SendError> {
        let bytes = message.bytes.len() + ENTRY_BYTES * self.core.view.borrow().alive_count();
        self.links.budgets.reserve_broadcast(bytes).ok_or_else(|| {
            self.core.counters.count_drop(DropReason::NoRoom);
            let warning = "large broadcast refused: earlier ones still wait for a slow or unreachable member, and fill \
                total_queue_bytes; use a topic instead";
            log!(self.core, LogLine::LargeBroadcastRefused, warn, "{warning}");
            SendError::Full
        })
    }
}
