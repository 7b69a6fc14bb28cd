//! One timer for many waits that nearly always end before their deadlines.
//!
//! The alarm rings at the earliest deadline of the waits that have begun since it last rang. It then wakes all
//! unfinished waits, each of which must continue with a timer of its own. The alarm therefore never sorts or searches
//! deadlines, and wakes each wait at most once.

use std::sync::Mutex;
use std::task::{Context, Poll, Waker};

use memberlist_protocol::internal::lock;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::supervisor::catch;

pub(super) struct Alarm {
    round: Mutex<AlarmRound>,
    /// Notified when the alarm must ring earlier.
    rescheduled: Notify,
}

/// The waits since the alarm last rang.
struct AlarmRound {
    /// How often the alarm has rung.
    number: u64,
    rings_at: Option<Instant>,
    /// One slot for the waker of each unfinished wait.
    wakers: Vec<Option<Waker>>,
    /// The indices of the empty slots in `wakers`.
    free_slots: Vec<usize>,
}

impl AlarmRound {
    const fn new(number: u64) -> Self {
        Self { number, rings_at: None, wakers: Vec::new(), free_slots: Vec::new() }
    }

    /// Stores a waker in a free or new slot, and returns the index of that slot.
    #[inline]
    fn add_waker(&mut self, waker: Waker) -> usize {
        if let Some(slot) = self.free_slots.pop() {
            self.wakers[slot] = Some(waker);
            return slot;
        }
        self.wakers.push(Some(waker));
        self.wakers.len() - 1
    }
}

impl Alarm {
    pub(super) const fn new() -> Self {
        Self { round: Mutex::new(AlarmRound::new(0)), rescheduled: Notify::const_new() }
    }

    /// Returns a wait that ends at `deadline`, or at any earlier time.
    #[inline]
    pub(super) fn wait(&self, deadline: Instant) -> AlarmWait<'_> {
        AlarmWait { alarm: self, deadline, registration: None }
    }

    /// Rings the alarm whenever it is due. Never returns.
    pub(super) async fn run(&self) {
        loop {
            let rings_at = lock(&self.round).rings_at;
            let Some(rings_at) = rings_at else {
                self.rescheduled.notified().await;
                continue;
            };

            let is_due = timeout_at(rings_at, self.rescheduled.notified()).await.is_err();
            if is_due {
                self.ring();
            }
        }
    }

    fn ring(&self) {
        let mut round = lock(&self.round);
        let wakers = std::mem::take(&mut round.wakers);
        *round = AlarmRound::new(round.number + 1);
        drop(round);

        for waker in wakers.into_iter().flatten() {
            // A waker is code of the application's executor, and may panic.
            let _ = catch(|| waker.wake());
        }
    }
}

/// One caller's wait for the alarm.
pub(super) struct AlarmWait<'a> {
    alarm: &'a Alarm,
    deadline: Instant,
    /// `None` until the first poll.
    registration: Option<Registration>,
}

/// Where the waker of a wait is stored.
#[derive(Clone, Copy)]
struct Registration {
    round_number: u64,
    slot: usize,
}

impl AlarmWait<'_> {
    /// Returns `Ready` if the alarm has rung since the first poll.
    pub(super) fn poll(&mut self, cx: &Context<'_>) -> Poll<()> {
        let Some(registration) = self.registration else {
            self.register(cx.waker());
            return Poll::Pending;
        };

        let mut round = lock(&self.alarm.round);
        if round.number != registration.round_number {
            return Poll::Ready(());
        }

        let previous_waker = round.wakers[registration.slot].replace(cx.waker().clone());
        // Unlock first, because dropping a task's last waker can drop another wait, which needs the lock.
        drop(round);
        drop(previous_waker);
        Poll::Pending
    }

    /// Joins the current round, and makes the alarm ring no later than this wait's deadline.
    #[inline]
    fn register(&mut self, waker: &Waker) {
        let mut round = lock(&self.alarm.round);
        let slot = round.add_waker(waker.clone());
        self.registration = Some(Registration { round_number: round.number, slot });

        let is_earliest = round.rings_at.is_none_or(|rings_at| self.deadline < rings_at);
        if is_earliest {
            round.rings_at = Some(self.deadline);
            drop(round);
            self.alarm.rescheduled.notify_one();
        }
    }
}

impl Drop for AlarmWait<'_> {
    fn drop(&mut self) {
        let Some(Registration { round_number, slot }) = self.registration else { return };
        let mut round = lock(&self.alarm.round);
        if round.number != round_number {
            return;
        }

        round.free_slots.push(slot);
        let waker = round.wakers[slot].take();
        // Unlock first, for the same reason as in `poll`.
        drop(round);
        drop(waker);
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "a panic in these tasks fails the test that waits for them")]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use tokio::task::JoinHandle;
    use tokio::time::sleep;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn start() -> &'static Alarm {
        let alarm = Box::leak(Box::new(Alarm::new()));
        tokio::spawn(alarm.run());
        alarm
    }

    /// Polls a wait once, and moves it to a task that returns the seconds for which it has waited.
    fn wait(alarm: &'static Alarm, seconds: u32) -> JoinHandle<u64> {
        let start = Instant::now();
        let mut wait = alarm.wait(start + seconds * SECOND);
        assert!(wait.poll(&Context::from_waker(Waker::noop())).is_pending());
        tokio::spawn(async move {
            let _ = timeout_at(start + 1000 * SECOND, poll_fn(|cx| wait.poll(cx))).await;
            start.elapsed().as_secs()
        })
    }

    #[tokio::test(start_paused = true)]
    async fn alarm_wakes_all_waits_at_the_earliest_deadline() {
        let alarm = start();
        let first = wait(alarm, 60);
        sleep(SECOND).await;
        let earlier = wait(alarm, 2);
        let later = wait(alarm, 30);

        assert_eq!(earlier.await.unwrap(), 2);
        assert_eq!(later.await.unwrap(), 2);
        assert_eq!(first.await.unwrap(), 3);
        assert_eq!(wait(alarm, 100).await.unwrap(), 100);
    }

    #[tokio::test(start_paused = true)]
    async fn wait_of_an_earlier_round_does_not_remove_a_current_wait() {
        let alarm = start();
        let mut old = alarm.wait(Instant::now() + SECOND);
        poll_fn(|cx| old.poll(cx)).await;

        let current = wait(alarm, 5);
        sleep(SECOND).await;
        drop(old);
        assert_eq!(current.await.unwrap(), 5);
    }

    #[test]
    fn finished_waits_leave_nothing_in_the_alarm() {
        let alarm = Alarm::new();
        for _ in 0..100 {
            assert!(alarm.wait(Instant::now()).poll(&Context::from_waker(Waker::noop())).is_pending());
        }
        assert!(matches!(lock(&alarm.round).wakers[..], [None]));
    }
}
