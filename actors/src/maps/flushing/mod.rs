//! Waits until the holders and the file have this node's writes to a shared map.
//!
//! A flush covers the writes that this node made before the flush began. It ends at its deadline, or as soon as it is
//! *settled*, which the end of each turn checks:
//!
//! - No holder is worth waiting for any longer ([`Holder::is_settled`]).
//! - The file, if there is one, has the writes, or its last save has failed and no retry is running.
//!
//! The report then lists each holder under its [`Outcome`]. The flush has succeeded if no holder is missing, any file
//! has the writes, and this node's copy is synced; see [`FlushReport::is_complete`]. If a holder is unreachable or dead,
//! another holder must also have confirmed the writes, because this node may be the one that is cut off.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Instant;

use memberlist_protocol::membership::NodeId;
use tokio::sync::oneshot;
use tokio::time::timeout_at;

use super::holders::{Holder, Presence, STALL_TIMEOUT};
use super::map_core::MapCore;
use super::saving::Saver;
use crate::public_types::{FlushReport, MissingReason};
use crate::runtime::{LogLine, log, logs, now};

#[cfg(test)]
mod tests;

pub(super) struct Flusher {
    map: Rc<MapCore>,
    saver: Rc<Saver>,
    /// The flushes that wait for holders or for the file. Dropping a sender wakes its flush.
    waiting_flushes: RefCell<Vec<(FlushTarget, oneshot::Sender<()>)>>,
}

/// The writes that a flush covers.
#[derive(Clone, Copy)]
struct FlushTarget {
    /// The end of the write log.
    position: u64,
    /// The revision that the file must reach.
    revision: u64,
}

/// The result of a flush for one holder.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Confirmed,
    /// The holder's copy is not synced yet, and fetches the writes before its application relies on it.
    Unsynced,
    Unreachable,
    Missing(MissingReason),
}

impl Flusher {
    pub(super) fn new(map: Rc<MapCore>, saver: Rc<Saver>) -> Self {
        Self { map, saver, waiting_flushes: RefCell::default() }
    }

    /// Waits until a flush of this node's earlier writes is settled, or until `deadline`.
    pub(super) async fn flush(&self, deadline: Instant) -> FlushReport {
        let _flushing = self.map.flushes.clone();
        let start = now();
        let target = self.current_flush_target();

        let is_confirmed =
            self.map.holders.borrow().all.values().all(|holder| holder.confirmed >= target.position);
        if !is_confirmed || self.saver.has_file() {
            // Wait for at least one turn, so that failed requests can be retried before their failure is
            // reported.
            self.map.local.schedule();
            self.map.flush_began.notify_waiters();
            loop {
                let has_timed_out = timeout_at(deadline.into(), self.until_settled(target)).await.is_err();
                // Check again, because the holders may have changed between the wake-up and this poll.
                if has_timed_out || self.is_settled(target) {
                    break;
                }
            }
        }

        self.build_flush_report(target, start)
    }

    fn current_flush_target(&self) -> FlushTarget {
        let contents = self.map.local.contents();
        FlushTarget { position: contents.log.end(), revision: contents.revision }
    }

    /// Classifies each holder at the end of a flush that began at `start`, and records which holders have kept the
    /// flush waiting. A holder is *stalled* once it has left writes unconfirmed for [`STALL_TIMEOUT`].
    fn build_flush_report(&self, target: FlushTarget, start: Instant) -> FlushReport {
        let mut report = FlushReport::empty(self.map.local.sync_state());
        for (id, holder) in self.map.holders.borrow_mut().all.iter_mut() {
            match holder.outcome(target.position, start) {
                Outcome::Confirmed => report.confirmed.push(id.clone()),
                Outcome::Unsynced => report.unsynced.push(id.clone()),
                Outcome::Unreachable => report.unreachable.push(id.clone()),
                Outcome::Missing(reason) => {
                    report.missing.push((id.clone(), reason));
                    if reason == MissingReason::Timeout {
                        self.record_delay(id, holder, start);
                    }
                }
            }
        }

        if report.confirmed.is_empty() {
            report.unreachable.extend(self.dead_holders_without(target));
        }
        report.save_error = self.saver.save_error(target.revision);
        report
    }

    /// Returns the dead holders that lack the writes of `target`, unless the seeds prove that they are not running.
    fn dead_holders_without(&self, target: FlushTarget) -> Vec<NodeId> {
        let holders = self.map.holders.borrow();
        let mut behind =
            holders.dead.iter().filter(|(_, confirmed)| **confirmed < target.position).peekable();

        let node = &self.map.node;
        let count_refusals = node.core.config.count_refusals;
        if behind.peek().is_none() || node.joining.attempts.are_peers_gone(&node.core.view(), count_refusals)
        {
            return Vec::new();
        }
        behind.map(|(id, _)| id.clone()).collect()
    }

    fn is_settled(&self, target: FlushTarget) -> bool {
        self.map.holders.borrow().all.values().all(|holder| holder.is_settled(target.position))
            && self.saver.is_settled(target.revision)
    }

    /// Completes after the first turn at whose end `target` is settled.
    fn until_settled(&self, target: FlushTarget) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        self.waiting_flushes.borrow_mut().push((target, sender));
        receiver
    }

    /// Wakes the settled flushes by dropping their senders. Each response of a holder causes a turn, so waking all
    /// flushes would cost a poll for each flush and holder.
    pub(super) fn wake_settled(&self) {
        let mut waiting_flushes = self.waiting_flushes.borrow_mut();
        waiting_flushes.retain(|(target, sender)| !sender.is_closed() && !self.is_settled(*target));
    }

    /// Records that a holder has kept a flush waiting since `start`.
    fn record_delay(&self, id: &NodeId, holder: &mut Holder, start: Instant) {
        // A holder that is still fetching a large part of the map has no failed request, but counts as stalled too.
        if start + STALL_TIMEOUT <= now() {
            holder.unanswered_since.get_or_insert(start);
        }

        // A suspect needs no warning here, because the failure detector reports it.
        if holder.is_stalled() && !holder.is_suspect {
            let name = &*self.map.local.name;
            let peer = logs::node(id);
            let line = LogLine::MapNotTaken.of(self.map.subject_with(id));
            log!(
                self.map.node.core, line, warn, name, %peer,
                "a holder does not confirm writes; flushes do not wait for it"
            );
        }
    }
}

impl Holder {
    /// Returns the result for a flush that began at `start`, and that covers the writes before `position`.
    fn outcome(&self, position: u64, start: Instant) -> Outcome {
        // A holder can confirm a position even though it has discarded some of the writes as expired.
        let has_dropped_writes = self.dropped_expired_at.is_some_and(|time| time >= start);
        if self.confirmed >= position && !has_dropped_writes {
            Outcome::Confirmed
        } else if !self.is_required() && !self.is_stalled() {
            // A stalled holder does not count as unsynced, because its notice that it is synced may be lost.
            Outcome::Unsynced
        } else if has_dropped_writes {
            Outcome::Missing(MissingReason::Expired)
        } else if self.presence == Presence::Unreachable {
            Outcome::Unreachable
        } else {
            Outcome::Missing(self.failure.unwrap_or(MissingReason::Timeout))
        }
    }

    /// Returns true if a flush no longer needs to wait for this peer. The flush covers the writes before
    /// `position` in this node's write log.
    fn is_settled(&self, position: u64) -> bool {
        let has_failed = match self.failure {
            // Otherwise one stalled holder would make every flush last until its deadline.
            None | Some(MissingReason::Timeout) => self.is_stalled(),
            // A refusal is final once all writes were sent and no further request is running.
            Some(_refusal) => self.pushed >= position && !self.confirm_job.is_running(),
        };
        let is_awaited = self.is_required() && self.presence != Presence::Unreachable && !self.is_suspect;
        self.confirmed >= position || !is_awaited || has_failed
    }
}
