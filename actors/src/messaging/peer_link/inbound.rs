//! The receiver's state for each link: the messages received from the peer and the answers queued for it.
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

use super::answer_box::AnswerBox;
use super::connection::reconnect_window;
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
    pub(super) incoming: LinkReceiver,
    pub(super) answers: Arc<AnswerBox>,
    pub(super) paused: PausedKinds,
    /// Number of connections from the peer that are currently open.
    pub(super) open: usize,
    /// The time at which the last connection closed. `None` while a connection is open.
    pub(super) closed: Option<Instant>,
}

/// The state of one inbound connection. It identifies the connection within its link. It also records the
/// sending peer's identity and supported features.
pub(super) struct InboundConnection {
    pub(super) at: ConnectionId,
    pub(super) from: Sender,
    /// Whether the peer supports flow control, and can therefore pause a message kind.
    pub(super) can_pause: bool,
    /// The message types whose schemas the peer has sent on this connection.
    pub(super) types: ReceivedTypes,
    /// Whether the peer supports clock frames. With these frames, the peer can express a request's deadline
    /// as a time on this node's clock.
    pub(super) reads_clock: bool,
    /// The trace context of the next message.
    pub(super) trace: Cell<Option<TraceContext>>,
    pub(super) _unverified: Option<UnverifiedConnection>,
}

impl InboundConnection {
    /// Prepares a message for its handler. Returns `None` for a broadcast, which goes to Delegates instead.
    #[inline]
    pub(super) fn message<'a>(
        &'a self,
        core: &Core,
        (answers, paused): (&Arc<AnswerBox>, &'a PausedKinds),
        frame: &MessageFrame<'_>,
        name: HandlerName<'a>,
        bytes: Payload<'a>,
    ) -> Option<IncomingMessage<'a>> {
        if frame.mode == DeliveryMode::Broadcast {
            return None;
        }
        let (answer, until) = answers.begin_request(core, frame).unzip();
        let paused = self.can_pause.then_some(paused);
        Some(IncomingMessage {
            from: &self.from,
            name,
            bytes,
            reliable: true,
            answer,
            until,
            at: None,
            paused,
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
        self.trace.set(frame.ok().map(|frame| frame.0));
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
    all: Mutex<SortedMap<(NodeId, bool), Arc<Inbound>>>,
}

impl Inbounds {
    /// Returns the receive-side state of the link from a peer, creating the state if necessary. If the number
    /// of inbound links is at its limit, an idle link is evicted to make room. Returns `None` if room is
    /// needed but no link is idle.
    pub(super) fn of(&self, core: &Arc<Core>, from: NodeId, proven: bool) -> Option<Arc<Inbound>> {
        let mut all = lock(&self.all);
        let lifetime = reconnect_window(&core.config);
        let now = now();
        all.retain(|_, inbound| {
            inbound.lock().closed.is_none_or(|closed| now.saturating_duration_since(closed) <= lifetime)
        });

        if all.len() >= MAX_INBOUND && !all.contains_key(&(from.clone(), proven)) {
            let idle = all.iter().find(|(_, inbound)| inbound.lock().open == 0).map(|(id, _)| id.clone())?;
            all.remove(&idle);
        }
        let new = || {
            let state = InboundState {
                incoming: LinkReceiver::default(),
                answers: AnswerBox::new(core, &from),
                paused: PausedKinds::default(),
                open: 0,
                closed: None,
            };
            Arc::new(Inbound { state: Mutex::new(state), connection_replaced: Notify::new() })
        };
        Some(all.entry((from.clone(), proven)).or_insert_with(new).clone())
    }

    /// Returns a function that tells whether a peer still has to acknowledge a response that is queued now. Later
    /// responses do not count, because the library's handlers never stop responding.
    pub(crate) fn watch_responses<'a>(&self, core: &'a Core) -> impl FnMut() -> bool + use<'a> {
        let mut awaited = Vec::new();
        for ((peer, _), inbound) in lock(&self.all).iter() {
            let answers = inbound.lock().answers.clone();
            awaited.push((peer.clone(), inbound.clone(), answers.unacknowledged().end, answers));
        }

        move || {
            awaited.retain(|(peer, inbound, end, answers)| {
                let state = inbound.lock();
                let is_connected = state.closed.is_none_or(|closed| now() < closed + RECONNECT_TIMEOUT);
                let is_same_link = Arc::ptr_eq(answers, &state.answers);
                is_connected
                    && is_same_link
                    && answers.unacknowledged().next().is_some_and(|first| first < *end)
                    && is_reachable(core, peer)
            });
            !awaited.is_empty()
        }
    }

    /// Returns whether a reachable peer has a connection to this node.
    pub(crate) fn has_connections(&self, core: &Core) -> bool {
        lock(&self.all).iter().any(|((peer, _), inbound)| inbound.lock().open > 0 && is_reachable(core, peer))
    }
}

fn is_reachable(core: &Core, peer: &NodeId) -> bool {
    core.present(peer).is_some() && !core.view.borrow().is_unreachable(peer.name())
}

impl Inbound {
    pub(super) fn lock(&self) -> MutexGuard<'_, InboundState> {
        lock(&self.state)
    }

    /// Waits until a newer connection replaces the connection `id`.
    pub(super) async fn replaced(&self, id: ConnectionId) {
        loop {
            let connection_replaced = self.connection_replaced.notified();
            if !self.lock().incoming.is_current(id) {
                return;
            }
            connection_replaced.await;
        }
    }
}

impl InboundState {
    pub(super) fn receive(
        &self,
        conn: &InboundConnection,
        lane: Lane,
        number: u64,
    ) -> Result<Received, StreamError> {
        self.incoming.receive(conn.at, lane, number).map_err(|overtaken| match overtaken {
            StaleConnection::Replaced => StreamError::Unserved,
            StaleConnection::Gap => WireError::Replayed.into(),
        })
    }
}
