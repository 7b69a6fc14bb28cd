//! The simulated faults in one direction of traffic between two nodes, and their effect on datagrams. The
//! in-memory network applies these faults to all traffic. [`Faulty`](super::faulty::Faulty) applies them to
//! the traffic of one node on any network.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use smallvec::SmallVec;

use super::random::SeededRng;

/// The number of recent datagrams that are kept per direction, so that the replay fault can deliver one of
/// them again.
const REPLAY_HISTORY: usize = 8;

/// Maximum number of bit flips in a corrupted datagram.
const MAX_BIT_FLIPS: i32 = 8;

/// The simulated conditions of the traffic in one direction between two addresses.
///
/// Streams are affected only by `latency`, `cut`, `segment_loss`, `refuse`, `mute` and `reset`. The other
/// faults apply only to datagrams, because TCP would hide them from a stream.
#[derive(Clone, Debug, PartialEq)]
pub struct Link {
    /// The one-way delay, drawn uniformly for each datagram and each stream chunk. If the range is empty, the
    /// delay is always its start. Defaults to between 1 ms and 2 ms.
    pub latency: Range<Duration>,
    /// The probability that a datagram is lost, from 0 to 1. Defaults to 0.
    pub loss: f64,
    /// The probability that a stream segment is lost, from 0 to 1. Defaults to 0.
    ///
    /// Dials and acknowledgements also count as segments. As in TCP, a lost segment is retransmitted, and
    /// blocks later data in its stream until it arrives.
    pub segment_loss: f64,
    /// The probability that a datagram is duplicated, from 0 to 1. Defaults to 0.
    pub duplicate: f64,
    /// The probability that a datagram gets an extra delay of up to `reorder_by`, from 0 to 1. Defaults to 0.
    pub reorder: f64,
    /// The maximum extra delay of a reordered datagram, in addition to its latency. Defaults to 10 ms.
    pub reorder_by: Duration,
    /// Burst loss, in addition to `loss`. Defaults to `None`.
    pub bursts: Option<Bursts>,
    /// The maximum datagram size, in bytes. Larger datagrams are dropped. Unlimited by default.
    pub largest: usize,
    /// The probability that some bits of a datagram are flipped, from 0 to 1. Defaults to 0.
    pub corrupt: f64,
    /// The probability that a datagram is truncated, from 0 to 1. Defaults to 0.
    pub truncate: f64,
    /// The probability of a replay after each datagram, from 0 to 1. A replay delivers one of the previous
    /// eight datagrams again. Defaults to 0.
    pub replay: f64,
    /// Whether dials are refused.
    pub refuse: bool,
    /// Whether streams stall. Dials still succeed.
    pub mute: bool,
    /// The probability that a stream chunk resets its stream instead of arriving, from 0 to 1. Defaults to 0.
    pub reset: f64,
    /// Whether the link is partitioned. Datagrams are dropped, and streams stall until the link is healed.
    /// Dials are blocked in both directions, because a dial needs a request and a response.
    pub cut: bool,
}

impl Default for Link {
    fn default() -> Self {
        Self {
            latency: Duration::from_millis(1)..Duration::from_millis(2),
            loss: 0.0,
            segment_loss: 0.0,
            duplicate: 0.0,
            reorder: 0.0,
            reorder_by: Duration::from_millis(10),
            bursts: None,
            largest: usize::MAX,
            corrupt: 0.0,
            truncate: 0.0,
            replay: 0.0,
            refuse: false,
            mute: false,
            reset: 0.0,
            cut: false,
        }
    }
}

impl Link {
    /// Returns a link that loses the fraction `share` of all datagrams and stream segments.
    #[must_use]
    pub fn lossy(share: f64) -> Self {
        Self { loss: share, segment_loss: share, ..Self::default() }
    }
}

/// Parameters for bursts of packet loss, following the Gilbert-Elliott model. A link is in either a good
/// state or a bad (lossy) state. It may switch state before each datagram.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Bursts {
    /// The probability of switching from the good state to the bad state, from 0 to 1.
    pub begin: f64,
    /// The probability of switching from the bad state to the good state, from 0 to 1.
    pub end: f64,
    /// The probability that a datagram is lost in the bad state, from 0 to 1.
    pub loss: f64,
}

/// The state that one direction of a link keeps between datagrams, to simulate burst loss and replay.
#[derive(Default)]
pub(super) struct LinkHistory {
    /// True while the link is in the bad (lossy) state of the [`Bursts`] model.
    is_bad: bool,
    /// The most recent datagrams sent over the link. They are kept only if the replay fault is enabled.
    recent: VecDeque<Bytes>,
}

impl LinkHistory {
    /// Advances the burst model by one datagram. Returns true if that datagram is lost.
    fn draw_burst_loss(&mut self, bursts: Bursts, random: &mut SeededRng) -> bool {
        let switch_probability = if self.is_bad { bursts.end } else { bursts.begin };
        if random.happens(switch_probability) {
            self.is_bad = !self.is_bad;
        }
        self.is_bad && random.happens(bursts.loss)
    }

    /// Returns one of the recent datagrams with the given probability.
    fn draw_replay(&self, probability: f64, random: &mut SeededRng) -> Option<Bytes> {
        if !random.happens(probability) || self.recent.is_empty() {
            return None;
        }
        let index = random.rng.random_range(0..self.recent.len());
        Some(self.recent[index].clone())
    }

    fn remember(&mut self, datagram: Bytes) {
        if self.recent.len() == REPLAY_HISTORY {
            self.recent.pop_front();
        }
        self.recent.push_back(datagram);
    }
}

/// The outcome of sending a datagram.
pub(super) enum SendOutcome {
    TooLarge,
    Lost,
    Arrives(Arrivals),
}

/// The datagrams that arrive when one datagram is sent over a simulated link. Each has its own delay. They
/// may include a duplicate of the sent datagram, and a replay of an earlier datagram.
pub(super) struct Arrivals {
    pub(super) datagrams: SmallVec<(Duration, Bytes), 2>,
    pub(super) is_duplicated: bool,
    /// True if the datagram was corrupted or truncated.
    pub(super) is_damaged: bool,
    pub(super) is_replayed: bool,
}

impl Link {
    /// Returns a link without faults or latency.
    pub(super) fn fault_free() -> Self {
        Self { latency: Duration::ZERO..Duration::ZERO, ..Self::default() }
    }

    /// Returns true if this link has faults that depend on earlier datagrams, namely burst loss or replay.
    pub(super) fn has_history(&self) -> bool {
        self.bursts.is_some() || self.replay > 0.0
    }

    /// Randomly decides the outcome of sending a datagram over a link that is not cut, and updates the link's
    /// `history`. Reordering the random draws would change the results of seeded tests.
    pub(super) fn carry(
        &self,
        datagram: &[u8],
        history: &mut LinkHistory,
        random: &mut SeededRng,
    ) -> SendOutcome {
        if datagram.len() > self.largest {
            return SendOutcome::TooLarge;
        }
        if let Some(bursts) = self.bursts
            && history.draw_burst_loss(bursts, random)
        {
            return SendOutcome::Lost;
        }
        if random.happens(self.loss) {
            return SendOutcome::Lost;
        }

        let is_duplicated = random.happens(self.duplicate);
        let (payload, is_damaged) = self.damage(datagram, random);
        let copies = if is_duplicated { 2 } else { 1 };
        let mut datagrams = SmallVec::new();
        for _ in 0..copies {
            let delay = self.draw_delay(random);
            datagrams.push((delay, payload.clone()));
        }

        let mut is_replayed = false;
        if self.replay > 0.0 {
            if let Some(replayed) = history.draw_replay(self.replay, random) {
                let delay = random.between(self.latency.clone());
                datagrams.push((delay, replayed));
                is_replayed = true;
            }
            history.remember(payload);
        }
        SendOutcome::Arrives(Arrivals { datagrams, is_duplicated, is_damaged, is_replayed })
    }

    /// Returns a random delay for one datagram: its latency, plus an extra delay if it is reordered.
    fn draw_delay(&self, random: &mut SeededRng) -> Duration {
        let is_reordered = random.happens(self.reorder);
        let extra_delay =
            if is_reordered { random.between(Duration::ZERO..self.reorder_by) } else { Duration::ZERO };
        let latency = random.between(self.latency.clone());
        latency + extra_delay
    }

    /// Randomly corrupts or truncates a datagram. Returns the resulting bytes, and a flag that is true if
    /// either fault was applied.
    fn damage(&self, datagram: &[u8], random: &mut SeededRng) -> (Bytes, bool) {
        let is_corrupt = random.happens(self.corrupt);
        let is_truncated = random.happens(self.truncate);
        let is_damaged = (is_corrupt || is_truncated) && !datagram.is_empty();
        if !is_damaged {
            return (Bytes::copy_from_slice(datagram), false);
        }

        let mut bytes = datagram.to_vec();
        if is_corrupt {
            let flips = random.rng.random_range(1..=MAX_BIT_FLIPS);
            for _ in 0..flips {
                let index = random.rng.random_range(0..bytes.len());
                let bit: i32 = random.rng.random_range(0..8);
                bytes[index] ^= 1 << bit;
            }
        }
        if is_truncated {
            let new_len = random.rng.random_range(0..bytes.len());
            bytes.truncate(new_len);
        }
        (bytes.into(), true)
    }
}
