//! Opens a component together with its readiness check.

use std::future::poll_fn;
use std::pin::pin;

use crate::cluster::Cluster;
use crate::public_types::readiness::ReadinessCheck;

/// Keeps the replica unready and ineligible while `open` waits, and then until the result's `check` passes. No check
/// remains if `open` fails or is cancelled.
///
/// # Errors
/// Returns the error of `open`.
pub async fn open_with_check<T, E>(
    node: &Cluster,
    description: &str,
    open: impl Future<Output = Result<T, E>>,
    check: impl FnOnce(&T) -> ReadinessCheck,
) -> Result<T, E> {
    let mut open = pin!(open);
    let mut placeholder = None;
    let opened = poll_fn(|cx| {
        let polled = open.as_mut().poll(cx);
        // Opening a synced component again does not wait, and must not take the replica out of service.
        if polled.is_pending() && placeholder.is_none() {
            placeholder = Some(node.node().checks.add_placeholder(description));
        }
        polled
    })
    .await?;

    let check = check(&opened);
    if !check.passes() {
        node.node().checks.replace(check);
    }
    drop(placeholder);
    Ok(opened)
}
