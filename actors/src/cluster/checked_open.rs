//! Opens a component, such as a shared map, together with the readiness check that waits for its data.

use std::future::poll_fn;
use std::pin::pin;

use crate::cluster::Cluster;
use crate::public_types::readiness::ReadinessCheck;

/// Awaits `open`, and returns the component. The replica is unready and gets no work while `open` waits, and then until
/// the check from `build_check` passes. No check remains if `open` fails or is cancelled.
///
/// # Errors
/// Returns the error of `open`.
pub async fn open_with_check<T, E>(
    cluster: &Cluster,
    description: &str,
    open: impl Future<Output = Result<T, E>>,
    build_check: impl FnOnce(&T) -> ReadinessCheck,
) -> Result<T, E> {
    let checks = &cluster.node().checks;

    // The placeholder is a check that always fails. It is added only once `open` has to wait, because opening a synced
    // component again must not take the replica out of service.
    let mut placeholder = None;
    let mut open = pin!(open);
    let component = poll_fn(|cx| {
        let poll = open.as_mut().poll(cx);
        if poll.is_pending() && placeholder.is_none() {
            placeholder = Some(checks.add_placeholder(description));
        }
        poll
    })
    .await?;

    // Remove the placeholder last, so that the replica is not ready in between.
    let check = build_check(&component);
    if !check.passes() {
        checks.replace(check);
    }
    drop(placeholder);
    Ok(component)
}
