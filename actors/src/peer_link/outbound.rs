//! The sending end of a link's connection. It dials the peer, learns which messages the peer has received,
//! and sends the queued messages.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Context;
use std::time::{Duration, Instant};

use memberlist_protocol::link::{Carrier, Limits};
use memberlist_protocol::wire::link::{ClockFrame, FlowControl, Frame, TraceFrame, TypeFrame, begin};
use memberlist_protocol::wire::message::MAX_KIND;
use memberlist_protocol::wire::schema::MAX_SCHEMA;
use memberlist_protocol::wire::state::Refusal;
use memberlist_protocol::wire::stream::StreamKind;
use memberlist_protocol::wire::{WireError, link as frames, native as codec};

use tokio::time::timeout;

use crate::actor_messages::ToLink;
use crate::metrics::up;
use crate::peer_link::buffers::WriteBuffer;
use crate::peer_link::connection::{ACK_DELAY, KEEPALIVE_INTERVAL, LinkEnd, MAX_SILENCES};
use crate::peer_link::{LinkCapacity, LinkNode, connection, hashicorp, large_messages, lending, loopback};
use crate::public_types::LinkEvent;
use crate::runtime::main_user::MainUser;
use crate::runtime::{Core, LogLine, log, logs, now};
use crate::send_queues::link::peer_clock::PeerClock;
use crate::send_queues::link::peer_queue::Link;
use crate::send_queues::link::types::SentTypes;
use crate::streams::{FramedStream, StreamError, count, dial};

/// Maximum size of the peer's reply in the link handshake (the welcome), in bytes. The limit is large because
/// the reply lists the sequence numbers of the messages that the peer has rejected.
const MAX_WELCOME: usize = 256 * 1024;

/// Number of unacknowledged answers that triggers an immediate acknowledgement. The peer buffers answers
/// until they are acknowledged.
const MAX_UNACKED_ANSWERS: u64 = 256;
/// Total size of the unacknowledged answers that triggers an immediate acknowledgement, in bytes.
const MAX_UNACKED_ANSWER_BYTES: usize = 1 << 20;

/// Interval at which an active connection requests a new reading of the peer's clock.
const CLOCK_SYNC_INTERVAL: Duration = Duration::from_secs(10);

/// Time after which a slow connection attempt stops counting towards the limit on concurrent dials. Another
/// attempt can then start.
const DIAL_PERMIT_TIMEOUT: Duration = Duration::from_millis(500);

/// A guard that notifies PeerLink when the connection ends, for any reason.
struct ConnectionEndGuard {
    node: Rc<LinkNode>,
    link: Arc<Link>,
    carrier: Carrier,
    up: Option<Instant>,
    remote: Option<SocketAddr>,
}

impl Drop for ConnectionEndGuard {
    fn drop(&mut self) {
        self.link.down(self.carrier);
        if self.up.is_some() {
            up(&self.node.counters.links_down);
        }
        let _ = self.link.inbox.push_unbounded(ToLink::Ended { carrier: self.carrier, up: self.up });
    }
}

/// Dials the peer and runs the connection until it ends.
pub(crate) async fn run(node: Rc<LinkNode>, link: Arc<Link>, carrier: Carrier) {
    let mut ending =
        ConnectionEndGuard { node: node.clone(), link: link.clone(), carrier, up: None, remote: None };
    let Err(failure) = connected(&node, &link, &mut ending).await else { return };
    count(&node, &failure);
    if let StreamError::Refused(why) = &failure {
        let remote = ending.remote.unwrap_or(node.view.borrow().local().addr);
        let (peer, why) = (link.peer.clone(), why.clone());
        if why == Refusal::Removed {
            node.link_event(&LinkEvent::Removed { by: peer.clone() });
        }
        node.link_event(&LinkEvent::Refused { peer, remote, why });
    }
    let (peer, why) = (logs::node(&link.peer), logs::text(&failure));
    log!(node, LogLine::LinkLost, debug, %peer, %why, "link connection failed or closed");
}

async fn connected(
    node: &Rc<LinkNode>,
    link: &Arc<Link>,
    ending: &mut ConnectionEndGuard,
) -> Result<(), StreamError> {
    let carrier = ending.carrier;
    if node.view.borrow().local().id == link.peer {
        return loopback::run(node, link, carrier, &mut ending.up).await;
    }
    let limit = node.config.tcp_timeout;
    let _room = node.capacity.room.acquire().await.map_err(|_| StreamError::Unserved)?;
    // Limit the number of concurrent dials when many links start together.
    let mut turn = Some(node.dials.acquire().await.map_err(|_| StreamError::Unserved)?);
    let Some(member) = node.present(&link.peer) else { return Ok(()) };
    ending.remote = Some(member.addr);
    let mut dialling = std::pin::pin!(dial(node, member.addr, limit));
    let channel = match timeout(DIAL_PERMIT_TIMEOUT, &mut dialling).await {
        Ok(channel) => channel?,
        Err(_) => {
            // An unresponsive peer must not delay dials to other peers.
            turn = None;
            dialling.await?
        }
    };
    if !node.config.wire.has_links() {
        drop(turn);
        return hashicorp::run(node, link, carrier, (channel, member.addr), &mut ending.up).await;
    }
    let mut stream = FramedStream::new(node, channel);
    stream.open(StreamKind::Link).await?;
    if link.is_ended() {
        return Ok(());
    }
    let hello = link.hello(carrier, node);
    stream.write(&[&codec::encode_hello(&hello)]).await?;
    let welcome = codec::decode_welcome(&stream.answer(MAX_WELCOME).await?)?;
    drop(turn);
    let welcome = welcome.map_err(StreamError::Refused)?;
    if node.exchanges_clocks(&member) {
        let answer = stream.answer(frames::MAX_AROUND).await?;
        let Some(ClockFrame::Now(reading)) = ClockFrame::read(&answer).transpose()? else {
            return Err(WireError::Kind.into());
        };
        link.update_clock(reading, now(), None);
    }
    let at = now();
    link.welcomed(node, &hello, &welcome, member.addr, at)?;
    ending.up = Some(at);
    up(&node.counters.links_up);
    let types = SentTypes::new(node.config.wire.has_version_3(member.versions));
    let sends_traces = node.both_have_version_4(&member);
    match carrier {
        Carrier::Main => {
            // The largest frame is an answer, or an ack that lists the maximum number of refusals.
            let max = node.config.max_message_size.max(MAX_WELCOME) + frames::MAX_AROUND;
            let long = Limits::of(&node.config).over(Carrier::Main).max(MAX_SCHEMA) + frames::MAX_AROUND;
            let end = SendingEnd::new(node, link, member.addr, hello.answers, types, sends_traces);
            lending::run(node, &mut stream, end, (long, max), |_| ()).await
        }
        Carrier::Bulk => large_messages::send(&mut stream, link, types, sends_traces).await,
    }
}

/// The sending end of a link's main connection, which carries all messages except bulk messages.
struct SendingEnd {
    node: Arc<Core>,
    capacity: Arc<LinkCapacity>,
    link: Arc<Link>,
    addr: SocketAddr,
    /// Two counters: the number of responses that this node has received, and the number of those responses
    /// that it has acknowledged.
    answers: (u64, u64),
    /// Total size of the responses that this node has received but not yet acknowledged, in bytes.
    unacknowledged: usize,
    /// The deadline for acknowledging the received responses.
    answers_due: Option<tokio::time::Instant>,
    /// The token and send time of the outstanding ping.
    ping: Option<(u64, Instant)>,
    /// The time at which the last ping was sent.
    pinged: Option<Instant>,
    /// The round-trip time that the last ping measured.
    round_trip: Option<Duration>,
    /// The last time that the peer was seen to keep up with this node's messages. The peer keeps up if it
    /// sends an acknowledgement, or if it has no messages left to acknowledge.
    acknowledged: Instant,
    /// The time at which the link became idle.
    idle: Option<Instant>,
    /// The time of the next expiry check for the messages that flow control is holding back.
    pauses_end: Option<Instant>,
    /// The message types whose schemas have been sent to the peer on this connection.
    types: SentTypes,
    /// Whether the peer supports trace contexts.
    sends_traces: bool,
    /// A copy of the link's estimate of the peer's clock, which avoids locking the link for each write.
    clock: Option<PeerClock>,
}

impl SendingEnd {
    fn new(
        node: &LinkNode,
        link: &Arc<Link>,
        addr: SocketAddr,
        answers: u64,
        types: SentTypes,
        sends_traces: bool,
    ) -> Self {
        Self {
            node: node.core.clone(),
            capacity: node.capacity.clone(),
            link: link.clone(),
            addr,
            answers: (answers, answers),
            unacknowledged: 0,
            answers_due: None,
            ping: None,
            pinged: None,
            round_trip: None,
            acknowledged: now(),
            idle: None,
            pauses_end: None,
            types,
            sends_traces,
            clock: link.clock(),
        }
    }
}

impl LinkEnd for SendingEnd {
    fn frame(&mut self, frame: Frame<'_>) -> Result<(), StreamError> {
        let at = now();
        match frame {
            Frame::Ack { lane, next, refused } if lane.carrier() == Carrier::Main => {
                let refused = frames::refused(refused)?;
                if self.link.acknowledged(&self.node, lane, next, &refused)? {
                    self.acknowledged = at;
                }
            }
            Frame::Answer { number, lane, question, how, payload } => {
                self.answers.0 = self.link.answered(&self.node, number, (lane, question), how, payload)?;
                self.unacknowledged += payload.len();
                self.answers_due.get_or_insert_with(|| tokio::time::Instant::from_std(at) + ACK_DELAY);
            }
            Frame::Pong(token) => {
                if let Some((sent, since)) = self.ping.take()
                    && sent == token
                {
                    let round_trip = at.saturating_duration_since(since);
                    self.link.measured(round_trip);
                    self.round_trip = Some(round_trip);
                }
            }
            Frame::Bye(code) => return Err(StreamError::Refused(Refusal::of_code(code))),
            _ => return Err(WireError::Kind.into()),
        }
        self.end_pauses(at);
        let stalled = self.node.config.link_window.max(KEEPALIVE_INTERVAL * MAX_SILENCES);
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
            FlowControl::Pause(kind) => {
                let at = now();
                self.link.pause(kind, at);
                self.pauses_end.get_or_insert(at + KEEPALIVE_INTERVAL);
            }
            FlowControl::Resume(kind) => self.link.resume(kind),
            _ => return Err(WireError::Kind.into()),
        }
        Ok(())
    }

    fn type_frame(&mut self, frame: TypeFrame<'_>) -> Result<(), StreamError> {
        match frame {
            TypeFrame::Served(name, served) => self.link.differs(&self.node, &self.types, name, served),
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
        let (clock, types, mut room) = (self.clock.as_ref(), &mut self.types, [0; MAX_KIND]);
        self.link.next(Carrier::Main, cx.waker(), |lane, number, message| {
            types.before(message, |of| of.write(out.frames()));
            if self.sends_traces
                && let Some(context) = message.trace()
            {
                TraceFrame(context).write(out.frames());
            }
            let (bytes, place) = (&message.bytes, (lane, number));
            out.push(bytes, |out| message.what.begin_frame(place, bytes.len(), at, clock, &mut room, out));
            !out.is_full()
        });
        let many = self.answers.0 - self.answers.1 >= MAX_UNACKED_ANSWERS
            || self.unacknowledged >= MAX_UNACKED_ANSWER_BYTES;
        let is_due = |due: &mut tokio::time::Instant| many || !out.is_empty() || due.into_std() <= at;
        if self.answers_due.take_if(is_due).is_some() {
            (self.answers.1, self.unacknowledged) = (self.answers.0, 0);
            begin(&Frame::Answered(self.answers.0), 0, out.frames());
        }
        Ok(())
    }

    fn due(&self) -> Option<tokio::time::Instant> {
        self.answers_due
    }

    fn main_user<R>(&mut self, look: impl FnOnce(&mut MainUser) -> R) -> R {
        self.link.main_user(look)
    }

    fn silent(&mut self, silences: u32, out: &mut WriteBuffer) -> Result<(), StreamError> {
        let at = now();
        self.link.purge(&self.node, at);
        self.end_pauses(at);
        if self.link.is_acknowledged(Carrier::Main) {
            self.acknowledged = at;
        }
        if silences >= MAX_SILENCES {
            return Err(StreamError::Timeout);
        }
        // The peer may have changed its address or left the cluster.
        if self.node.present(&self.link.peer).is_none_or(|member| member.addr != self.addr) {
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
    /// Fails the messages that flow control has held back for too long.
    fn end_pauses(&mut self, at: Instant) {
        if self.pauses_end.is_some_and(|end| end <= at) {
            self.pauses_end = self.link.end_pauses(&self.node, at).then_some(at + KEEPALIVE_INTERVAL);
        }
    }

    fn ping(&mut self, out: &mut WriteBuffer) {
        let (token, at) = (self.node.number(), now());
        (self.ping, self.pinged) = (Some((token, at)), Some(at));
        begin(&Frame::Ping(token), 0, out.frames());
    }
}
