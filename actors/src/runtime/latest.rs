//! A watch channel with a deterministic wake order.
//!
//! Tasks wake in the order in which they started to wait, which makes test runs reproducible.
//! `tokio::sync::watch` wakes tasks in random order.

use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, RwLock, RwLockReadGuard};

use memberlist_protocol::internal::ignore_poison;
use tokio::sync::Notify;

/// The error that a [`Follower`] returns after its [`Latest`] was dropped.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Gone;

struct LatestState<T> {
    value: RwLock<T>,
    change_count: AtomicU64,
    /// Whether the [`Latest`] has been dropped.
    is_gone: AtomicBool,
    changed: Notify,
}

impl<T> LatestState<T> {
    fn borrow(&self) -> RwLockReadGuard<'_, T> {
        ignore_poison(self.value.read())
    }
}

/// The sending side of a watch channel. It holds the latest value and notifies receivers when the value
/// changes.
pub(crate) struct Latest<T> {
    shared: Arc<LatestState<T>>,
}

impl<T> Latest<T> {
    pub(crate) fn new(value: T) -> Self {
        let state = LatestState {
            value: RwLock::new(value),
            change_count: AtomicU64::new(0),
            is_gone: AtomicBool::new(false),
            changed: Notify::new(),
        };
        Self { shared: Arc::new(state) }
    }

    pub(crate) fn borrow(&self) -> RwLockReadGuard<'_, T> {
        self.shared.borrow()
    }

    pub(crate) fn replace(&self, value: T) {
        self.modify(|old| *old = value);
    }

    pub(crate) fn modify(&self, change: impl FnOnce(&mut T)) {
        let mut value = ignore_poison(self.shared.value.write());
        change(&mut value);
        // Count under the lock, so that no thread sees the new value with the old count.
        self.shared.change_count.fetch_add(1, Release);
        drop(value);

        self.shared.changed.notify_waiters();
    }

    /// Returns the number of changes so far, without a lock.
    pub(crate) fn changes(&self) -> u64 {
        self.shared.change_count.load(Acquire)
    }

    pub(crate) fn has_followers(&self) -> bool {
        Arc::strong_count(&self.shared) > 1
    }

    /// Creates a receiver for which the current value is marked as seen.
    pub(crate) fn follow(&self) -> Follower<T> {
        Follower { shared: self.shared.clone(), seen_changes: self.changes() }
    }
}

impl<T> Drop for Latest<T> {
    fn drop(&mut self) {
        self.shared.is_gone.store(true, Release);
        self.shared.changed.notify_waiters();
    }
}

/// The receiving side of a watch channel. It reads the latest value and can wait for changes.
pub(crate) struct Follower<T> {
    shared: Arc<LatestState<T>>,
    /// The change count at the time when this receiver last marked the value as seen.
    seen_changes: u64,
}

impl<T> Follower<T> {
    pub(crate) fn borrow(&self) -> RwLockReadGuard<'_, T> {
        self.shared.borrow()
    }

    /// Returns the value and marks it as seen.
    pub(crate) fn see(&mut self) -> RwLockReadGuard<'_, T> {
        // Read the counter before the value, so that a concurrent change is reported twice rather than
        // missed.
        self.seen_changes = self.shared.change_count.load(Acquire);
        self.shared.borrow()
    }

    /// Waits until the value has changed since this receiver last saw it, and marks the new value as seen.
    pub(crate) async fn changed(&mut self) -> Result<(), Gone> {
        loop {
            // Register before checking, so that no change is missed.
            let mut notification = std::pin::pin!(self.shared.changed.notified());
            notification.as_mut().enable();

            let change_count = self.shared.change_count.load(Acquire);
            if change_count != self.seen_changes {
                self.seen_changes = change_count;
                return Ok(());
            }
            if self.shared.is_gone.load(Acquire) {
                return Err(Gone);
            }

            notification.await;
        }
    }

    /// Waits until the value satisfies the predicate. The current value is checked even if it is marked as
    /// seen.
    pub(crate) async fn until(&mut self, mut predicate: impl FnMut(&T) -> bool) -> Result<(), Gone> {
        loop {
            if predicate(&self.see()) {
                return Ok(());
            }
            self.changed().await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::pin::pin;
    use std::rc::Rc;
    use std::task::{Context, Poll, Waker};

    use tokio::task::{LocalSet, spawn_local, yield_now};

    use super::*;

    /// Polls a future once, and returns its output if it is ready.
    fn poll_once<T>(future: impl Future<Output = T>) -> Option<T> {
        match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(output) => Some(output),
            Poll::Pending => None,
        }
    }

    #[tokio::test]
    #[allow(clippy::disallowed_methods, reason = "test tasks")]
    async fn followers_wake_in_the_order_in_which_they_began_to_wait() {
        LocalSet::new()
            .run_until(async {
                let (latest, woken) = (Latest::new(0), Rc::new(RefCell::new(Vec::new())));
                for i in 0..50 {
                    let (mut follower, woken) = (latest.follow(), woken.clone());
                    spawn_local(async move {
                        follower.until(|value| *value == 7).await.unwrap();
                        woken.borrow_mut().push(i);
                    });
                }
                yield_now().await;
                latest.replace(3);
                yield_now().await;
                latest.replace(7);
                yield_now().await;
                assert_eq!(*woken.borrow(), (0..50).collect::<Vec<_>>());
            })
            .await;
    }

    #[tokio::test]
    async fn follower_sees_each_change_once_and_then_the_end() {
        let latest = Latest::new(1);
        let mut follower = latest.follow();
        assert!(poll_once(follower.changed()).is_none(), "the initial value should be marked as seen");
        latest.replace(2);
        assert!(poll_once(follower.changed()).unwrap().is_ok());
        assert_eq!(*follower.borrow(), 2);
        assert!(poll_once(follower.changed()).is_none());
        latest.modify(|value| *value += 1);
        assert_eq!(*follower.see(), 3);
        assert!(poll_once(follower.changed()).is_none());
        latest.replace(4);
        drop(latest);
        assert!(poll_once(follower.changed()).unwrap().is_ok());
        assert!(poll_once(follower.changed()).unwrap().is_err());
        assert!(poll_once(follower.until(|value| *value == 4)).unwrap().is_ok());
        assert!(poll_once(follower.until(|value| *value == 5)).unwrap().is_err());
    }
}
