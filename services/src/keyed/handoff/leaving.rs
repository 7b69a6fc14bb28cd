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
    stop_actors: Instant,
    find_successor: Instant,
    /// The last time at which actor states may be sent. A later transfer could not be acknowledged before the
    /// node leaves, so this host would not know whether the states arrived.
    send_states: Instant,
    finish: Instant,
    /// If the node is still a member at this time, the leave is treated as cancelled and the host takes slots
    /// again.
    cancel: Instant,
}

impl LeaveDeadlines {
    fn new(now: Instant, within: Duration) -> Self {
        let deadline = now + within;
        let sending = (within / 5).min(MAX_SENDING_TIME);
        Self {
            suspend: now + within / 3,
            stop_actors: deadline - sending,
            find_successor: deadline - sending * 6 / 10,
            send_states: deadline - sending * 3 / 10,
            finish: deadline - sending / 10,
            cancel: now + within.max(ANNOUNCEMENT_TIME) * 2,
        }
    }
}

pub(crate) struct Leaving {
    began: Instant,
    /// The time by which peers are assumed to know that this host is leaving. Used only in best-effort
    /// placement.
    pub(crate) announced: Instant,
    /// The deadlines for the stages of the node's graceful leave, or `None` if the node stays in the cluster
    /// and only stops hosting.
    schedule: Option<LeaveDeadlines>,
    /// Whether the actors were stopped while the lease store still listed this host. Used only in fenced
    /// placement.
    pub(crate) is_suspended: bool,
    drained_since: Option<Instant>,
    /// Whether the host shuts down permanently once it has handed off its slots.
    is_permanent: bool,
    waiting: Vec<oneshot::Sender<()>>,
    /// The entry in the node's log of a slow leave, and whether that entry names a missing successor.
    logged_wait: Option<(Wait, bool)>,
}

impl Leaving {
    /// `within` is the time allowed for the node's leave, or `None` if the node only stops hosting.
    pub(crate) fn new(within: Option<Duration>, now: Instant) -> Self {
        Self {
            began: now,
            announced: now + within.map_or(ANNOUNCEMENT_TIME, |within| ANNOUNCEMENT_TIME.min(within / 3)),
            schedule: None,
            is_suspended: false,
            drained_since: None,
            is_permanent: false,
            waiting: Vec::new(),
            logged_wait: None,
        }
    }

    /// Returns the time by which the actors must have stopped if a leave begins now.
    pub(crate) fn stop_deadline(within: Duration, now: Instant) -> Instant {
        LeaveDeadlines::new(now, within.min(MAX_DURATION)).stop_actors
    }

    /// Adds a request to leave. Returns the time by which the actors must have stopped, if it sets one.
    pub(crate) fn request(
        &mut self,
        within: Option<Duration>,
        done: Option<oneshot::Sender<()>>,
        now: Instant,
    ) -> Option<Instant> {
        self.is_permanent |= within.is_none();
        self.waiting.extend(done);
        let schedule = self.schedule.insert(LeaveDeadlines::new(now, within?.min(MAX_DURATION)));
        Some(schedule.stop_actors)
    }

    /// Wakes the tasks that wait for the handoff.
    pub(crate) fn finish(&mut self) {
        self.waiting.drain(..).for_each(|waiting| _ = waiting.send(()));
    }

    pub(crate) fn successor_deadline(&self, last_host: &LastHost) -> Instant {
        let limit = self.schedule.map_or(self.began + SUCCESSOR_TIMEOUT, |schedule| schedule.find_successor);
        last_host.gives_up.map_or(limit, |gives_up| gives_up.min(limit))
    }

    pub(crate) fn next_deadline(&self, last_host: &LastHost, now: Instant) -> Option<Instant> {
        let limits = self.schedule.into_iter().flat_map(|schedule| [schedule.suspend, schedule.finish]);
        limits.chain([self.successor_deadline(last_host)]).filter(|at| now < *at).min()
    }

    pub(crate) fn must_suspend(&self, now: Instant) -> bool {
        self.schedule.is_some_and(|schedule| schedule.suspend <= now)
    }

    pub(crate) fn is_over(&self, now: Instant) -> bool {
        self.schedule.is_some_and(|schedule| schedule.finish <= now)
    }

    pub(crate) fn is_cancelled(&self, now: Instant) -> bool {
        !self.is_permanent && self.schedule.is_some_and(|schedule| schedule.cancel <= now)
    }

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
        self.drained_since = is_drained.then(|| self.drained_since.unwrap_or(now));
        let linger = if may_get_requests && self.has_deadline() { ANNOUNCEMENT_TIME } else { LINGER };
        Some(self.drained_since? + linger)
    }

    /// Tells the node what its leave waits for.
    pub(crate) fn describe_wait(
        &mut self,
        node: &Cluster,
        hosting: Hosting,
        name: &str,
        lacks_successor: bool,
    ) {
        if self.waiting.is_empty() {
            self.logged_wait = None;
        } else if self.logged_wait.as_ref().is_none_or(|(_, logged)| *logged != lacks_successor) {
            let action = if lacks_successor { "a replica to take over" } else { "the handoff of" };
            let work = if hosting == Hosting::Job { "job" } else { "keyed actors" };
            let wait = internal::begin_wait(node, format!("{action} the {work} {name:?}"));
            self.logged_wait = Some((wait, lacks_successor));
        }
    }

    pub(crate) fn is_permanent(&self) -> bool {
        self.is_permanent
    }

    pub(crate) fn has_deadline(&self) -> bool {
        self.schedule.is_some()
    }

    /// Returns the time by which this host must know which of its successors respond.
    pub(crate) fn ping_deadline(&self) -> Option<Instant> {
        self.schedule.map(|schedule| self.began + schedule.suspend.saturating_duration_since(self.began) / 2)
    }

    pub(crate) fn is_drained(&self, now: Instant) -> bool {
        self.drained_since.is_some_and(|since| since + LINGER <= now)
    }

    pub(crate) fn may_send_states(&self, now: Instant) -> bool {
        self.schedule.is_none_or(|schedule| now < schedule.send_states)
    }
}
