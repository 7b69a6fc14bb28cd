//! The window of requests to one actor that are under way at once. Each is polled only when it was
//! woken, so that the cost of a wake-up depends on what has ended and not on what waits.
//!
//! A request whose time ends is given up: actix skips a message whose answer nobody awaits. If it
//! has begun it goes on, and nobody learns when it ends. So it keeps its place for a while, or a
//! slow handler that works on many at once would get ever more.

use std::cell::Cell;
use std::pin::Pin;
use std::sync::atomic::Ordering::{AcqRel, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use actix::dev::RecipientRequest;
use actix::{Arbiter, MailboxError, Message, Recipient};
use actix_rt::ArbiterHandle;
use tokio::sync::Notify;
use tokio::time::timeout_at;

use super::deadline;
use super::queue::Handled;
use crate::runtime::inbox::keep_waker;
use crate::runtime::now;
use crate::supervisor::catch;

/// The most requests that are under way: as many as a word has bits.
const WIDTH: usize = u64::BITS as usize;

/// The precision of timers. A request is given up so much earlier, and so never later than it has
/// to be.
const PRECISION: Duration = Duration::from_millis(1);

/// The interval at which one place after the other is released, of requests that were given up and
/// may still run.
const RELEASE: Duration = Duration::from_millis(100);

thread_local! {
    /// Whether the handler that wakes requests on this thread may be on another one next time.
    static IS_VISITING: Cell<bool> = const { Cell::new(false) };
}

/// Runs code that wakes requests for a handler that belongs to no thread. Its pump must not move to this
/// thread's arbiter, which may end before the handler does.
pub(crate) fn without_arbiter<R>(wake: impl FnOnce() -> R) -> R {
    struct Visit(bool);
    impl Drop for Visit {
        fn drop(&mut self) {
            IS_VISITING.set(self.0);
        }
    }
    let _visit = Visit(IS_VISITING.replace(true));
    wake()
}

/// The set of requests that were woken, and the waker of the window's task.
#[derive(Default)]
struct Woken {
    bits: AtomicU64,
    task: Mutex<Option<Waker>>,
    /// The thread of the actor, which wakes the first request that has ended, and its arbiter.
    home: OnceLock<(ThreadId, Option<ArbiterHandle>)>,
    /// Whether a request has ended since the last look while its thread unwound.
    panicked: AtomicBool,
}

impl Woken {
    fn task(&self) -> MutexGuard<'_, Option<Waker>> {
        self.task.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add(&self, bits: u64) {
        // If others were woken before, the task is woken already.
        if bits != 0 && self.bits.fetch_or(bits, AcqRel) == 0 {
            let task = self.task().clone();
            if let Some(task) = task {
                task.wake();
            }
        }
    }
}

/// The waker of one request.
struct RequestWaker {
    woken: Arc<Woken>,
    bit: u64,
}

impl Wake for RequestWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let arbiter = || Arbiter::try_current().filter(|_| !IS_VISITING.get());
        self.woken.home.get_or_init(|| (thread::current().id(), arbiter()));
        if thread::panicking() {
            self.woken.panicked.store(true, Relaxed);
        }
        self.woken.add(self.bit);
    }
}

/// The state of a place.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Free,
    /// The answer is awaited.
    Awaited,
    /// The request was given up, and may go on.
    GivenUp,
    /// The request was given up, and no longer keeps the place.
    Over,
}

/// The place of one request.
struct RequestSlot<T: Handled, C> {
    /// The handler, for this place alone. A full mailbox still takes a message from each sender
    /// that has none there, and it is a sender that counts: one for all places would be cloned for
    /// most messages.
    to: Recipient<T>,
    place: Place,
    request: Pin<Box<Option<RecipientRequest<T>>>>,
    /// The number of the request, in the order of the mailbox.
    number: u64,
    /// The time until which it may begin.
    until: Option<Instant>,
    about: Option<C>,
    waker: Waker,
}

impl<T: Handled, C> RequestSlot<T, C> {
    /// The result of the request, if it has ended, or was given up and its place is released.
    #[inline]
    fn poll(&mut self) -> Option<Ended<T, C>> {
        let result = match self.place {
            Place::Free | Place::GivenUp => return None,
            Place::Over => Err(MailboxError::Timeout),
            Place::Awaited => {
                let request = self.request.as_mut().as_pin_mut()?;
                let Poll::Ready(result) = request.poll(&mut Context::from_waker(&self.waker)) else {
                    return None;
                };
                self.request.as_mut().set(None);
                result
            }
        };
        self.place = Place::Free;
        self.about.take().map(|about| (about, result))
    }
}

/// The places of a window.
pub(super) struct Slots<T: Handled, C> {
    all: Vec<RequestSlot<T, C>>,
    /// The number of the next request.
    next: u64,
    /// The handler has begun the requests before this number, since the last one of them has ended.
    turns: u64,
    /// Whether the handler works on many at once, as far as is known.
    at_once: bool,
    /// The time of the next check for requests to give up, and for places to release.
    look: Option<Instant>,
    /// The time at which the next place is released, if some were given up.
    release: Option<Instant>,
}

impl<T: Handled, C> Slots<T, C> {
    /// Records that the handler has begun the requests before number `turns`. If it works on one
    /// after the other, those of them that were given up are over. Returns their places.
    fn had_turns(&mut self, turns: u64) -> u64 {
        self.turns = self.turns.max(turns);
        if self.release.is_none() {
            return 0;
        }
        let earlier = |slot: &&mut RequestSlot<T, C>| slot.number < turns;
        self.at_once |= self.all.iter_mut().filter(earlier).any(|slot| slot.place == Place::Awaited);
        if !self.at_once {
            let given_up = self.all.iter_mut().filter(earlier).filter(|slot| slot.place == Place::GivenUp);
            given_up.for_each(|slot| slot.place = Place::Over);
        }
        self.over()
    }

    /// Releases the place that was given up first, or all if the actor is gone.
    fn release(&mut self) {
        let given_up = self.all.iter_mut().filter(|slot| slot.place == Place::GivenUp);
        if let Some(first) = given_up.min_by_key(|slot| slot.number) {
            first.place = Place::Over;
            if !first.to.connected() {
                self.all
                    .iter_mut()
                    .filter(|slot| slot.place == Place::GivenUp)
                    .for_each(|slot| slot.place = Place::Over);
            }
        }
    }

    /// The places that can be released, as a set of bits.
    fn over(&self) -> u64 {
        let over = self.all.iter().enumerate().filter(|(_, slot)| slot.place == Place::Over);
        over.fold(0, |bits, (at, _)| bits | 1 << at)
    }
}

/// The state that a window shares with the task that gives up requests.
pub(super) struct Shared<T: Handled, C> {
    slots: Mutex<Slots<T, C>>,
    woken: Arc<Woken>,
    /// Notified when that task has to check earlier.
    earlier: Notify,
}

impl<T: Handled, C> Shared<T, C> {
    pub(super) fn lock(&self) -> MutexGuard<'_, Slots<T, C>> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gives up the requests whose time is over, and calls `late` for each. Returns the time of the
    /// next check.
    fn give_up(&self, late: &impl Fn(&mut C)) -> Option<Instant> {
        let (at, mut results) = (now(), Vec::new());
        let mut guard = self.lock();
        let slots = &mut *guard;
        if slots.release.take_if(|release| *release <= at).is_some() {
            slots.release();
        }
        let mut look: Option<Instant> = None;
        let mut next = |time: Instant| look = Some(look.map_or(time, |look| look.min(time)));
        for slot in slots.all.iter_mut().filter(|slot| slot.place == Place::Awaited) {
            match slot.until {
                // It has begun.
                Some(_) if slot.number < slots.turns => slot.until = None,
                Some(until) if is_late(until, at) => {
                    results.push(std::mem::replace(&mut slot.request, Box::pin(None)));
                    slot.place = Place::GivenUp;
                    slot.about.as_mut().map(late);
                }
                Some(until) => next(until - PRECISION),
                None => {}
            }
        }
        if slots.all.iter().any(|slot| slot.place == Place::GivenUp) {
            next(*slots.release.get_or_insert(at + RELEASE));
        }
        slots.look = look;
        let over = slots.over();
        drop(guard);
        self.woken.add(over);
        // There may be a result, whose `Drop` is the user's.
        let _ = catch(|| drop(results));
        look
    }
}

/// Whether it is too late to begin a request.
pub(super) fn is_late(until: Instant, at: Instant) -> bool {
    until <= at + PRECISION
}

/// The requests of one pump, each with the data `C` that the pump needs when it ends.
pub(super) struct RequestWindow<T: Handled, C> {
    shared: Arc<Shared<T, C>>,
    busy: u64,
    woken: Arc<Woken>,
    /// Memory for the requests that have ended.
    ended: Vec<Ended<T, C>>,
    /// Whether any request had a time until which it may begin.
    has_deadlines: bool,
}

/// A request that has ended, and its result. [`MailboxError::Timeout`] is that of one that was
/// given up.
pub(super) type Ended<T, C> = (C, Result<<T as Message>::Result, MailboxError>);

impl<T: Handled, C> RequestWindow<T, C> {
    pub(super) fn new() -> Self {
        let slots = Slots { all: Vec::new(), next: 0, turns: 0, at_once: false, look: None, release: None };
        let woken = Arc::<Woken>::default();
        let shared = Shared { slots: Mutex::new(slots), woken: woken.clone(), earlier: Notify::new() };
        Self { shared: Arc::new(shared), busy: 0, woken, ended: Vec::new(), has_deadlines: false }
    }

    /// The places, for [`push`](Self::push).
    pub(super) fn shared(&self) -> Arc<Shared<T, C>> {
        self.shared.clone()
    }

    /// The number of requests for which there is room.
    pub(super) fn free(&self) -> usize {
        self.busy.count_zeros() as usize
    }

    /// Whether no answer is awaited.
    pub(super) fn is_idle(&self) -> bool {
        self.busy == 0 || self.shared.lock().all.iter().all(|slot| slot.place != Place::Awaited)
    }

    /// Whether there may be requests to give up.
    pub(super) fn has_deadlines(&self) -> bool {
        self.has_deadlines
    }

    /// The arbiter of the actor, once it is known and if it is on another thread.
    pub(super) fn elsewhere(&self) -> Option<&ArbiterHandle> {
        let (thread, arbiter) = self.woken.home.get()?;
        arbiter.as_ref().filter(|_| *thread != thread::current().id())
    }

    /// Whether a request has ended by a panic of the actor since the last call.
    pub(super) fn take_panicked(&self) -> bool {
        self.woken.panicked.load(Relaxed) && self.woken.panicked.swap(false, Relaxed)
    }

    /// Sends a new request, if there is room, and polls it for the first time: one that found the
    /// mailbox full gets into it only then, and must not be overtaken by the next. It does not
    /// begin after `until`. `slots` are those of this window, locked once for many requests.
    pub(super) fn push(
        &mut self,
        slots: &mut Slots<T, C>,
        to: &Recipient<T>,
        message: T,
        until: Option<Instant>,
        about: C,
    ) -> Option<Ended<T, C>> {
        let at = (!self.busy).trailing_zeros() as usize;
        if at == slots.all.len() && at < WIDTH {
            let waker = Arc::new(RequestWaker { woken: self.woken.clone(), bit: 1 << at });
            slots.all.push(RequestSlot {
                to: to.clone(),
                place: Place::Free,
                request: Box::pin(None),
                number: 0,
                until: None,
                about: None,
                waker: waker.into(),
            });
        }
        let slot = slots.all.get_mut(at)?;
        let sending = deadline::announce(until);
        let request = slot.to.send(message);
        slot.request.as_mut().set(Some(request));
        (slot.place, slot.number, slot.until, slot.about) = (Place::Awaited, slots.next, until, Some(about));
        slots.next += 1;
        self.has_deadlines |= until.is_some();
        let ended = slot.poll();
        drop(sending);
        if ended.is_none() {
            self.busy |= 1 << at;
            if let Some(until) = until
                && slots.look.is_none_or(|look| until < look)
            {
                slots.look = Some(until);
                self.shared.earlier.notify_one();
            }
        }
        ended
    }

    /// Passes each request that has ended since the last call to `ended`.
    pub(super) fn poll_woken(&mut self, cx: &Context<'_>, mut ended: impl FnMut(Ended<T, C>)) {
        let mut task = self.woken.task();
        keep_waker(&mut task, cx.waker());
        drop(task);
        let (mut bits, mut turns) = (self.woken.bits.swap(0, AcqRel) & self.busy, 0);
        if bits == 0 {
            return;
        }
        let mut slots = self.shared.lock();
        while bits != 0 {
            let at = bits.trailing_zeros() as usize;
            bits &= bits - 1;
            let Some(slot) = slots.all.get_mut(at) else { continue };
            let (was_awaited, number) = (slot.place == Place::Awaited, slot.number);
            let Some(end) = slot.poll() else { continue };
            if was_awaited {
                turns = turns.max(number + 1);
            }
            self.busy &= !(1 << at);
            self.ended.push(end);
        }
        // All that have ended by now are known.
        let over = if turns > 0 { slots.had_turns(turns) } else { 0 };
        drop(slots);
        self.woken.add(over);
        self.ended.drain(..).for_each(&mut ended);
    }

    /// A function that tells whether requests are under way, for another thread.
    pub(super) fn is_busy(&self) -> impl Fn() -> bool + Send + use<T, C>
    where
        C: Send,
    {
        let shared = self.shared.clone();
        move || shared.lock().all.iter().any(|slot| slot.place != Place::Free)
    }

    /// The task that gives up requests when their time ends, and calls `late` for each. It may run
    /// on any thread, and never ends.
    pub(super) fn give_up_late<F: Fn(&mut C)>(&self, late: F) -> impl Future<Output = ()> + use<T, C, F> {
        let shared = self.shared.clone();
        async move {
            loop {
                let earlier = shared.earlier.notified();
                match shared.give_up(&late) {
                    Some(look) => _ = timeout_at(look.into(), earlier).await,
                    None => earlier.await,
                }
            }
        }
    }
}
