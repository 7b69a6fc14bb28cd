//! Accepts incoming streams, up to the `max_streams` limit. Capacity is shared fairly between source
//! addresses, and accept errors trigger a backoff.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};

use memberlist_protocol::membership::canonical;

use super::{Transport, TransportState, accepted_streams};
use crate::context::streams::limits::StreamUse;
use crate::context::streams::sources::StreamEntry;
use crate::membership::transport::TransportNode;
use crate::metrics::actor_names::TRANSPORT;
use crate::metrics::{DropReason, up};
use crate::network::{Connection, is_peer_specific_error};
use crate::runtime::{LogLine, Subject, log};
use crate::security::mismatch::refused_stream;

/// Maximum number of incoming streams that the accept loop rejects before it yields to other tasks.
const MAX_REJECTED_PER_TURN: usize = 64;

impl TransportState {
    /// Accepts as many incoming streams as the limits allow. Returns true if accepting failed, in which case
    /// the actor must be woken to set its backoff timer.
    pub(super) fn accept_some(&mut self, node: &Rc<TransportNode>, cx: &mut Context<'_>) -> bool {
        let (mut rejected, mut ended) = (0, 0);
        while self.accepting.is_over() && self.has_room() {
            match node.local.endpoint.poll_accept(cx) {
                Poll::Ready(Ok((connection, from))) => {
                    self.accepting.end();
                    if self.enter(node, connection, canonical(from)) {
                        continue;
                    }
                    rejected += 1;
                    if rejected == MAX_REJECTED_PER_TURN {
                        cx.waker().wake_by_ref();
                        break;
                    }
                }
                Poll::Ready(Err(error))
                    if is_peer_specific_error(&error) && ended + 1 < MAX_REJECTED_PER_TURN =>
                {
                    ended += 1;
                }
                Poll::Ready(Err(error)) => {
                    node.core.counters.drop(DropReason::AcceptFailed);
                    log!(node.core, LogLine::NotAccepted, warn, %error, "failed to accept a stream");
                    self.accepting.on_error();
                    return true;
                }
                Poll::Pending => break,
            }
        }
        while self.has_room() {
            let next = self.open.sources.borrow_mut().next();
            let Some(stream) = next else { break };
            self.accepted.push_back(stream);
        }
        self.open.crowded.set(!self.has_room());
        node.core.counters.streams_open.store(self.open.all() as u64, Relaxed);
        false
    }

    fn has_room(&self) -> bool {
        self.open.has_room(StreamUse::Served, self.accepted.len())
    }

    /// Queues an incoming stream to be served, possibly after other streams from the same address. Returns
    /// false if the stream was rejected and closed instead.
    fn enter(&mut self, node: &Rc<TransportNode>, connection: Box<dyn Connection>, from: SocketAddr) -> bool {
        if !node.core.config.allows(from.ip()) {
            refused_stream(&node.core, from.ip(), node.local.endpoint.local_addr().ip());
            return false;
        }
        let entry = self.open.sources.borrow_mut().enter((connection, from));
        match entry {
            StreamEntry::Serve(stream) => self.accepted.push_back(stream),
            StreamEntry::Wait => {}
            StreamEntry::Refuse => {
                node.core.counters.drop(DropReason::TooManyStreamsOfSource);
                let max = node.core.config.max_streams_per_source;
                log!(
                    node.core, LogLine::TooManyFromSource.of(Subject::Host(from.ip())), warn, %from, max,
                    "stream refused: too many streams from one address; check max_streams_per_source"
                );
                return false;
            }
        }
        true
    }
}

impl Transport {
    /// Spawns a task to serve each accepted stream, until the limit on open streams is reached.
    pub(super) fn serve_accepted(&self) {
        loop {
            let mut state = self.state.borrow_mut();
            // At the limit, keep the streams queued, because capacity was reserved when they were accepted.
            if state.accepted.is_empty() || !state.open.has_room(StreamUse::Served, 0) {
                return;
            }
            let Some((connection, from)) = state.accepted.pop_front() else { return };
            let Some(permit) = state.open.permit(StreamUse::Served, Some(from)) else { return };
            drop(state);
            up(&self.node.core.counters.streams_accepted);
            self.node.core.hooks.fail_point(TRANSPORT, "stream");
            let node = self.node.clone();
            self.node.local.spawn("stream", accepted_streams::serve(node, permit, connection, from));
        }
    }
}
