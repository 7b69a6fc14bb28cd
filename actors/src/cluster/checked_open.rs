//! Opens a component, such as a shared map, together with the readiness check that waits for its data.

use std::future::poll_fn;
use std::pin::pin;

use crate::cluster::Cluster;
use crate::cluster::readiness::was_ready;
use crate::cluster::readiness_checks::Placeholder;
use crate::public_types::readiness::{CheckMode, ReadinessCheck};

/// Adds the check of a component, as far as `mode` calls for one.
pub fn add_check(cluster: &Cluster, mode: CheckMode, check: impl Into<ReadinessCheck>) {
    if needs_check(cluster, mode) {
        cluster.node().checks.replace(in_mode(check.into(), mode));
    }
}

/// Awaits `open`, and returns the component. As far as `mode` calls for a check, the replica is unready and gets no work
/// while `open` waits, and then until the check from `build_check` passes. No check remains if `open` fails or is
/// cancelled.
///
/// # Errors
/// Returns the error of `open`.
pub async fn open_with_check<T, E>(
    cluster: &Cluster,
    mode: CheckMode,
    description: &str,
    open: impl Future<Output = Result<T, E>>,
    build_check: impl FnOnce(&T) -> ReadinessCheck,
) -> Result<T, E> {
    let checks = &cluster.node().checks;
    let is_checked = needs_check(cluster, mode);

    // The placeholder is a check that always fails. It is added only once `open` has to wait, because opening a synced
    // component again must not take the replica out of service.
    let mut placeholder = None;
    let mut open = pin!(open);
    let component = poll_fn(|cx| {
        let poll = open.as_mut().poll(cx);
        if is_checked && poll.is_pending() && placeholder.is_none() {
            let check = in_mode(ReadinessCheck::new(description, || false), mode);
            checks.add(check.clone());
            placeholder = Some(Placeholder { checks, check });
        }
        poll
    })
    .await?;

    // Remove the placeholder last, so that the replica is not ready in between.
    let check = build_check(&component);
    if is_checked && placeholder.as_ref().is_none_or(Placeholder::is_pending) && !check.passes() {
        checks.replace(in_mode(check, mode));
    }
    drop(placeholder);
    Ok(component)
}

fn needs_check(cluster: &Cluster, mode: CheckMode) -> bool {
    match mode {
        CheckMode::Default => !was_ready(cluster),
        CheckMode::Strict => true,
        CheckMode::Off => false,
    }
}

fn in_mode(mut check: ReadinessCheck, mode: CheckMode) -> ReadinessCheck {
    check.is_default = mode == CheckMode::Default;
    check
}
