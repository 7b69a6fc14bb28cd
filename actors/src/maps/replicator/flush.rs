//! Waits until other members have received this node's writes to a shared map. An explicit flush uses this
//! module. So does the handoff that precedes closing the map or leaving the cluster.
//!
//! A *holder* is another member that has the map open. A flush is *settled* when it has nothing left to wait for:
//! each holder has confirmed the writes or is not expected to, and the same applies to the map's file. The
//! Replicator actor checks this at the end of each *turn*, which is one scheduling pass over the map.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use memberlist_protocol::internal::{SortedMap, SortedSet};
use memberlist_protocol::membership::NodeId;
use tokio::sync::oneshot;
use tokio::time::{sleep_until, timeout_at};

use super::replication::Replication;
use crate::maps::holders::{Holder, Presence, STALL_TIMEOUT};
use crate::maps::wire::Receipt;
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
pub(super) enum HandoffReason {
    /// The node is leaving the cluster. During a deploy, a replacement node may be starting, so this node
    /// waits for another member to open the map.
    Leave,
    /// The application is closing the map.
    Close,
}

/// The outcome of a handoff.
pub(super) struct Handoff {
    pub(super) report: FlushReport,
    /// Whether dropping this node's copy would lose entries.
    pub(super) is_lost: bool,
}

/// The writes that a flush covers.
#[derive(Clone, Copy)]
pub(super) struct FlushTarget {
    /// The end of the write log.
    position: u64,
    /// The revision that the file must reach.
    revision: u64,
}

/// The holders that a handoff has asked to take over the map.
struct AskedHolders {
    awaiting_response: SortedSet<NodeId>,
    /// The holders whose requests have timed out, each with the time of the next attempt.
    retry_at: SortedMap<NodeId, Instant>,
    /// The holders that are leaving or have refused. Asking them again would give the same answer.
    declined: SortedSet<NodeId>,
}

impl AskedHolders {
    fn new() -> Self {
        Self { awaiting_response: SortedSet::new(), retry_at: SortedMap::new(), declined: SortedSet::new() }
    }

    fn contains(&self, id: &NodeId) -> bool {
        self.retry_at.contains_key(id) || self.declined.contains(id) || self.awaiting_response.contains(id)
    }

    /// Returns whether one of the holders may still accept.
    fn has_undecided(&self) -> bool {
        !self.awaiting_response.is_empty() || !self.retry_at.is_empty()
    }

    fn record_response(&mut self, id: NodeId, receipt: Receipt) {
        self.awaiting_response.remove(&id);
        match receipt {
            Receipt::Refused(MissingReason::Timeout) => {
                self.retry_at.insert(id, after(HANDOFF_RETRY_BACKOFF));
            }
            Receipt::MergedButLeaving | Receipt::Refused(_) => {
                self.declined.insert(id);
            }
            Receipt::Merged | Receipt::NotOpen => {}
        }
    }
}

impl Replication {
    /// Waits until every reachable, synced replica has acknowledged this node's earlier writes. If the map has a
    /// file, also waits until those writes are saved. Stops waiting at `deadline`.
    pub(super) async fn flush(&self, deadline: Instant) -> FlushReport {
        // While this clone exists, pushes and saves are not delayed for batching.
        let _flushing = self.flushes.clone();
        let start = now();
        let target = self.current_flush_target();

        let is_confirmed =
            self.holders.borrow().all.values().all(|holder| holder.confirmed >= target.position);
        if !is_confirmed || self.file.get().is_some() {
            // Wait for at least one turn, so that failed requests can be retried before their failure is
            // reported.
            self.local_map.schedule();
            self.flush_began.notify_waiters();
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
        let contents = self.local_map.contents();
        FlushTarget { position: contents.log.end(), revision: contents.revision }
    }

    /// Classifies each holder at the end of a flush that began at `start`, and records which holders have kept the
    /// flush waiting. A holder is *stalled* once it has left writes unconfirmed for [`STALL_TIMEOUT`].
    fn build_flush_report(&self, target: FlushTarget, start: Instant) -> FlushReport {
        let mut report = FlushReport::empty(self.local_map.sync_state());
        for (id, holder) in self.holders.borrow_mut().all.iter_mut() {
            // A holder can confirm a position even though it has discarded some of the writes as expired.
            let has_dropped_writes = holder.dropped_expired_at.is_some_and(|time| time >= start);
            if holder.confirmed >= target.position && !has_dropped_writes {
                report.confirmed.push(id.clone());
            } else if !holder.is_required() && !holder.is_stalled() {
                // A stalled holder does not count as unsynced, because its notice that it is synced may be lost.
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

        report.save_error = self.file.get().and_then(|file| file.save_error(target.revision));
        report
    }

    fn is_settled(&self, target: FlushTarget) -> bool {
        self.holders.borrow().all.values().all(|holder| holder.is_settled(target.position))
            && self.file.get().is_none_or(|file| file.is_settled(target.revision))
    }

    /// Completes after the first turn at whose end `target` is settled.
    fn until_settled(&self, target: FlushTarget) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        self.waiting_flushes.borrow_mut().push((target, sender));
        receiver
    }

    /// Wakes the settled flushes by dropping their senders. Each response of a holder causes a turn, so waking all
    /// flushes would cost a poll for each flush and holder.
    pub(super) fn wake_settled_flushes(&self) {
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
            let name = &*self.local_map.name;
            let peer = logs::node(id);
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
    pub(super) async fn hand_over(&self, within: Duration, reason: HandoffReason) -> Handoff {
        let deadline = after(within);
        // The whole handoff counts as a flush, so that its pushes and saves are not delayed for batching.
        let flushing = self.flushes.clone();
        self.flush_began.notify_waiters();
        let description = format!("the handoff of the shared value {:?}", &*self.local_map.name);
        let _wait = self.node.core.waits.begin(description);
        self.retry_now();

        // Tombstones count as writes, and are handed off too. Only entries count as lost below.
        let has_writes = self.local_map.peek(|map| map.size() > 0);
        let mut has_successor = false;
        if has_writes {
            has_successor = timeout_at(deadline.into(), self.find_successor(reason)).await.unwrap_or(false);
        }

        let flush_deadline = if has_successor { deadline.min(after(LAST_WRITES_TIMEOUT)) } else { deadline };
        let mut report = self.flush(flush_deadline).await;
        // Saving the file may take longer than the holders' timeout.
        report.save_error = self.wait_until_saved(deadline).await;
        self.wait_until_compacted(deadline).await;
        drop(flushing);

        let is_saved = self.file.get().is_some() && report.save_error.is_none();
        let entries = self.local_map.peek(|map| map.len());
        let is_lost = entries > 0 && !has_successor && !is_saved;
        if is_lost && reason == HandoffReason::Leave {
            self.report_lost_map(entries);
        }
        if has_writes && !has_successor {
            self.list_failed_holders_as_missing(&mut report);
        }
        Handoff { report, is_lost }
    }

    /// Ends the backoffs of all pushes, confirmations and saves.
    fn retry_now(&self) {
        for holder in self.holders.borrow_mut().all.values_mut() {
            holder.push_job.reset_backoff();
            holder.confirm_job.reset_backoff();
        }
        if let Some(file) = self.file.get() {
            file.reset_save_backoff();
        }
        self.local_map.schedule();
    }

    fn report_lost_map(&self, entries: usize) {
        self.node.core.counters.count_drop(DropReason::LostMap);
        // A node that stops alone logs all of its losses in one line.
        if self.node.core.waits.stops_alone.load(Relaxed) {
            return;
        }

        let name = &*self.local_map.name;
        let line = LogLine::NotHandedOver.of(self.subject());
        log!(self.node.core, line, warn, name, entries, "no member confirmed the handoff of a shared value");
    }

    /// Corrects the report of a failed handoff. A holder with a failure has refused a part of this node's copy,
    /// even if it has the writes that this node made itself.
    fn list_failed_holders_as_missing(&self, report: &mut FlushReport) {
        for ids in [&mut report.confirmed, &mut report.unsynced] {
            ids.retain(|id| {
                let failure = self.holder(id).and_then(|holder| holder.failure);
                if let Some(reason) = failure {
                    report.missing.push((id.clone(), reason));
                }
                failure.is_none()
            });
        }
    }

    /// Looks for a successor to take over the map, among the members that have the map open. A member that is
    /// leaving cannot be the successor.
    ///
    /// Returns true once a successor has all of this node's entries. Returns false if no member can take
    /// them.
    async fn find_successor(&self, reason: HandoffReason) -> bool {
        let mut requests = FuturesUnordered::new();
        let mut asked = AskedHolders::new();
        // When to ask all members whether they have opened the map, or `None` if they need not be asked.
        let mut next_search = if reason == HandoffReason::Leave { Some(now()) } else { None };
        loop {
            // Ask further holders. A holder whose backoff has ended becomes a candidate again.
            asked.retry_at.retain(|_, time| *time > now());
            while asked.awaiting_response.len() < MAX_HANDOFF_CANDIDATES {
                let Some(id) = self.pick_candidate(&asked) else { break };
                asked.awaiting_response.insert(id.clone());
                requests.push(async move { (self.confirm(&id).await, id) });
            }

            // If no known holder is left, a leaving node waits for another member to open the map.
            if !asked.has_undecided() {
                if reason == HandoffReason::Close || !self.has_member_except(&asked.declined) {
                    return false;
                }
                if next_search.is_some_and(|time| time <= now()) {
                    next_search = self.search_for_new_holders();
                }
                // If the map contains only tombstones, do not wait for another member to open it.
                if !self.has_unasked_members() && self.local_map.peek(|map| map.is_empty()) {
                    return false;
                }
            }

            // Wait for a response, for a turn that may have found a new holder, or for the next retry or search.
            let future_search = next_search.filter(|time| *time > now());
            let next_timer = asked.retry_at.values().copied().chain(future_search).min();
            let wake_at = next_timer.unwrap_or_else(|| after(Duration::MAX));
            tokio::select! {
                biased;
                Some((receipt, id)) = requests.next() => {
                    if receipt == Receipt::Merged {
                        return true;
                    }
                    asked.record_response(id, receipt);
                }
                () = self.turn_ended.notified() => {}
                () = sleep_until(wake_at.into()) => {}
            }
        }
    }

    fn pick_candidate(&self, asked: &AskedHolders) -> Option<NodeId> {
        self.holders.borrow().pick_random(&self.node.shared.core, |id| !asked.contains(id))
    }

    /// Returns whether the cluster has a live member other than this node and the `excluded` members.
    fn has_member_except(&self, excluded: &SortedSet<NodeId>) -> bool {
        let view = self.node.core.view();
        view.alive().any(|member| member.id != view.local().id && !excluded.contains(&member.id))
    }

    /// Asks all members whether they have opened the map, because their greetings can be lost. Returns the time
    /// of the next search, if one is needed for members that run version 0.1.2 and send no greetings.
    fn search_for_new_holders(&self) -> Option<Instant> {
        self.ask_all_members();
        if self.node.shared.all_have_version_4() { None } else { Some(after(SEARCH_INTERVAL)) }
    }
}

impl Holder {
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
