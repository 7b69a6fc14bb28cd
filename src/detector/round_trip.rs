//! Round-trip time estimation, using TCP's algorithm (RFC 6298, section 2) and a median.

use std::time::Duration;

use crate::internal::SortedMap;
use crate::membership::NodeId;

/// Maximum number of members for which individual round-trip and loss statistics are kept.
const MAX_MEMBERS: usize = 4096;

/// Number of recent round-trip time samples from which the median is computed.
const MEDIAN_WINDOW: usize = 9;

/// A running estimate of the round-trip time over all members.
#[derive(Clone, Copy, Debug, Default)]
pub struct RoundTrip {
    smoothed: Option<Duration>,
    deviation: Duration,
    /// Ring buffer of recent round-trip time samples, including samples from acks that arrived after their
    /// timeout.
    recent_samples: [Duration; MEDIAN_WINDOW],
    /// Number of samples that were ever added to the ring buffer.
    total_samples: usize,
    /// Median of the recent round-trip time samples.
    median: Duration,
}

impl RoundTrip {
    /// Adds a round-trip time sample to the smoothed estimate. Use [`Self::note_any`] to add it to the median.
    pub fn note(&mut self, rtt: Duration) {
        let Some(smoothed) = self.smoothed else {
            self.smoothed = Some(rtt);
            self.deviation = rtt / 2;
            return;
        };

        // The weights of a new sample are those of RFC 6298: 1/4 for the deviation, and 1/8 for the mean.
        self.deviation = (self.deviation * 3 + smoothed.abs_diff(rtt)) / 4;
        self.smoothed = Some((smoothed * 7 + rtt) / 8);
    }

    /// Adds a round-trip time sample to the window from which the median is computed. Call this for every
    /// ack, including acks that arrived after their timeout.
    pub fn note_any(&mut self, rtt: Duration) {
        self.recent_samples[self.total_samples % MEDIAN_WINDOW] = rtt;
        self.total_samples += 1;

        let mut window = self.recent_samples;
        let sample_count = self.total_samples.min(MEDIAN_WINDOW);
        let samples = &mut window[..sample_count];
        samples.sort_unstable();
        self.median = samples[(sample_count - 1) / 2];
    }

    /// Returns the median of the recent round-trip times, or zero if none has been measured. Acks that
    /// arrived after their timeout are included. A few slow members do not affect the median.
    #[doc(alias = "median")]
    pub fn usual(&self) -> Duration {
        self.median
    }

    /// Returns the time within which nearly all acks arrive: the smoothed round-trip time plus four
    /// deviations. Returns `None` before the first sample.
    pub fn timeout(&self) -> Option<Duration> {
        let smoothed = self.smoothed?;
        Some(smoothed + self.deviation * 4)
    }
}

/// Round-trip time and packet loss of the recent UDP pings to one member.
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
pub struct ProbeStats {
    /// The smoothed round-trip time, or `None` if no ping has been acknowledged in time.
    pub rtt: Option<Duration>,
    /// The fraction of recent pings that were lost, from 0 to 1. This is a moving average over about eight
    /// pings.
    pub loss: f32,
    /// The number of pings lost since the last ack.
    pub missed: u32,
}

/// Number of recent pings that the loss rate is averaged over.
const LOSS_WINDOW: f32 = 8.0;

#[derive(Clone, Copy, Debug, Default)]
struct MemberProbes {
    /// Smoothed round-trip time in microseconds, or zero before the first ack.
    rtt_micros: u32,
    loss: f32,
    /// Number of pings that the loss rate currently averages over, up to [`LOSS_WINDOW`].
    pings: f32,
    /// Number of pings lost since the last ack.
    missed: u32,
    /// Whether the member has refuted a suspicion, and has not acknowledged a ping promptly since then.
    may_be_slow: bool,
}

impl MemberProbes {
    fn note_ack(&mut self) {
        self.missed = 0;
        self.add_loss_sample(0.0);
    }

    fn note_lost(&mut self) {
        self.missed = self.missed.saturating_add(1);
        self.add_loss_sample(1.0);
    }

    fn add_loss_sample(&mut self, sample: f32) {
        self.pings = (self.pings + 1.0).min(LOSS_WINDOW);
        self.loss += (sample - self.loss) / self.pings;
    }
}

/// Per-member probe statistics.
#[derive(Debug, Default)]
pub struct MemberRoundTrips {
    /// The statistics of each member, keyed by its instance ID instead of its name to save memory in large
    /// clusters.
    members: SortedMap<u64, MemberProbes>,
}

impl MemberRoundTrips {
    /// Records a round-trip time for a member. Evicts a random member if the table is full.
    pub fn note(&mut self, id: &NodeId, rtt: Duration) {
        // The sample is at least 1, because zero stands for a member without an ack.
        let sample = u32::try_from(rtt.as_micros()).unwrap_or(u32::MAX).max(1);
        let member = self.entry(id);

        // A new sample has a weight of 1/4.
        let previous = if member.rtt_micros == 0 { sample } else { member.rtt_micros };
        let smoothed = (u64::from(previous) * 3 + u64::from(sample)) / 4;
        member.rtt_micros = smoothed as u32;
        member.note_ack();
    }

    /// Records that a ping to a member timed out.
    pub fn note_lost(&mut self, id: &NodeId) {
        self.entry(id).note_lost();
    }

    /// Resets the loss statistics of a member that has rejoined. The pings that were lost while it was down
    /// say nothing about the quality of its network. Only the round-trip time is kept, so the member also
    /// stops counting as slow.
    pub(crate) fn forget_losses(&mut self, id: &NodeId) {
        if let Some(member) = self.members.get_mut(&id.run()) {
            *member = MemberProbes { rtt_micros: member.rtt_micros, ..MemberProbes::default() };
        }
    }

    pub(super) fn mark_slow(&mut self, id: &NodeId) {
        self.entry(id).may_be_slow = true;
    }

    pub(super) fn mark_prompt(&mut self, id: &NodeId) {
        self.entry(id).may_be_slow = false;
    }

    pub(super) fn may_be_slow(&self, id: &NodeId) -> bool {
        self.members.get(&id.run()).is_some_and(|member| member.may_be_slow)
    }

    /// Returns the statistics of a member, and creates them if necessary.
    fn entry(&mut self, id: &NodeId) -> &mut MemberProbes {
        let run = id.run();
        if self.members.len() >= MAX_MEMBERS && !self.members.contains_key(&run) {
            self.evict_after(run);
        }
        self.members.entry(run).or_default()
    }

    /// Evicts the member whose instance ID follows `run`, wrapping around. Instance IDs are random, so this
    /// evicts a random member.
    fn evict_after(&mut self, run: u64) {
        let successor = self.members.iter_from(&run).next();
        let victim = successor.or_else(|| self.members.first_key_value());
        if let Some((&victim_run, _)) = victim {
            self.members.remove(&victim_run);
        }
    }

    /// Returns the smoothed round-trip time of a member, or `None` if the member has not acknowledged a ping.
    pub fn get(&self, id: &NodeId) -> Option<Duration> {
        self.stats(id)?.rtt
    }

    /// Returns the probe statistics of a member, or `None` if none are recorded.
    pub fn stats(&self, id: &NodeId) -> Option<ProbeStats> {
        let member = self.members.get(&id.run())?;
        let rtt = (member.rtt_micros > 0).then(|| Duration::from_micros(member.rtt_micros.into()));
        Some(ProbeStats { rtt, loss: member.loss, missed: member.missed })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_are_kept_for_each_member_and_bounded() {
        let mut known = MemberRoundTrips::default();
        let member = |run| NodeId::new("x", run);
        known.note(&member(7), Duration::from_millis(40));
        known.note(&member(7), Duration::from_millis(20));
        known.note(&member(8), Duration::from_millis(1));
        assert_eq!(known.get(&member(7)), Some(Duration::from_millis(35)));
        assert_eq!(known.get(&member(8)), Some(Duration::from_millis(1)));
        assert_eq!(known.get(&member(9)), None);
        for run in 1..=2 * MAX_MEMBERS as u64 {
            known.note(&member(run), Duration::from_millis(2));
            assert!(known.get(&member(run)).is_some() && known.members.len() <= MAX_MEMBERS);
        }
    }

    #[test]
    fn loss_rate_tracks_recent_pings() {
        let (mut known, member) = (MemberRoundTrips::default(), NodeId::new("x", 7));
        assert_eq!(known.stats(&member), None);
        known.note_lost(&member);
        assert_eq!(known.stats(&member), Some(ProbeStats { rtt: None, loss: 1.0, missed: 1 }));
        known.note(&member, Duration::from_millis(2));
        assert_eq!(
            known.stats(&member),
            Some(ProbeStats { rtt: Some(Duration::from_millis(2)), loss: 0.5, missed: 0 })
        );
        for _ in 0..40 {
            known.note(&member, Duration::from_millis(2));
        }
        assert!(known.stats(&member).unwrap().loss < 0.01);
        for _ in 0..9 {
            known.note_lost(&member);
        }
        assert_eq!(known.stats(&member).unwrap().missed, 9);
        known.forget_losses(&member);
        let back = ProbeStats { rtt: Some(Duration::from_millis(2)), loss: 0.0, missed: 0 };
        assert_eq!(known.stats(&member), Some(back));
    }

    /// Returns the timeout after acks with the given round-trip times, in milliseconds.
    fn after(samples: impl IntoIterator<Item = u64>) -> Option<Duration> {
        let mut round_trip = RoundTrip::default();
        for millis in samples {
            round_trip.note(Duration::from_millis(millis));
        }
        round_trip.timeout()
    }

    #[test]
    fn usual_round_trip_is_the_median_of_recent_samples() {
        let mut known = RoundTrip::default();
        assert_eq!(known.usual(), Duration::ZERO);
        let mut after = |responses: &[u64]| {
            for millis in responses {
                known.note_any(Duration::from_millis(*millis));
            }
            known.usual().as_millis()
        };
        assert_eq!([after(&[900]), after(&[5]), after(&[7])], [900, 5, 7]);
        assert_eq!(after(&[800, 6, 4000, 6, 9000, 5]), 7, "four slow members of nine");
        assert_eq!(after(&[800; 5]), 800);
    }

    #[test]
    fn the_estimate_follows_the_answers_and_their_spread() {
        assert_eq!(after([]), None);
        assert_eq!(after([10]), Some(Duration::from_millis(30)));
        let steady = after([10; 50]).unwrap();
        assert!((10..12).contains(&steady.as_millis()), "{steady:?}");
        // Half of the members are near and half are far: the timeout covers the far ones.
        let mixed = after([1, 100].into_iter().cycle().take(200)).unwrap();
        assert!((150..400).contains(&mixed.as_millis()), "{mixed:?}");
        let slower = after([10; 50].into_iter().chain([80; 50])).unwrap();
        assert!((80..90).contains(&slower.as_millis()), "{slower:?}");
    }
}
