//! Fetches missed writes when a client presents a new session that this replica lacks, as after a pause.

use std::time::Duration;

use actix_memberlist::internal::LocalCopy;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::options::MAX_CLOCK_SKEW;

/// The maximum delay of a request.
const TIMEOUT: Duration = Duration::from_secs(1);

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The pause after an attempt that has found nothing, so that a lost session cannot keep the replicas busy.
const BACKOFF: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct CatchUp {
    /// The start of the last attempt, unless it has succeeded. The lock allows one attempt at a time.
    last_failure: Mutex<Option<Instant>>,
}

impl CatchUp {
    /// Tries to fetch a session that was `created` at this time, in microseconds since 1970. `has_arrived`
    /// reports whether `local_copy` has the session.
    pub(super) async fn fetch(&self, local_copy: &LocalCopy, created: u64, has_arrived: impl Fn() -> bool) {
        // If a session is old or may have been evicted, the peers have probably dropped it too.
        let recent_since = local_copy.now().saturating_sub(MAX_CLOCK_SKEW);
        let evicted_before = local_copy.cutoffs().unprotected;
        if created < recent_since.max(evicted_before) {
            return;
        }

        let Ok(mut last_failure) = timeout(TIMEOUT, self.last_failure.lock()).await else { return };
        // The attempt that held the lock may have fetched this session too.
        if has_arrived() || last_failure.is_some_and(|time| time.elapsed() < BACKOFF) {
            return;
        }

        // The attempt counts as failed until it succeeds, because the request may be cancelled.
        *last_failure = Some(Instant::now());

        // A refresh waits for all peers, but one peer that has the session is enough.
        let arrival = async {
            while !has_arrived() {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            _ = local_copy.refresh(TIMEOUT) => {}
            () = arrival => {}
        }

        if has_arrived() {
            *last_failure = None;
        }
    }
}
