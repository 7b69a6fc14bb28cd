//! The watchdog: one thread per process that finds handlers which hang. They cannot be stopped, but reported.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use super::panic::{catch, lock};

type Report = Box<dyn Fn(&'static str, Duration) + Send + Sync>;

/// The heartbeat of the actors of one thread, of which one runs at a time.
pub(crate) struct Pulse {
    /// Odd while a handler runs.
    beats: AtomicU64,
    actor: Mutex<&'static str>,
    limit: Duration,
    report: Report,
}

impl Pulse {
    /// A pulse that the watchdog checks. A handler that runs for longer than `limit` is reported once, on the watchdog's
    /// thread.
    pub(crate) fn watched(limit: Duration, report: Report) -> Arc<Self> {
        let pulse = Arc::new(Self { beats: AtomicU64::new(0), actor: Mutex::new(""), limit, report });
        watch(&pulse);
        pulse
    }

    pub(super) fn enter(&self, actor: &'static str) {
        *lock(&self.actor) = actor;
        self.beat();
    }

    pub(super) fn leave(&self) {
        self.beat();
    }

    /// Changes the heartbeat. Only the thread of these actors calls this, so load and store need no atomic addition.
    fn beat(&self) {
        self.beats.store(self.beats.load(Ordering::Relaxed).wrapping_add(1), Ordering::Release);
    }
}

/// A pulse as the watchdog last saw it.
struct Watched {
    /// The pulse, which is removed when the watchdog holds the last reference.
    pulse: Arc<Pulse>,
    beats: u64,
    since: Instant,
    reported: bool,
}

/// The interval between two checks.
const LOOK: Duration = Duration::from_millis(100);

static WATCHED: Mutex<Vec<Watched>> = Mutex::new(Vec::new());

fn watch(pulse: &Arc<Pulse>) {
    static START: std::sync::Once = std::sync::Once::new();
    let watched = Watched { pulse: pulse.clone(), beats: 0, since: Instant::now(), reported: false };
    lock(&WATCHED).push(watched);
    START.call_once(|| {
        let started = thread::Builder::new().name("memberlist-watchdog".into()).spawn(|| {
            loop {
                thread::sleep(LOOK);
                look(Instant::now());
            }
        });
        if let Err(error) = started {
            tracing::warn!(%error, "no watchdog: handlers that hang are not reported");
        }
    });
}

fn look(now: Instant) {
    let mut stalled = Vec::new();
    lock(&WATCHED).retain_mut(|watched| {
        let pulse = &watched.pulse;
        // This only reads: a write would take the cache line from the actors' thread.
        if Arc::strong_count(pulse) == 1 {
            return false;
        }
        let beats = pulse.beats.load(Ordering::Acquire);
        if beats != watched.beats || beats % 2 == 0 {
            (watched.beats, watched.since, watched.reported) = (beats, now, false);
        } else if !watched.reported && now - watched.since >= pulse.limit {
            watched.reported = true;
            stalled.push((pulse.clone(), now - watched.since));
        }
        true
    });
    // Without the lock, since a report may take long.
    for (pulse, since) in stalled {
        let actor = *lock(&pulse.actor);
        // A report runs the application's log subscriber, whose panic must not end the watchdog of all nodes.
        if let Err(panic) = catch(|| (pulse.report)(actor, since)) {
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
    fn watchdog_reports_once_a_handler_that_hangs() {
        let (sender, reports) = mpsc::channel();
        let report = move |actor, since| sender.send((actor, since)).unwrap();
        let pulse = Pulse::watched(Duration::from_millis(150), Box::new(report));
        for _ in 0..3 {
            pulse.enter("quick");
            pulse.leave();
        }
        pulse.enter("slow");
        let (actor, since) = reports.recv_timeout(Duration::from_secs(10)).unwrap();
        assert_eq!(actor, "slow");
        assert!(since >= Duration::from_millis(150));
        assert!(reports.recv_timeout(Duration::from_millis(500)).is_err(), "once is enough");
        pulse.leave();
    }

    #[test]
    fn watchdog_continues_after_a_report_has_panicked() {
        let (sender, reports) = mpsc::channel();
        let report = move |actor, _| {
            sender.send(actor).unwrap();
            panic!("the log subscriber fails");
        };
        let pulse = Pulse::watched(Duration::ZERO, Box::new(report));
        for actor in ["first", "second"] {
            pulse.enter(actor);
            assert_eq!(reports.recv_timeout(Duration::from_secs(60)), Ok(actor));
            pulse.leave();
        }
    }
}
