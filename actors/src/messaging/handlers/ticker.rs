//! A periodic timer for a feed, which may run on any thread.

use std::future::{Pending, pending};
use std::pin::Pin;
use std::task::{Context, Waker};
use std::time::Duration;

use tokio::time::Timeout;

use crate::runtime::{Core, after};

#[derive(Default)]
pub(super) struct Ticker(Option<Pin<Box<Timeout<Pending<()>>>>>);

impl Ticker {
    /// Returns true if the ticker was not running, or if its interval has ended. A new `interval` then begins, at whose
    /// end `waker` is woken.
    pub(super) fn tick(&mut self, core: &Core, interval: Duration, waker: &Waker) -> bool {
        let cx = &mut Context::from_waker(waker);
        if self.0.as_mut().is_some_and(|timer| timer.as_mut().poll(cx).is_pending()) {
            return false;
        }

        let timer = self.0.insert(Box::pin(core.timers.timeout_at(after(interval).into(), pending())));
        if timer.as_mut().poll(cx).is_ready() {
            waker.wake_by_ref();
        }
        true
    }

    pub(super) fn stop(&mut self) {
        self.0 = None;
    }
}
