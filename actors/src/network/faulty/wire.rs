//! The send buffer of a stream with faults. Like a kernel buffer, it outlives the stream until all of its
//! bytes have been sent.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, Bytes};
use tokio::io::AsyncWrite;
use tokio::time::{Instant, Sleep, sleep_until};

use super::state::{ByteBudget, CloseScope, Direction, FaultTable, Rules, StreamFaults};
use crate::network::Connection;

/// Maximum number of bytes that faults may delay or hold back in each direction of a stream.
pub(super) const WINDOW: usize = 64 << 10;

/// The number of bursts per second in which a rate-limited stream transfers its data. Each burst carries an
/// equal share of the per-second byte limit.
const BURSTS_PER_SECOND: u64 = 20;

enum Chunk {
    Bytes(Bytes),
    End,
}

/// Enforces the injected delays and the rate limit for one direction of a stream.
#[derive(Default)]
pub(super) struct Pacer {
    timer: Option<Pin<Box<Sleep>>>,
    free_at: Option<Instant>,
}

impl Pacer {
    /// Returns how many of `len` bytes may be transferred now. Returns `Pending` if the delivery time `due`
    /// is still in the future, or if the rate limit requires a pause. In that case, the task is woken later.
    pub(super) fn poll(
        &mut self,
        due: Option<Instant>,
        faults: &StreamFaults,
        len: usize,
        cx: &mut Context<'_>,
    ) -> Poll<usize> {
        let free_at = self.free_at.filter(|_| faults.rules.rate.is_some());
        if let Some(until) = due.max(free_at)
            && until > Instant::now()
        {
            let mut timer = Box::pin(sleep_until(until));
            if timer.as_mut().poll(cx).is_pending() {
                self.timer = Some(timer);
                return Poll::Pending;
            }
        }
        self.timer = None;
        let slice = faults.rules.rate.map_or(u64::MAX, |rate| (rate.get() / BURSTS_PER_SECOND).max(1));
        let left = faults.budget.map_or(u64::MAX, |budget| budget.left);
        Poll::Ready(len.min(usize::try_from(slice.min(left)).unwrap_or(usize::MAX)))
    }

    /// Charges `len` transferred bytes against the rate limit.
    pub(super) fn carried(&mut self, rules: &Rules, len: usize) {
        if let Some(rate) = rules.rate {
            let nanos = len as u128 * 1_000_000_000 / u128::from(rate.get());
            let nanos = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
            self.free_at = Some(Instant::now() + nanos);
        }
    }
}

/// The send buffer of one stream, and the inner stream.
pub(super) struct SendBuffer {
    pub(super) id: u64,
    /// The wrapped connection, or `None` after the stream has been forcibly closed.
    pub(super) inner: Option<Box<dyn Connection>>,
    outgoing: VecDeque<(Instant, Chunk)>,
    bytes: usize,
    pacer: Pacer,
    /// The error that stopped further writes.
    failed: Option<io::Error>,
    /// True if the write half of the stream is closed, either by a shutdown call or by an injected fault.
    shut: bool,
}

impl SendBuffer {
    pub(super) fn new(id: u64, inner: Box<dyn Connection>) -> Self {
        let (outgoing, pacer) = (VecDeque::new(), Pacer::default());
        Self { id, inner: Some(inner), outgoing, bytes: 0, pacer, failed: None, shut: false }
    }

    /// Returns true if buffered data or an end-of-stream marker is still waiting to be sent.
    pub(super) fn has_unsent(&self) -> bool {
        !self.outgoing.is_empty() && self.failed.is_none() && self.inner.is_some()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.inner.is_none()
    }

    /// Copies as many bytes as fit into the send buffer.
    pub(super) fn poll_write(
        &mut self,
        shared: &FaultTable,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.run(shared, cx);
        let faults = self.faults(shared);
        if faults.reset {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        if self.failed.is_some() {
            if faults.is_inbound_blocked {
                return Poll::Pending;
            }
            return Poll::Ready(Err(self.failed.take().unwrap_or_else(broken)));
        }
        if self.shut || self.inner.is_none() {
            return Poll::Ready(Err(broken()));
        }
        let len = buf.len().min(WINDOW - self.bytes);
        if len == 0 && !buf.is_empty() {
            return Poll::Pending;
        }
        self.put(shared, &faults, Chunk::Bytes(Bytes::copy_from_slice(&buf[..len])));
        self.bytes += len;
        self.run(shared, cx);
        Poll::Ready(Ok(len))
    }

    /// Closes the write half after all buffered bytes have been sent.
    pub(super) fn shut(&mut self, shared: &FaultTable, cx: &mut Context<'_>) {
        if !std::mem::replace(&mut self.shut, true) {
            let faults = self.faults(shared);
            self.put(shared, &faults, Chunk::End);
            self.run(shared, cx);
        }
    }

    fn put(&mut self, shared: &FaultTable, faults: &StreamFaults, chunk: Chunk) {
        let delay = shared.delay(&faults.rules);
        // Order is preserved, because chunks are sent in sequence regardless of their delays.
        self.outgoing.push_back((Instant::now() + delay, chunk));
    }

    fn faults(&self, shared: &FaultTable) -> StreamFaults {
        shared.with(|state| state.faults(self.id, Direction::To))
    }

    /// Sends as many buffered bytes as the fault rules allow. Returns true if any progress was made.
    pub(super) fn run(&mut self, shared: &FaultTable, cx: &mut Context<'_>) -> bool {
        let mut progress = false;
        loop {
            let faults = self.faults(shared);
            if faults.reset {
                self.end();
                return true;
            }
            if let Some(ByteBudget { left: 0, ends }) = faults.budget {
                self.close_exhausted(ends, cx);
                return progress;
            }
            let (Some(inner), Some((due, chunk))) = (&mut self.inner, self.outgoing.front_mut()) else {
                return progress;
            };
            if faults.rules.hold_streams() {
                return progress;
            }
            let len = if let Chunk::Bytes(bytes) = chunk { bytes.len() } else { 0 };
            let Poll::Ready(len) = self.pacer.poll(Some(*due), &faults, len, cx) else { return progress };
            let written = match chunk {
                Chunk::Bytes(bytes) => Pin::new(inner).poll_write(cx, &bytes[..len]),
                Chunk::End => Pin::new(inner).poll_shutdown(cx).map_ok(|()| 0),
            };
            let Poll::Ready(written) = written else { return progress };
            progress = true;
            match (written, chunk) {
                (Ok(0), Chunk::Bytes(bytes)) if !bytes.is_empty() => {
                    self.fail(io::ErrorKind::WriteZero.into());
                }
                (Ok(written), Chunk::Bytes(bytes)) => {
                    bytes.advance(written);
                    self.bytes -= written;
                    self.pacer.carried(&faults.rules, written);
                    shared.with(|state| state.carried(self.id, Direction::To, written));
                    if bytes.is_empty() {
                        self.outgoing.pop_front();
                    }
                }
                (Ok(_), Chunk::End) => drop(self.outgoing.pop_front()),
                (Err(error), _) => self.fail(error),
            }
        }
    }

    fn fail(&mut self, error: io::Error) {
        (self.outgoing, self.bytes) = (VecDeque::new(), 0);
        self.failed = Some(error);
    }

    /// Closes the write half or the whole stream, depending on `ends`. Called when the stream has reached its
    /// byte limit.
    fn close_exhausted(&mut self, ends: CloseScope, cx: &mut Context<'_>) {
        if ends == CloseScope::Stream {
            return self.end();
        }
        (self.outgoing, self.bytes, self.shut) = (VecDeque::new(), 0, true);
        if let Some(inner) = &mut self.inner {
            let _ = Pin::new(inner).poll_shutdown(cx);
        }
    }

    /// Closes the stream immediately.
    pub(super) fn end(&mut self) {
        (self.outgoing, self.bytes) = (VecDeque::new(), 0);
        self.inner = None;
        self.shut = true;
    }

    /// Sends the remaining bytes of a dropped stream. Returns true once all bytes have been sent and the
    /// stream has been closed.
    pub(super) fn poll_finished(&mut self, shared: &FaultTable, cx: &mut Context<'_>) -> bool {
        self.run(shared, cx);
        let held = self.faults(shared).rules.hold_streams();
        let finished = self.inner.is_none() || self.failed.is_some() || (self.outgoing.is_empty() && !held);
        if finished {
            shared.with(|state| state.close(self.id));
        }
        finished
    }
}

fn broken() -> io::Error {
    io::ErrorKind::BrokenPipe.into()
}
