//! A stream with faults, as the node holds it. Bytes that it holds back are sent whenever it is polled, which nodes do all the
//! time with a stream that they read from; once it is dropped, they are sent when its endpoint is polled.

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

use super::state::{Budget, Direction, Ends, FaultTable, Look, Slot};
use super::wire::{Clock, WINDOW, Wire};
use crate::network::Connection;

/// Bytes that are read at once from a delayed stream.
const READ: usize = 16 << 10;

/// A stream whose traffic is subject to faults.
pub(super) struct FaultyStream {
    shared: Arc<FaultTable>,
    slot: Arc<Slot>,
    id: u64,
    /// None only while this is dropped.
    wire: Option<Wire>,
    /// Delayed input, and when it is due: bytes, none at the end of the stream, or the error that broke it.
    coming: VecDeque<(Instant, io::Result<Bytes>)>,
    /// Bytes in `coming`.
    bytes: usize,
    clock: Clock,
}

impl FaultyStream {
    pub(super) fn open(
        shared: &Arc<FaultTable>,
        inner: Box<dyn Connection>,
        peer: Option<SocketAddr>,
        seen: Option<SocketAddr>,
    ) -> Box<dyn Connection> {
        let slot = Arc::<Slot>::default();
        let id = shared.with(|state| state.open(peer, seen, slot.clone()));
        let (shared, wire) = (shared.clone(), Some(Wire::new(id, inner)));
        Box::new(Self { shared, slot, id, wire, coming: VecDeque::new(), bytes: 0, clock: Clock::default() })
    }

    fn is_calm(&self) -> bool {
        !self.slot.touched.load(Relaxed)
    }

    fn inner(&mut self) -> Option<&mut Box<dyn Connection>> {
        self.wire.as_mut()?.inner.as_mut()
    }

    /// Passes a call on to the stream below as long as no rules apply. A call that waits is woken when some do.
    fn pass<T>(
        &mut self,
        direction: Direction,
        cx: &mut Context<'_>,
        act: impl FnOnce(Pin<&mut Box<dyn Connection>>, &mut Context<'_>) -> Poll<T>,
    ) -> Option<Poll<T>> {
        if !self.is_calm() {
            return None;
        }
        let done = act(Pin::new(self.inner()?), cx);
        if done.is_ready() {
            return Some(done);
        }
        self.slot.wait(direction, cx);
        self.is_calm().then_some(done)
    }

    /// Sends what was held back, as far as the rules allow, and finds out whether they are over.
    fn run(&mut self, direction: Direction, cx: &mut Context<'_>) {
        self.slot.wait(direction, cx);
        let Some(wire) = &mut self.wire else { return };
        if wire.run(&self.shared, cx) {
            // Another task may wait for room.
            self.slot.wake_other(direction);
        }
        if !wire.has_unsent() && self.coming.is_empty() && !wire.is_closed() {
            self.shared.with(|state| state.calm(self.id));
        }
    }

    /// Makes the next poll send what has not left yet, whether or not rules apply then.
    fn keep_sending(&self) {
        if self.wire.as_ref().is_some_and(Wire::has_unsent) {
            self.slot.touched.store(true, Relaxed);
        }
    }

    /// Reads input ahead to delay it.
    fn read_ahead(&mut self, look: &Look, cx: &mut Context<'_>) {
        let goes_on = |came: &io::Result<Bytes>| came.as_ref().is_ok_and(|bytes| !bytes.is_empty());
        while self.bytes < WINDOW && self.coming.back().is_none_or(|(_, came)| goes_on(came)) {
            let mut space = vec![0; READ];
            let mut buf = ReadBuf::new(&mut space);
            let Some(inner) = self.inner() else { return };
            let Poll::Ready(read) = Pin::new(inner).poll_read(cx, &mut buf) else { return };
            let came = read.map(|()| Bytes::copy_from_slice(buf.filled()));
            self.bytes += came.as_ref().map_or(0, Bytes::len);
            let delay = self.shared.delay(&look.rules);
            // The order is kept, since only the first piece is ever read.
            self.coming.push_back((Instant::now() + delay, came));
        }
    }

    /// Reads delayed input that is due.
    fn poll_late(
        &mut self,
        look: &Look,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<usize>> {
        self.read_ahead(look, cx);
        let Some((due, came)) = self.coming.front_mut() else { return Poll::Pending };
        let len = came.as_ref().map_or(0, |bytes| bytes.len().min(buf.remaining()));
        let len = ready!(self.clock.poll(Some(*due), look, len, cx));
        match came {
            Ok(bytes) if !bytes.is_empty() => {
                buf.put_slice(&bytes[..len]);
                bytes.advance(len);
                self.bytes -= len;
                if bytes.is_empty() {
                    self.coming.pop_front();
                }
                Poll::Ready(Ok(len))
            }
            Ok(_) => Poll::Ready(Ok(0)),
            Err(error) => Poll::Ready(Err(error.kind().into())),
        }
    }

    /// Reads input without a delay, within the rate limit.
    fn poll_now(
        &mut self,
        look: &Look,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<usize>> {
        let len = ready!(self.clock.poll(None, look, buf.remaining(), cx));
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
        let look = this.shared.with(|state| state.look(this.id, Direction::From));
        if look.reset {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        if let Some(Budget { left: 0, ends }) = look.budget {
            if let (Ends::Stream, Some(wire)) = (ends, &mut this.wire) {
                wire.end();
            }
            return Poll::Ready(Ok(()));
        }
        if this.wire.as_ref().is_none_or(Wire::is_closed) {
            return Poll::Ready(Ok(()));
        }
        if look.rules.hold_streams() {
            return Poll::Pending;
        }
        let read = if look.rules.delay_streams() || !this.coming.is_empty() {
            ready!(this.poll_late(&look, cx, buf))?
        } else {
            ready!(this.poll_now(&look, cx, buf))?
        };
        this.clock.carried(&look.rules, read);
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
        // Bytes that are held back count as sent, like those in a system's buffer.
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
        let look = self.shared.with(|state| state.look(self.id, Direction::To));
        // The end of the stream is held back like its bytes.
        if !wire.is_closed() && !look.reset && (wire.has_unsent() || look.rules.hold_streams()) {
            self.shared.linger(wire);
        } else {
            self.shared.with(|state| state.close(self.id));
        }
    }
}
