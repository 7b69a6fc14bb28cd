//! Traffic measurement.

use std::iter::Sum;
use std::time::Duration;

use actix_memberlist::Cluster;

/// Packets and bytes, streams included.
#[derive(Clone, Copy, Debug, Default)]
pub struct Load {
    /// Datagrams sent.
    pub packets: u64,
    /// Bytes of datagrams and streams sent.
    pub bytes: u64,
    /// Bytes of datagrams and streams received.
    pub received: u64,
}

impl Load {
    /// Returns the cumulative traffic of a node.
    pub fn of(node: &Cluster) -> Self {
        let metrics = node.metrics();
        Self {
            packets: metrics.packets_sent,
            bytes: metrics.bytes_sent + metrics.stream_bytes_sent,
            received: metrics.bytes_received + metrics.stream_bytes_received,
        }
    }

    /// Returns the mean packets and bytes sent per node and second since `before`.
    pub fn since(self, before: Self, nodes: usize, time: Duration) -> (f64, f64) {
        let share = nodes as f64 * time.as_secs_f64();
        // Totals can decrease, because the counters of stopped nodes are lost.
        let more = |now: u64, before: u64| now.saturating_sub(before) as f64 / share;
        (more(self.packets, before.packets), more(self.bytes, before.bytes))
    }
}

impl Sum for Load {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, one| Self {
            packets: sum.packets + one.packets,
            bytes: sum.bytes + one.bytes,
            received: sum.received + one.received,
        })
    }
}

/// Per-second traffic samples for each node.
#[derive(Clone, Debug, Default)]
pub struct Rates {
    before: Vec<Option<Load>>,
    packets: u64,
    sent: Vec<u64>,
    received: Vec<u64>,
}

impl Rates {
    /// Takes a sample. Call this once per second.
    pub fn tick(&mut self, nodes: &[Option<Cluster>]) {
        self.before.resize(nodes.len(), None);
        for (before, node) in self.before.iter_mut().zip(nodes) {
            let now = node.as_ref().map(Load::of);
            // The counters of a restarted node begin at 0.
            if let (Some(before), Some(now)) = (*before, now)
                && now.packets >= before.packets
            {
                self.packets += now.packets - before.packets;
                self.sent.push(now.bytes.saturating_sub(before.bytes));
                self.received.push(now.received.saturating_sub(before.received));
            }
            *before = now;
        }
    }

    /// Merges the samples of several runs.
    pub fn of_all<'a>(runs: impl Iterator<Item = &'a Self>) -> Self {
        runs.fold(Self::default(), |mut all, run| {
            all.packets += run.packets;
            all.sent.extend(&run.sent);
            all.received.extend(&run.received);
            all
        })
    }

    /// Returns the mean packets sent, bytes sent and bytes received per node and second.
    pub fn mean(&self) -> [f64; 3] {
        let share = self.sent.len().max(1) as f64;
        let sum = |values: &[u64]| values.iter().sum::<u64>() as f64 / share;
        [self.packets as f64 / share, sum(&self.sent), sum(&self.received)]
    }

    /// Returns the `share` quantile of bytes sent and of bytes received, per node and second.
    pub fn quantile(&self, share: f64) -> [u64; 2] {
        [&self.sent, &self.received].map(|values| {
            let mut values = values.clone();
            values.sort_unstable();
            let at = (values.len() as f64 * share).ceil() as usize;
            values.get(at.max(1) - 1).copied().unwrap_or_default()
        })
    }
}
