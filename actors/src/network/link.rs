//! The faults of one direction between two nodes, and what they make of a datagram. The network in memory applies them to all
//! traffic, [`Faulty`](super::faulty::Faulty) to that of one node on any network.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use smallvec::{SmallVec, smallvec};

use super::random::Chance;

/// How many datagrams of a direction are kept, one of which may be replayed.
const REMEMBERED: usize = 8;

/// The faults of traffic in one direction between two addresses. Streams are subject to the latency, the cut and the settings
/// that name streams or their segments: TCP hides the rest.
#[derive(Clone, Debug, PartialEq)]
pub struct Link {
    /// Time on the way, chosen evenly for each datagram and each chunk of a stream. If the end is not above
    /// the start, it is always the start. From 1 ms to 2 ms by default.
    pub latency: Range<Duration>,
    /// The probability that a datagram is lost, 0 to 1. None by default.
    pub loss: f64,
    /// The probability that a segment of a stream is lost, 0 to 1; dials and acknowledgments are segments too. It
    /// is sent again later, as TCP would, and all that comes after it in its stream waits for it. None by default.
    pub segment_loss: f64,
    /// The probability that a datagram arrives twice, 0 to 1. None by default.
    pub duplicate: f64,
    /// The probability that a datagram is held up by up to `reorder_by`, 0 to 1. None by default.
    pub reorder: f64,
    /// The longest delay of a datagram that is held up, on top of its latency. 10 ms by default.
    pub reorder_by: Duration,
    /// Losses in bursts, besides those by `loss`. None by default.
    pub bursts: Option<Bursts>,
    /// The most bytes of a datagram; larger ones are lost. Without a limit by default.
    pub largest: usize,
    /// The probability that some bits of a datagram are flipped, 0 to 1. None by default.
    pub corrupt: f64,
    /// The probability that a datagram loses its end, 0 to 1. None by default.
    pub truncate: f64,
    /// The probability that a datagram is followed by one of the last eight that went before it, 0 to 1. None by
    /// default.
    pub replay: f64,
    /// Whether dials are refused.
    pub refuse: bool,
    /// Whether streams carry nothing, although dials succeed.
    pub mute: bool,
    /// The probability that a piece of a stream breaks that instead of arriving, 0 to 1. None by default.
    pub reset: f64,
    /// Whether nothing gets through: datagrams vanish, streams stall until the link is mended, and
    /// no dial in either direction succeeds, because it takes a request and an answer.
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
    /// A link that loses this share of all packets, which are datagrams and segments of streams.
    #[must_use]
    pub fn lossy(share: f64) -> Self {
        Self { loss: share, segment_loss: share, ..Self::default() }
    }
}

/// Losses in bursts, after the model of Gilbert and Elliott: a link is good or bad, and may change
/// with each datagram.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Bursts {
    /// The probability that a good link turns bad before a datagram, 0 to 1.
    pub begin: f64,
    /// The probability that a bad one turns good, 0 to 1.
    pub end: f64,
    /// The probability that a datagram is lost while the link is bad, 0 to 1.
    pub loss: f64,
}

/// The history of a direction, on which the fate of later datagrams depends.
#[derive(Default)]
pub(super) struct LinkHistory {
    /// Whether the link is bad, in the sense of [`Bursts`].
    is_bad: bool,
    /// The last datagrams, while some are replayed.
    last: VecDeque<Bytes>,
}

/// The fate of a datagram.
pub(super) enum Fate {
    TooLarge,
    Lost,
    Arrives(Arrivals),
}

/// The datagrams that arrive in place of one, each after its delay.
pub(super) struct Arrivals {
    pub(super) datagrams: SmallVec<[(Duration, Bytes); 2]>,
    pub(super) is_duplicated: bool,
    pub(super) is_spoilt: bool,
    pub(super) is_replayed: bool,
}

impl Link {
    /// A link without faults, on which all arrives at once.
    pub(super) fn clear() -> Self {
        Self { latency: Duration::ZERO..Duration::ZERO, ..Self::default() }
    }

    /// Whether a datagram's fate depends on earlier ones.
    pub(super) fn has_history(&self) -> bool {
        self.bursts.is_some() || self.replay > 0.0
    }

    /// Decides the fate of a datagram by chance, on a link that is not cut.
    pub(super) fn carry(&self, datagram: &[u8], history: &mut LinkHistory, chance: &mut Chance) -> Fate {
        if datagram.len() > self.largest {
            return Fate::TooLarge;
        }
        let is_in_burst = self.bursts.is_some_and(|bursts| {
            let turns = chance.happens(if history.is_bad { bursts.end } else { bursts.begin });
            history.is_bad ^= turns;
            history.is_bad && chance.happens(bursts.loss)
        });
        if is_in_burst || chance.happens(self.loss) {
            return Fate::Lost;
        }
        let is_duplicated = chance.happens(self.duplicate);
        let (payload, is_spoilt) = self.spoil(datagram, chance);
        let mut datagrams = smallvec![];
        for _ in 0..1 + usize::from(is_duplicated) {
            let is_late = chance.happens(self.reorder);
            let late = if is_late { chance.between(Duration::ZERO..self.reorder_by) } else { Duration::ZERO };
            datagrams.push((chance.between(self.latency.clone()) + late, payload.clone()));
        }
        let mut is_replayed = false;
        if self.replay > 0.0 {
            let last = &mut history.last;
            is_replayed = chance.happens(self.replay) && !last.is_empty();
            if is_replayed {
                let again = last[chance.rng.random_range(0..last.len())].clone();
                datagrams.push((chance.between(self.latency.clone()), again));
            }
            if last.len() == REMEMBERED {
                last.pop_front();
            }
            last.push_back(payload);
        }
        Fate::Arrives(Arrivals { datagrams, is_duplicated, is_spoilt, is_replayed })
    }

    /// The bytes of a datagram as they arrive, and whether they were changed on their way.
    fn spoil(&self, datagram: &[u8], chance: &mut Chance) -> (Bytes, bool) {
        let is_corrupt = chance.happens(self.corrupt);
        let is_truncated = chance.happens(self.truncate);
        if !is_corrupt && !is_truncated || datagram.is_empty() {
            return (Bytes::copy_from_slice(datagram), false);
        }
        let mut bytes = datagram.to_vec();
        if is_corrupt {
            for _ in 0..chance.rng.random_range(1..=8) {
                let at = chance.rng.random_range(0..bytes.len());
                bytes[at] ^= 1 << chance.rng.random_range(0..8);
            }
        }
        if is_truncated {
            bytes.truncate(chance.rng.random_range(0..bytes.len()));
        }
        (bytes.into(), true)
    }
}
