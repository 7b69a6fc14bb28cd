//! The loop of a link's connection, which reads and writes at once: frames that have arrived are
//! handled, and those that are due are written, in as few system calls as they fit into.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::link::{ClockFrame, FlowControl, Frame, TraceFrame, TypeFrame, read};
use tokio::io::AsyncWrite;
use tokio::time::{Instant, Sleep, sleep_until};

use super::buffers::{ReadBuffer, WriteBuffer};
use crate::metrics::Counters;
use crate::network::channel::Channel;
use crate::streams::StreamError;

/// Rounds after which a connection that has more to do lets other tasks have their turn.
const TURNS: usize = 8;

/// The time after which a silent peer is pinged.
pub(super) const SILENT: Duration = Duration::from_secs(5);

/// Silences in a row after which the peer counts as gone.
pub(super) const MAX_SILENCES: u32 = 3;

/// The longest time that an acknowledgement waits for something that it can share a packet with.
pub(super) const DELAY: Duration = Duration::from_millis(5);

/// The time after which a connection that has nothing to send is closed.
pub(super) const IDLE: Duration = Duration::from_secs(60);

/// One end of a link's connection: it handles the frames that arrive, and provides those that leave.
pub(super) trait LinkEnd {
    /// Handles a frame.
    fn frame(&mut self, frame: Frame<'_>) -> Result<(), StreamError>;

    /// Handles a frame of flow control, which only the end that sends messages gets.
    fn flow_control(&mut self, _: FlowControl<'_>) -> Result<(), StreamError> {
        Err(WireError::Kind.into())
    }

    /// Handles a frame about a type of messages.
    fn type_frame(&mut self, _: TypeFrame<'_>) -> Result<(), StreamError> {
        Err(WireError::Kind.into())
    }

    /// Handles the trace context of the next message, which only the receiving end gets.
    fn trace(&mut self, _: Result<TraceFrame, WireError>) -> Result<(), StreamError> {
        Err(WireError::Kind.into())
    }

    /// Handles a frame about the clock of the receiving end.
    fn clock(&mut self, frame: ClockFrame<'_>) -> Result<(), StreamError>;

    /// Whether the rest of a long frame is wanted, of which only the beginning has arrived. If not,
    /// [`Self::frame`] gets the beginning alone, and what follows is thrown away.
    fn takes_long(&self, _: &Frame<'_>, _len: usize) -> Result<bool, StreamError> {
        Err(WireError::TooLong.into())
    }

    /// Adds frames to `out` until that is full. It is called again when `cx` is woken, or something
    /// has arrived.
    fn fill(&mut self, out: &mut WriteBuffer, cx: &mut Context<'_>) -> Result<(), StreamError>;

    /// The time at which [`fill`](Self::fill) has to be called even if nothing happens: a frame
    /// that could share a packet with another one has waited for long enough.
    fn due(&self) -> Option<Instant> {
        None
    }

    /// Whether it has to send an acknowledgement before it can handle another frame, which is the
    /// peer's backpressure.
    fn must_acknowledge(&self) -> bool {
        false
    }

    /// Called when nothing has arrived for [`SILENT`], for the `silences`th time in a row.
    fn silent(&mut self, silences: u32, out: &mut WriteBuffer) -> Result<(), StreamError>;
}

/// The frames that are handled in one turn.
const FRAMES_PER_TURN: usize = 64;

/// Runs a connection until it breaks, the peer violates the protocol, or the end of the link closes
/// it. Frames have at most `max` bytes; for those above `long`, the end is asked first.
pub(super) async fn run(
    counters: &Counters,
    channel: &mut Channel,
    end: &mut impl LinkEnd,
    long: usize,
    max: usize,
) -> Result<(), StreamError> {
    let (mut input, mut out) = (ReadBuffer::new(long, max), WriteBuffer::default());
    let mut timer = std::pin::pin!(sleep_until(Instant::now() + SILENT));
    let mut delay = std::pin::pin!(sleep_until(Instant::now()));
    let (mut silences, mut received) = (0, false);
    poll_fn(|cx| {
        for _ in 0..TURNS {
            let mut progress = false;
            // Frames that have arrived and were not handled go first.
            if input.frame()?.is_none()
                && let Poll::Ready(len) = input.poll_read(channel, cx)?
            {
                if len == 0 {
                    let complete = input.is_complete();
                    return Poll::Ready(if complete { Ok(()) } else { Err(WireError::Truncated.into()) });
                }
                counters.stream_bytes_received.fetch_add(len as u64, Relaxed);
                (progress, received) = (true, true);
            }
            progress |= handle(&mut input, end)?;
            if !end.must_acknowledge() && input.frame()?.is_some() {
                // The handlers get these frames before more are read into other memory.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            if poll_silence(timer.as_mut(), &mut received, cx) {
                silences += 1;
                input.shrink();
                end.silent(silences, &mut out)?;
            } else if progress {
                silences = 0;
            }
            let blocked = end.must_acknowledge();
            if !out.is_full() {
                end.fill(&mut out, cx)?;
                progress |= blocked && !end.must_acknowledge();
            }
            if !out.is_empty()
                && let Poll::Ready(written) = out.poll_write(channel, cx)?
            {
                counters.stream_bytes_sent.fetch_add(written as u64, Relaxed);
                progress = true;
            }
            if out.is_empty() {
                // Reading goes on before the rest has left: the peer may wait for that.
                let _ = Pin::new(&mut *channel).poll_flush(cx)?;
            }
            // A frame that is due has to wait, too, while nothing can be written.
            let due = if out.is_full() { None } else { end.due() };
            if !progress && !poll_due(delay.as_mut(), due, cx) {
                return Poll::Pending;
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await
}

/// Handles the frames that have arrived, as far as their end can. Returns whether there were any.
fn handle(input: &mut ReadBuffer, end: &mut impl LinkEnd) -> Result<bool, StreamError> {
    let mut handled = 0;
    while handled < FRAMES_PER_TURN
        && !end.must_acknowledge()
        && let Some(bytes) = input.next()?
    {
        match read(bytes) {
            Err(WireError::Kind) => handle_later_frame(bytes, end)?,
            frame => end.frame(frame?)?,
        }
        handled += 1;
    }
    if let Some((frame, len)) = input.begun()?
        && !end.takes_long(&frame, len)?
    {
        end.frame(frame)?;
        input.skip()?;
    }
    Ok(handled > 0)
}

/// Handles a frame that the first version does not have.
fn handle_later_frame(bytes: &[u8], end: &mut impl LinkEnd) -> Result<(), StreamError> {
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

/// Whether the time has come at which a frame is due. The timer is set once for all frames that are
/// due within a [`DELAY`].
fn poll_due(mut delay: Pin<&mut Sleep>, due: Option<Instant>, cx: &mut Context<'_>) -> bool {
    let Some(due) = due else { return false };
    if delay.is_elapsed() || delay.deadline() > due {
        delay.as_mut().reset(due);
    }
    delay.poll(cx).is_ready()
}

/// Whether nothing was received since the timer was last set.
fn poll_silence(mut sleep: Pin<&mut Sleep>, received: &mut bool, cx: &mut Context<'_>) -> bool {
    if sleep.as_mut().poll(cx).is_pending() {
        return false;
    }
    sleep.as_mut().reset(Instant::now() + SILENT);
    // The timer is set once in each period and not with each packet.
    let _ = sleep.as_mut().poll(cx);
    !std::mem::take(received)
}

#[cfg(test)]
mod tests {
    use memberlist_protocol::wire::link::begin;
    use tokio::io::AsyncWriteExt;

    use super::*;

    /// An end that handles three frames before it has to acknowledge them.
    #[derive(Default)]
    struct Three {
        handled: u64,
        unacknowledged: u64,
        acknowledged: Vec<u64>,
    }

    impl LinkEnd for Three {
        fn frame(&mut self, frame: Frame<'_>) -> Result<(), StreamError> {
            assert_eq!(frame, Frame::Ping(self.handled));
            assert!(self.unacknowledged < 3);
            (self.handled, self.unacknowledged) = (self.handled + 1, self.unacknowledged + 1);
            Ok(())
        }

        fn clock(&mut self, _: ClockFrame<'_>) -> Result<(), StreamError> {
            panic!("it was sent none")
        }

        fn fill(&mut self, out: &mut WriteBuffer, _: &mut Context<'_>) -> Result<(), StreamError> {
            if self.unacknowledged > 0 {
                self.acknowledged.push(std::mem::take(&mut self.unacknowledged));
                begin(&Frame::Pong(self.handled), 0, out.frames());
            }
            Ok(())
        }

        fn must_acknowledge(&self) -> bool {
            self.unacknowledged == 3
        }

        fn silent(&mut self, _: u32, _: &mut WriteBuffer) -> Result<(), StreamError> {
            panic!("it has things to do")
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
        let (mut channel, mut end) = (Channel::new(Box::new(here)), Three::default());
        run(&Counters::default(), &mut channel, &mut end, 100, 100).await.unwrap();
        assert_eq!((end.handled, end.acknowledged.iter().max()), (1000, Some(&3)), "{:?}", end.acknowledged);
    }
}
