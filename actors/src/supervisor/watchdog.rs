//! Measures how long each step (one poll) of an actor or a task keeps its thread. The watchdog, a single thread per
//! process, also reports handlers that do not return, but cannot stop them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Once};
use std::thread;
use std::time::{Duration, Instant};

use memberlist_protocol::internal::lock;

use super::panic::catch;

/// Receives the name of an actor or a task, and the time for which it has kept its thread.
type StallCallback = Box<dyn Fn(&'static str, Duration) + Send + Sync>;

/// Shorter steps are not reported.
const MIN_SLOW_STEP: Duration = Duration::from_millis(1);

/// How often the watchdog checks for stalled handlers.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The heartbeats of all nodes in this process.
static WATCHED: Mutex<Vec<Watched>> = Mutex::new(Vec::new());

/// A progress indicator that the watchdog reads to detect a stalled handler. The actors on one thread update
/// it before and after each poll.
pub(crate) struct Heartbeat {
    /// A counter that is incremented before and after each poll of an actor. An odd value means that a
    /// handler may be running.
    beats: AtomicU64,
    /// The name of the actor that was polled most recently.
    actor: Mutex<&'static str>,
    stall_after: Duration,
    on_stall: StallCallback,
    on_slow_step: StallCallback,
}

impl Heartbeat {
    /// Creates a heartbeat and registers it with the watchdog. If a handler runs for longer than `stall_after`,
    /// `on_stall` is called once, on the watchdog's thread. `on_slow_step` is called after each step that took a
    /// millisecond or more.
    pub(crate) fn watched(
        stall_after: Duration,
        on_stall: StallCallback,
        on_slow_step: StallCallback,
    ) -> Arc<Self> {
        let heartbeat = Arc::new(Self {
            beats: AtomicU64::new(0),
            actor: Mutex::new(""),
            stall_after,
            on_stall,
            on_slow_step,
        });
        watch(&heartbeat);
        heartbeat
    }

    /// Runs one step of an actor or a task, and measures its duration.
    pub(super) fn measure<T>(&self, name: &'static str, step: impl FnOnce() -> T) -> T {
        let start = Instant::now();
        let result = step();
        let duration = start.elapsed();
        if duration >= MIN_SLOW_STEP {
            // The callback runs the application's log subscriber, which may panic.
            let _ = catch(|| (self.on_slow_step)(name, duration));
        }
        result
    }

    /// Records that a poll of `actor` begins.
    pub(super) fn enter(&self, actor: &'static str) {
        *lock(&self.actor) = actor;
        self.beat();
    }

    /// Records that the poll has returned.
    pub(super) fn leave(&self) {
        self.beat();
    }

    /// Increments the heartbeat counter. The increment does not need to be atomic, because only the actors'
    /// thread calls this function.
    fn beat(&self) {
        let beats = self.beats.load(Ordering::Relaxed);
        self.beats.store(beats.wrapping_add(1), Ordering::Release);
    }

    fn report_stall(&self, duration: Duration) {
        let actor = *lock(&self.actor);
        // Reporting runs the application's log subscriber. A panic there must not kill the watchdog, which
        // all nodes share.
        if let Err(panic) = catch(|| (self.on_stall)(actor, duration)) {
            let _ = catch(|| {
                tracing::error!(actor, %panic, "watchdog panicked while reporting a stalled handler");
            });
        }
    }
}

/// A heartbeat and its last observed state.
struct Watched {
    /// The monitored heartbeat. The watchdog stops monitoring the heartbeat once this is the only remaining
    /// reference to it.
    heartbeat: Arc<Heartbeat>,
    last_beats: u64,
    /// The last time at which the actors' thread was seen idle, or seen to have made progress.
    last_progress: Instant,
    is_stall_reported: bool,
}

impl Watched {
    /// Reads the heartbeat. Returns the duration of the current stall, if that stall must now be reported.
    fn check(&mut self, now: Instant) -> Option<Duration> {
        let beats = self.heartbeat.beats.load(Ordering::Acquire);
        let is_idle = beats.is_multiple_of(2);
        if is_idle || beats != self.last_beats {
            self.last_beats = beats;
            self.last_progress = now;
            self.is_stall_reported = false;
            return None;
        }

        let duration = now - self.last_progress;
        if self.is_stall_reported || duration < self.heartbeat.stall_after {
            return None;
        }
        self.is_stall_reported = true;
        Some(duration)
    }
}

/// Registers a heartbeat, and starts the watchdog's thread on the first call.
fn watch(heartbeat: &Arc<Heartbeat>) {
    static START: Once = Once::new();

    let watched = Watched {
        heartbeat: heartbeat.clone(),
        last_beats: 0,
        last_progress: Instant::now(),
        is_stall_reported: false,
    };
    lock(&WATCHED).push(watched);

    START.call_once(|| {
        let spawned = thread::Builder::new().name("memberlist-watchdog".into()).spawn(run_watchdog);
        if let Err(error) = spawned {
            tracing::warn!(%error, "cannot start the watchdog; stalled handlers will not be reported");
        }
    });
}

fn run_watchdog() {
    loop {
        thread::sleep(CHECK_INTERVAL);
        let stalls = find_stalls(Instant::now());
        // Report outside the lock, because reporting may be slow.
        for (heartbeat, duration) in stalls {
            heartbeat.report_stall(duration);
        }
    }
}

/// Returns the heartbeats that have newly stalled, each with the duration of its stall.
fn find_stalls(now: Instant) -> Vec<(Arc<Heartbeat>, Duration)> {
    let mut all_watched = lock(&WATCHED);
    // Only read the reference count, because a write would steal the cache line from the actors' thread.
    all_watched.retain(|watched| Arc::strong_count(&watched.heartbeat) > 1);

    let mut stalls = Vec::new();
    for watched in all_watched.iter_mut() {
        if let Some(duration) = watched.check(now) {
            stalls.push((watched.heartbeat.clone(), duration));
        }
    }
    stalls
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn watchdog_reports_a_stalled_handler_once() {
        let (sender, reports) = mpsc::channel();
        let report = move |actor, since| sender.send((actor, since)).unwrap();
        let heartbeat = Heartbeat::watched(Duration::from_millis(150), Box::new(report), Box::new(|_, _| ()));
        for _ in 0..3 {
            heartbeat.enter("quick");
            heartbeat.leave();
        }
        heartbeat.enter("slow");
        let (actor, since) = reports.recv_timeout(Duration::from_secs(10)).unwrap();
        assert_eq!(actor, "slow");
        assert!(since >= Duration::from_millis(150));
        assert!(reports.recv_timeout(Duration::from_millis(500)).is_err(), "a stall is reported only once");
        heartbeat.leave();
    }

    #[test]
    fn watchdog_continues_after_a_report_has_panicked() {
        let (sender, reports) = mpsc::channel();
        let report = move |actor, _| {
            sender.send(actor).unwrap();
            panic!("the log subscriber fails");
        };
        let heartbeat = Heartbeat::watched(Duration::ZERO, Box::new(report), Box::new(|_, _| ()));
        for actor in ["first", "second"] {
            heartbeat.enter(actor);
            assert_eq!(reports.recv_timeout(Duration::from_secs(60)), Ok(actor));
            heartbeat.leave();
        }
    }
}
