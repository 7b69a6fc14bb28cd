//! Measures how long each step of an actor or a task keeps its thread. The watchdog, a single thread per process,
//! also reports handlers that do not return, but cannot stop them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use memberlist_protocol::internal::lock;

use super::panic::catch;

type StallCallback = Box<dyn Fn(&'static str, Duration) + Send + Sync>;

/// Shorter steps are not reported.
const MIN_SLOW_STEP: Duration = Duration::from_millis(1);

/// A progress indicator that the watchdog reads to detect a stalled handler. The actors on one thread update
/// it before and after each poll.
pub(crate) struct Heartbeat {
    /// A counter that is incremented before and after each poll of an actor. An odd value means that a
    /// handler may be running.
    beats: AtomicU64,
    actor: Mutex<&'static str>,
    limit: Duration,
    report: StallCallback,
    on_slow_step: StallCallback,
}

impl Heartbeat {
    /// Creates a heartbeat and registers it with the watchdog. If a handler runs for longer than `limit`,
    /// `report` is called once, on the watchdog's thread. `on_slow_step` is called after each step that took a
    /// millisecond or more.
    pub(crate) fn watched(limit: Duration, report: StallCallback, on_slow_step: StallCallback) -> Arc<Self> {
        let heartbeat =
            Arc::new(Self { beats: AtomicU64::new(0), actor: Mutex::new(""), limit, report, on_slow_step });
        watch(&heartbeat);
        heartbeat
    }

    /// Runs one step of an actor or a task, and measures its duration.
    pub(super) fn measure<T>(&self, name: &'static str, step: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let result = step();
        let duration = began.elapsed();
        if duration >= MIN_SLOW_STEP {
            // The callback runs the application's log subscriber.
            let _ = catch(|| (self.on_slow_step)(name, duration));
        }
        result
    }

    pub(super) fn enter(&self, actor: &'static str) {
        *lock(&self.actor) = actor;
        self.beat();
    }

    pub(super) fn leave(&self) {
        self.beat();
    }

    /// Increments the heartbeat counter. The increment does not need to be atomic, because only the actors'
    /// thread calls this function.
    fn beat(&self) {
        self.beats.store(self.beats.load(Ordering::Relaxed).wrapping_add(1), Ordering::Release);
    }
}

/// A heartbeat and its last observed state.
struct Watched {
    /// The monitored heartbeat. The watchdog stops monitoring the heartbeat once this is the only remaining
    /// reference to it.
    heartbeat: Arc<Heartbeat>,
    beats: u64,
    since: Instant,
    reported: bool,
}

/// How often the watchdog checks for stalled handlers.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

static WATCHED: Mutex<Vec<Watched>> = Mutex::new(Vec::new());

fn watch(heartbeat: &Arc<Heartbeat>) {
    static START: std::sync::Once = std::sync::Once::new();
    let watched = Watched { heartbeat: heartbeat.clone(), beats: 0, since: Instant::now(), reported: false };
    lock(&WATCHED).push(watched);
    START.call_once(|| {
        let started = thread::Builder::new().name("memberlist-watchdog".into()).spawn(|| {
            loop {
                thread::sleep(CHECK_INTERVAL);
                check(Instant::now());
            }
        });
        if let Err(error) = started {
            tracing::warn!(%error, "cannot start the watchdog; stalled handlers will not be reported");
        }
    });
}

fn check(now: Instant) {
    let mut stalled = Vec::new();
    lock(&WATCHED).retain_mut(|watched| {
        let heartbeat = &watched.heartbeat;
        // Only read the count, because a write would steal the cache line from the actors' thread.
        if Arc::strong_count(heartbeat) == 1 {
            return false;
        }
        let beats = heartbeat.beats.load(Ordering::Acquire);
        if beats != watched.beats || beats % 2 == 0 {
            (watched.beats, watched.since, watched.reported) = (beats, now, false);
        } else if !watched.reported && now - watched.since >= heartbeat.limit {
            watched.reported = true;
            stalled.push((heartbeat.clone(), now - watched.since));
        }
        true
    });
    // Report outside the lock, because reporting may be slow.
    for (heartbeat, since) in stalled {
        let actor = *lock(&heartbeat.actor);
        // Reporting runs the application's log subscriber. A panic there must not kill the watchdog, which
        // all nodes share.
        if let Err(panic) = catch(|| (heartbeat.report)(actor, since)) {
            let _ = catch(
                || tracing::error!(actor, %panic, "watchdog panicked while reporting a stalled handler"),
            );
        }
    }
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
