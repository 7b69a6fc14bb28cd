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
    /// Tries to fetch a session that was `created` at this time, in microseconds since 1970.
    pub(super) async fn fetch(&self, copy: &LocalCopy, created: u64, has_arrived: impl Fn() -> bool) {
        // The peers have probably dropped an older session too.
        let oldest = copy.now().saturating_sub(MAX_CLOCK_SKEW).max(copy.cutoffs().unprotected);
        if created < oldest {
            return;
        }

        let Ok(mut last_failure) = timeout(TIMEOUT, self.last_failure.lock()).await else { return };
        if has_arrived() || last_failure.is_some_and(|time| time.elapsed() < BACKOFF) {
            return;
        }

        // The request may be cancelled. A refresh waits for all peers, although one is enough.
        *last_failure = Some(Instant::now());
        let arrival = async {
            while !has_arrived() {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            _ = copy.refresh(TIMEOUT) => {}
            () = arrival => {}
        }
        last_failure.take_if(|_| has_arrived());
    }
}
