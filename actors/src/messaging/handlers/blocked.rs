//! A watchdog that detects when a handler's thread is blocked. It applies only to handlers that do not run on
//! the node's thread.
//!
//! A blocked thread stalls all of its actors. The watchdog starts after the first response for which the node
//! has to wait, because the handler's thread is unknown until then.

use std::sync::Arc;
use std::time::Duration;

use actix_rt::ArbiterHandle;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::label::HandlerLabel;
use crate::runtime::{Core, LogLine};

/// How long a thread may be blocked before a warning is logged. This is also the interval between checks.
const BLOCKED_THRESHOLD: Duration = Duration::from_secs(3);

/// Number of consecutive short timers that together measure `BLOCKED_THRESHOLD`. If the host is suspended, at
/// most one of these timers expires, so a suspension is not mistaken for a blocked thread.
const SLICES: u32 = 10;

/// Logs a warning each time the handler's thread becomes blocked while requests are in flight. Runs on the
/// timer thread for as long as the handler's thread exists.
///
/// A handler that is merely slow, for example with an `AtomicResponse`, does not block its thread and is not
/// reported.
pub(super) async fn watch(
    label: HandlerLabel,
    core: Arc<Core>,
    arbiter: ArbiterHandle,
    is_busy: Box<dyn Fn() -> bool + Send>,
) {
    loop {
        sleep(BLOCKED_THRESHOLD).await;
        if !is_busy() {
            continue;
        }

        // The probe is a task that responds as soon as the handler's thread runs it.
        let (probe_sender, mut probe) = oneshot::channel();
        let is_arbiter_running = arbiter.spawn_fn(move || {
            let _ = probe_sender.send(());
        });
        if !is_arbiter_running {
            return;
        }
        if responds_in_time(&mut probe).await {
            continue;
        }

        label.warn(
            &core,
            LogLine::HandlerBlocks,
            format_args!(
                "handler's thread has been blocked for {BLOCKED_THRESHOLD:?}; check for blocking calls in \
                    this actor and in other actors on the thread"
            ),
        );
        // Wait until the thread runs again, so that each blockage is logged once.
        let _ = probe.await;
    }
}

async fn responds_in_time(probe: &mut oneshot::Receiver<()>) -> bool {
    for _ in 0..SLICES {
        if timeout(BLOCKED_THRESHOLD / SLICES, &mut *probe).await.is_ok() {
            return true;
        }
    }
    false
}
