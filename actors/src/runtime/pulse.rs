//! Shows other threads whether the node's thread is running. Reading the pulse takes no lock and logs nothing, because
//! the thread may be blocked in a write to the log while it holds any lock.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::sleep;

use super::clock::NodeClock;

const INTERVAL: Duration = Duration::from_secs(1);

/// A thread that has not run for this long is blocked. A shorter stall must not take a replica out of its load
/// balancer, because an overload could then remove all replicas.
const BLOCKED_AFTER: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct Pulse {
    /// The reading of the node's clock when the thread last ran.
    last_beat: AtomicU64,
}

impl Pulse {
    /// Runs forever on the node's thread.
    pub(crate) async fn beat(&self, clock: &NodeClock) {
        loop {
            self.last_beat.store(clock.read(), Relaxed);
            sleep(INTERVAL).await;
        }
    }

    pub(crate) fn is_blocked(&self, clock: &NodeClock) -> bool {
        let silence = clock.read().saturating_sub(self.last_beat.load(Relaxed));
        Duration::from_millis(silence) >= BLOCKED_AFTER
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn thread_is_blocked_after_thirty_seconds_until_it_runs_again() {
        let clock = NodeClock::start();
        let pulse = Pulse::default();

        sleep(Duration::from_millis(29_999)).await;
        assert!(!pulse.is_blocked(&clock));
        sleep(Duration::from_millis(1)).await;
        assert!(pulse.is_blocked(&clock));

        pulse.beat(&clock).now_or_never();
        assert!(!pulse.is_blocked(&clock));
    }
}
