//! The state that a [`Registration`](crate::Registration) and the registry share: why the registration has ended, and
//! whether the application is waiting for that.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

use tokio::sync::{Notify, watch};

use super::entry::Ended;

#[derive(Debug, Default)]
pub(crate) struct RegistrationState {
    /// The actor's registration number. It changes if the node detects that it was partitioned and registers
    /// the actor's claim again.
    pub(crate) number: AtomicU64,
    reason: watch::Sender<Option<Ended>>,
    /// The number of futures from [`report_end`](Self::report_end) that have been polled, and are still pending.
    waiters: AtomicUsize,
    /// Whether such a future has been polled since [`until_polled`](Self::until_polled) woke it.
    is_polled: AtomicBool,
    /// Whether such a future has returned.
    is_reported: AtomicBool,
    /// Wakes the one task that observes `is_polled` and `is_reported`.
    changed: Notify,
}

/// Counts a waiter until it is dropped.
struct Waiter<'s>(&'s AtomicUsize);

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

impl RegistrationState {
    /// Records why the registration ended. Only the first call has an effect.
    pub(crate) fn end(&self, reason: Ended) {
        self.reason.send_if_modified(|ended| {
            let is_first_call = ended.is_none();
            if is_first_call {
                *ended = Some(reason);
            }
            is_first_call
        });
    }

    /// Returns whether another actor may have the name now. This actor must then skip its queued messages.
    pub(crate) fn has_lost_claim(&self) -> bool {
        matches!(*self.reason.borrow(), Some(Ended::Replaced | Ended::NoMajority))
    }

    /// Waits until the registration ends, and returns the reason.
    pub(crate) async fn ended(&self) -> Ended {
        let mut receiver = self.reason.subscribe();
        let reason = receiver.wait_for(Option::is_some).await;
        reason.ok().and_then(|reason| *reason).unwrap_or(Ended::Unknown)
    }

    /// Like [`ended`](Self::ended), on behalf of the application.
    pub(super) async fn report_end(self: Arc<Self>) -> Ended {
        self.waiters.fetch_add(1, SeqCst);
        let _waiter = Waiter(&self.waiters);

        let mut ended = pin!(self.ended());
        let reason = poll_fn(|cx| {
            self.is_polled.store(true, SeqCst);
            self.changed.notify_one();
            ended.as_mut().poll(cx)
        })
        .await;

        self.is_reported.store(true, SeqCst);
        self.changed.notify_one();
        reason
    }

    pub(crate) fn has_waiters(&self) -> bool {
        self.waiters.load(SeqCst) > 0
    }

    /// Wakes the waiters, and waits until the application polls one. A future that merely exists may never be polled
    /// again.
    pub(crate) async fn until_polled(&self) {
        self.is_polled.store(false, SeqCst);
        self.reason.send_modify(|_| {});

        while !(self.is_polled.load(SeqCst) && self.has_waiters()) {
            self.changed.notified().await;
        }
    }

    /// Waits until the application has received the reason for the end.
    pub(crate) async fn until_reported(&self) {
        while !self.is_reported.load(SeqCst) {
            self.changed.notified().await;
        }
    }
}
