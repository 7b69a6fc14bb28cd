//! Delays the acknowledgement of requests or responses, so that it can share a packet with other frames.

use std::time::Duration;

use memberlist_protocol::config::Config;
use tokio::time::Instant;

/// The usual delay. A longer delay could fill the queue of a peer that has lower limits than this node.
const DELAY: Duration = Duration::from_millis(5);

/// The delay for a single short message, which takes next to no room in any queue. It covers the gaps between requests
/// if a node spreads its traffic over many peers. A leave may take this much longer.
const LONG_DELAY: Duration = Duration::from_millis(20);
const MAX_BYTES_FOR_LONG_DELAY: usize = 1024;

/// The number of unacknowledged messages, and their total size in bytes, at which the delay ends.
const MAX_COUNT: usize = 256;
const MAX_BYTES: usize = 1 << 20;

/// The peer keeps a message in its queue until the acknowledgement. The delay therefore also ends at this fraction of
/// a queue's limits, which are usually the same on all nodes.
const QUEUE_DIVISOR: usize = 8;

/// The messages that have been received and not acknowledged.
#[derive(Default)]
pub(super) struct DelayedAck {
    count: usize,
    bytes: usize,
    /// The time at which the first of these messages arrived.
    since: Option<Instant>,
}

impl DelayedAck {
    #[inline]
    pub(super) fn add(&mut self, count: usize, bytes: usize) {
        self.count += count;
        self.bytes += bytes;
        self.since.get_or_insert_with(Instant::now);
    }

    /// Returns the time at which the delay ends, or `None` if no message is unacknowledged.
    pub(super) fn due(&self) -> Option<Instant> {
        let since = self.since?;
        let is_one_short_message = self.count == 1 && self.bytes <= MAX_BYTES_FOR_LONG_DELAY;
        let delay = if is_one_short_message { LONG_DELAY } else { DELAY };
        Some(since + delay)
    }

    /// Returns whether the caller must send the acknowledgement now. If so, the messages count as acknowledged.
    /// `is_sending` tells whether other frames are about to be sent.
    pub(super) fn take(&mut self, config: &Config, is_sending: bool) -> bool {
        let Some(due) = self.due() else { return false };
        let is_due = is_sending
            || self.count >= MAX_COUNT.min(config.peer_queue_depth / QUEUE_DIVISOR)
            || self.bytes >= MAX_BYTES.min(config.peer_queue_bytes / QUEUE_DIVISOR)
            || due <= Instant::now();
        if is_due {
            *self = Self::default();
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn acknowledgement_waits_for_other_frames_or_for_its_delay() {
        let config = Config::lan();
        let mut ack = DelayedAck::default();
        ack.add(1, 1);
        assert!(ack.take(&config, true));
        assert!(!ack.take(&config, true));

        let short = MAX_BYTES_FOR_LONG_DELAY;
        for (bytes, later_messages, delay) in [(short, 0, LONG_DELAY), (short + 1, 0, DELAY), (1, 1, DELAY)] {
            ack.add(1, bytes);
            advance(delay - Duration::from_millis(1)).await;
            ack.add(later_messages, 0);
            assert!(!ack.take(&config, false));
            advance(Duration::from_millis(1)).await;
            assert!(ack.take(&config, false));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn acknowledgement_is_sent_long_before_the_peers_queue_is_full() {
        let small = Config { peer_queue_depth: 80, peer_queue_bytes: 8000, ..Config::lan() };
        let large = Config { peer_queue_depth: 1 << 20, peer_queue_bytes: 1 << 30, ..Config::lan() };
        for (config, count, bytes) in [(small, 10, 1000), (large, MAX_COUNT, MAX_BYTES)] {
            for (more_messages, more_bytes) in [(1, 0), (0, 1)] {
                let mut ack = DelayedAck::default();
                ack.add(count - 1, bytes - 1);
                assert!(!ack.take(&config, false));
                ack.add(more_messages, more_bytes);
                assert!(ack.take(&config, false));
            }
        }
    }
}
