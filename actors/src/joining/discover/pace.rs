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
        match view.alive_count() {
            _ if view.local().state.is_gone() => Self::Left,
            0 | 1 => Self::Alone,
            _ => Self::Joined,
        }
    }
}

pub(crate) fn pause_alone(discover_interval: Duration) -> Duration {
    cap_to_interval(MAX_BACKOFF, discover_interval)
}

/// Returns the shorter of `pause` and `interval`. A zero interval means no limit.
fn cap_to_interval(pause: Duration, interval: Duration) -> Duration {
    if interval.is_zero() { pause } else { interval.min(pause) }
}

pub(crate) struct SearchPace {
    interval: Duration,
    alone: Backoff,
    rng: Xoshiro256PlusPlus,
}

impl SearchPace {
    pub(crate) fn new(interval: Duration, rng: Xoshiro256PlusPlus) -> Self {
        Self { interval, alone: Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF), rng }
    }

    /// Returns the delay before the next search for seeds, or `None` if no search should be scheduled.
    pub(crate) fn pause(&mut self, progress: Progress) -> Option<Duration> {
        let longest = if progress == Progress::Refused { MAX_REFUSED_BACKOFF } else { MAX_BACKOFF };
        let longest = cap_to_interval(longest, self.interval);
        let pause = match progress {
            Progress::Left => return None,
            Progress::Joined if self.interval.is_zero() => return None,
            Progress::Joined => {
                self.alone.reset();
                self.interval
            }
            Progress::Alone | Progress::Refused => {
                self.alone.set_max(longest);
                self.alone.next_delay()
            }
        };
        Some(pause.mul_f64(self.rng.random_range(1.0 - JITTER..1.0 + JITTER)))
    }
}
