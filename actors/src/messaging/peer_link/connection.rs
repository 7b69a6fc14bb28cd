//! The I/O loop of a link's connection. It reads and writes concurrently, and batches frames into as few
//! system calls as possible.
//!
//! Both sides of a connection run this loop. A [`LinkEnd`] supplies the protocol of each side: the *sending end* writes
//! messages, and the *receiving end* delivers them and writes their acknowledgements and responses.

use std::pin::{Pin, pin};
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use memberlist_protocol::config::Config;
use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::link::{
    ActorFrame, FlowControl, Frame, MessageFrame, TraceFrame, TypeFrame, read,
};
use tokio::io::AsyncWrite;
use tokio::task::yield_now;
use tokio::time::{Instant, Sleep, sleep_until};

use super::buffers::{BufferedFrames, FrameLimits, ReadBuffer, WriteBuffer};
use crate::context::streams::StreamError;
use crate::messaging::affinity::ThreadAffinity;
use crate::metrics::Counters;
use crate::network::channel::Channel;

/// Number of loop iterations after which a busy connection yields to other tasks.
const MAX_ITERATIONS: usize = 8;

/// Maximum number of frames handled before yielding. This is half of the requests that a handler accepts at
/// once, so that the peer can process one half of the responses while the handler works on the other.
pub(super) const FRAMES_PER_TURN: usize = 32;

/// Time without incoming data after which the peer is pinged.
pub(super) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Number of consecutive keepalive intervals without incoming data after which the connection times out.
pub(super) const MAX_SILENCES: u32 = 3;

/// Time after which a connection with nothing to send is closed.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the time in which a sender may still resume its link. The sender must first notice that its connection has
/// ended, and then keeps its state for one `link_window`.
pub(super) fn reconnect_window(config: &Config) -> Duration {
    let keepalive_timeout = KEEPALIVE_INTERVAL * (MAX_SILENCES + 1);
    let time_to_notice = config.link_window.max(keepalive_timeout);
    time_to_notice + config.link_window
}

/// One end of a link's connection. It handles incoming frames and produces outgoing frames.
pub(super) trait LinkEnd {
    /// Handles a frame for which there is no more specific method.
    fn on_frame(&mut self, frame: Frame<'_>) -> Result<(), StreamError>;

    /// Handles `first`, which is the next of `frames`, and may handle the messages that follow it. Consumes the frames
    /// that it has handled. Only the receiving end receives messages.
    fn on_messages<'a>(
        &mut self,
        _first: MessageFrame<'a>,
        _frames: &mut BufferedFrames<'a>,
    ) -> Result<(), StreamError> {
        Err(WireError::Kind.into())
    }

    /// Handles a flow control frame. Only the sending end receives these frames.
    fn on_flow_control(&mut self, _: FlowControl<'_>) -> Result<(), StreamError> {
        Err(WireError::Kind.into())
    }

    /// Handles a frame that describes a message type.
    fn on_type_frame(&mut self, _: TypeFrame<'_>) -> Result<(), StreamError> {
        Err(WireError::Kind.into())
    }

    /// Handles a question about an actor at the receiving end, and its answer at the sending end.
    fn on_actor_frame(&mut self, _: ActorFrame<'_>) -> Result<(), StreamError> {
        Err(WireError::Kind.into())
    }

    /// Handles the trace context of the next message. Only the receiving end receives these frames.
    fn on_trace(&mut self, _: Result<TraceFrame, WireError>) -> Result<(), StreamError> {
        Err(WireError::Kind.into())
    }

    /// Called after each batch of frames.
    fn after_frames(&mut self) -> Result<(), StreamError> {
        Ok(())
    }

    /// Returns whether to read the rest of a long, partially received frame. If this returns false,
    /// [`Self::on_frame`] receives only the start of the frame, and the rest is discarded.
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
    fn on_partial_write(&mut self) {}

    /// Returns the deadline for sending delayed frames, such as acknowledgements, if there are any.
    /// [`fill`](Self::fill) must be called by that deadline, even if the connection is otherwise idle.
    fn next_due(&self) -> Option<Instant>;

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

    /// Calls `access` with the record of which application thread uses this end most.
    fn with_affinity<R>(&mut self, access: impl FnOnce(&mut ThreadAffinity) -> R) -> R;

    /// Called when nothing has been received for [`KEEPALIVE_INTERVAL`]. `silences` is the number of
    /// consecutive intervals without incoming data.
    fn on_silence(&mut self, silences: u32, out: &mut WriteBuffer) -> Result<(), StreamError>;
}

/// The reason why [`Connection::poll`] has returned without an error.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Interruption {
    /// The peer has closed the connection.
    Closed,
    /// See [`LinkEnd::needs_node`].
    NeedsNode,
}

/// The outcome of an attempt to read from the connection.
#[derive(PartialEq, Eq)]
enum ReadOutcome {
    Data,
    Nothing,
    Closed,
}

/// An established connection with its buffers and timers. Any thread may poll it.
pub(super) struct Connection<E> {
    pub(super) channel: Channel,
    pub(super) end: E,
    input: ReadBuffer,
    output: WriteBuffer,
    keepalive_timer: Pin<Box<Sleep>>,
    /// The timer for [`LinkEnd::next_due`].
    delay_timer: Pin<Box<Sleep>>,
    /// The number of consecutive keepalive intervals without incoming data.
    silences: u32,
    /// Whether data has arrived in the current keepalive interval.
    has_received: bool,
}

impl<E: LinkEnd> Connection<E> {
    pub(super) fn new(channel: Channel, end: E, limits: FrameLimits) -> Self {
        Self {
            channel: channel.with_read_ahead(),
            end,
            input: ReadBuffer::new(limits),
            output: WriteBuffer::default(),
            keepalive_timer: Box::pin(sleep_until(Instant::now() + KEEPALIVE_INTERVAL)),
            delay_timer: Box::pin(sleep_until(Instant::now())),
            silences: 0,
            has_received: false,
        }
    }

    /// Reads and writes until the connection would block. Fails if the connection breaks, the peer violates
    /// the protocol, or the end closes the connection.
    ///
    /// Each iteration reads, passes the frames to the end, collects the end's own frames, and writes them. Leaving the
    /// loop yields to other tasks, after which this task is polled again.
    pub(super) fn poll(
        &mut self,
        counters: &Counters,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Interruption, StreamError>> {
        for _ in 0..MAX_ITERATIONS {
            let outcome = self.read_input(counters, cx)?;
            if outcome == ReadOutcome::Closed {
                return Poll::Ready(Ok(Interruption::Closed));
            }
            let has_read = outcome == ReadOutcome::Data;

            let has_handled = handle_frames(&mut self.input, &mut self.end)?;
            if self.end.needs_node() {
                return Poll::Ready(Ok(Interruption::NeedsNode));
            }

            // If more frames are waiting, yield, so that the handlers first process the frames so far. Directly after a
            // read, yield only after the write below, because the peer would sit idle without an acknowledgement.
            let must_yield = !self.end.must_acknowledge() && self.input.has_frame()?;
            if must_yield && !has_read {
                break;
            }

            let has_input = has_read || has_handled;
            self.check_keepalive(has_input, cx)?;

            let can_handle_frames_again = self.fill_output(cx)?;
            self.end.watch_peer(has_read, &mut self.output, cx)?;
            let has_written = self.write_output(counters, cx)?;
            if must_yield {
                break;
            }

            let has_progressed = has_input || can_handle_frames_again || has_written;
            if !has_progressed && self.poll_delayed_frames(cx).is_pending() {
                return Poll::Pending;
            }
        }

        self.yield_to_other_tasks(cx);
        Poll::Pending
    }

    /// Reads from the connection, unless a buffered frame must be handled first.
    #[inline(always)]
    fn read_input(&mut self, counters: &Counters, cx: &mut Context<'_>) -> Result<ReadOutcome, StreamError> {
        if self.input.has_frame()? {
            return Ok(ReadOutcome::Nothing);
        }

        match self.input.poll_read(&mut self.channel, cx)? {
            Poll::Pending => Ok(ReadOutcome::Nothing),
            Poll::Ready(0) if self.input.is_at_frame_boundary() => Ok(ReadOutcome::Closed),
            Poll::Ready(0) => Err(WireError::Truncated.into()),
            Poll::Ready(len) => {
                counters.stream_bytes_received.fetch_add(len as u64, Relaxed);
                self.has_received = true;
                Ok(ReadOutcome::Data)
            }
        }
    }

    /// Counts the keepalive intervals without incoming data, and reports each one to the end.
    #[inline(always)]
    fn check_keepalive(&mut self, has_input: bool, cx: &mut Context<'_>) -> Result<(), StreamError> {
        if self.poll_silent_interval(cx) {
            self.silences += 1;
            self.input.shrink();
            self.end.on_silence(self.silences, &mut self.output)?;
        } else if has_input {
            self.silences = 0;
        }
        Ok(())
    }

    /// Returns whether a keepalive interval has just ended, and no data was received during it.
    #[inline]
    fn poll_silent_interval(&mut self, cx: &mut Context<'_>) -> bool {
        if self.keepalive_timer.as_mut().poll(cx).is_pending() {
            return false;
        }

        // The timer is reset once per interval rather than for each packet. Polling it registers the waker.
        self.keepalive_timer.as_mut().reset(Instant::now() + KEEPALIVE_INTERVAL);
        let _ = self.keepalive_timer.as_mut().poll(cx);

        let has_received = std::mem::take(&mut self.has_received);
        !has_received
    }

    /// Lets the end append its frames to the write buffer. Returns whether they include an acknowledgement that had
    /// kept the end from handling further frames.
    #[inline(always)]
    fn fill_output(&mut self, cx: &mut Context<'_>) -> Result<bool, StreamError> {
        if self.output.is_full() {
            return Ok(false);
        }

        let was_blocked = self.end.must_acknowledge();
        self.end.fill(&mut self.output, cx)?;
        Ok(was_blocked && !self.end.must_acknowledge())
    }

    /// Writes as much of the write buffer as the connection accepts. Returns whether it has accepted anything.
    #[inline(always)]
    fn write_output(&mut self, counters: &Counters, cx: &mut Context<'_>) -> Result<bool, StreamError> {
        let mut has_written = false;
        if !self.output.is_empty()
            && let Poll::Ready(len) = self.output.poll_write(&mut self.channel, cx)?
        {
            counters.stream_bytes_sent.fetch_add(len as u64, Relaxed);
            has_written = true;
            if !self.output.is_empty() {
                self.end.on_partial_write();
            }
        }

        if self.output.is_empty() {
            // Keep reading while the flush is pending, because the peer may be blocked until this end reads.
            let _ = Pin::new(&mut self.channel).poll_flush(cx)?;
        }
        Ok(has_written)
    }

    /// Returns `Ready` if the end has delayed frames that are due.
    #[inline]
    fn poll_delayed_frames(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // While the write buffer is full, delayed frames cannot be sent either.
        if self.output.is_full() {
            return Poll::Pending;
        }
        let Some(due) = self.end.next_due() else { return Poll::Pending };

        // To avoid resetting the timer for every frame, a running timer is kept unless it would fire too late.
        if self.delay_timer.is_elapsed() || self.delay_timer.deadline() > due {
            self.delay_timer.as_mut().reset(due);
        }
        self.delay_timer.as_mut().poll(cx)
    }

    /// Arranges for this task to be polled again after other tasks have had a turn.
    #[inline]
    fn yield_to_other_tasks(&self, cx: &mut Context<'_>) {
        if self.end.outruns_handler() {
            // An arbiter runs its own ready tasks dozens of times before a task of its runtime, such as a `handler_fn`.
            // `yield_now` defers the wakeup until the runtime has run those tasks too.
            let _ = pin!(yield_now()).poll(cx);
        } else {
            cx.waker().wake_by_ref();
        }
    }
}

/// Passes buffered frames to `end` for as long as it accepts them. Returns whether any frame was handled.
fn handle_frames(input: &mut ReadBuffer, end: &mut impl LinkEnd) -> Result<bool, StreamError> {
    let has_handled = input.consume(FRAMES_PER_TURN, |frames| {
        while !end.must_acknowledge()
            && !end.needs_node()
            && let Some(bytes) = frames.peek()
        {
            if let Some(first_message) = MessageFrame::read(bytes) {
                // This call advances `frames` itself.
                end.on_messages(first_message?, frames)?;
                continue;
            }

            match read(bytes) {
                Ok(frame) => end.on_frame(frame)?,
                Err(WireError::Kind) => handle_other_frame(bytes, end)?,
                Err(error) => return Err(error.into()),
            }
            frames.advance();
        }
        Ok(())
    })?;

    skip_unwanted_long_frame(input, end)?;
    end.after_frames()?;
    Ok(has_handled)
}

/// If the next frame is a long frame that `end` does not want, passes only its start to `end`. The rest of that frame
/// is never buffered.
#[inline(always)]
fn skip_unwanted_long_frame(input: &mut ReadBuffer, end: &mut impl LinkEnd) -> Result<(), StreamError> {
    if let Some((frame_start, len)) = input.long_frame()?
        && !end.accepts_long_frame(&frame_start, len)?
    {
        end.on_frame(frame_start)?;
        input.skip_frame()?;
    }
    Ok(())
}

/// Handles a frame that is neither a message nor a [`Frame`].
fn handle_other_frame(bytes: &[u8], end: &mut impl LinkEnd) -> Result<(), StreamError> {
    if let Some(frame) = FlowControl::read(bytes) {
        end.on_flow_control(frame?)
    } else if let Some(frame) = TypeFrame::read(bytes) {
        end.on_type_frame(frame?)
    } else if let Some(frame) = TraceFrame::read(bytes) {
        end.on_trace(frame)
    } else if let Some(frame) = ActorFrame::read(bytes) {
        end.on_actor_frame(frame?)
    } else {
        Err(WireError::Kind.into())
    }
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
        fn next_due(&self) -> Option<Instant> {
            None
        }

        fn on_frame(&mut self, frame: Frame<'_>) -> Result<(), StreamError> {
            assert_eq!(frame, Frame::Ping(self.handled));
            assert!(self.unacknowledged < 3);
            self.handled += 1;
            self.unacknowledged += 1;
            Ok(())
        }

        fn fill(&mut self, out: &mut WriteBuffer, _: &mut Context<'_>) -> Result<(), StreamError> {
            if self.unacknowledged > 0 {
                self.acknowledged.push(std::mem::take(&mut self.unacknowledged));
                begin(&Frame::Pong(self.handled), 0, out.frames());
            }
            Ok(())
        }

        fn with_affinity<R>(&mut self, access: impl FnOnce(&mut ThreadAffinity) -> R) -> R {
            access(&mut ThreadAffinity::default())
        }

        fn must_acknowledge(&self) -> bool {
            self.unacknowledged == 3
        }

        fn on_silence(&mut self, _: u32, _: &mut WriteBuffer) -> Result<(), StreamError> {
            panic!("the connection should never be idle")
        }
    }

    #[tokio::test]
    async fn connection_handles_no_frames_while_an_acknowledgement_is_due() {
        let (mut remote, local) = tokio::io::duplex(64 * 1024);
        let mut pings = Vec::new();
        for token in 0..1000 {
            begin(&Frame::Ping(token), 0, &mut pings);
        }
        remote.write_all(&pings).await.unwrap();
        remote.shutdown().await.unwrap();

        let limits = FrameLimits { usual_len: 100, max_len: 100 };
        let mut connection = Connection::new(Channel::new(Box::new(local)), AckEveryThird::default(), limits);
        let counters = Counters::default();
        std::future::poll_fn(|cx| connection.poll(&counters, cx)).await.unwrap();

        let end = connection.end;
        assert_eq!((end.handled, end.acknowledged.iter().max()), (1000, Some(&3)), "{:?}", end.acknowledged);
    }
}
