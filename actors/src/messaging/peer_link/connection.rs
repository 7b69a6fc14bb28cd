//! The I/O loop of a link's connection. It reads and writes concurrently, and batches frames into as few
//! system calls as possible.

use std::pin::{Pin, pin};
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use memberlist_protocol::config::Config;
use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::link::{
    ClockFrame, FlowControl, Frame, MessageFrame, TraceFrame, TypeFrame, read,
};
use tokio::io::AsyncWrite;
use tokio::task::yield_now;
use tokio::time::{Instant, Sleep, sleep_until};

use super::buffers::{BufferedFrames, ReadBuffer, WriteBuffer};
use crate::context::streams::StreamError;
use crate::metrics::Counters;
use crate::network::channel::Channel;
use crate::runtime::main_user::MainUser;

/// Number of loop iterations after which a busy connection yields to other tasks.
const MAX_ITERATIONS: usize = 8;

/// Time without incoming data after which the peer is pinged.
pub(super) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Number of consecutive keepalive intervals without incoming data after which the connection times out.
pub(super) const MAX_SILENCES: u32 = 3;

/// Time after which a connection with nothing to send is closed.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the time in which a sender may still resume its link. The sender must first notice that its connection has
/// ended, and then keeps its state for one `link_window`.
pub(super) fn reconnect_window(config: &Config) -> Duration {
    config.link_window + config.link_window.max(KEEPALIVE_INTERVAL * (MAX_SILENCES + 1))
}

/// One end of a link's connection. It handles incoming frames and produces outgoing frames.
pub(super) trait LinkEnd {
    /// Handles a frame.
    fn frame(&mut self, frame: Frame<'_>) -> Result<(), StreamError>;

    /// Handles `first`, which is the next of `frames`, and may handle the messages that follow it. Consumes the frames
    /// that it has handled. Only the receiving end receives messages.
    fn messages<'a>(
        &mut self,
        _first: MessageFrame<'a>,
        _frames: &mut BufferedFrames<'a>,
    ) -> Result<(), StreamError> {
        Err(WireError::Kind.into())
    }

    /// Handles a flow control frame. Only the sending end receives these frames.
    fn flow_control(&mut self, _: FlowControl<'_>) -> Result<(), StreamError> {
        Err(WireError::Kind.into())
    }

    /// Handles a frame that describes a message type.
    fn type_frame(&mut self, _: TypeFrame<'_>) -> Result<(), StreamError> {
        Err(WireError::Kind.into())
    }

    /// Handles the trace context of the next message. Only the receiving end receives these frames.
    fn trace(&mut self, _: Result<TraceFrame, WireError>) -> Result<(), StreamError> {
        Err(WireError::Kind.into())
    }

    /// Handles a reading of the peer's clock. Only the sending end receives these frames.
    fn clock(&mut self, _: ClockFrame<'_>) -> Result<(), StreamError> {
        Err(WireError::Kind.into())
    }

    /// Called after each batch of frames.
    fn after_frames(&mut self) -> Result<(), StreamError> {
        Ok(())
    }

    /// Returns whether to read the rest of a long, partially received frame. If this returns false,
    /// [`Self::frame`] receives only the start of the frame, and the rest is discarded.
    fn accepts_long_frame(&self, _: &Frame<'_>, _len: usize) -> Result<bool, StreamError> {
        Err(WireError::TooLong.into())
    }

    /// Appends frames to `out` until the buffer is full. Called again when `cx` is woken or data arrives.
    fn fill(&mut self, out: &mut WriteBuffer, cx: &mut Context<'_>) -> Result<(), StreamError>;

    /// Fails if the peer has stopped responding. Called after [`fill`](Self::fill), and also while `out` is full.
    /// `has_read` tells whether data has arrived since the last call.
    fn watch_peer(
        &mut self,
        _has_read: bool,
        _: &mut WriteBuffer,
        _: &mut Context<'_>,
    ) -> Result<(), StreamError> {
        Ok(())
    }

    /// Called when the connection has accepted only a part of the buffered frames.
    fn wrote_part(&mut self) {}

    /// Returns the deadline for sending delayed frames, such as acknowledgements, if there are any.
    /// [`fill`](Self::fill) must be called by that deadline, even if the connection is otherwise idle.
    fn due(&self) -> Option<Instant> {
        None
    }

    /// Returns whether this end must send an acknowledgement before it handles another frame. This applies
    /// backpressure to the peer.
    fn must_acknowledge(&self) -> bool {
        false
    }

    /// Returns whether the last frame could not be handled, because it requires work on the node's thread.
    /// The frame is then passed to this end again.
    fn needs_node(&self) -> bool {
        false
    }

    /// Returns whether the latest messages wait for a handler on this thread that has had no turn for a while.
    fn outruns_handler(&self) -> bool {
        false
    }

    /// Calls `look` with the record of which application thread uses this end most.
    fn main_user<R>(&mut self, look: impl FnOnce(&mut MainUser) -> R) -> R;

    /// Called when nothing has been received for [`KEEPALIVE_INTERVAL`]. `silences` is the number of
    /// consecutive intervals without incoming data.
    fn silent(&mut self, silences: u32, out: &mut WriteBuffer) -> Result<(), StreamError>;
}

/// Maximum number of frames handled before yielding. This is half of the requests that a handler accepts at
/// once, so that the peer can process one half of the responses while the handler works on the other.
pub(super) const FRAMES_PER_TURN: usize = 32;

/// The reason why [`Connection::poll`] has returned without an error.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Interruption {
    /// The peer has closed the connection.
    Closed,
    /// See [`LinkEnd::needs_node`].
    NeedsNode,
}

/// An established connection with its buffers and timers. Any thread may poll it.
pub(super) struct Connection<E> {
    pub(super) channel: Channel,
    pub(super) end: E,
    input: ReadBuffer,
    out: WriteBuffer,
    keepalive: Pin<Box<Sleep>>,
    ack_delay: Pin<Box<Sleep>>,
    /// The number of consecutive keepalive intervals without incoming data.
    silences: u32,
    /// Whether data has arrived in the current keepalive interval.
    has_received: bool,
}

impl<E: LinkEnd> Connection<E> {
    /// Frames are limited to `max` bytes. A frame longer than `long` is read only if `end` accepts it.
    pub(super) fn new(channel: Channel, end: E, long: usize, max: usize) -> Self {
        Self {
            channel: channel.with_read_ahead(),
            end,
            input: ReadBuffer::new(long, max),
            out: WriteBuffer::default(),
            keepalive: Box::pin(sleep_until(Instant::now() + KEEPALIVE_INTERVAL)),
            ack_delay: Box::pin(sleep_until(Instant::now())),
            silences: 0,
            has_received: false,
        }
    }

    /// Reads and writes until the connection would block. Fails if the connection breaks, the peer violates
    /// the protocol, or the end closes the connection.
    pub(super) fn poll(
        &mut self,
        counters: &Counters,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Interruption, StreamError>> {
        let Self { channel, end, input, out, keepalive, ack_delay, silences, has_received } = self;
        for _ in 0..MAX_ITERATIONS {
            let mut progress = false;
            // Handle buffered frames before reading more.
            if input.frame()?.is_none()
                && let Poll::Ready(len) = input.poll_read(channel, cx)?
            {
                if len == 0 {
                    let closed = input.is_complete().then_some(Interruption::Closed);
                    return Poll::Ready(closed.ok_or(WireError::Truncated.into()));
                }
                counters.stream_bytes_received.fetch_add(len as u64, Relaxed);
                (progress, *has_received) = (true, true);
            }
            let has_read = progress;
            progress |= handle(input, end)?;
            if end.needs_node() {
                return Poll::Ready(Ok(Interruption::NeedsNode));
            }
            // If more frames are waiting, yield, so that the handlers process these frames first. The first
            // frames of each read are acknowledged before that, so that the peer does not sit idle.
            let has_more = !end.must_acknowledge() && input.frame()?.is_some();
            if has_more && !has_read {
                break;
            }
            if poll_silence(keepalive.as_mut(), has_received, cx) {
                *silences += 1;
                input.shrink();
                end.silent(*silences, out)?;
            } else if progress {
                *silences = 0;
            }
            let blocked = end.must_acknowledge();
            if !out.is_full() {
                end.fill(out, cx)?;
                progress |= blocked && !end.must_acknowledge();
            }
            end.watch_peer(has_read, out, cx)?;
            if !out.is_empty()
                && let Poll::Ready(written) = out.poll_write(channel, cx)?
            {
                counters.stream_bytes_sent.fetch_add(written as u64, Relaxed);
                progress = true;
                if !out.is_empty() {
                    end.wrote_part();
                }
            }
            if out.is_empty() {
                // Keep reading while the flush is pending, because the peer may be blocked until this end
                // reads.
                let _ = Pin::new(&mut *channel).poll_flush(cx)?;
            }
            if has_more {
                break;
            }
            // While the write buffer is full, delayed frames cannot be sent either.
            let due = if out.is_full() { None } else { end.due() };
            if !progress && !poll_due(ack_delay.as_mut(), due, cx) {
                return Poll::Pending;
            }
        }

        if end.outruns_handler() {
            // An arbiter runs its own ready tasks dozens of times before a task of its runtime, such as a `handler_fn`.
            let _ = pin!(yield_now()).poll(cx);
        } else {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }
}

/// Passes buffered frames to `end` for as long as it accepts them. Returns whether any frame was handled.
fn handle(input: &mut ReadBuffer, end: &mut impl LinkEnd) -> Result<bool, StreamError> {
    let has_handled = input.consume(FRAMES_PER_TURN, |frames| {
        while !end.must_acknowledge()
            && !end.needs_node()
            && let Some(bytes) = frames.peek()
        {
            if let Some(first) = MessageFrame::read(bytes) {
                end.messages(first?, frames)?;
                continue;
            }
            match read(bytes) {
                Err(WireError::Kind) => handle_extension_frame(bytes, end)?,
                frame => end.frame(frame?)?,
            }
            frames.advance();
        }
        Ok(())
    })?;

    if let Some((frame, len)) = input.partial_frame()?
        && !end.accepts_long_frame(&frame, len)?
    {
        end.frame(frame)?;
        input.skip()?;
    }
    end.after_frames()?;
    Ok(has_handled)
}

/// Handles a frame type that was added after version 1 of the wire protocol.
fn handle_extension_frame(bytes: &[u8], end: &mut impl LinkEnd) -> Result<(), StreamError> {
    if let Some(flow) = FlowControl::read(bytes) {
        end.flow_control(flow?)
    } else if let Some(of) = TypeFrame::read(bytes) {
        end.type_frame(of?)
    } else if let Some(frame) = ClockFrame::read(bytes) {
        end.clock(frame?)
    } else if let Some(frame) = TraceFrame::read(bytes) {
        end.trace(frame)
    } else {
        Err(WireError::Kind.into())
    }
}

/// Returns whether `due`, the deadline for sending delayed acknowledgements, has passed. To avoid resetting
/// the timer for every frame, a running timer is kept unless it is too late.
fn poll_due(mut delay: Pin<&mut Sleep>, due: Option<Instant>, cx: &mut Context<'_>) -> bool {
    let Some(due) = due else { return false };
    if delay.is_elapsed() || delay.deadline() > due {
        delay.as_mut().reset(due);
    }
    delay.poll(cx).is_ready()
}

/// Returns whether the keepalive timer has fired and no data was received during the keepalive interval.
fn poll_silence(mut sleep: Pin<&mut Sleep>, received: &mut bool, cx: &mut Context<'_>) -> bool {
    if sleep.as_mut().poll(cx).is_pending() {
        return false;
    }
    sleep.as_mut().reset(Instant::now() + KEEPALIVE_INTERVAL);
    // The timer is reset once per interval rather than for each packet.
    let _ = sleep.as_mut().poll(cx);
    !std::mem::take(received)
}

#[cfg(test)]
mod tests {
    use memberlist_protocol::wire::link::begin;
    use tokio::io::AsyncWriteExt;

    use super::*;

    /// A test implementation of `LinkEnd` that must send an acknowledgement after every three frames.
    #[derive(Default)]
    struct AckEveryThird {
        handled: u64,
        unacknowledged: u64,
        acknowledged: Vec<u64>,
    }

    impl LinkEnd for AckEveryThird {
        fn frame(&mut self, frame: Frame<'_>) -> Result<(), StreamError> {
            assert_eq!(frame, Frame::Ping(self.handled));
            assert!(self.unacknowledged < 3);
            (self.handled, self.unacknowledged) = (self.handled + 1, self.unacknowledged + 1);
            Ok(())
        }

        fn fill(&mut self, out: &mut WriteBuffer, _: &mut Context<'_>) -> Result<(), StreamError> {
            if self.unacknowledged > 0 {
                self.acknowledged.push(std::mem::take(&mut self.unacknowledged));
                begin(&Frame::Pong(self.handled), 0, out.frames());
            }
            Ok(())
        }

        fn main_user<R>(&mut self, look: impl FnOnce(&mut MainUser) -> R) -> R {
            look(&mut MainUser::default())
        }

        fn must_acknowledge(&self) -> bool {
            self.unacknowledged == 3
        }

        fn silent(&mut self, _: u32, _: &mut WriteBuffer) -> Result<(), StreamError> {
            panic!("the connection should never be idle")
        }
    }

    #[tokio::test]
    async fn connection_handles_no_frames_while_an_acknowledgement_is_due() {
        let (mut there, here) = tokio::io::duplex(64 * 1024);
        let mut all = Vec::new();
        for token in 0..1000 {
            begin(&Frame::Ping(token), 0, &mut all);
        }
        there.write_all(&all).await.unwrap();
        there.shutdown().await.unwrap();
        let mut connection =
            Connection::new(Channel::new(Box::new(here)), AckEveryThird::default(), 100, 100);
        let counters = Counters::default();
        std::future::poll_fn(|cx| connection.poll(&counters, cx)).await.unwrap();
        let end = connection.end;
        assert_eq!((end.handled, end.acknowledged.iter().max()), (1000, Some(&3)), "{:?}", end.acknowledged);
    }
}
