//! A model of TCP retransmission on lossy links. Lost segments are retransmitted with exponential backoff,
//! and block all later data in their stream.
//!
//! The model covers only what affects delays:
//!
//! - A stream item, such as a written chunk, is split into segments. They are sent in *flights* of at most one
//!   window, one flight per round trip.
//! - Lost segments are retransmitted immediately if three other segments of the flight were acknowledged.
//!   Otherwise they are retransmitted after the retransmission timeout (RTO), starting with a window of one
//!   segment.
//! - Acknowledgements are cumulative, so a lost acknowledgement causes no delay until the window is full.
//!
//! Each direction of a stream is identified by its receiving socket, and has one [`Flow`]. A flight is evaluated
//! at the moment at which it would arrive, so only timeouts and further flights add a delay.
//!
//! A link without segment loss in either direction draws no random numbers. The model omits congestion,
//! selective acknowledgements, and the abort of a real connection after 15 minutes.

use std::io;
use std::time::Duration;

use memberlist_protocol::internal::Backoff;

use super::state::{Delivery, MemoryState, Route};
use super::stream::SocketId;
use crate::network::random::SeededRng;

/// The payload of a TCP segment over Ethernet, in bytes.
const SEGMENT_SIZE: usize = 1448;

/// The initial window, in segments (RFC 6928). In this model, the window never grows beyond it.
const MAX_WINDOW: u32 = 10;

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
const MAX_DIAL_RETRIES: u32 = 6;

/// The transmission state of one direction of a stream.
pub(super) struct Flow {
    /// The number of items that are still undelivered although their simulated latency has elapsed.
    due_items: u32,
    /// The number of segments that must still arrive to complete the oldest undelivered item. This is zero
    /// until the transmission of that item starts.
    missing_segments: u32,
    /// The send window: the number of segments that may be sent per round trip.
    window: u32,
    /// The number of segments that have arrived but are not acknowledged.
    unacknowledged: u32,
    /// The number of consecutive retransmission timeouts.
    timeouts: u32,
    /// True while the sender is waiting for a retransmission timeout or for the next round trip.
    is_waiting: bool,
}

impl Default for Flow {
    fn default() -> Self {
        Self {
            due_items: 0,
            missing_segments: 0,
            window: MAX_WINDOW,
            unacknowledged: 0,
            timeouts: 0,
            is_waiting: false,
        }
    }
}

impl Flow {
    /// Records an acknowledgement, which covers all earlier segments, and sets the window for the next flight.
    fn acknowledge(&mut self, next_window: u32) {
        self.unacknowledged = 0;
        self.timeouts = 0;
        self.window = next_window.clamp(1, MAX_WINDOW);
    }
}

/// The result of sending a flight of segments.
struct Flight {
    /// The number of segments of the current item that have not arrived yet.
    missing_segments: u32,
    /// True if too few acknowledgements arrived, so the sender must wait for the retransmission timeout.
    is_stalled: bool,
}

impl MemoryState {
    /// Transmits an item whose latency has elapsed, unless the sender is waiting because of an earlier item.
    pub(super) fn transmit(&mut self, receiver: SocketId) {
        let Some((_, flow)) = self.flow(receiver) else { return };
        flow.due_items += 1;
        if !flow.is_waiting {
            self.send_due_items(receiver);
        }
    }

    /// Continues to transmit after the sender has waited for a retransmission timeout or for a round trip.
    pub(super) fn resume_transmission(&mut self, receiver: SocketId) {
        let Some((route, flow)) = self.flow(receiver) else { return };
        flow.is_waiting = false;

        // If the item is complete, its last segment arrived but was not acknowledged. Retransmit that segment.
        if flow.missing_segments == 0 {
            let flight = self.send_flight(receiver, route, 1);
            let can_continue =
                flight.is_some_and(|flight| flight.missing_segments == 0 && !flight.is_stalled);
            if !can_continue {
                return self.wait_for_timeout(receiver);
            }
        }
        self.send_due_items(receiver);
    }

    /// Sends and delivers the due items in order, until none is left or the sender must wait.
    fn send_due_items(&mut self, receiver: SocketId) {
        while let Some((route, flow)) = self.flow(receiver)
            && flow.due_items > 0
        {
            // Start the next item, or continue the one that is incomplete.
            let segments = match flow.missing_segments {
                0 => segment_count(self.next_item_len(receiver)),
                missing_segments => missing_segments,
            };
            let Some(flight) = self.send_flight(receiver, route, segments) else { return };

            // The flow is looked up again, because `send_flight` has borrowed the whole state.
            let Some((_, flow)) = self.flow(receiver) else { return };
            flow.missing_segments = flight.missing_segments;
            let is_item_complete = flight.missing_segments == 0;
            if is_item_complete {
                flow.due_items -= 1;
                self.deliver_next_item(receiver);
            }

            // Even a complete item stalls the sender if its acknowledgements are lost and the window is full.
            if flight.is_stalled {
                return self.wait_for_timeout(receiver);
            }
            if !is_item_complete {
                return self.wait_for_round_trip(receiver, Duration::ZERO);
            }
        }
    }

    /// Sends as many of an item's remaining `segments` as the window allows, and adapts the window to the outcome.
    /// Returns `None` if the stream is gone.
    fn send_flight(&mut self, receiver: SocketId, route: Route, segments: u32) -> Option<Flight> {
        let data_loss = self.link(route).segment_loss;
        let ack_loss = self.link(route.reversed()).segment_loss;
        let (_, flow) = self.flow(receiver)?;
        // On a link without loss, the whole item arrives in one flight, regardless of the window.
        if data_loss <= 0.0 && ack_loss <= 0.0 {
            flow.acknowledge(MAX_WINDOW);
            return Some(Flight { missing_segments: 0, is_stalled: false });
        }

        let sent = segments.min(flow.window);
        let arrived = draw_arrival_count(&mut self.random, sent, data_loss);
        let is_acknowledged = draw_any_arrival(&mut self.random, arrived, ack_loss);
        let has_loss = arrived < sent;

        let (_, flow) = self.flow(receiver)?;
        if is_acknowledged {
            let next_window = if has_loss { flow.window / 2 } else { flow.window * 2 };
            flow.acknowledge(next_window);
        } else {
            flow.unacknowledged += arrived;
        }

        let missing_segments = segments - arrived;
        let is_stalled = if missing_segments == 0 {
            flow.unacknowledged >= flow.window
        } else {
            // A fast retransmit needs enough acknowledgements of the other segments.
            let is_loss_undetected = has_loss && arrived < FAST_RETRANSMIT_THRESHOLD;
            !is_acknowledged || is_loss_undetected
        };
        Some(Flight { missing_segments, is_stalled })
    }

    /// Makes the sender wait for the retransmission timeout, and then continue with a window of one segment.
    fn wait_for_timeout(&mut self, receiver: SocketId) {
        let Some((_, flow)) = self.flow(receiver) else { return };
        let timeout = retransmission_timeout(INITIAL_RTO, flow.timeouts);
        flow.timeouts += 1;
        flow.window = 1;

        self.stats.timeouts += 1;
        self.wait_for_round_trip(receiver, timeout);
    }

    /// Schedules the next flight for one round trip plus `extra_delay` from now.
    fn wait_for_round_trip(&mut self, receiver: SocketId, extra_delay: Duration) {
        let Some((route, flow)) = self.flow(receiver) else { return };
        flow.is_waiting = true;

        let ack_latency = self.draw_latency(route.reversed());
        let data_latency = self.draw_latency(route);
        let resumption = Delivery::Item { receiver, is_resumption: true, len: 0 };
        self.schedule_after(ack_latency + extra_delay + data_latency, resumption);
    }

    /// Randomly decides whether a SYN or SYN-ACK packet is lost. If so, schedules a retransmission, or fails the
    /// dial if no retries remain. Returns the packet if it is not lost, or if it is of any other kind.
    pub(super) fn apply_handshake_loss(&mut self, route: Route, mut delivery: Delivery) -> Option<Delivery> {
        // The number is drawn for packets of every kind. Drawing it less often would change the run of each seed.
        let loss = self.link(route).segment_loss;
        let is_lost = self.random.happens(loss);
        let (Delivery::Syn(dial) | Delivery::SynAck(dial, _)) = &mut delivery else { return Some(delivery) };

        // A dial to the local sidecar does not cross the link.
        if !is_lost || dial.has_sidecar {
            // The SYN and the SYN-ACK each have their own retries.
            dial.retries = 0;
            return Some(delivery);
        }

        self.stats.timeouts += 1;
        if dial.retries < MAX_DIAL_RETRIES {
            let timeout = retransmission_timeout(INITIAL_DIAL_RTO, dial.retries);
            dial.retries += 1;
            let latency = self.draw_latency(route);
            self.schedule_after(timeout + latency, delivery);
        } else if let Delivery::Syn(dial) | Delivery::SynAck(dial, _) = delivery {
            // The pattern always matches. It is repeated to take the dial by value.
            self.fail_dial(dial.responder, io::ErrorKind::TimedOut);
        }
        None
    }
}

/// Returns the number of segments for an item of `len` bytes. An item without data, such as a FIN, takes one.
fn segment_count(len: usize) -> u32 {
    len.div_ceil(SEGMENT_SIZE).max(1) as u32
}

fn retransmission_timeout(initial: Duration, earlier_timeouts: u32) -> Duration {
    Backoff::new(initial, MAX_RTO).delay_after(earlier_timeouts)
}

/// Returns how many of `sent` packets arrive, if each is lost with the probability `loss`.
fn draw_arrival_count(random: &mut SeededRng, sent: u32, loss: f64) -> u32 {
    let mut arrived = 0;
    for _ in 0..sent {
        if !random.happens(loss) {
            arrived += 1;
        }
    }
    arrived
}

/// Returns true if any of `sent` packets arrives, if each is lost with the probability `loss`.
fn draw_any_arrival(random: &mut SeededRng, sent: u32, loss: f64) -> bool {
    for _ in 0..sent {
        if !random.happens(loss) {
            return true;
        }
    }
    false
}
