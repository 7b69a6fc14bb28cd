//! The stages and deadlines of a host's leave.
//!
//! All deadlines in this module are derived from the deadline for leaving, and reserve time to send the
//! states of the stopped actors.

use std::time::{Duration, Instant};

use actix_memberlist::Cluster;
use actix_memberlist::internal::{self, Wait};
use tokio::sync::oneshot;

use super::last_host::LastHost;
use super::slot::STATE_RETENTION;
use crate::keyed::clock::MAX_DURATION;
use crate::placement::offers::Hosting;

/// The time allowed for peers to learn that this host is leaving. In best-effort placement, a leaving host
/// keeps its slots for this long, unless a peer requests a slot release earlier.
pub(crate) const ANNOUNCEMENT_TIME: Duration = Duration::from_millis(300);

/// How long a leaving host keeps running after it has released all its slots. The delay gives the host time
/// to send its last responses. It also helps when several hosts leave together, because a slot may then
/// change owner again.
const LINGER: Duration = Duration::from_millis(50);

/// The maximum time reserved at the end of a graceful leave for sending actor states to their new hosts.
const MAX_SENDING_TIME: Duration = Duration::from_secs(1);

/// How long `stop_hosting` waits for another host that can take over the actor states. A fixed timeout is
/// needed because `stop_hosting` has no deadline.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(3);

/// The deadlines for the stages of a graceful leave, in chronological order.
#[derive(Clone, Copy)]
struct LeaveDeadlines {
    /// The deadline for this host to remove itself from the host list in the lease store. If the host is
    /// still listed at this time, it stops its actors anyway. Used only in fenced placement.
    suspend: Instant,
    /// The time by which all actors must have stopped.
    stop_actors: Instant,
    /// The end of the wait for another host that can take over the actor states.
    find_successor: Instant,
    /// The last time at which actor states may be sent. A later transfer could not be acknowledged before the
    /// node leaves, so this host would not know whether the states arrived.
    send_states: Instant,
    /// The time at which the host gives up on whatever it has not handed off.
    finish: Instant,
    /// If the node is still a member at this time, the leave is treated as cancelled and the host takes slots
    /// again.
    cancel: Instant,
}

impl LeaveDeadlines {
    fn new(now: Instant, timeout: Duration) -> Self {
        let deadline = now + timeout;
        // The actors must stop when only `sending_time` is left. The next three deadlines divide that time.
        let sending_time = (timeout / 5).min(MAX_SENDING_TIME);
        Self {
            suspend: now + timeout / 3,
            stop_actors: deadline - sending_time,
            find_successor: deadline - sending_time * 6 / 10,
            send_states: deadline - sending_time * 3 / 10,
            finish: deadline - sending_time / 10,
            cancel: now + timeout.max(ANNOUNCEMENT_TIME) * 2,
        }
    }
}

/// The progress of a host that is handing off all its slots.
pub(crate) struct Leaving {
    began: Instant,
    /// The time by which peers are assumed to know that this host is leaving. Used only in best-effort
    /// placement.
    pub(crate) withdrawal_known_at: Instant,
    /// The deadlines for the stages of the node's graceful leave, or `None` if the node stays in the cluster
    /// and only stops hosting.
    deadlines: Option<LeaveDeadlines>,
    /// Whether the actors were stopped while the lease store still listed this host. Used only in fenced
    /// placement.
    pub(crate) is_suspended: bool,
    /// Since when the host has had nothing left to hand off.
    drained_since: Option<Instant>,
    /// Whether the host shuts down permanently once it has handed off its slots.
    is_permanent: bool,
    /// The tasks that wait for the end of the handoff.
    waiters: Vec<oneshot::Sender<()>>,
    logged_wait: Option<LoggedWait>,
}

/// This host's entry in the log line that lists what a slow leave waits for.
struct LoggedWait {
    _entry: Wait,
    /// Whether the entry names a missing successor.
    lacks_successor: bool,
}

impl Leaving {
    /// `timeout` is the time allowed for the node's leave, or `None` if the node only stops hosting.
    pub(crate) fn new(timeout: Option<Duration>, now: Instant) -> Self {
        let announcement_time = match timeout {
            Some(timeout) => ANNOUNCEMENT_TIME.min(timeout / 3),
            None => ANNOUNCEMENT_TIME,
        };
        Self {
            began: now,
            withdrawal_known_at: now + announcement_time,
            deadlines: None,
            is_suspended: false,
            drained_since: None,
            is_permanent: false,
            waiters: Vec::new(),
            logged_wait: None,
        }
    }

    /// Returns the time by which the actors must have stopped if a leave begins now.
    pub(crate) fn stop_deadline(timeout: Duration, now: Instant) -> Instant {
        LeaveDeadlines::new(now, timeout.min(MAX_DURATION)).stop_actors
    }

    /// Adds a request to leave, whose `done` is notified at the end of the handoff.
    ///
    /// With a `timeout`, the node is leaving, and the result is the time by which the actors must have stopped.
    /// Without one, the node only stops hosting, which cannot be cancelled.
    pub(crate) fn request(
        &mut self,
        timeout: Option<Duration>,
        done: Option<oneshot::Sender<()>>,
        now: Instant,
    ) -> Option<Instant> {
        if let Some(done) = done {
            self.waiters.push(done);
        }
        let Some(timeout) = timeout else {
            self.is_permanent = true;
            return None;
        };

        let deadlines = LeaveDeadlines::new(now, timeout.min(MAX_DURATION));
        self.deadlines = Some(deadlines);
        Some(deadlines.stop_actors)
    }

    /// Wakes the tasks that wait for the handoff.
    pub(crate) fn finish(&mut self) {
        for waiter in self.waiters.drain(..) {
            let _ = waiter.send(());
        }
    }

    /// Returns when this host stops waiting for another host that can take over the actor states.
    pub(crate) fn successor_deadline(&self, last_host: &LastHost) -> Instant {
        let deadline = match self.deadlines {
            Some(deadlines) => deadlines.find_successor,
            None => self.began + SUCCESSOR_TIMEOUT,
        };
        match last_host.gives_up_at {
            Some(gives_up_at) => deadline.min(gives_up_at),
            None => deadline,
        }
    }

    /// Returns the next deadline after `now` at which the host must act.
    pub(crate) fn next_deadline(&self, last_host: &LastHost, now: Instant) -> Option<Instant> {
        let candidates = [
            self.deadlines.map(|deadlines| deadlines.suspend),
            self.deadlines.map(|deadlines| deadlines.finish),
            Some(self.successor_deadline(last_host)),
        ];
        candidates.into_iter().flatten().filter(|deadline| now < *deadline).min()
    }

    pub(crate) fn must_suspend(&self, now: Instant) -> bool {
        self.deadlines.is_some_and(|deadlines| deadlines.suspend <= now)
    }

    pub(crate) fn has_timed_out(&self, now: Instant) -> bool {
        self.deadlines.is_some_and(|deadlines| deadlines.finish <= now)
    }

    pub(crate) fn is_cancelled(&self, now: Instant) -> bool {
        !self.is_permanent && self.deadlines.is_some_and(|deadlines| deadlines.cancel <= now)
    }

    /// Returns whether the host may keep waiting for its backups to move. A leave's own deadline ends that wait, but
    /// `stop_hosting` has no deadline and needs a limit here.
    pub(crate) fn may_wait_for_backups(&self, now: Instant) -> bool {
        self.has_deadline() || now < self.began + STATE_RETENTION
    }

    /// Records whether the host has anything left to hand off. If it has not, returns when it may stop.
    pub(crate) fn linger(
        &mut self,
        is_drained: bool,
        may_get_requests: bool,
        now: Instant,
    ) -> Option<Instant> {
        if !is_drained {
            self.drained_since = None;
            return None;
        }

        let drained_since = *self.drained_since.get_or_insert(now);
        // Peers keep sending requests until they have learned of the leave.
        let linger = if may_get_requests && self.has_deadline() { ANNOUNCEMENT_TIME } else { LINGER };
        Some(drained_since + linger)
    }

    /// Tells the node what its leave waits for.
    pub(crate) fn describe_wait(
        &mut self,
        node: &Cluster,
        hosting: Hosting,
        name: &str,
        lacks_successor: bool,
    ) {
        if self.waiters.is_empty() {
            self.logged_wait = None;
            return;
        }
        let is_logged =
            self.logged_wait.as_ref().is_some_and(|logged| logged.lacks_successor == lacks_successor);
        if is_logged {
            return;
        }

        let action = if lacks_successor { "a replica to take over" } else { "the handoff of" };
        let work = if hosting == Hosting::Singleton { "job" } else { "keyed actors" };
        let entry = internal::begin_wait(node, format!("{action} the {work} {name:?}"));
        self.logged_wait = Some(LoggedWait { _entry: entry, lacks_successor });
    }

    pub(crate) fn is_permanent(&self) -> bool {
        self.is_permanent
    }

    pub(crate) fn has_deadline(&self) -> bool {
        self.deadlines.is_some()
    }

    /// Returns the time by which this host must know which of its successors respond. That is half-way to the
    /// `suspend` deadline, which leaves the other half for the write to the lease store.
    pub(crate) fn ping_deadline(&self) -> Option<Instant> {
        let time_to_suspend = self.deadlines?.suspend.saturating_duration_since(self.began);
        Some(self.began + time_to_suspend / 2)
    }

    /// Returns whether the host has had nothing to hand off for at least `LINGER`.
    pub(crate) fn has_stayed_drained(&self, now: Instant) -> bool {
        self.drained_since.is_some_and(|since| since + LINGER <= now)
    }

    pub(crate) fn may_send_states(&self, now: Instant) -> bool {
        self.deadlines.is_none_or(|deadlines| now < deadlines.send_states)
    }
}
