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
    earlier: Notify,
}

/// The waits since the alarm last rang.
struct AlarmRound {
    number: u64,
    rings_at: Option<Instant>,
    wakers: Vec<Option<Waker>>,
    /// The unused positions in `wakers`.
    free: Vec<usize>,
}

impl AlarmRound {
    const fn new(number: u64) -> Self {
        Self { number, rings_at: None, wakers: Vec::new(), free: Vec::new() }
    }
}

impl Alarm {
    pub(super) const fn new() -> Self {
        Self { round: Mutex::new(AlarmRound::new(0)), earlier: Notify::const_new() }
    }

    /// Returns a wait that ends at `deadline`, or at any earlier time.
    #[inline]
    pub(super) fn wait(&self, deadline: Instant) -> AlarmWait<'_> {
        AlarmWait { alarm: self, deadline, place: None }
    }

    /// Rings the alarm whenever it is due. Never returns.
    pub(super) async fn run(&self) {
        loop {
            let rings_at = lock(&self.round).rings_at;
            match rings_at {
                None => self.earlier.notified().await,
                Some(at) => {
                    if timeout_at(at, self.earlier.notified()).await.is_err() {
                        self.ring();
                    }
                }
            }
        }
    }

    fn ring(&self) {
        let mut round = lock(&self.round);
        let wakers = std::mem::take(&mut round.wakers);
        *round = AlarmRound::new(round.number + 1);
        drop(round);

        for waker in wakers.into_iter().flatten() {
            // A waker belongs to the application's executor.
            let _ = catch(|| waker.wake());
        }
    }
}

pub(super) struct AlarmWait<'a> {
    alarm: &'a Alarm,
    deadline: Instant,
    /// The number of the round and the position of the waker, after the first poll.
    place: Option<(u64, usize)>,
}

impl AlarmWait<'_> {
    pub(super) fn poll(&mut self, cx: &Context<'_>) -> Poll<()> {
        let mut round = lock(&self.alarm.round);
        match self.place {
            Some((number, _)) if number != round.number => return Poll::Ready(()),
            Some((_, index)) => {
                // Dropping a task's last waker can drop another wait, which needs the lock.
                let previous = round.wakers[index].replace(cx.waker().clone());
                drop(round);
                drop(previous);
                return Poll::Pending;
            }
            None => {}
        }

        let index = round.free.pop().unwrap_or(round.wakers.len());
        if index == round.wakers.len() {
            round.wakers.push(None);
        }
        round.wakers[index] = Some(cx.waker().clone());
        self.place = Some((round.number, index));

        if round.rings_at.is_none_or(|at| self.deadline < at) {
            round.rings_at = Some(self.deadline);
            drop(round);
            self.alarm.earlier.notify_one();
        }
        Poll::Pending
    }
}

impl Drop for AlarmWait<'_> {
    fn drop(&mut self) {
        let Some((number, index)) = self.place else { return };
        let mut round = lock(&self.alarm.round);
        if round.number == number {
            round.free.push(index);
            let waker = round.wakers[index].take();
            drop(round);
            drop(waker);
        }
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
