//! The sending end of a link's main connection. It writes the queued messages, and reads their acknowledgements and
//! responses.
//!
//! Three checks detect a peer that has stopped working. Each fails the connection with a timeout:
//!
//! - `watch_peer` detects a short silence while the link waits for the peer.
//! - `on_silence` detects a long silence, even on an idle connection.
//! - `after_frames` detects a peer that sends frames, but acknowledges nothing.
//!
//! The error [`StreamError::Unserved`] closes the connection deliberately.

use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use memberlist_protocol::link::{Carrier, Lane};
use memberlist_protocol::wire::link::{ActorFrame, FlowControl, Frame, TraceFrame, TypeFrame, begin};
use memberlist_protocol::wire::message::MAX_KIND;
use memberlist_protocol::wire::state::Refusal;
use memberlist_protocol::wire::{WireError, link as frames};

use super::delayed_ack::DelayedAck;
use super::stall_watch::{Activity, StallWatch};
use crate::context::streams::StreamError;
use crate::messaging::affinity::ThreadAffinity;
use crate::messaging::peer_link::buffers::WriteBuffer;
use crate::messaging::peer_link::connection::{KEEPALIVE_INTERVAL, LinkEnd, MAX_SILENCES};
use crate::messaging::peer_link::{LinkCapacity, LinkContext, connection};
use crate::messaging::send_queues::peer_clock::PeerClock;
use crate::messaging::send_queues::peer_queue::{AfterWrite, Link};
use crate::messaging::send_queues::types::SentTypes;
use crate::runtime::{Core, now};

/// Maximum size of the peer's response in the link handshake (the welcome), in bytes. The limit is large because
/// the response lists the sequence numbers of the messages that the peer has rejected.
pub(super) const MAX_WELCOME: usize = 256 * 1024;

/// Interval at which an active connection requests a new reading of the peer's clock.
const CLOCK_SYNC_INTERVAL: Duration = Duration::from_secs(10);

/// The sending end of a link's main connection, which carries all messages except bulk messages.
pub(super) struct SendingEnd {
    core: Arc<Core>,
    capacity: Arc<LinkCapacity>,
    link: Arc<Link>,
    /// The address of the peer when this connection was dialled.
    addr: SocketAddr,
    /// The number of responses that this node has received.
    response_count: u64,
    responses_ack: DelayedAck,
    pending_ping: Option<PendingPing>,
    last_ping_at: Option<Instant>,
    /// The round-trip time that the last ping measured, until the clock reading that follows the pong takes it.
    round_trip: Option<Duration>,
    /// The last time that the peer was seen to keep up with this node's messages. The peer keeps up if it
    /// sends an acknowledgement, or if it has no messages left to acknowledge.
    kept_up_at: Instant,
    /// The time at which the link was first found idle after its last message.
    idle_since: Option<Instant>,
    /// The time of the next search for expired requests, and for messages that have been paused for too long.
    purge_due: Instant,
    /// The message types whose schemas have been sent to the peer on this connection.
    types: SentTypes,
    /// The answers in the current batch of incoming frames, which are applied together.
    answers: Vec<ActorFrame<'static>>,
    /// A copy of the link's estimate of the peer's clock, which avoids locking the link for each write.
    clock: PeerClock,
    /// The time at which the current batch of incoming frames began. Its frames share this reading of the clock.
    batch_read_at: Option<Instant>,
    stall_watch: StallWatch,
    /// Set while this connection resends messages and has had no acknowledgement, to the time of its handshake.
    resending_since: Option<Instant>,
}

/// A ping to which the peer has not responded yet.
struct PendingPing {
    token: u64,
    sent_at: Instant,
}

impl SendingEnd {
    pub(super) fn new(
        node: &LinkContext,
        link: &Arc<Link>,
        addr: SocketAddr,
        response_count: u64,
        handshake_duration: Duration,
    ) -> Self {
        let is_resending = !link.is_acknowledged(Carrier::Main);
        // The resent messages may have stalled the earlier connections only because the path is slow.
        let timeout_factor = if is_resending { link.stalls.timeout_factor() } else { 1 };

        Self {
            core: node.core.clone(),
            capacity: node.capacity.clone(),
            link: link.clone(),
            addr,
            response_count,
            responses_ack: DelayedAck::default(),
            pending_ping: None,
            last_ping_at: None,
            round_trip: None,
            kept_up_at: now(),
            idle_since: None,
            purge_due: now() + KEEPALIVE_INTERVAL,
            types: SentTypes::new(&node.core, &link.peer),
            answers: Vec::new(),
            clock: link.clock(),
            batch_read_at: None,
            stall_watch: StallWatch::new(handshake_duration, timeout_factor),
            resending_since: is_resending.then(now),
        }
    }
}

impl LinkEnd for SendingEnd {
    #[inline]
    fn on_frame(&mut self, frame: Frame<'_>) -> Result<(), StreamError> {
        let now = *self.batch_read_at.get_or_insert_with(now);
        match frame {
            Frame::Ack { lane, next, refused } if lane.carrier() == Carrier::Main => {
                self.on_ack(lane, next, refused, now)?;
            }
            Frame::Answer { number, lane, question: request_number, how: kind, payload } => {
                let request_id = (lane, request_number);
                self.response_count =
                    self.link.receive_response(&self.core, number, request_id, kind, payload)?;
                self.idle_since = None;
                self.responses_ack.add(1, payload.len());
            }
            Frame::Pong(token) => self.on_pong(token, now),
            Frame::Clock(reading) => {
                // A reading is valid only after a pong, whose round-trip time shows how old the reading is.
                let round_trip = self.round_trip.take().ok_or(WireError::Kind)?;
                self.clock = self.link.update_clock(reading, now, Some(round_trip));
            }
            Frame::Bye(code) => return Err(StreamError::Refused(Refusal::of_code(code))),
            _ => return Err(WireError::Kind.into()),
        }
        Ok(())
    }

    /// Fails if the peer keeps sending frames but does not acknowledge any messages.
    fn after_frames(&mut self) -> Result<(), StreamError> {
        if !self.answers.is_empty() {
            self.link.apply_answers(&self.core, &std::mem::take(&mut self.answers))?;
        }

        // Without a reading, `on_frame` has had no frame since the last call.
        let Some(now) = self.batch_read_at.take() else { return Ok(()) };
        let ack_timeout = self.core.config.link_window.max(KEEPALIVE_INTERVAL * MAX_SILENCES);
        if now.saturating_duration_since(self.kept_up_at) < ack_timeout {
            return Ok(());
        }

        if !self.link.is_acknowledged(Carrier::Main) {
            return Err(StreamError::Timeout);
        }
        // A peer that has nothing to acknowledge keeps up.
        self.kept_up_at = now;
        Ok(())
    }

    fn on_flow_control(&mut self, frame: FlowControl<'_>) -> Result<(), StreamError> {
        match frame {
            FlowControl::Pause(kind) => self.link.pause(kind, now()),
            FlowControl::Resume(kind) => self.link.resume(kind),
        }
        Ok(())
    }

    fn on_type_frame(&mut self, frame: TypeFrame<'_>) -> Result<(), StreamError> {
        match frame {
            TypeFrame::Served(name, served) => {
                self.link.record_served_type(&self.core, &self.types, name, served);
            }
            _ => return Err(WireError::Kind.into()),
        }
        Ok(())
    }

    fn on_actor_frame(&mut self, frame: ActorFrame<'_>) -> Result<(), StreamError> {
        self.answers.push(match frame {
            ActorFrame::Answer(answer) => ActorFrame::Answer(answer),
            ActorFrame::Changed => ActorFrame::Changed,
            ActorFrame::Which(_) => return Err(WireError::Kind.into()),
        });
        Ok(())
    }

    fn accepts_long_frame(&self, frame: &Frame<'_>, len: usize) -> Result<bool, StreamError> {
        match frame {
            Frame::Ack { .. } if len <= MAX_WELCOME => Ok(true),
            // A long response is read only if its request is still pending.
            Frame::Answer { lane, question: request_number, .. } => {
                Ok(self.link.is_pending((*lane, *request_number)))
            }
            _ => Err(WireError::TooLong.into()),
        }
    }

    /// Writes a ping if one is due, the queued messages, and the acknowledgement of the peer's responses.
    fn fill(&mut self, out: &mut WriteBuffer, cx: &mut Context<'_>) -> Result<(), StreamError> {
        // A new link to the peer may have replaced this link.
        if self.link.is_ended() {
            return Err(StreamError::Unserved);
        }

        // The first ping measures the round-trip time. Later pings track clock drift.
        let now = now();
        let is_ping_due = self
            .last_ping_at
            .is_none_or(|sent_at| now.saturating_duration_since(sent_at) >= CLOCK_SYNC_INTERVAL);
        if is_ping_due {
            self.write_ping(out);
        }

        let AfterWrite { is_idle, has_questions } = self.write_messages(out, cx);
        if has_questions {
            for handler in self.link.take_questions() {
                ActorFrame::Which(handler.write(&mut [0; MAX_KIND])).write(out.frames());
            }
        }
        if !is_idle {
            self.stall_watch.start();
        }

        let is_sending = !out.is_empty();
        if self.responses_ack.take(&self.core.config, is_sending) {
            begin(&Frame::Answered(self.response_count), 0, out.frames());
        }
        Ok(())
    }

    /// While the link waits for the peer, checks the peer's activity once per interval. Pings a silent peer, and fails
    /// if the peer has stalled. These intervals also drive the periodic purge of a busy link.
    fn watch_peer(
        &mut self,
        has_read: bool,
        out: &mut WriteBuffer,
        cx: &mut Context<'_>,
    ) -> Result<(), StreamError> {
        if has_read {
            self.stall_watch.note_received();
        }

        while let Poll::Ready(activity) = self.stall_watch.poll_check(cx) {
            // `on_silence` purges a silent connection, and this purges a busy one.
            if self.purge_due <= now() {
                self.purge(now());
            }
            if self.link.is_idle(Carrier::Main) {
                self.stall_watch.stop();
                break;
            }

            match activity {
                Activity::Stalled => {
                    let has_progressed = self.resending_since.is_none();
                    self.link.stalls.record(has_progressed);
                    return Err(StreamError::Timeout);
                }
                // A peer whose handler is merely slow responds to the ping.
                Activity::Silent if self.pending_ping.is_none() => self.write_ping(out),
                Activity::Silent | Activity::Active => {}
            }
            self.stall_watch.next_interval();
        }
        Ok(())
    }

    fn next_due(&self) -> Option<tokio::time::Instant> {
        self.responses_ack.due()
    }

    fn with_affinity<R>(&mut self, access: impl FnOnce(&mut ThreadAffinity) -> R) -> R {
        self.link.with_affinity(access)
    }

    /// Purges the link's queue. Then ends the connection if it is dead, outdated or idle, and otherwise pings the peer.
    fn on_silence(&mut self, silences: u32, out: &mut WriteBuffer) -> Result<(), StreamError> {
        let now = now();
        self.purge(now);
        if silences >= MAX_SILENCES {
            return Err(StreamError::Timeout);
        }

        // The peer may have changed its address or left the cluster.
        if self.core.live_member(&self.link.peer).is_none_or(|member| member.addr != self.addr) {
            return Err(StreamError::Unserved);
        }

        if self.link.is_idle(Carrier::Main) {
            let idle_since = *self.idle_since.get_or_insert(now);
            let has_timed_out = now.saturating_duration_since(idle_since) >= connection::IDLE_TIMEOUT;
            // At the `max_links` limit, close idle connections early.
            let is_at_link_limit = self.capacity.outbound_permits.available_permits() == 0;
            if has_timed_out || is_at_link_limit {
                return Err(StreamError::Unserved);
            }
        } else {
            self.idle_since = None;
        }

        self.write_ping(out);
        Ok(())
    }
}

impl SendingEnd {
    /// Handles the acknowledgement of the messages in `lane` whose sequence numbers are below `next_number`.
    #[inline(always)]
    fn on_ack(
        &mut self,
        lane: Lane,
        next_number: u64,
        refused: &[u8],
        now: Instant,
    ) -> Result<(), StreamError> {
        let refused = frames::refused(refused)?;
        let has_progressed = self.link.apply_ack(&self.core, lane, next_number, &refused)?;
        if !has_progressed {
            return Ok(());
        }

        if let Some(resending_since) = self.resending_since.take() {
            self.stall_watch.note_resend_duration(now - resending_since);
        }
        self.kept_up_at = now;
        self.idle_since = None;
        Ok(())
    }

    fn on_pong(&mut self, token: u64, now: Instant) {
        let Some(ping) = self.pending_ping.take() else { return };
        if ping.token != token {
            return;
        }

        let round_trip = now.saturating_duration_since(ping.sent_at);
        self.link.record_rtt(round_trip);
        self.stall_watch.note_round_trip(round_trip);
        self.round_trip = Some(round_trip);
    }

    /// Writes queued messages until `out` is full.
    #[inline(always)]
    fn write_messages(&mut self, out: &mut WriteBuffer, cx: &Context<'_>) -> AfterWrite {
        let clock = &self.clock;
        let types = &mut self.types;
        let mut name_buffer = [0; MAX_KIND];

        self.link.write_queued(Carrier::Main, cx.waker(), |lane, number, message| {
            // The schema of a new type and the trace context precede their message.
            types.describe_if_needed(message, |type_frame| type_frame.write(out.frames()));
            if let Some(context) = message.trace() {
                TraceFrame(context).write(out.frames());
            }

            let payload = &message.bytes;
            out.push(payload, |header| {
                message.kind.begin_frame((lane, number), payload.len(), clock, &mut name_buffer, header);
            });
            !out.is_full()
        })
    }

    /// Removes expired requests, and fails the messages for stuck handlers. Also renews
    /// `kept_up_at` if the peer has nothing to acknowledge.
    fn purge(&mut self, now: Instant) {
        self.purge_due = now + KEEPALIVE_INTERVAL;
        self.link.purge(&self.core, now);
        self.link.fail_stuck_messages(&self.core, now);
        if self.link.is_acknowledged(Carrier::Main) {
            self.kept_up_at = now;
        }
    }

    fn write_ping(&mut self, out: &mut WriteBuffer) {
        let token = self.core.next_id();
        let sent_at = now();
        self.pending_ping = Some(PendingPing { token, sent_at });
        self.last_ping_at = Some(sent_at);
        begin(&Frame::Ping(token), 0, out.frames());
    }
}
