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
    last_contact: Mutex<ContactTimes>,
    /// Whether a peer has pinged this node since the last call to [`take_probed`](Self::take_probed).
    was_probed: AtomicBool,
}

/// The time of the last contact, on both clocks.
#[derive(Clone, Copy, Default)]
struct ContactTimes {
    monotonic: LastContact,
    wall: Option<SystemTime>,
}

impl ContactClock {
    pub(crate) fn new(time_of_day: TimeOfDay) -> Self {
        Self { time_of_day, last_contact: Mutex::default(), was_probed: AtomicBool::new(false) }
    }

    /// Records a peer's response to a message that this node sent at `sent_at`.
    ///
    /// The response may end an outage that was long enough for peers to declare this node dead. In that case,
    /// returns the duration of the outage. Otherwise, returns `None`.
    pub(crate) fn record_response(
        &self,
        sent_at: Instant,
        config: &Config,
        member_count: usize,
    ) -> Option<Duration> {
        let wall_now = (self.time_of_day)();
        let mut last_contact = lock(&self.last_contact);
        last_contact.monotonic.answered(sent_at, now(), config, member_count);

        // The monotonic clock may stop while the host is suspended. After an outage on the wall clock, the monotonic
        // record must therefore be marked as doubtful explicitly.
        let outage = last_contact.long_outage(wall_now, config, member_count);
        if outage.is_some() {
            last_contact.monotonic.doubt(now(), config, member_count);
        }

        // Always store the current time, even if it is earlier than the stored time. Keeping the later time
        // after the clock jumps backwards would hide every suspension until the clock catches up.
        last_contact.wall = Some(wall_now);
        outage
    }

    /// Records that peers have declared this node dead, although they still respond to it. The contact then does not
    /// count as [recent](Self::is_recent) for a while.
    pub(crate) fn doubt(&self, now: Instant, config: &Config, member_count: usize) {
        lock(&self.last_contact).monotonic.doubt(now, config, member_count);
    }

    /// Forgets the last contact, so that the time until the next contact does not count as an outage.
    pub(crate) fn forget(&self) {
        *lock(&self.last_contact) = ContactTimes::default();
    }

    /// Records that a ping reached this node at its advertised address.
    pub(crate) fn probed(&self) {
        self.was_probed.store(true, Relaxed);
    }

    /// Returns true if a ping has reached this node at its advertised address since the previous call to this
    /// method.
    pub(crate) fn take_probed(&self) -> bool {
        self.was_probed.swap(false, Relaxed)
    }

    /// Returns true if this node was recently in contact with a peer. A contact is recent if the other
    /// members cannot have declared the node dead since then.
    pub(crate) fn is_recent(&self, config: &Config, member_count: usize) -> bool {
        let last_contact = *lock(&self.last_contact);
        let wall_now = (self.time_of_day)();
        let outage = last_contact.long_outage(wall_now, config, member_count);
        outage.is_none() && last_contact.monotonic.is_sure(now(), config, member_count)
    }
}

impl ContactTimes {
    /// Returns the wall-clock time that has elapsed since the last contact with a peer. Returns `None` if that
    /// time is too short for peers to have declared this node dead.
    fn long_outage(&self, wall_now: SystemTime, config: &Config, member_count: usize) -> Option<Duration> {
        let elapsed = wall_now.duration_since(self.wall?).ok()?;
        (elapsed > LastContact::limit(config, member_count)).then_some(elapsed)
    }
}
