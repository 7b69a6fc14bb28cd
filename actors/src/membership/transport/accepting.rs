//! Accepts incoming streams, up to the `max_streams` limit. Capacity is shared fairly between source
//! addresses, and accept errors trigger a backoff.
//!
//! A new connection first waits in `limits.sources` if its address has too many streams. It then waits in the queue
//! `accepted`, until Transport spawns a task that serves it.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};

use memberlist_protocol::membership::canonical;

use super::{Transport, TransportContext, TransportState, accepted_streams};
use crate::context::streams::limits::StreamUse;
use crate::context::streams::sources::StreamEntry;
use crate::metrics::actor_names::TRANSPORT;
use crate::metrics::{DropReason, increment};
use crate::network::{Connection, is_peer_specific_error};
use crate::runtime::{LogLine, Subject, log};
use crate::security::mismatch::refused_stream;

/// Maximum number of incoming streams that the accept loop rejects before it yields to other tasks.
const MAX_REJECTED_PER_TURN: usize = 64;

/// Number of peer-specific accept errors in one turn at which the node backs off. Fewer errors are ignored.
const MAX_PEER_ERRORS_PER_TURN: usize = 64;

impl TransportState {
    /// Accepts as many incoming streams as the limits allow. After an error, accepting pauses for a backoff delay.
    pub(super) fn accept_streams(&mut self, node: &TransportContext, cx: &mut Context<'_>) -> io::Result<()> {
        if let Err(error) = self.poll_listener(node, cx) {
            node.core.counters.count_drop(DropReason::AcceptFailed);
            log!(node.core, LogLine::NotAccepted, warn, %error, "failed to accept a stream");
            self.accept_backoff.on_error();
            return Err(error);
        }

        // Use any remaining capacity for the streams that have waited for their source address to get its turn.
        while self.has_room() {
            let next = self.limits.sources.borrow_mut().next();
            let Some(stream) = next else { break };
            self.accepted.push_back(stream);
        }

        self.limits.crowded.set(!self.has_room());
        self.update_stream_metrics(node);
        Ok(())
    }

    pub(super) fn update_stream_metrics(&self, node: &TransportContext) {
        let open_streams = self.limits.all() + self.limits.uploads();
        node.core.counters.streams_open.store(open_streams as u64, Relaxed);
    }

    /// Takes new connections from the listener until it has no more, or a limit is reached.
    fn poll_listener(&mut self, node: &TransportContext, cx: &mut Context<'_>) -> io::Result<()> {
        let mut rejected = 0;
        let mut peer_errors = 0;
        while self.accept_backoff.is_over() && self.has_room() {
            let (connection, from) = match node.local.endpoint.poll_accept(cx) {
                Poll::Pending => break,
                Poll::Ready(Ok(accepted)) => accepted,
                Poll::Ready(Err(error)) => {
                    peer_errors += 1;
                    if is_peer_specific_error(&error) && peer_errors < MAX_PEER_ERRORS_PER_TURN {
                        continue;
                    }
                    return Err(error);
                }
            };
            self.accept_backoff.reset();

            let is_queued = self.queue_stream(node, connection, canonical(from));
            if !is_queued {
                rejected += 1;
            }
            if rejected == MAX_REJECTED_PER_TURN {
                // The listener has not returned `Pending`, so it would not wake this task for the remaining streams.
                cx.waker().wake_by_ref();
                break;
            }
        }
        Ok(())
    }

    /// Returns whether another stream may be accepted, besides those that are queued to be served.
    fn has_room(&self) -> bool {
        self.limits.has_room(StreamUse::Served, self.accepted.len())
    }

    /// Returns whether a stream is queued, and the limit on open streams allows it to be served.
    pub(super) fn can_serve_stream(&self) -> bool {
        // Unlike `has_room`, this counts only the open streams, and none of the queued streams.
        !self.accepted.is_empty() && self.limits.has_room(StreamUse::Served, 0)
    }

    /// Queues an incoming stream to be served, possibly after other streams from the same address. Returns
    /// false if the stream was rejected and closed instead.
    fn queue_stream(
        &mut self,
        node: &TransportContext,
        connection: Box<dyn Connection>,
        from: SocketAddr,
    ) -> bool {
        if !node.core.config.allows(from.ip()) {
            refused_stream(&node.core, from.ip(), node.local.endpoint.local_addr().ip());
            return false;
        }

        let entry = self.limits.sources.borrow_mut().enter((connection, from));
        match entry {
            StreamEntry::Serve(stream) => self.accepted.push_back(stream),
            // `sources` keeps the stream until its address has capacity.
            StreamEntry::Wait => {}
            StreamEntry::Refuse => {
                node.core.counters.count_drop(DropReason::TooManyStreamsOfSource);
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
            if !state.can_serve_stream() {
                return;
            }
            let Some((connection, from)) = state.accepted.pop_front() else { return };
            let Some(permit) = state.limits.permit(StreamUse::Served, Some(from)) else { return };
            drop(state);

            increment(&self.node.core.counters.streams_accepted);
            self.node.core.hooks.fail_point(TRANSPORT, "stream");
            let task = accepted_streams::serve(self.node.clone(), permit, connection, from);
            self.node.local.spawn("stream", task);
        }
    }
}
