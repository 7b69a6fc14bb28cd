//! Tracks the last contact with peers. After a long time without contact, peers may have declared this node
//! dead.

use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, SystemTime};

use memberlist_protocol::config::Config;
use memberlist_protocol::detector::contact::LastContact;
use memberlist_protocol::internal::lock;

use crate::runtime::clock::now;

/// A function that reads the node's wall clock. The clock may jump forwards or backwards at any time.
pub(crate) type TimeOfDay = Box<dyn Fn() -> SystemTime + Send + Sync>;

/// Tracks when this node last had contact with a peer, using both the monotonic clock and the wall clock. The
/// wall clock is needed because it keeps running while the host is suspended.
pub(crate) struct ContactClock {
    time_of_day: TimeOfDay,
    last: Mutex<(LastContact, Option<SystemTime>)>,
    /// Whether a peer has pinged this node since the last call to [`take_probed`](Self::take_probed).
    probed: AtomicBool,
}

impl ContactClock {
    pub(crate) fn new(time_of_day: TimeOfDay) -> Self {
        Self { time_of_day, last: Mutex::default(), probed: AtomicBool::new(false) }
    }

    /// Records a peer's answer to a message. `sent` is the time at which this node sent the message.
    ///
    /// The answer may end an outage that was long enough for peers to declare this node dead. In that case,
    /// returns the duration of the outage. Otherwise, returns `None`.
    pub(crate) fn answered(&self, sent: Instant, config: &Config, members: usize) -> Option<Duration> {
        let wall = (self.time_of_day)();
        let mut contact = lock(&self.last);
        contact.0.answered(sent, now(), config, members);
        let silent = long_silence(contact.1, wall, config, members);
        if silent.is_some() {
            contact.0.doubt(now(), config, members);
        }
        // Always store the current time, even if it is earlier than the stored time. Keeping the later time
        // after the clock jumps backwards would hide every suspension until the clock catches up.
        contact.1 = Some(wall);
        silent
    }

    /// Records that peers have declared this node dead, although they still answer it.
    pub(crate) fn doubt(&self, now: Instant, config: &Config, members: usize) {
        lock(&self.last).0.doubt(now, config, members);
    }

    /// Forgets the last contact, so that the time until the next contact does not count as an outage.
    pub(crate) fn forget(&self) {
        *lock(&self.last) = Default::default();
    }

    /// Records that a ping reached this node at its advertised address.
    pub(crate) fn probed(&self) {
        self.probed.store(true, Relaxed);
    }

    /// Returns true if a ping has reached this node at its advertised address since the previous call to this
    /// method.
    pub(crate) fn take_probed(&self) -> bool {
        self.probed.swap(false, Relaxed)
    }

    /// Returns true if this node was recently in contact with a peer. A contact is recent if the other
    /// members cannot have declared the node dead since then.
    pub(crate) fn is_recent(&self, config: &Config, members: usize) -> bool {
        let (contact, since) = *lock(&self.last);
        long_silence(since, (self.time_of_day)(), config, members).is_none()
            && contact.is_sure(now(), config, members)
    }
}

/// Returns the wall-clock time that has elapsed since the last contact with a peer. Returns `None` if that
/// time is too short for peers to have declared this node dead.
fn long_silence(
    since: Option<SystemTime>,
    wall: SystemTime,
    config: &Config,
    members: usize,
) -> Option<Duration> {
    let passed = since.and_then(|since| wall.duration_since(since).ok());
    passed.filter(|passed| *passed > LastContact::limit(config, members))
}
