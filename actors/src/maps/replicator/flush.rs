//! Waits until other members have received this node's writes to a shared map. An explicit flush uses this
//! module. So does the handoff that precedes closing the map or leaving the cluster.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use memberlist_protocol::internal::{SortedMap, SortedSet};
use memberlist_protocol::membership::NodeId;
use tokio::sync::oneshot;
use tokio::time::{sleep_until, timeout_at};

use super::holders::{Holder, Presence, STALL_TIMEOUT};
use super::replication::{FlushTarget, Replication};
use super::wire::Receipt;
use crate::metrics::DropReason;
use crate::public_types::{FlushReport, MissingReason};
use crate::runtime::{LogLine, after, log, logs, now};

/// Maximum number of members that are asked concurrently to take over a map. Several members are asked,
/// because some of them may be unresponsive.
const MAX_HANDOFF_CANDIDATES: usize = 3;

/// The delay before a handoff request is retried after it has timed out.
const HANDOFF_RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// How often a leaving node asks all members whether they can take over a map. Polling is needed because
/// members that run version 0.1.2 do not announce which maps they have open.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// How long a handoff waits for the remaining replicas to acknowledge this node's last writes. The wait
/// begins once one replica has taken over the map.
const LAST_WRITES_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason why a map is being handed off. The reason determines how long this node waits for another
/// member to take over the map.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    /// The node is leaving the cluster. During a deploy, a replacement node may be starting, so this node
    /// waits for another member to open the map.
    Leave,
    /// The application is closing the map.
    Close,
}

impl Replication {
    /// Waits until every reachable, synced replica has acknowledged this node's earlier writes. If the map has a
    /// file, also waits until those writes are saved. Stops waiting at `deadline`.
    pub(super) async fn flush(&self, deadline: Instant) -> FlushReport {
        let (_flushing, start) = (self.flushes.clone(), now());
        let (position, revision) = {
            let contents = self.replica.contents();
            (contents.log.end(), contents.revision)
        };
        let is_confirmed = self.holders.borrow().all.values().all(|holder| holder.confirmed >= position);
        if !is_confirmed || self.file.get().is_some() {
            // Wait for at least one turn, so that failed requests can be retried before their failure is
            // reported.
            self.replica.schedule();
            self.flush_began.notify_waiters();
            let target = FlushTarget { position, revision };
            while timeout_at(deadline.into(), self.settled(target)).await.is_ok() && !self.is_settled(target)
            {
            }
        }
        let mut report = FlushReport::empty(self.replica.sync_state());
        for (id, holder) in self.holders.borrow_mut().all.iter_mut() {
            let has_dropped_writes = holder.dropped_expired_at.is_some_and(|time| time >= start);
            if holder.confirmed >= position && !has_dropped_writes {
                report.confirmed.push(id.clone());
            } else if !holder.is_required() && !holder.is_stalled() {
                // The notice of a stalled holder may be lost, so such a holder may be synced by now.
                report.unsynced.push(id.clone());
            } else if has_dropped_writes {
                report.missing.push((id.clone(), MissingReason::Expired));
            } else if holder.presence == Presence::Unreachable {
                report.unreachable.push(id.clone());
            } else {
                let reason = holder.failure.unwrap_or(MissingReason::Timeout);
                report.missing.push((id.clone(), reason));
                if reason == MissingReason::Timeout {
                    self.record_delay(id, holder, start);
                }
            }
        }
        report.save_error = self.file.get().and_then(|file| file.error(revision));
        report
    }

    fn is_settled(&self, FlushTarget { position, revision }: FlushTarget) -> bool {
        self.holders.borrow().all.values().all(|holder| holder.is_settled(position))
            && self.file.get().is_none_or(|file| file.is_settled(revision))
    }

    /// Completes after the first turn at whose end `target` is settled.
    fn settled(&self, target: FlushTarget) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        self.waiting_flushes.borrow_mut().push((target, sender));
        receiver
    }

    /// Each response of a holder causes a turn, so waking all flushes would cost a poll for each flush and holder.
    pub(super) fn wake_settled_flushes(&self) {
        self.waiting_flushes
            .borrow_mut()
            .retain(|(target, sender)| !sender.is_closed() && !self.is_settled(*target));
    }

    /// Records that a holder has kept a flush waiting since `start`.
    fn record_delay(&self, id: &NodeId, holder: &mut Holder, start: Instant) {
        // No request has failed if the holder is still fetching a large part of the map.
        if start + STALL_TIMEOUT <= now() {
            holder.unanswered_since.get_or_insert(start);
        }
        // The failure detector reports a suspect.
        if holder.is_stalled() && !holder.is_suspect {
            let (name, peer) = (&*self.replica.name, logs::node(id));
            let line = LogLine::MapNotTaken.of(self.subject_with(id));
            log!(
                self.node.core, line, warn, name, %peer,
                "a holder does not confirm writes; flushes do not wait for it"
            );
        }
    }

    /// Hands the map off to another member, and then flushes the map. The handoff is complete once a member
    /// has all of this node's entries. That member must not be leaving. The caller must disable local writes
    /// first.
    ///
    /// Returns the flush report and a flag. The flag is true if dropping this node's copy would lose entries.
    pub(super) async fn hand_over(&self, within: Duration, ending: Ending) -> (FlushReport, bool) {
        let (deadline, flushing) = (after(within), self.flushes.clone());
        self.flush_began.notify_waiters();
        let _wait =
            self.node.core.waits.begin(format!("the handoff of the shared value {:?}", &*self.replica.name));
        self.retry_now();
        let has_writes = self.replica.peek(|map| map.size() > 0);
        let is_taken =
            has_writes && timeout_at(deadline.into(), self.find_successor(ending)).await == Ok(true);
        let mut report =
            self.flush(if is_taken { deadline.min(after(LAST_WRITES_TIMEOUT)) } else { deadline }).await;
        // Saving the file may take longer than the holders' timeout.
        report.save_error = self.wait_until_saved(deadline).await;
        self.wait_until_compacted(deadline).await;
        drop(flushing);
        let is_saved = self.file.get().is_some() && report.save_error.is_none();
        let entries = self.replica.peek(|map| map.len());
        let is_lost = entries > 0 && !is_taken && !is_saved;
        if is_lost && ending == Ending::Leave {
            self.node.core.counters.drop(DropReason::LostMap);
            let (name, line) = (&*self.replica.name, LogLine::NotHandedOver.of(self.subject()));
            // A node that stops alone logs all of its losses in one line.
            if !self.node.core.waits.stops_alone.load(Relaxed) {
                log!(
                    self.node.core,
                    line,
                    warn,
                    name,
                    entries,
                    "no member confirmed the handoff of a shared value"
                );
            }
        }
        if has_writes && !is_taken {
            // These holders have refused a part of this node's copy, even if they have its own writes.
            for holders in [&mut report.confirmed, &mut report.unsynced] {
                holders.retain(|id| {
                    let failure = self.holder(id).and_then(|holder| holder.failure);
                    report.missing.extend(failure.map(|failure| (id.clone(), failure)));
                    failure.is_none()
                });
            }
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

    /// Looks for a successor to take over the map, among the members that have the map open. A member that is
    /// leaving cannot be the successor.
    ///
    /// Returns true once a successor has all of this node's entries. Returns false if no member can take
    /// them.
    async fn find_successor(&self, ending: Ending) -> bool {
        let (mut requests, mut asking) = (FuturesUnordered::new(), SortedSet::new());
        // Asking a holder that is leaving or has refused would give the same answer again.
        let (mut retry_at, mut declined) = (SortedMap::<NodeId, Instant>::new(), SortedSet::new());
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
                let view = self.node.core.view();
                let others_stay =
                    view.alive().any(|other| other.id != view.local().id && !declined.contains(&other.id));
                if ending == Ending::Close || !others_stay {
                    return false;
                }
                if next_search.is_some_and(|time| time <= now()) {
                    // An introduction can be lost, and a successor that runs version 0.1.2 sends none.
                    self.ask_all_members();
                    next_search = (!self.node.shared.all_have_version_4()).then(|| after(SEARCH_INTERVAL));
                }
                // If the map contains only tombstones, do not wait for another member to open it.
                if !self.has_unasked_members() && self.replica.peek(|map| map.is_empty()) {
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
        self.holders.borrow().pick(&self.node.shared.core, is_wanted)
    }
}

impl Holder {
    /// Returns true if a flush no longer needs to wait for this peer. The flush covers the writes before
    /// `position` in this node's write log.
    fn is_settled(&self, position: u64) -> bool {
        let has_failed = match self.failure {
            // Otherwise one stalled holder would make every flush last until its deadline.
            None | Some(MissingReason::Timeout) => self.is_stalled(),
            Some(_refusal) => self.pushed >= position && !self.confirm.is_running(),
        };
        let is_awaited = self.is_required() && self.presence != Presence::Unreachable && !self.is_suspect;
        self.confirmed >= position || !is_awaited || has_failed
    }
}
