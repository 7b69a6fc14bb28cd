//! Delays between seed searches, with jitter. A node without peers uses exponential backoff.

use std::time::Duration;

use memberlist_protocol::internal::Backoff;
use memberlist_protocol::membership::View;
use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;

/// The initial delay between seed searches while the node has no peers. The delay doubles after each search.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);

/// The maximum delay between seed searches while the node has no peers.
const MAX_BACKOFF: Duration = Duration::from_secs(10);

/// The maximum delay between seed searches while the seeds' cluster has not admitted this node. For example,
/// the node's previous instance may still hold the node's name. Peers need only a few seconds to declare that
/// instance dead and free the name, so this delay is short.
const MAX_REFUSED_BACKOFF: Duration = Duration::from_secs(5);

/// The fraction by which each delay between seed searches is randomly lengthened or shortened. This prevents
/// nodes that start together from searching simultaneously.
const JITTER: f64 = 0.25;

/// The node's progress in joining its cluster, which determines how often it searches for seeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    /// The node has left the cluster and must not rejoin automatically.
    Left,
    Alone,
    /// The seeds' cluster has not admitted this node yet. The node may still be in contact with peers outside
    /// that cluster.
    Refused,
    /// The node has at least one live peer.
    Joined,
}

impl Progress {
    pub(crate) fn of(view: &View) -> Self {
        if view.local().state.is_gone() {
            Self::Left
        } else if view.alive_count() <= 1 {
            Self::Alone
        } else {
            Self::Joined
        }
    }
}

/// Returns the longest delay between the searches of a node without peers, before jitter is applied.
pub(crate) fn max_pause_while_alone(discover_interval: Duration) -> Duration {
    cap_to_interval(MAX_BACKOFF, discover_interval)
}

/// Returns the shorter of `pause` and `interval`. A zero interval means no limit.
fn cap_to_interval(pause: Duration, interval: Duration) -> Duration {
    if interval.is_zero() { pause } else { interval.min(pause) }
}

/// Computes the delays between the searches of one seed source.
pub(crate) struct SearchPace {
    /// The delay after the node has joined. If it is zero, a node that has joined does not search.
    interval: Duration,
    /// The delay until the node has joined.
    backoff: Backoff,
    rng: Xoshiro256PlusPlus,
}

impl SearchPace {
    pub(crate) fn new(interval: Duration, rng: Xoshiro256PlusPlus) -> Self {
        Self { interval, backoff: Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF), rng }
    }

    /// Returns the delay before the next search for seeds, or `None` if no search should be scheduled.
    pub(crate) fn pause(&mut self, progress: Progress) -> Option<Duration> {
        let pause = match progress {
            Progress::Left => return None,
            Progress::Joined if self.interval.is_zero() => return None,
            Progress::Joined => {
                self.backoff.reset();
                self.interval
            }
            Progress::Alone => self.next_backoff(MAX_BACKOFF),
            Progress::Refused => self.next_backoff(MAX_REFUSED_BACKOFF),
        };

        let jitter_factor = self.rng.random_range(1.0 - JITTER..1.0 + JITTER);
        Some(pause.mul_f64(jitter_factor))
    }

    fn next_backoff(&mut self, max_backoff: Duration) -> Duration {
        self.backoff.set_max(cap_to_interval(max_backoff, self.interval));
        self.backoff.next_delay()
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    /// Returns the first `count` pauses, in seconds.
    fn pauses(interval_secs: u64, progress: Progress, count: usize) -> Vec<f64> {
        let rng = Xoshiro256PlusPlus::seed_from_u64(1);
        let mut pace = SearchPace::new(Duration::from_secs(interval_secs), rng);
        (0..count).map_while(|_| pace.pause(progress)).map(|pause| pause.as_secs_f64()).collect()
    }

    fn assert_within_jitter(pauses: &[f64], expected: &[f64]) {
        assert_eq!(pauses.len(), expected.len(), "{pauses:?}");
        for (pause, expected) in pauses.iter().zip(expected) {
            assert!((expected * 0.75..expected * 1.25).contains(pause), "{pause} for {expected}");
        }
    }

    #[test]
    fn search_pause_grows_up_to_a_limit_while_alone() {
        assert_within_jitter(&pauses(30, Progress::Alone, 7), &[1.0, 2.0, 4.0, 8.0, 10.0, 10.0, 10.0]);
        assert_within_jitter(&pauses(3, Progress::Alone, 4), &[1.0, 2.0, 3.0, 3.0]);
        assert_within_jitter(&pauses(0, Progress::Alone, 5), &[1.0, 2.0, 4.0, 8.0, 10.0]);
    }

    #[test]
    fn search_pause_is_short_while_the_name_is_taken() {
        assert_within_jitter(&pauses(30, Progress::Refused, 5), &[1.0, 2.0, 4.0, 5.0, 5.0]);
        assert_within_jitter(&pauses(0, Progress::Refused, 5), &[1.0, 2.0, 4.0, 5.0, 5.0]);
    }

    #[test]
    fn search_pause_of_a_joined_node_is_its_interval_with_jitter() {
        let joined_pauses = pauses(30, Progress::Joined, 50);
        assert_within_jitter(&joined_pauses, &[30.0; 50]);

        let shortest = joined_pauses.iter().copied().fold(f64::MAX, f64::min);
        let longest = joined_pauses.iter().copied().fold(0.0, f64::max);
        assert!(longest - shortest > 10.0, "no jitter: {shortest} to {longest}");
    }

    #[test]
    fn search_is_not_scheduled_after_a_leave_or_after_a_join_without_an_interval() {
        assert_eq!(pauses(0, Progress::Joined, 1), Vec::<f64>::new());
        assert_eq!(pauses(30, Progress::Left, 1), Vec::<f64>::new());
    }

    #[test]
    fn search_pause_is_short_again_for_a_node_that_was_joined() {
        let mut pace = SearchPace::new(Duration::from_secs(30), Xoshiro256PlusPlus::seed_from_u64(1));
        for _ in 0..5 {
            pace.pause(Progress::Alone);
        }
        pace.pause(Progress::Joined);
        assert!(pace.pause(Progress::Alone).is_some_and(|pause| pause < Duration::from_millis(1300)));
    }
}
