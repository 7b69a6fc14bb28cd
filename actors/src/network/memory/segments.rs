//! A model of TCP retransmission on lossy links. Lost segments are retransmitted with exponential backoff,
//! and block all later data in their stream.
//!
//! The model covers only what affects delays:
//!
//! - A stream chunk is split into segments, which are sent in flights of at most one window.
//! - Lost segments are retransmitted immediately if three other segments of the flight were acknowledged.
//!   Otherwise they are retransmitted after the retransmission timeout, starting with a window of one
//!   segment.
//! - Acknowledgements are cumulative, so a lost acknowledgement causes no delay until the window is full.
//!
//! A link without segment loss in either direction draws no random numbers. The model omits congestion,
//! selective acknowledgements, and the abort of a real connection after 15 minutes.

use std::io;
use std::time::Duration;

use memberlist_protocol::internal::Backoff;

use super::state::{Delivery, MemoryState, Pair};

/// The payload of a TCP segment over Ethernet, in bytes.
const SEGMENT: usize = 1448;

/// The initial window, in segments (RFC 6928).
const WINDOW: u32 = 10;

/// The initial TCP retransmission timeout. The value is Linux's minimum, which is the timeout in effect on a
/// low-latency network.
const INITIAL_RTO: Duration = Duration::from_millis(200);

/// The initial retransmission timeout of a dial, when the round-trip time is still unknown (RFC 6298).
const INITIAL_DIAL_RTO: Duration = Duration::from_secs(1);

/// The maximum retransmission timeout.
const MAX_RTO: Duration = Duration::from_secs(120);

/// The number of duplicate acknowledgements that trigger a fast retransmit (RFC 5681).
const FAST_RETRANSMIT_THRESHOLD: u32 = 3;

/// Maximum number of retries of a SYN or a SYN-ACK. The dial then fails, after about a minute.
const DIAL_RETRIES: u32 = 6;

/// The transmission state of one direction of a stream.
pub(super) struct Flow {
    /// The number of stream chunks that are still undelivered although their simulated latency has elapsed.
    due: u32,
    /// The number of segments that must still arrive to complete the oldest undelivered chunk. This is zero
    /// until the transmission of that chunk starts.
    left: u32,
    /// The send window: the number of segments that may be sent per round trip.
    window: u32,
    /// The number of segments that have arrived but are not acknowledged.
    unacknowledged: u32,
    /// The number of consecutive retransmission timeouts.
    tries: u32,
    /// True while the sender is waiting for a retransmission timeout or for the next round trip.
    waits: bool,
}

impl Default for Flow {
    fn default() -> Self {
        Self { due: 0, left: 0, window: WINDOW, unacknowledged: 0, tries: 0, waits: false }
    }
}

/// The result of sending a window of segments.
struct Flight {
    /// The number of segments of the current stream chunk that have not arrived yet.
    left: u32,
    /// True if too few acknowledgements arrived, so the sender must wait for the retransmission timeout.
    blocked: bool,
}

fn timeout(first: Duration, tries: u32) -> Duration {
    Backoff::new(first, MAX_RTO).delay_after(tries)
}

impl MemoryState {
    /// Sends the next chunk of a stream, or retransmits the chunk's lost segments if `again` is true. Then
    /// delivers each chunk whose segments have all arrived.
    pub(super) fn transmit(&mut self, stream: u64, side: usize, again: bool) {
        let Some((pair, flow)) = self.flow(stream, side) else { return };
        if !again {
            flow.due += 1;
            if flow.waits {
                return;
            }
        }
        flow.waits = false;
        // If the chunk is complete, its last segment arrived but was not acknowledged. Retransmit that
        // segment.
        if again
            && flow.left == 0
            && self.send_flight(stream, side, pair, 1).is_none_or(|flight| flight.left > 0 || flight.blocked)
        {
            return self.time_out(stream, side, pair);
        }
        while let Some((_, flow)) = self.flow(stream, side)
            && flow.due > 0
        {
            let left = if flow.left > 0 {
                flow.left
            } else {
                self.next_chunk_len(stream, side).div_ceil(SEGMENT).max(1) as u32
            };
            let Some(Flight { left, blocked }) = self.send_flight(stream, side, pair, left) else { return };
            let Some((_, flow)) = self.flow(stream, side) else { return };
            flow.left = left;
            if left == 0 {
                flow.due -= 1;
                self.arrive_item(stream, side);
            }
            if blocked {
                return self.time_out(stream, side, pair);
            }
            if left > 0 {
                return self.schedule_flight(stream, side, pair, Duration::ZERO);
            }
        }
    }

    /// Sends the remaining segments of a chunk, up to the size of the send window. `left` is the number of
    /// remaining segments.
    fn send_flight(&mut self, stream: u64, side: usize, (from, to): Pair, left: u32) -> Option<Flight> {
        let (there, back) = (self.link((from, to)).segment_loss, self.link((to, from)).segment_loss);
        let (_, flow) = self.flow(stream, side)?;
        if there <= 0.0 && back <= 0.0 {
            (flow.window, flow.unacknowledged, flow.tries) = (WINDOW, 0, 0);
            return Some(Flight { left: 0, blocked: false });
        }
        let flight = left.min(flow.window);
        let arrived = (0..flight).filter(|_| !self.random.happens(there)).count() as u32;
        let acknowledged = (0..arrived).any(|_| !self.random.happens(back));
        let (_, flow) = self.flow(stream, side)?;
        if acknowledged {
            (flow.unacknowledged, flow.tries) = (0, 0);
            flow.window = if arrived == flight { flow.window * 2 } else { flow.window / 2 }.clamp(1, WINDOW);
        } else {
            flow.unacknowledged += arrived;
        }
        let left = left - arrived;
        let blocked = match left {
            0 => flow.unacknowledged >= flow.window,
            _ => !acknowledged || arrived < flight && arrived < FAST_RETRANSMIT_THRESHOLD,
        };
        Some(Flight { left, blocked })
    }

    fn time_out(&mut self, stream: u64, side: usize, pair: Pair) {
        let Some((_, flow)) = self.flow(stream, side) else { return };
        let time = timeout(INITIAL_RTO, flow.tries);
        flow.tries += 1;
        flow.window = 1;
        self.stats.timeouts += 1;
        self.schedule_flight(stream, side, pair, time);
    }

    /// Schedules the next window of segments to be sent after one round trip plus `time`.
    fn schedule_flight(&mut self, stream: u64, side: usize, (from, to): Pair, time: Duration) {
        let Some((_, flow)) = self.flow(stream, side) else { return };
        flow.waits = true;
        let back = self.latency((to, from));
        self.schedule((from, to), back + time, Delivery::Item { stream, side, again: true, bytes: 0 });
    }

    /// Randomly decides whether a SYN or SYN-ACK packet is lost. Returns the packet if it is not lost.
    /// Otherwise, schedules a retransmission. If no retries remain, the dial fails instead.
    pub(super) fn transmit_handshake(&mut self, pair: Pair, mut delivery: Delivery) -> Option<Delivery> {
        let loss = self.link(pair).segment_loss;
        let lost = self.random.happens(loss);
        let (Delivery::Syn(dial) | Delivery::SynAck(dial, _)) = &mut delivery else { return Some(delivery) };
        // A dial to the local sidecar does not cross the link.
        if !lost || dial.has_sidecar {
            dial.tries = 0;
            return Some(delivery);
        }
        self.stats.timeouts += 1;
        if dial.tries < DIAL_RETRIES {
            let time = timeout(INITIAL_DIAL_RTO, dial.tries);
            dial.tries += 1;
            self.schedule(pair, time, delivery);
        } else if let Delivery::Syn(dial) | Delivery::SynAck(dial, _) = delivery {
            self.answers.push((dial.answer, Err(io::ErrorKind::TimedOut.into())));
        }
        None
    }
}
