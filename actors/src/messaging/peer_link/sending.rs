//! The sending end of a link's main connection. It writes the queued messages, and reads their acknowledgements and
//! responses.

use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use memberlist_protocol::link::Carrier;
use memberlist_protocol::wire::link::{ClockFrame, FlowControl, Frame, TraceFrame, TypeFrame, begin};
use memberlist_protocol::wire::message::MAX_KIND;
use memberlist_protocol::wire::state::Refusal;
use memberlist_protocol::wire::{WireError, link as frames};

use super::delayed_ack::DelayedAck;
use super::stall_watch::{Check, StallWatch};
use crate::context::streams::StreamError;
use crate::messaging::peer_link::buffers::WriteBuffer;
use crate::messaging::peer_link::connection::{KEEPALIVE_INTERVAL, LinkEnd, MAX_SILENCES};
use crate::messaging::peer_link::{LinkCapacity, LinkNode, connection};
use crate::messaging::send_queues::peer_clock::PeerClock;
use crate::messaging::send_queues::peer_queue::Link;
use crate::messaging::send_queues::types::SentTypes;
use crate::runtime::main_user::MainUser;
use crate::runtime::{Core, now};

/// Maximum size of the peer's reply in the link handshake (the welcome), in bytes. The limit is large because
/// the reply lists the sequence numbers of the messages that the peer has rejected.
pub(super) const MAX_WELCOME: usize = 256 * 1024;

/// Interval at which an active connection requests a new reading of the peer's clock.
const CLOCK_SYNC_INTERVAL: Duration = Duration::from_secs(10);

/// The sending end of a link's main connection, which carries all messages except bulk messages.
pub(super) struct SendingEnd {
    core: Arc<Core>,
    capacity: Arc<LinkCapacity>,
    link: Arc<Link>,
    addr: SocketAddr,
    /// The number of responses that this node has received.
    answers: u64,
    answers_ack: DelayedAck,
    /// The token and send time of the outstanding ping.
    ping: Option<(u64, Instant)>,
    /// The time at which the last ping was sent.
    pinged: Option<Instant>,
    /// The round-trip time that the last ping measured.
    round_trip: Option<Duration>,
    /// The last time that the peer was seen to keep up with this node's messages. The peer keeps up if it
    /// sends an acknowledgement, or if it has no messages left to acknowledge.
    acknowledged: Instant,
    /// The time at which the link was first found idle after its last message.
    idle: Option<Instant>,
    /// The time of the next search for expired requests, and for messages that have been paused for too long.
    purge_due: Instant,
    /// The message types whose schemas have been sent to the peer on this connection.
    types: SentTypes,
    /// Whether the peer supports trace contexts.
    sends_traces: bool,
    /// A copy of the link's estimate of the peer's clock, which avoids locking the link for each write.
    clock: Option<PeerClock>,
    /// The time at which the current batch of frames began.
    frames_read_at: Option<Instant>,
    watch: StallWatch,
    /// Set while this connection resends messages and has had no acknowledgement, to the time of its handshake.
    resending_since: Option<Instant>,
}

impl SendingEnd {
    pub(super) fn new(
        node: &LinkNode,
        link: &Arc<Link>,
        addr: SocketAddr,
        answers: u64,
        types: SentTypes,
        sends_traces: bool,
        handshake: Duration,
    ) -> Self {
        let is_resending = !link.is_acknowledged(Carrier::Main);
        let timeout_factor = if is_resending { link.stalls.timeout_factor() } else { 1 };
        Self {
            core: node.core.clone(),
            capacity: node.capacity.clone(),
            link: link.clone(),
            addr,
            answers,
            answers_ack: DelayedAck::default(),
            ping: None,
            pinged: None,
            round_trip: None,
            acknowledged: now(),
            idle: None,
            purge_due: now() + KEEPALIVE_INTERVAL,
            types,
            sends_traces,
            clock: link.clock(),
            frames_read_at: None,
            watch: StallWatch::new(handshake, timeout_factor),
            resending_since: is_resending.then(now),
        }
    }
}

impl LinkEnd for SendingEnd {
    #[inline]
    fn frame(&mut self, frame: Frame<'_>) -> Result<(), StreamError> {
        let at = *self.frames_read_at.get_or_insert_with(now);
        match frame {
            Frame::Ack { lane, next, refused } if lane.carrier() == Carrier::Main => {
                let refused = frames::refused(refused)?;
                if self.link.acknowledged(&self.core, lane, next, &refused)? {
                    if let Some(since) = self.resending_since.take() {
                        self.watch.resent_in(at - since);
                    }
                    self.acknowledged = at;
                    self.idle = None;
                }
            }
            Frame::Answer { number, lane, question, how, payload } => {
                self.answers = self.link.answered(&self.core, number, (lane, question), how, payload)?;
                self.idle = None;
                self.answers_ack.add(1, payload.len());
            }
            Frame::Pong(token) => {
                if let Some((sent, since)) = self.ping.take()
                    && sent == token
                {
                    let round_trip = at.saturating_duration_since(since);
                    self.link.measured(round_trip);
                    self.watch.measured(round_trip);
                    self.round_trip = Some(round_trip);
                }
            }
            Frame::Bye(code) => return Err(StreamError::Refused(Refusal::of_code(code))),
            _ => return Err(WireError::Kind.into()),
        }
        Ok(())
    }

    fn after_frames(&mut self) -> Result<(), StreamError> {
        let Some(at) = self.frames_read_at.take() else { return Ok(()) };
        let stalled = self.core.config.link_window.max(KEEPALIVE_INTERVAL * MAX_SILENCES);
        if at.saturating_duration_since(self.acknowledged) >= stalled {
            // The peer sends frames but does not acknowledge any messages.
            if !self.link.is_acknowledged(Carrier::Main) {
                return Err(StreamError::Timeout);
            }
            self.acknowledged = at;
        }
        Ok(())
    }

    fn flow_control(&mut self, frame: FlowControl<'_>) -> Result<(), StreamError> {
        match frame {
            FlowControl::Pause(kind) => self.link.pause(kind, now()),
            FlowControl::Resume(kind) => {
                self.link.shed_paused(&self.core, kind);
                self.link.resume(kind);
            }
            _ => return Err(WireError::Kind.into()),
        }
        Ok(())
    }

    fn type_frame(&mut self, frame: TypeFrame<'_>) -> Result<(), StreamError> {
        match frame {
            TypeFrame::Served(name, served) => self.link.differs(&self.core, &self.types, name, served),
            _ => return Err(WireError::Kind.into()),
        }
        Ok(())
    }

    fn clock(&mut self, frame: ClockFrame<'_>) -> Result<(), StreamError> {
        match (frame, self.round_trip.take()) {
            (ClockFrame::Now(reading), Some(round_trip)) => {
                self.link.update_clock(reading, now(), Some(round_trip));
                self.clock = self.link.clock();
                Ok(())
            }
            _ => Err(WireError::Kind.into()),
        }
    }

    fn accepts_long_frame(&self, frame: &Frame<'_>, len: usize) -> Result<bool, StreamError> {
        match frame {
            Frame::Ack { .. } if len <= MAX_WELCOME => Ok(true),
            Frame::Answer { lane, question, .. } => Ok(self.link.awaits((*lane, *question))),
            _ => Err(WireError::TooLong.into()),
        }
    }

    fn fill(&mut self, out: &mut WriteBuffer, cx: &mut Context<'_>) -> Result<(), StreamError> {
        // A new link to the peer may have replaced this link.
        if self.link.is_ended() {
            return Err(StreamError::Unserved);
        }
        let at = now();
        // The first ping measures the round-trip time. Later pings track clock drift.
        if self.pinged.is_none_or(|last| at.saturating_duration_since(last) >= CLOCK_SYNC_INTERVAL) {
            self.ping(out);
        }

        let clock = self.clock.as_ref();
        let types = &mut self.types;
        let mut room = [0; MAX_KIND];
        let is_idle = self.link.next(Carrier::Main, cx.waker(), |lane, number, message| {
            types.before(message, |of| of.write(out.frames()));
            if self.sends_traces
                && let Some(context) = message.trace()
            {
                TraceFrame(context).write(out.frames());
            }
            let bytes = &message.bytes;
            let place = (lane, number);
            out.push(bytes, |out| message.what.begin_frame(place, bytes.len(), at, clock, &mut room, out));
            !out.is_full()
        });
        if !is_idle {
            self.watch.start();
        }

        if self.answers_ack.take(&self.core.config, !out.is_empty()) {
            begin(&Frame::Answered(self.answers), 0, out.frames());
        }
        Ok(())
    }

    fn watch_peer(
        &mut self,
        has_read: bool,
        out: &mut WriteBuffer,
        cx: &mut Context<'_>,
    ) -> Result<(), StreamError> {
        if has_read {
            self.watch.received();
        }
        while let Poll::Ready(check) = self.watch.poll_check(cx) {
            if self.purge_due <= now() {
                self.purge(now());
            }
            if self.link.is_idle(Carrier::Main) {
                self.watch.stop();
                break;
            }

            match check {
                Check::Stalled => {
                    self.link.stalls.record(self.resending_since.is_none());
                    return Err(StreamError::Timeout);
                }
                // A peer whose handler is merely slow responds to the ping.
                Check::Silent if self.ping.is_none() => self.ping(out),
                Check::Silent | Check::Active => {}
            }
            self.watch.next_interval();
        }
        Ok(())
    }

    fn due(&self) -> Option<tokio::time::Instant> {
        self.answers_ack.due()
    }

    fn main_user<R>(&mut self, look: impl FnOnce(&mut MainUser) -> R) -> R {
        self.link.main_user(look)
    }

    fn silent(&mut self, silences: u32, out: &mut WriteBuffer) -> Result<(), StreamError> {
        let at = now();
        self.purge(at);
        if silences >= MAX_SILENCES {
            return Err(StreamError::Timeout);
        }
        // The peer may have changed its address or left the cluster.
        if self.core.present(&self.link.peer).is_none_or(|member| member.addr != self.addr) {
            return Err(StreamError::Unserved);
        }
        // At the `max_links` limit, close idle connections early.
        let wanted = self.capacity.room.available_permits() == 0;
        if !self.link.is_idle(Carrier::Main) {
            self.idle = None;
        } else if wanted
            || at.saturating_duration_since(*self.idle.get_or_insert(at)) >= connection::IDLE_TIMEOUT
        {
            return Err(StreamError::Unserved);
        }
        self.ping(out);
        Ok(())
    }
}

impl SendingEnd {
    /// Removes expired requests, and fails the messages that flow control has held back for too long.
    fn purge(&mut self, at: Instant) {
        self.purge_due = at + KEEPALIVE_INTERVAL;
        self.link.purge(&self.core, at);
        self.link.end_pauses(&self.core, at);
        if self.link.is_acknowledged(Carrier::Main) {
            self.acknowledged = at;
        }
    }

    fn ping(&mut self, out: &mut WriteBuffer) {
        let token = self.core.number();
        let at = now();
        (self.ping, self.pinged) = (Some((token, at)), Some(at));
        begin(&Frame::Ping(token), 0, out.frames());
    }
}
