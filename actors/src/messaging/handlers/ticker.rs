//! A periodic timer that is polled without a task of its own. It may run on any thread.

use std::future::{Pending, pending};
use std::pin::Pin;
use std::task::{Context, Waker};
use std::time::Duration;

use tokio::time::Timeout;

use crate::runtime::{Core, after};

#[derive(Default)]
pub(super) struct Ticker {
    /// The timer of the current interval, which is a timeout around a future that never completes. `None` while the
    /// ticker is not running.
    timer: Option<Pin<Box<Timeout<Pending<()>>>>>,
}

impl Ticker {
    /// Returns true if the ticker was not running, or if its interval has ended. A new `interval` then begins, at whose
    /// end `waker` is woken.
    pub(super) fn tick(&mut self, core: &Core, interval: Duration, waker: &Waker) -> bool {
        let cx = &mut Context::from_waker(waker);
        if let Some(timer) = &mut self.timer
            && timer.as_mut().poll(cx).is_pending()
        {
            return false;
        }

        let interval_end = after(interval);
        let timer = Box::pin(core.timers.timeout_at(interval_end.into(), pending()));
        let timer = self.timer.insert(timer);

        // The first poll registers the waker.
        if timer.as_mut().poll(cx).is_ready() {
            waker.wake_by_ref();
        }
        true
    }

    pub(super) fn stop(&mut self) {
        self.timer = None;
    }
}
