//! Membership: startup and shutdown, probes and pings, leaving, events and views.

use std::time::Duration;

use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::timeout;

mod clock_steps;
mod events_and_views;
#[cfg(feature = "full")]
mod flapping;
mod intervals;
mod leave;
mod ping;
mod protocol;
#[cfg(feature = "full")]
mod reachability;
mod socket_errors;
mod start_and_shutdown;
mod tags;

/// Timeout for events that are expected promptly.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the next event of a subscription.
async fn next<T>(events: &mut UnboundedReceiver<T>) -> T {
    timeout(TIMEOUT, events.recv()).await.expect("no timeout").expect("the channel is open")
}
