//! The watch over the thread of a handler, if that is not the node's own: no actor on it runs while
//! it is blocked. The watch begins when the thread is known, which is after the first request.

use std::sync::Arc;
use std::time::Duration;

use actix_rt::ArbiterHandle;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::pump::HandlerLabel;
use crate::runtime::{Core, LogLine};

/// The time for which a thread may be blocked, and that between two looks.
const LONGEST: Duration = Duration::from_secs(3);

/// The number of timers that measure that time one after the other, so that a time in which the
/// machine was suspended counts as one of them at most.
const SLICES: u32 = 10;

/// Logs once when the thread of a handler is blocked while requests are under way. It runs on the
/// timer thread, and never ends before that of the handler.
///
/// A handler that only takes long, for example with an `AtomicResponse`, does not block its thread,
/// and is not logged.
pub(super) async fn warn(
    about: HandlerLabel,
    core: Arc<Core>,
    arbiter: ArbiterHandle,
    is_busy: Box<dyn Fn() -> bool + Send>,
) {
    loop {
        sleep(LONGEST).await;
        if !is_busy() {
            continue;
        }
        let (turn, mut had_turn) = oneshot::channel();
        if !arbiter.spawn_fn(move || _ = turn.send(())) {
            return;
        }
        let mut slices = 0;
        while slices < SLICES && timeout(LONGEST / SLICES, &mut had_turn).await.is_err() {
            slices += 1;
        }
        if slices == SLICES {
            about.warn(
                &core,
                LogLine::HandlerBlocks,
                format_args!(
                    "the thread of the actor that handles these messages has been blocked for {LONGEST:?}, by it or \
                     by another one there"
                ),
            );
            let _ = had_turn.await;
        }
    }
}
