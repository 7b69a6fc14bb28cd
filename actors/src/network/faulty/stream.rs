//! A stream wrapper that injects faults into the node's end of a connection.
//!
//! While no fault concerns the stream, each call takes the fast path. Otherwise, writes go through a [`SendBuffer`],
//! and reads are paced or delayed.
//!
//! Bytes that a fault has held back are sent when the stream is next polled. This is sufficient because a
//! node continuously polls the streams that it reads from. After the stream is dropped, its remaining bytes
//! are sent when its endpoint is polled.

use std::collections::VecDeque;
use std::io;
use std::io::IoSlice;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use super::state::{ByteBudget, CloseScope, Direction, FaultTable, Origin, StreamFaults, Wakers};
use super::wire::{Pacer, SendBuffer, WINDOW};
use crate::network::Connection;

/// How many bytes are read from the inner stream at a time while incoming data is being delayed.
const READ_SIZE: usize = 16 << 10;

/// A stream whose traffic is subject to faults.
pub(super) struct FaultyStream {
    table: Arc<FaultTable>,
    wakers: Arc<Wakers>,
    id: u64,
    /// The send buffer, which owns the inner stream. This is `None` only while the stream is being dropped.
    send_buffer: Option<SendBuffer>,
    /// The results of reads from the inner stream that are being delayed, each with the time at which it is due.
    incoming: VecDeque<(Instant, Incoming)>,
    /// The number of bytes in `incoming`.
    incoming_len: usize,
    read_pacer: Pacer,
}

/// The result of one read from the inner stream.
enum Incoming {
    Data(Bytes),
    End,
    Error(io::ErrorKind),
}

impl Incoming {
    fn data_len(&self) -> usize {
        match self {
            Self::Data(data) => data.len(),
            Self::End | Self::Error(_) => 0,
        }
    }
}

impl FaultyStream {
    pub(super) fn wrap(
        table: &Arc<FaultTable>,
        inner: Box<dyn Connection>,
        origin: Origin,
    ) -> Box<dyn Connection> {
        let wakers = Arc::<Wakers>::default();
        let id = table.with_state(|state| state.add_stream(origin, wakers.clone()));
        Box::new(Self {
            table: table.clone(),
            wakers,
            id,
            send_buffer: Some(SendBuffer::new(id, inner)),
            incoming: VecDeque::new(),
            incoming_len: 0,
            read_pacer: Pacer::default(),
        })
    }

    fn has_faults(&self) -> bool {
        self.wakers.has_faults.load(Relaxed)
    }

    fn faults(&self, direction: Direction) -> StreamFaults {
        self.table.with_state(|state| state.stream_faults(self.id, direction))
    }

    fn inner(&mut self) -> Option<&mut Box<dyn Connection>> {
        self.send_buffer.as_mut()?.inner.as_mut()
    }

    /// Forwards an I/O call to the inner stream. If faults apply to the stream, returns `None` instead.
    ///
    /// If the inner call returns `Pending`, this method stores the task's waker. Setting a fault then wakes
    /// the task too.
    fn try_fast_path<T>(
        &mut self,
        direction: Direction,
        cx: &mut Context<'_>,
        poll: impl FnOnce(Pin<&mut Box<dyn Connection>>, &mut Context<'_>) -> Poll<T>,
    ) -> Option<Poll<T>> {
        if self.has_faults() {
            return None;
        }
        let inner = self.inner()?;
        let polled = poll(Pin::new(inner), cx);
        if polled.is_ready() {
            return Some(polled);
        }

        // Check again, because a fault that was set before the waker was stored has not woken this task.
        self.wakers.register(direction, cx);
        if self.has_faults() { None } else { Some(Poll::Pending) }
    }

    /// Begins an I/O call that cannot take the fast path. Stores the task's waker, and sends as many buffered bytes
    /// as the fault rules allow. If no faults remain afterwards, later calls take the fast path.
    fn enter_slow_path(&mut self, direction: Direction, cx: &mut Context<'_>) {
        self.wakers.register(direction, cx);
        let Some(buffer) = &mut self.send_buffer else { return };

        let has_progressed = buffer.send_buffered(&self.table, cx);
        if has_progressed {
            // A stream can have separate reading and writing tasks, and the other one may be waiting for this progress.
            self.wakers.wake(direction.opposite());
        }

        let has_pending_traffic = buffer.has_unsent() || !self.incoming.is_empty();
        if !has_pending_traffic && !buffer.is_closed() {
            self.table.with_state(|state| state.enable_fast_path(self.id));
        }
    }

    /// Ensures that the next poll sends any unsent bytes, even if the faults have been removed by then.
    fn stay_on_slow_path_if_unsent(&self) {
        if self.send_buffer.as_ref().is_some_and(SendBuffer::has_unsent) {
            self.wakers.has_faults.store(true, Relaxed);
        }
    }

    /// Reads from the inner stream into the `incoming` queue, and assigns each result a random delay.
    fn read_ahead(&mut self, faults: &StreamFaults, cx: &mut Context<'_>) {
        while self.incoming_len < WINDOW && !self.has_inner_ended() {
            let mut space = vec![0; READ_SIZE];
            let mut buf = ReadBuf::new(&mut space);
            let Some(inner) = self.inner() else { return };
            let item = match Pin::new(inner).poll_read(cx, &mut buf) {
                Poll::Pending => return,
                Poll::Ready(Err(error)) => Incoming::Error(error.kind()),
                Poll::Ready(Ok(())) if buf.filled().is_empty() => Incoming::End,
                Poll::Ready(Ok(())) => Incoming::Data(Bytes::copy_from_slice(buf.filled())),
            };

            // Order is preserved, because only the front of the queue is ever read.
            self.incoming_len += item.data_len();
            let delay = self.table.draw_delay(&faults.rules);
            self.incoming.push_back((Instant::now() + delay, item));
        }
    }

    fn has_inner_ended(&self) -> bool {
        matches!(self.incoming.back(), Some((_, Incoming::End | Incoming::Error(_))))
    }

    /// Reads buffered incoming data whose delay has elapsed. Returns the number of bytes read.
    fn poll_read_delayed(
        &mut self,
        faults: &StreamFaults,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<usize>> {
        self.read_ahead(faults, cx);
        let Some((due, item)) = self.incoming.front_mut() else { return Poll::Pending };
        let max_len = item.data_len().min(buf.remaining());
        let len = ready!(self.read_pacer.poll_allowance(Some(*due), faults, max_len, cx));

        // An end or an error stays in the queue, so that later reads see it too.
        let data = match item {
            Incoming::Data(data) => data,
            Incoming::End => return Poll::Ready(Ok(0)),
            Incoming::Error(kind) => return Poll::Ready(Err((*kind).into())),
        };

        buf.put_slice(&data[..len]);
        data.advance(len);
        self.incoming_len -= len;
        if data.is_empty() {
            self.incoming.pop_front();
        }
        Poll::Ready(Ok(len))
    }

    /// Reads incoming data without adding a delay. The rate limit still applies. Returns the number of bytes read.
    fn poll_read_undelayed(
        &mut self,
        faults: &StreamFaults,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<usize>> {
        let allowance = ready!(self.read_pacer.poll_allowance(None, faults, buf.remaining(), cx));
        let Some(inner) = self.inner() else { return Poll::Ready(Ok(0)) };

        let mut limited_buf = ReadBuf::new(buf.initialize_unfilled_to(allowance));
        ready!(Pin::new(inner).poll_read(cx, &mut limited_buf))?;
        let len = limited_buf.filled().len();
        buf.advance(len);
        Poll::Ready(Ok(len))
    }
}

impl AsyncRead for FaultyStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(polled) = self.try_fast_path(Direction::Inbound, cx, |inner, cx| inner.poll_read(cx, buf))
        {
            return polled;
        }
        self.enter_slow_path(Direction::Inbound, cx);

        let faults = self.faults(Direction::Inbound);
        if faults.is_reset {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        // An exhausted budget or a closed stream reads as the end of the stream.
        if let Some(ByteBudget { remaining: 0, scope }) = faults.budget {
            if scope == CloseScope::Stream
                && let Some(buffer) = &mut self.send_buffer
            {
                buffer.close();
            }
            return Poll::Ready(Ok(()));
        }
        if self.send_buffer.as_ref().is_none_or(SendBuffer::is_closed) {
            return Poll::Ready(Ok(()));
        }
        // `enter_slow_path` has stored the waker, so the next change of the faults wakes this task.
        if faults.rules.blocks_streams() {
            return Poll::Pending;
        }

        // Delayed data must be read first, even if the latency has since been removed.
        let len = if faults.rules.has_latency() || !self.incoming.is_empty() {
            ready!(self.poll_read_delayed(&faults, cx, buf))?
        } else {
            ready!(self.poll_read_undelayed(&faults, cx, buf))?
        };
        self.read_pacer.charge(&faults.rules, len);
        self.table.with_state(|state| state.charge_budget(self.id, Direction::Inbound, len));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for FaultyStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if let Some(polled) =
            this.try_fast_path(Direction::Outbound, cx, |inner, cx| inner.poll_write(cx, buf))
        {
            return polled;
        }
        this.enter_slow_path(Direction::Outbound, cx);

        let Some(buffer) = &mut this.send_buffer else { return Poll::Ready(Ok(0)) };
        let polled = buffer.poll_write(&this.table, cx, buf);
        this.stay_on_slow_path_if_unsent();
        polled
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let Some(polled) =
            self.try_fast_path(Direction::Outbound, cx, |inner, cx| inner.poll_write_vectored(cx, bufs))
        {
            return polled;
        }

        // The slow path writes one buffer at a time.
        match bufs.iter().find(|buf| !buf.is_empty()) {
            Some(buf) => self.poll_write(cx, buf),
            None => self.poll_write(cx, &[]),
        }
    }

    fn is_write_vectored(&self) -> bool {
        let inner = self.send_buffer.as_ref().and_then(|buffer| buffer.inner.as_ref());
        inner.is_some_and(|inner| inner.is_write_vectored())
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(polled) = self.try_fast_path(Direction::Outbound, cx, |inner, cx| inner.poll_flush(cx)) {
            return polled;
        }
        self.enter_slow_path(Direction::Outbound, cx);

        // Held-back bytes count as flushed, like bytes in a kernel buffer.
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if let Some(polled) = this.try_fast_path(Direction::Outbound, cx, |inner, cx| inner.poll_shutdown(cx))
        {
            return polled;
        }
        this.enter_slow_path(Direction::Outbound, cx);

        if let Some(buffer) = &mut this.send_buffer {
            buffer.shut_down(&this.table, cx);
        }
        this.stay_on_slow_path_if_unsent();
        Poll::Ready(Ok(()))
    }
}

impl Drop for FaultyStream {
    fn drop(&mut self) {
        let Some(buffer) = self.send_buffer.take() else { return };
        let faults = self.faults(Direction::Outbound);

        // A fault holds back the close just like data.
        let is_usable = !buffer.is_closed() && !faults.is_reset;
        let is_waiting = buffer.has_unsent() || faults.rules.blocks_streams();
        if is_usable && is_waiting {
            self.table.linger(buffer);
        } else {
            self.table.with_state(|state| state.remove_stream(self.id));
        }
    }
}
