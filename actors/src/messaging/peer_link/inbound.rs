//! The receiver's state for each link: the messages received from the peer and the responses queued for it.
//! This state outlives connections.

use std::cell::Cell;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use memberlist_protocol::internal::{SortedMap, lock};
use memberlist_protocol::link::{ConnectionId, Lane, LinkReceiver, Received, StaleConnection};
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::trace_context::TraceContext;
use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::link::{DeliveryMode, MessageFrame, TraceFrame};
use tokio::sync::Notify;

use super::connection::reconnect_window;
use super::response_box::ResponseBox;
use crate::context::streams::StreamError;
use crate::messaging::handlers::PausedKinds;
use crate::messaging::handlers::{IncomingMessage, Payload};
use crate::messaging::send_queues::types::ReceivedTypes;
use crate::public_types::Sender;
use crate::runtime::rewritten_sources::UnverifiedConnection;
use crate::runtime::{Core, LogLine, log, logs, now};

/// Maximum number of peers for which inbound link state is kept. At the limit, the state of a peer that has
/// no open connection is evicted.
const MAX_INBOUND: usize = 8192;

/// The time for which a leaving node expects a peer to reconnect and fetch its responses.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The receiver's state of the link from one peer.
pub(super) struct Inbound {
    state: Mutex<InboundState>,
    /// Notified when a new connection replaces an older connection.
    pub(super) connection_replaced: Notify,
}

/// The part of [`Inbound`] that its connections change. A connection may run on an application thread, so it
/// keeps this state locked from the check of a message's number until the message is settled. A newer
/// connection's handshake therefore never sees a delivered message as missing.
pub(super) struct InboundState {
    pub(super) receiver: LinkReceiver,
    pub(super) responses: Arc<ResponseBox>,
    pub(super) paused_kinds: PausedKinds,
    /// Number of connections from the peer that are currently open.
    pub(super) open_connections: usize,
    /// The time at which the last connection closed. `None` while a connection is open.
    pub(super) closed_at: Option<Instant>,
}

impl Inbound {
    fn new(core: &Arc<Core>, peer: &NodeId) -> Arc<Self> {
        let state = InboundState {
            receiver: LinkReceiver::default(),
            responses: ResponseBox::new(core, peer),
            paused_kinds: PausedKinds::default(),
            open_connections: 0,
            closed_at: None,
        };
        Arc::new(Self { state: Mutex::new(state), connection_replaced: Notify::new() })
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, InboundState> {
        lock(&self.state)
    }

    /// Waits until a newer connection replaces the connection `id`.
    pub(super) async fn replaced(&self, id: ConnectionId) {
        loop {
            let connection_replaced = self.connection_replaced.notified();
            if !self.lock().receiver.is_current(id) {
                return;
            }
            connection_replaced.await;
        }
    }

    fn has_open_connection(&self) -> bool {
        self.lock().open_connections > 0
    }
}

impl InboundState {
    /// Returns whether a message is new or a duplicate. Fails if earlier messages are missing, or if `connection` has
    /// been replaced.
    pub(super) fn check_number(
        &self,
        connection: &InboundConnection,
        lane: Lane,
        number: u64,
    ) -> Result<Received, StreamError> {
        self.receiver.receive(connection.id, lane, number).map_err(|error| match error {
            StaleConnection::Replaced => StreamError::Unserved,
            StaleConnection::Gap => WireError::Replayed.into(),
        })
    }
}

/// The state of one inbound connection. It identifies the connection within its link. It also records the
/// sending peer's identity.
pub(super) struct InboundConnection {
    pub(super) id: ConnectionId,
    pub(super) from: Sender,
    /// The message types whose schemas the peer has sent on this connection.
    pub(super) types: ReceivedTypes,
    /// The trace context of the next message.
    pub(super) trace: Cell<Option<TraceContext>>,
    /// If the peer is not authenticated, this guard keeps that problem reported while the connection is open.
    pub(super) _unverified: Option<UnverifiedConnection>,
}

impl InboundConnection {
    /// Prepares a message for its handler. Returns `None` for a broadcast, which goes to Delegates instead.
    #[inline]
    pub(super) fn message<'a>(
        &'a self,
        core: &Core,
        responses: &Arc<ResponseBox>,
        paused_kinds: &'a PausedKinds,
        frame: &MessageFrame<'_>,
        name: HandlerName<'a>,
        bytes: Payload<'a>,
    ) -> Option<IncomingMessage<'a>> {
        if frame.mode == DeliveryMode::Broadcast {
            return None;
        }

        let (responder, deadline) = responses.begin_request(core, frame).unzip();
        Some(IncomingMessage {
            from: &self.from,
            name,
            bytes,
            reliable: true,
            responder,
            deadline,
            arrival_clock: None,
            paused_kinds: Some(paused_kinds),
            types: Some(&self.types),
            trace: self.trace.get(),
        })
    }

    /// Stores the trace context for the next message. An invalid context is only logged, so that the message
    /// is not lost.
    pub(super) fn set_trace(&self, core: &Core, frame: Result<TraceFrame, WireError>) {
        if let Err(error) = &frame {
            let peer = self.from.id().map(|id| tracing::field::display(logs::node(id)));
            log!(core, LogLine::InvalidTrace, warn, peer, %error, "invalid trace context; message is not traced");
        }
        self.trace.set(frame.ok().map(|TraceFrame(context)| context));
    }

    /// Clears the trace context, so that it is not applied to the next message. Must be called after every
    /// message, even a duplicate.
    pub(super) fn clear_trace(&self) {
        self.trace.set(None);
    }
}

/// The receive-side state of all links from peers.
///
/// State is kept separately for authenticated and unauthenticated senders. An unauthenticated sender
/// therefore cannot affect a peer's link by using that peer's name. A peer is authenticated by encryption or
/// by its address.
#[derive(Default)]
pub(crate) struct Inbounds {
    links: Mutex<SortedMap<InboundKey, Arc<Inbound>>>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct InboundKey {
    pub(super) peer: NodeId,
    pub(super) is_authenticated: bool,
}

impl Inbounds {
    /// Returns the receive-side state of the link from a peer, creating the state if necessary. If the number
    /// of inbound links is at its limit, an idle link is evicted to make room. Returns `None` if room is
    /// needed but no link is idle. Each call first removes the links that have expired.
    pub(super) fn get_or_create(&self, core: &Arc<Core>, key: InboundKey) -> Option<Arc<Inbound>> {
        let mut links = lock(&self.links);

        // Forget the links that their senders can no longer resume.
        let lifetime = reconnect_window(&core.config);
        let now = now();
        links.retain(|_, inbound| {
            let closed_at = inbound.lock().closed_at;
            closed_at.is_none_or(|closed_at| now.saturating_duration_since(closed_at) <= lifetime)
        });

        if links.len() >= MAX_INBOUND && !links.contains_key(&key) {
            let (idle_key, _) = links.iter().find(|(_, inbound)| !inbound.has_open_connection())?;
            let idle_key = idle_key.clone();
            links.remove(&idle_key);
        }

        let inbound = links.entry(key.clone()).or_insert_with(|| Inbound::new(core, &key.peer));
        Some(inbound.clone())
    }

    /// Returns a function that tells whether a peer still has to acknowledge a response that is queued now. Later
    /// responses do not count, because the library's handlers never stop responding.
    pub(crate) fn watch_responses<'a>(&self, core: &'a Core) -> impl FnMut() -> bool + use<'a> {
        let mut awaited = Vec::new();
        for (key, inbound) in lock(&self.links).iter() {
            let responses = inbound.lock().responses.clone();
            let end = responses.unacknowledged().end;
            let peer = key.peer.clone();
            awaited.push(AwaitedResponses { peer, inbound: inbound.clone(), responses, end });
        }

        move || {
            awaited.retain(|responses| responses.are_pending(core));
            !awaited.is_empty()
        }
    }

    /// Returns whether `peer` has a connection to this node.
    pub(crate) fn is_connected(&self, peer: &NodeId) -> bool {
        let key = InboundKey { peer: peer.clone(), is_authenticated: true };
        let inbound = lock(&self.links).get(&key).cloned();
        inbound.is_some_and(|inbound| inbound.has_open_connection())
    }

    /// Returns whether a reachable peer has a connection to this node.
    pub(crate) fn has_connections(&self, core: &Core) -> bool {
        let links = lock(&self.links);
        links.iter().any(|(key, inbound)| inbound.has_open_connection() && is_reachable(core, &key.peer))
    }
}

/// The responses to one peer for which a leaving node waits.
struct AwaitedResponses {
    peer: NodeId,
    inbound: Arc<Inbound>,
    /// The responses of the link that was current when the wait began.
    responses: Arc<ResponseBox>,
    /// The sequence number that follows the last awaited response.
    end: u64,
}

impl AwaitedResponses {
    /// Returns whether one of the responses is unacknowledged, and the peer may still acknowledge it.
    fn are_pending(&self, core: &Core) -> bool {
        let state = self.inbound.lock();
        let may_be_connected = state.closed_at.is_none_or(|closed_at| now() < closed_at + RECONNECT_TIMEOUT);
        // When the peer starts a new link, the responses of its old link are replaced, and are never acknowledged.
        let is_same_link = Arc::ptr_eq(&self.responses, &state.responses);
        if !may_be_connected || !is_same_link {
            return false;
        }

        let unacknowledged = self.responses.unacknowledged();
        !unacknowledged.is_empty() && unacknowledged.start < self.end && is_reachable(core, &self.peer)
    }
}

fn is_reachable(core: &Core, peer: &NodeId) -> bool {
    core.live_member(peer).is_some() && !core.view.borrow().is_unreachable(peer.name())
}
