//! A model of TCP's retransmission on links that lose segments: lost ones are sent again after a time-out that doubles with
//! each failure, and hold up all that comes after them, because the order is kept.
//!
//! It models what matters for delays. A piece of a stream is as many segments as it fills, which
//! are sent in flights of a window. Lost segments of a flight are sent again at once if three
//! others of it were acknowledged, and else after the retransmission time-out, one segment at
//! first. An acknowledgment covers all earlier segments, so a lost one costs nothing until a window
//! is full. On a link that loses no segment in either direction, no random number is drawn. Left
//! out: congestion, selective acknowledgments, and that a real stream is given up after a quarter
//! of an hour.

use std::io;
use std::time::Duration;

use super::state::{Delivery, MemoryState, Pair};

/// The bytes of a segment over Ethernet.
const SEGMENT: usize = 1448;

/// The window at first: segments that go out before the first is acknowledged (RFC 6928).
const WINDOW: u32 = 10;

/// The retransmission time-out on a fast network: Linux has no shorter one.
const TIMEOUT: Duration = Duration::from_millis(200);

/// The same for a dial, before the round-trip time is known (RFC 6298).
const DIAL_TIMEOUT: Duration = Duration::from_secs(1);

/// The longest retransmission time-out.
const LONGEST_TIMEOUT: Duration = Duration::from_secs(120);

/// Segments after a lost one whose acknowledgements trigger a fast retransmit (RFC 5681).
const DUPLICATES: u32 = 3;

/// The most retries of a dial's request, and of its answer. Then the dial fails, after about a minute.
const DIAL_RETRIES: u32 = 6;

/// The segments under way in one direction of a stream.
pub(super) struct Flow {
    /// Pieces that fell due and have not arrived.
    due: u32,
    /// Segments of the first of them that have not arrived, once it is on its way.
    left: u32,
    /// Segments that may go out at once.
    window: u32,
    /// Segments that have arrived and are not acknowledged.
    unacknowledged: u32,
    /// Time-outs in a row.
    tries: u32,
    /// Whether it waits for a time-out, or for the next flight.
    waits: bool,
}

impl Default for Flow {
    fn default() -> Self {
        Self { due: 0, left: 0, window: WINDOW, unacknowledged: 0, tries: 0, waits: false }
    }
}

/// The result of sending a window of segments.
struct Flight {
    /// Segments of the piece that have not arrived.
    left: u32,
    /// Whether too few acknowledgements arrive to send more before the time-out.
    blocked: bool,
}

fn timeout(first: Duration, tries: u32) -> Duration {
    first.saturating_mul(1 << tries.min(16)).min(LONGEST_TIMEOUT)
}

impl MemoryState {
    /// Sends the next piece of a stream, or sends again what was lost, and delivers the pieces that are complete.
    pub(super) fn transmit(&mut self, stream: u64, side: usize, again: bool) {
        let Some((pair, flow)) = self.flow(stream, side) else { return };
        if !again {
            flow.due += 1;
            if flow.waits {
                return;
            }
        }
        flow.waits = false;
        // If nothing is left of a piece, its last segment is sent again: it has arrived, but was
        // not acknowledged.
        if again
            && flow.left == 0
            && self.fly(stream, side, pair, 1).is_none_or(|flight| flight.left > 0 || flight.blocked)
        {
            return self.time_out(stream, side, pair);
        }
        while let Some((_, flow)) = self.flow(stream, side)
            && flow.due > 0
        {
            let left = if flow.left > 0 {
                flow.left
            } else {
                self.next_piece(stream, side).div_ceil(SEGMENT).max(1) as u32
            };
            let Some(Flight { left, blocked }) = self.fly(stream, side, pair, left) else { return };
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
                return self.go_on(stream, side, pair, Duration::ZERO);
            }
        }
    }

    /// Sends as many of the `left` segments of a piece as the window allows.
    fn fly(&mut self, stream: u64, side: usize, (from, to): Pair, left: u32) -> Option<Flight> {
        let (there, back) = (self.link((from, to)).segment_loss, self.link((to, from)).segment_loss);
        let (_, flow) = self.flow(stream, side)?;
        if there <= 0.0 && back <= 0.0 {
            (flow.window, flow.unacknowledged, flow.tries) = (WINDOW, 0, 0);
            return Some(Flight { left: 0, blocked: false });
        }
        let flight = left.min(flow.window);
        let arrived = (0..flight).filter(|_| !self.chance.happens(there)).count() as u32;
        let acknowledged = (0..arrived).any(|_| !self.chance.happens(back));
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
            _ => !acknowledged || arrived < flight && arrived < DUPLICATES,
        };
        Some(Flight { left, blocked })
    }

    fn time_out(&mut self, stream: u64, side: usize, pair: Pair) {
        let Some((_, flow)) = self.flow(stream, side) else { return };
        let time = timeout(TIMEOUT, flow.tries);
        flow.tries += 1;
        flow.window = 1;
        self.stats.timeouts += 1;
        self.go_on(stream, side, pair, time);
    }

    /// Schedules the next flight after a round trip and some time.
    fn go_on(&mut self, stream: u64, side: usize, (from, to): Pair, time: Duration) {
        let Some((_, flow)) = self.flow(stream, side) else { return };
        flow.waits = true;
        let back = self.latency((to, from));
        self.schedule((from, to), back + time, Delivery::Item { stream, side, again: true, bytes: 0 });
    }

    /// Sends the request of a dial, or its answer: it arrives, is lost and retried later, or fails for good.
    pub(super) fn shake_hands(&mut self, pair: Pair, mut delivery: Delivery) -> Option<Delivery> {
        let loss = self.link(pair).segment_loss;
        let lost = self.chance.happens(loss);
        let (Delivery::Syn(dial) | Delivery::SynAck(dial, _)) = &mut delivery else { return Some(delivery) };
        if !lost {
            dial.tries = 0;
            return Some(delivery);
        }
        self.stats.timeouts += 1;
        if dial.tries < DIAL_RETRIES {
            let time = timeout(DIAL_TIMEOUT, dial.tries);
            dial.tries += 1;
            self.schedule(pair, time, delivery);
        } else if let Delivery::Syn(dial) | Delivery::SynAck(dial, _) = delivery {
            self.answers.push((dial.answer, Err(io::ErrorKind::TimedOut.into())));
        }
        None
    }
}
