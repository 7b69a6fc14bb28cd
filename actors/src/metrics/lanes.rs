//! Counters of the messages sent and received over links, per lane (priority class).

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use memberlist_protocol::wire::message::Receipt;

use super::increment;

/// The lane names, in order of priority.
pub(super) const NAMES: [&str; 3] = ["urgent", "ordered", "bulk"];

/// The counters behind [`LaneMetrics`], which documents the fields.
#[derive(Debug, Default)]
pub(crate) struct LaneCounters {
    queued: AtomicU64,
    queued_bytes: AtomicU64,
    pub(crate) delivered: AtomicU64,
    pub(crate) undelivered: AtomicU64,
    received: AtomicU64,
    received_bytes: AtomicU64,
    refused: AtomicU64,
}

impl LaneCounters {
    /// Counts one message of this size that was queued for sending.
    pub(crate) fn queued(&self, bytes: usize) {
        increment(&self.queued);
        self.queued_bytes.fetch_add(bytes as u64, Relaxed);
    }

    /// Counts a series of received messages with a total of `bytes`. Only the last message of a series can have been
    /// refused, which `last_receipt` tells.
    pub(crate) fn received(&self, count: u64, bytes: usize, last_receipt: Receipt) {
        self.received.fetch_add(count, Relaxed);
        self.received_bytes.fetch_add(bytes as u64, Relaxed);
        if last_receipt != Receipt::Taken {
            increment(&self.refused);
        }
    }

    pub(super) fn delivered_and_received(&self) -> u64 {
        self.delivered.load(Relaxed) + self.received.load(Relaxed)
    }

    pub(super) fn read(&self) -> LaneMetrics {
        LaneMetrics {
            queued: self.queued.load(Relaxed),
            queued_bytes: self.queued_bytes.load(Relaxed),
            delivered: self.delivered.load(Relaxed),
            undelivered: self.undelivered.load(Relaxed),
            received: self.received.load(Relaxed),
            received_bytes: self.received_bytes.load(Relaxed),
            refused: self.refused.load(Relaxed),
        }
    }
}

/// Message counters for one lane (priority class), summed over all links.
///
/// Every queued message is either still pending, or counted in `delivered` or `undelivered`. A message that
/// is too large for its lane is sent in the bulk lane. Such a message increments `queued` of its original
/// lane and `delivered` of the bulk lane.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LaneMetrics {
    /// Messages queued for sending.
    pub queued: u64,
    /// Total size of the queued messages, in bytes.
    pub queued_bytes: u64,
    /// Messages that reached a handler's queue on the peer.
    pub delivered: u64,
    /// Messages that were not delivered, or whose outcome is unknown.
    pub undelivered: u64,
    /// Messages received from peers, excluding duplicates.
    pub received: u64,
    /// Total size of the received messages, in bytes.
    pub received_bytes: u64,
    /// Received messages that could not be added to a handler's queue.
    pub refused: u64,
}
