//! Membership: a node's start and end, probes and pings, leaves, events and views.

use std::time::Duration;

use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::timeout;

mod clock_steps;
mod events_and_views;
mod intervals;
mod leave;
mod ping;
mod protocol;
mod reachability;
mod socket_errors;
mod start_and_shutdown;

/// The limit for what happens soon.
const SOON: Duration = Duration::from_secs(10);

/// The next event of a subscription.
async fn next<T>(events: &mut UnboundedReceiver<T>) -> T {
    timeout(SOON, events.recv()).await.expect("in time").expect("there is one")
}
