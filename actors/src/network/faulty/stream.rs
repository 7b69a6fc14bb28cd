//! A stream wrapper that injects faults into the node's end of a connection.
//!
//! Bytes that a fault has held back are sent when the stream is next polled. This is sufficient because a
//! node continuously polls the streams that it reads from. After the stream is dropped, its remaining bytes
//! are sent when its endpoint is polled.

use std::collections::VecDeque;
use std::io;
use std::io::IoSlice;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use super::state::{ByteBudget, CloseScope, Direction, FaultTable, StreamFaults, Wakers};
use super::wire::{Pacer, SendBuffer, WINDOW};
use crate::network::Connection;

/// How many bytes are read from the inner stream at a time while incoming data is being delayed.
const READ_SIZE: usize = 16 << 10;

/// A stream whose traffic is subject to faults.
pub(super) struct FaultyStream {
    shared: Arc<FaultTable>,
    slot: Arc<Wakers>,
    id: u64,
    /// The send buffer and the inner stream. This is `None` only while the stream is being dropped.
    wire: Option<SendBuffer>,
    /// Incoming items that are being delayed, each with its delivery time. An item is data, an error, or an
    /// empty buffer that marks the end of the stream.
    incoming: VecDeque<(Instant, io::Result<Bytes>)>,
    /// The number of bytes in `incoming`.
    bytes: usize,
    pacer: Pacer,
}

impl FaultyStream {
    pub(super) fn open(
        shared: &Arc<FaultTable>,
        inner: Box<dyn Connection>,
        peer: Option<SocketAddr>,
        seen: Option<SocketAddr>,
    ) -> Box<dyn Connection> {
        let slot = Arc::<Wakers>::default();
        let id = shared.with(|state| state.open(peer, seen, slot.clone()));
        let (shared, wire) = (shared.clone(), Some(SendBuffer::new(id, inner)));
        Box::new(Self {
            shared,
            slot,
            id,
            wire,
            incoming: VecDeque::new(),
            bytes: 0,
            pacer: Pacer::default(),
        })
    }

    fn is_fault_free(&self) -> bool {
        !self.slot.has_faults.load(Relaxed)
    }

    fn inner(&mut self) -> Option<&mut Box<dyn Connection>> {
        self.wire.as_mut()?.inner.as_mut()
    }

    /// Forwards an I/O call to the inner stream. If faults apply to the stream, returns `None` instead.
    ///
    /// If the inner call returns `Pending`, this method stores the task's waker. Setting a fault then wakes
    /// the task too.
    fn pass<T>(
        &mut self,
        direction: Direction,
        cx: &mut Context<'_>,
        act: impl FnOnce(Pin<&mut Box<dyn Connection>>, &mut Context<'_>) -> Poll<T>,
    ) -> Option<Poll<T>> {
        if !self.is_fault_free() {
            return None;
        }
        let done = act(Pin::new(self.inner()?), cx);
        if done.is_ready() {
            return Some(done);
        }
        self.slot.wait(direction, cx);
        self.is_fault_free().then_some(done)
    }

    /// Sends as many buffered bytes as the fault rules allow. If no faults remain afterwards, later I/O goes
    /// directly to the inner stream.
    fn run(&mut self, direction: Direction, cx: &mut Context<'_>) {
        self.slot.wait(direction, cx);
        let Some(wire) = &mut self.wire else { return };
        if wire.run(&self.shared, cx) {
            // Another task may be waiting for buffer space.
            self.slot.wake_other(direction);
        }
        if !wire.has_unsent() && self.incoming.is_empty() && !wire.is_closed() {
            self.shared.with(|state| state.enable_fast_path(self.id));
        }
    }

    /// Ensures that the next poll sends any unsent bytes, even if the faults have been removed by then.
    fn keep_sending(&self) {
        if self.wire.as_ref().is_some_and(SendBuffer::has_unsent) {
            self.slot.has_faults.store(true, Relaxed);
        }
    }

    /// Reads data from the inner stream into the `incoming` queue, and assigns each chunk a delayed delivery
    /// time.
    fn read_ahead(&mut self, faults: &StreamFaults, cx: &mut Context<'_>) {
        let is_data = |input: &io::Result<Bytes>| input.as_ref().is_ok_and(|bytes| !bytes.is_empty());
        while self.bytes < WINDOW && self.incoming.back().is_none_or(|(_, input)| is_data(input)) {
            let mut space = vec![0; READ_SIZE];
            let mut buf = ReadBuf::new(&mut space);
            let Some(inner) = self.inner() else { return };
            let Poll::Ready(read) = Pin::new(inner).poll_read(cx, &mut buf) else { return };
            let input = read.map(|()| Bytes::copy_from_slice(buf.filled()));
            self.bytes += input.as_ref().map_or(0, Bytes::len);
            let delay = self.shared.delay(&faults.rules);
            // Order is preserved, because only the front of the queue is ever read.
            self.incoming.push_back((Instant::now() + delay, input));
        }
    }

    /// Reads buffered incoming data whose delay has elapsed.
    fn poll_delayed(
        &mut self,
        faults: &StreamFaults,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<usize>> {
        self.read_ahead(faults, cx);
        let Some((due, input)) = self.incoming.front_mut() else { return Poll::Pending };
        let len = input.as_ref().map_or(0, |bytes| bytes.len().min(buf.remaining()));
        let len = ready!(self.pacer.poll(Some(*due), faults, len, cx));
        match input {
            Ok(bytes) if !bytes.is_empty() => {
                buf.put_slice(&bytes[..len]);
                bytes.advance(len);
                self.bytes -= len;
                if bytes.is_empty() {
                    self.incoming.pop_front();
                }
                Poll::Ready(Ok(len))
            }
            Ok(_) => Poll::Ready(Ok(0)),
            Err(error) => Poll::Ready(Err(error.kind().into())),
        }
    }

    /// Reads incoming data without adding a delay. The rate limit still applies.
    fn poll_now(
        &mut self,
        faults: &StreamFaults,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<usize>> {
        let len = ready!(self.pacer.poll(None, faults, buf.remaining(), cx));
        let Some(inner) = self.inner() else { return Poll::Ready(Ok(0)) };
        let mut part = ReadBuf::new(buf.initialize_unfilled_to(len));
        ready!(Pin::new(inner).poll_read(cx, &mut part))?;
        let read = part.filled().len();
        buf.advance(read);
        Poll::Ready(Ok(read))
    }
}

impl AsyncRead for FaultyStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if let Some(read) = this.pass(Direction::From, cx, |inner, cx| inner.poll_read(cx, buf)) {
            return read;
        }
        this.run(Direction::From, cx);
        let faults = this.shared.with(|state| state.faults(this.id, Direction::From));
        if faults.reset {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        if let Some(ByteBudget { left: 0, ends }) = faults.budget {
            if let (CloseScope::Stream, Some(wire)) = (ends, &mut this.wire) {
                wire.end();
            }
            return Poll::Ready(Ok(()));
        }
        if this.wire.as_ref().is_none_or(SendBuffer::is_closed) {
            return Poll::Ready(Ok(()));
        }
        if faults.rules.hold_streams() {
            return Poll::Pending;
        }
        let read = if faults.rules.delay_streams() || !this.incoming.is_empty() {
            ready!(this.poll_delayed(&faults, cx, buf))?
        } else {
            ready!(this.poll_now(&faults, cx, buf))?
        };
        this.pacer.carried(&faults.rules, read);
        this.shared.with(|state| state.carried(this.id, Direction::From, read));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for FaultyStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        if let Some(written) = this.pass(Direction::To, cx, |inner, cx| inner.poll_write(cx, buf)) {
            return written;
        }
        this.run(Direction::To, cx);
        let Some(wire) = &mut this.wire else { return Poll::Ready(Ok(0)) };
        let written = wire.poll_write(&this.shared, cx, buf);
        this.keep_sending();
        written
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        if let Some(written) = this.pass(Direction::To, cx, |inner, cx| inner.poll_write_vectored(cx, bufs)) {
            return written;
        }
        let first = bufs.iter().find(|buf| !buf.is_empty()).map_or(&[][..], |buf| &buf[..]);
        Pin::new(this).poll_write(cx, first)
    }

    fn is_write_vectored(&self) -> bool {
        let inner = self.wire.as_ref().and_then(|wire| wire.inner.as_ref());
        inner.is_some_and(|inner| inner.is_write_vectored())
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if let Some(flushed) = this.pass(Direction::To, cx, |inner, cx| inner.poll_flush(cx)) {
            return flushed;
        }
        // Held-back bytes count as flushed, like bytes in a kernel buffer.
        this.run(Direction::To, cx);
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if let Some(shut) = this.pass(Direction::To, cx, |inner, cx| inner.poll_shutdown(cx)) {
            return shut;
        }
        this.run(Direction::To, cx);
        if let Some(wire) = &mut this.wire {
            wire.shut(&this.shared, cx);
        }
        this.keep_sending();
        Poll::Ready(Ok(()))
    }
}

impl Drop for FaultyStream {
    fn drop(&mut self) {
        let Some(wire) = self.wire.take() else { return };
        let faults = self.shared.with(|state| state.faults(self.id, Direction::To));
        // The close is held back just like data.
        if !wire.is_closed() && !faults.reset && (wire.has_unsent() || faults.rules.hold_streams()) {
            self.shared.linger(wire);
        } else {
            self.shared.with(|state| state.close(self.id));
        }
    }
}
