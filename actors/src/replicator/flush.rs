//! Waits until other copies have this node's writes, either for a flush or for the handoff before a close or
//! a leave.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use memberlist_protocol::membership::NodeId;
use tokio::time::{sleep_until, timeout_at};

use super::holders::{Holder, Presence};
use super::replication::Replication;
use super::wire::Receipt;
use crate::metrics::DropReason;
use crate::public_types::{FlushReport, MissingReason};
use crate::runtime::{LogLine, after, log, now};

/// The number of holders that are asked concurrently to take over a map, because a holder may be
/// unresponsive.
const MAX_HANDOFF_CANDIDATES: usize = 3;

/// The delay before a holder is asked again.
const HANDOFF_RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// The interval between searches for a successor that runs version 0.1.2.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// How long the remaining holders have to confirm the last writes, once one holder has taken over the map.
const LAST_WRITES_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason for a handoff, which determines how long to wait for a holder to take over the map.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    /// The node is leaving. During a deploy, a successor may be about to open the map.
    Leave,
    /// The application is closing the map.
    Close,
}

impl Replication {
    /// Waits until every reachable holder and the file have the writes that this node has made so far.
    pub(super) async fn flush(&self, deadline: Instant) -> FlushReport {
        let (_flushing, start) = (self.flushes.clone(), now());
        let (position, revision) = {
            let contents = self.replica.contents();
            (contents.log.end(), contents.revision)
        };
        let is_settled = || {
            self.holders.borrow().all.values().all(|holder| holder.is_settled(position))
                && self.file.get().is_none_or(|file| file.is_settled(revision))
        };
        let is_confirmed = self.holders.borrow().all.values().all(|holder| holder.confirmed >= position);
        if !is_confirmed || self.file.get().is_some() {
            // A turn starts the attempts that are due, so earlier failures count only after the next turn.
            self.replica.schedule();
            while timeout_at(deadline.into(), self.progress.notified()).await.is_ok() && !is_settled() {}
        }
        let mut report = FlushReport::empty(self.replica.sync_state());
        for (id, holder) in &self.holders.borrow().all {
            if holder.dropped_expired_at.is_some_and(|time| time >= start) {
                report.missing.push((id.clone(), MissingReason::Expired));
            } else if holder.confirmed >= position {
                report.confirmed.push(id.clone());
            } else if holder.presence == Presence::Unreachable {
                report.unreachable.push(id.clone());
            } else {
                report.missing.push((id.clone(), holder.failure.unwrap_or(MissingReason::Timeout)));
            }
        }
        report.save_error = self.file.get().and_then(|file| file.error(revision));
        report
    }

    /// Flushes the map, and waits until a remaining holder has the whole copy. Returns the report, and true
    /// if dropping this node's copy would lose entries. Local writes must already be refused.
    pub(super) async fn hand_over(&self, within: Duration, ending: Ending) -> (FlushReport, bool) {
        let (deadline, flushing) = (after(within), self.flushes.clone());
        self.retry_now();
        let has_writes = self.replica.read(|map| map.size() > 0);
        let is_taken =
            has_writes && timeout_at(deadline.into(), self.find_successor(ending)).await == Ok(true);
        let mut report =
            self.flush(if is_taken { deadline.min(after(LAST_WRITES_TIMEOUT)) } else { deadline }).await;
        if let Some(file) = self.file.get() {
            // Saving the file may take longer than the holders' timeout.
            let revision = self.replica.contents().revision;
            while !file.is_settled(revision)
                && timeout_at(deadline.into(), self.progress.notified()).await.is_ok()
            {}
            report.save_error = file.error(revision);
        }
        drop(flushing);
        let is_saved = self.file.get().is_some() && report.save_error.is_none();
        let entries = self.replica.read(|map| map.len());
        let is_lost = entries > 0 && !is_taken && !is_saved;
        if is_lost && ending == Ending::Leave {
            self.node.counters.drop(DropReason::LostMap);
            let (name, line) = (&*self.replica.name, LogLine::NotHandedOver.of(self.subject()));
            log!(self.node, line, warn, name, entries, "no member confirmed the handoff of a shared value");
        }
        if has_writes && !is_taken {
            // These holders have this node's own writes, but not its whole copy.
            report.confirmed.retain(|id| {
                let failure = self.holder(id).and_then(|holder| holder.failure);
                report.missing.extend(failure.map(|failure| (id.clone(), failure)));
                failure.is_none()
            });
        }
        (report, is_lost)
    }

    fn retry_now(&self) {
        for holder in self.holders.borrow_mut().all.values_mut() {
            holder.push.reset_backoff();
            holder.confirm.reset_backoff();
        }
        self.file.get().inspect(|file| file.reset_backoff());
        self.replica.schedule();
    }

    /// Returns true once a remaining holder has confirmed the whole copy, or false if no holder can.
    async fn find_successor(&self, ending: Ending) -> bool {
        let (mut requests, mut asking) = (FuturesUnordered::new(), BTreeSet::new());
        // Asking a holder that is leaving or has refused would give the same answer again.
        let (mut retry_at, mut declined) = (BTreeMap::<NodeId, Instant>::new(), BTreeSet::new());
        let mut next_search = (ending == Ending::Leave).then(now);
        loop {
            retry_at.retain(|_, time| *time > now());
            let is_candidate = |id: &NodeId| !retry_at.contains_key(id) && !declined.contains(id);
            while asking.len() < MAX_HANDOFF_CANDIDATES
                && let Some(id) = self.pick_holder(|id| is_candidate(id) && !asking.contains(id))
            {
                asking.insert(id.clone());
                requests.push(async move { (self.confirm(&id).await, id) });
            }
            if asking.is_empty() && retry_at.is_empty() {
                let view = self.node.view();
                let others_stay =
                    view.alive().any(|other| other.id != view.local().id && !declined.contains(&other.id));
                if ending == Ending::Close || !others_stay {
                    return false;
                }
                if next_search.is_some_and(|time| time <= now()) {
                    // An introduction can be lost, and a successor that runs version 0.1.2 sends none.
                    self.ask_all_members();
                    next_search = (!self.node.all_have_version_4()).then(|| after(SEARCH_INTERVAL));
                }
                // A map with only tombstones is not worth waiting for a successor.
                if !self.has_unasked_members() && self.replica.read(|map| map.is_empty()) {
                    return false;
                }
            }
            let timers = retry_at.values().copied().chain(next_search.filter(|time| *time > now()));
            let next_timer = timers.min().unwrap_or_else(|| after(Duration::MAX));
            tokio::select! {
                biased;
                Some((receipt, id)) = requests.next() => {
                    asking.remove(&id);
                    match receipt {
                        Receipt::Merged => return true,
                        Receipt::Refused(MissingReason::Timeout) => drop(retry_at.insert(id, after(HANDOFF_RETRY_BACKOFF))),
                        Receipt::MergedButLeaving | Receipt::Refused(_) => drop(declined.insert(id)),
                        Receipt::NotOpen => {}
                    }
                }
                () = self.progress.notified() => {}
                () = sleep_until(next_timer.into()) => {}
            }
        }
    }

    fn pick_holder(&self, is_wanted: impl Fn(&NodeId) -> bool) -> Option<NodeId> {
        self.holders.borrow().pick(&self.node.shared, is_wanted)
    }
}

impl Holder {
    /// Returns true if a flush of the writes before `position` does not need to wait for this holder.
    fn is_settled(&self, position: u64) -> bool {
        let has_refused = self.failure.is_some() && self.pushed >= position && !self.confirm.is_running();
        // Otherwise one stalled holder would make every flush last until its deadline.
        let is_stalled = self.failure == Some(MissingReason::Timeout);
        self.confirmed >= position || self.presence == Presence::Unreachable || has_refused || is_stalled
    }
}
