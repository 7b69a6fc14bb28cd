//! The last contact with other members: after a long silence they may have declared this node dead.

use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, SystemTime};

use memberlist_protocol::config::Config;
use memberlist_protocol::detector::contact::LastContact;

use crate::runtime::clock::now;
use crate::supervisor::lock;

/// The node's wall clock. It may be stepped in either direction at any time.
pub(crate) type TimeOfDay = Box<dyn Fn() -> SystemTime + Send + Sync>;

/// The last contact, by the node's clock and by the wall clock, which goes on while a host is suspended.
pub(crate) struct ContactClock {
    time_of_day: TimeOfDay,
    last: Mutex<(LastContact, Option<SystemTime>)>,
    /// Whether others have reached this node since the last call of [`take_probed`](Self::take_probed).
    probed: AtomicBool,
}

impl ContactClock {
    pub(crate) fn new(time_of_day: TimeOfDay) -> Self {
        Self { time_of_day, last: Mutex::default(), probed: AtomicBool::new(false) }
    }

    /// Records an answer to a message sent at `sent`. Returns how long there had been none, if that was long enough for the
    /// others to declare this node dead.
    pub(crate) fn answered(&self, sent: Instant, config: &Config, members: usize) -> Option<Duration> {
        let wall = (self.time_of_day)();
        let mut contact = lock(&self.last);
        contact.0.answered(sent, now(), config, members);
        let silent = has_slept(contact.1, wall, config, members);
        if silent.is_some() {
            contact.0.doubt(now(), config, members);
        }
        // Not the maximum of both: after a step backwards, that would hide every suspension until the clock has caught up.
        contact.1 = Some(wall);
        silent
    }

    /// Records a ping that has reached this node at the address that it advertises.
    pub(crate) fn probed(&self) {
        self.probed.store(true, Relaxed);
    }

    /// Whether there was such a ping since the last call.
    pub(crate) fn take_probed(&self) -> bool {
        self.probed.swap(false, Relaxed)
    }

    /// Returns true if the other members cannot have declared this node dead.
    pub(crate) fn is_recent(&self, config: &Config, members: usize) -> bool {
        let (contact, since) = *lock(&self.last);
        has_slept(since, (self.time_of_day)(), config, members).is_none()
            && contact.is_sure(now(), config, members)
    }
}

/// The time since the last contact by the wall clock, if the others may have declared this node dead since then.
fn has_slept(
    since: Option<SystemTime>,
    wall: SystemTime,
    config: &Config,
    members: usize,
) -> Option<Duration> {
    let passed = since.and_then(|since| wall.duration_since(since).ok());
    passed.filter(|passed| *passed > LastContact::limit(config, members))
}
