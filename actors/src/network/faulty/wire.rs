//! The send buffer of a stream with faults. Like a kernel buffer, it outlives the stream until all of its
//! bytes have been sent.
//!
//! A write only copies bytes into the [`SendBuffer`]. The buffer passes them to the inner stream when the faults
//! allow it, and its [`Pacer`] decides when and how many.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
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

const NANOS_PER_SECOND: u128 = 1_000_000_000;

/// Enforces the injected delays and the rate limit for one direction of a stream.
#[derive(Default)]
pub(super) struct Pacer {
    /// Wakes the task when the current wait is over.
    timer: Option<Pin<Box<Sleep>>>,
    /// The earliest time at which the rate limit allows the next burst.
    next_burst: Option<Instant>,
}

impl Pacer {
    /// Returns how many of `len` bytes may be transferred now. Returns `Pending` if the delivery time `due`
    /// is still in the future, or if the rate limit requires a pause. In that case, the task is woken later.
    pub(super) fn poll_allowance(
        &mut self,
        due: Option<Instant>,
        faults: &StreamFaults,
        len: usize,
        cx: &mut Context<'_>,
    ) -> Poll<usize> {
        let is_rate_limited = faults.rules.rate.is_some();
        // Wait for the later of the two times. `None` means no wait, and sorts before any time.
        let wait_until = if is_rate_limited { due.max(self.next_burst) } else { due };
        if let Some(deadline) = wait_until
            && deadline > Instant::now()
        {
            let mut timer = Box::pin(sleep_until(deadline));
            if timer.as_mut().poll(cx).is_pending() {
                self.timer = Some(timer);
                return Poll::Pending;
            }
        }
        self.timer = None;

        let mut allowance = len as u64;
        if let Some(rate) = faults.rules.rate {
            let burst_size = (rate.get() / BURSTS_PER_SECOND).max(1);
            allowance = allowance.min(burst_size);
        }
        if let Some(budget) = faults.budget {
            allowance = allowance.min(budget.remaining);
        }
        Poll::Ready(allowance as usize)
    }

    /// Charges `len` transferred bytes against the rate limit.
    pub(super) fn charge(&mut self, rules: &Rules, len: usize) {
        let Some(rate) = rules.rate else { return };
        let nanos = len as u128 * NANOS_PER_SECOND / u128::from(rate.get());
        let transfer_time = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        self.next_burst = Some(Instant::now() + transfer_time);
    }
}

/// The send buffer of one stream, and the inner stream.
pub(super) struct SendBuffer {
    pub(super) stream_id: u64,
    /// The wrapped connection, or `None` after the stream has been forcibly closed.
    pub(super) inner: Option<Box<dyn Connection>>,
    /// The unsent chunks, each with the time at which it is due.
    outgoing: VecDeque<(Instant, Chunk)>,
    /// The number of bytes in `outgoing`.
    outgoing_len: usize,
    pacer: Pacer,
    /// The error that the inner stream has returned. The next write reports it.
    error: Option<io::Error>,
    /// True if the write half of the stream is closed, either by a shutdown call or by an injected fault.
    is_shut_down: bool,
}

enum Chunk {
    Data(Bytes),
    /// The shutdown of the write half.
    End,
}

impl SendBuffer {
    pub(super) fn new(stream_id: u64, inner: Box<dyn Connection>) -> Self {
        Self {
            stream_id,
            inner: Some(inner),
            outgoing: VecDeque::new(),
            outgoing_len: 0,
            pacer: Pacer::default(),
            error: None,
            is_shut_down: false,
        }
    }

    /// Returns true if buffered data or an end-of-stream marker is still waiting to be sent.
    pub(super) fn has_unsent(&self) -> bool {
        !self.outgoing.is_empty() && self.error.is_none() && !self.is_closed()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.inner.is_none()
    }

    /// Copies as many bytes as fit into the send buffer, and sends what the faults allow. The caller must have
    /// stored the task's waker, so that a change of the faults wakes the task.
    pub(super) fn poll_write(
        &mut self,
        table: &FaultTable,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        // Sending first frees space in the buffer, and reveals an error of the inner stream.
        self.send_buffered(table, cx);

        let faults = self.faults(table);
        if faults.is_reset {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        // The node must not learn that the peer has closed the stream while traffic from the peer is blocked.
        if self.error.is_some() && faults.is_inbound_blocked {
            return Poll::Pending;
        }
        if let Some(error) = self.error.take() {
            return Poll::Ready(Err(error));
        }
        if self.is_shut_down || self.is_closed() {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }

        let len = buf.len().min(WINDOW - self.outgoing_len);
        if len == 0 && !buf.is_empty() {
            return Poll::Pending;
        }
        let data = Bytes::copy_from_slice(&buf[..len]);
        self.enqueue(table, &faults, Chunk::Data(data));
        self.outgoing_len += len;

        self.send_buffered(table, cx);
        Poll::Ready(Ok(len))
    }

    /// Closes the write half after all buffered bytes have been sent.
    pub(super) fn shut_down(&mut self, table: &FaultTable, cx: &mut Context<'_>) {
        if self.is_shut_down {
            return;
        }
        self.is_shut_down = true;

        let faults = self.faults(table);
        self.enqueue(table, &faults, Chunk::End);
        self.send_buffered(table, cx);
    }

    fn enqueue(&mut self, table: &FaultTable, faults: &StreamFaults, chunk: Chunk) {
        let delay = table.draw_delay(&faults.rules);
        // Order is preserved, because chunks are sent in sequence regardless of their delays.
        self.outgoing.push_back((Instant::now() + delay, chunk));
    }

    fn faults(&self, table: &FaultTable) -> StreamFaults {
        table.with_state(|state| state.stream_faults(self.stream_id, Direction::Outbound))
    }

    /// Sends as many buffered bytes as the fault rules allow. Also applies a reset, and closes the stream or its
    /// write half if the byte budget is used up. An error of the inner stream is kept for the next write.
    ///
    /// Returns true if anything was sent, if sending has failed, or if the stream was reset.
    pub(super) fn send_buffered(&mut self, table: &FaultTable, cx: &mut Context<'_>) -> bool {
        let mut has_progressed = false;
        loop {
            // The faults are read again for each chunk, because sending reduces the byte budget.
            let faults = self.faults(table);
            if faults.is_reset {
                self.close();
                return true;
            }
            if let Some(ByteBudget { remaining: 0, scope }) = faults.budget {
                match scope {
                    CloseScope::Stream => self.close(),
                    CloseScope::Direction => self.close_write_half(cx),
                }
                return has_progressed;
            }
            if faults.rules.blocks_streams() {
                return has_progressed;
            }

            let Poll::Ready(result) = self.poll_send_oldest(table, &faults, cx) else {
                return has_progressed;
            };
            has_progressed = true;
            if let Err(error) = result {
                self.discard_outgoing();
                self.error = Some(error);
            }
        }
    }

    /// Sends the oldest chunk, or a part of it. Returns `Pending` if nothing can be sent now, which includes the
    /// case that the buffer is empty.
    fn poll_send_oldest(
        &mut self,
        table: &FaultTable,
        faults: &StreamFaults,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        let Some(inner) = &mut self.inner else { return Poll::Pending };
        let Some((due, chunk)) = self.outgoing.front_mut() else { return Poll::Pending };
        let data = match chunk {
            Chunk::Data(data) => data,
            Chunk::End => {
                // The shutdown has no bytes, but waits for its delay like data.
                ready!(self.pacer.poll_allowance(Some(*due), faults, 0, cx));
                ready!(Pin::new(inner).poll_shutdown(cx))?;
                self.outgoing.pop_front();
                return Poll::Ready(Ok(()));
            }
        };

        let allowance = ready!(self.pacer.poll_allowance(Some(*due), faults, data.len(), cx));
        let written = ready!(Pin::new(inner).poll_write(cx, &data[..allowance]))?;
        if written == 0 && !data.is_empty() {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }

        data.advance(written);
        self.outgoing_len -= written;
        self.pacer.charge(&faults.rules, written);
        table.with_state(|state| state.charge_budget(self.stream_id, Direction::Outbound, written));
        if data.is_empty() {
            self.outgoing.pop_front();
        }
        Poll::Ready(Ok(()))
    }

    /// Closes the write half immediately, without sending the buffered bytes.
    fn close_write_half(&mut self, cx: &mut Context<'_>) {
        self.discard_outgoing();
        self.is_shut_down = true;
        if let Some(inner) = &mut self.inner {
            let _ = Pin::new(inner).poll_shutdown(cx);
        }
    }

    /// Closes the whole stream immediately, without sending the buffered bytes.
    pub(super) fn close(&mut self) {
        self.discard_outgoing();
        self.inner = None;
        self.is_shut_down = true;
    }

    fn discard_outgoing(&mut self) {
        self.outgoing = VecDeque::new();
        self.outgoing_len = 0;
    }

    /// Sends the remaining bytes of a dropped stream. Once nothing more can be sent, removes the stream from the
    /// table and returns `Ready`.
    pub(super) fn poll_finish(&mut self, table: &FaultTable, cx: &mut Context<'_>) -> Poll<()> {
        self.send_buffered(table, cx);

        // A fault holds back the close just like data.
        let is_blocked = self.faults(table).rules.blocks_streams();
        let is_waiting = !self.outgoing.is_empty() || is_blocked;
        let is_usable = !self.is_closed() && self.error.is_none();
        if is_usable && is_waiting {
            return Poll::Pending;
        }

        table.with_state(|state| state.remove_stream(self.stream_id));
        Poll::Ready(())
    }
}
