//! Hands a map off before it is closed or the node leaves. The *successor* is a holder that has all of this node's
//! entries, and is not leaving.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use memberlist_protocol::internal::{SortedMap, SortedSet};
use memberlist_protocol::membership::NodeId;
use tokio::time::{sleep_until, timeout_at};

use super::replication::Replication;
use crate::maps::wire::Receipt;
use crate::metrics::DropReason;
use crate::public_types::{FlushReport, MissingReason};
use crate::runtime::{LogLine, after, log, now};

/// Maximum number of members that are asked concurrently to take over a map. Several members are asked,
/// because some of them may be unresponsive.
const MAX_HANDOFF_CANDIDATES: usize = 3;

/// The delay before a handoff request is retried after it has timed out.
const HANDOFF_RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// How long a handoff waits for the remaining holders to acknowledge this node's last writes. The wait
/// begins once one holder has taken over the map.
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

/// The holders that a handoff has asked to take over the map.
#[derive(Default)]
struct AskedHolders {
    awaiting_response: SortedSet<NodeId>,
    /// The holders whose requests have timed out, each with the time of the next attempt.
    retry_at: SortedMap<NodeId, Instant>,
    /// The holders that are leaving or have refused. Asking them again would give the same response.
    declined: SortedSet<NodeId>,
}

impl AskedHolders {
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
    /// Hands the map off to another member, and then flushes the map. The handoff is complete once a member
    /// has all of this node's entries. That member must not be leaving. The caller must disable local writes
    /// first.
    pub(super) async fn hand_over(&self, within: Duration, reason: HandoffReason) -> Handoff {
        let deadline = after(within);
        // The whole handoff counts as a flush, so that its pushes and saves are not delayed for batching.
        let flushing = self.core.flushes.clone();
        self.core.flush_began.notify_waiters();
        let description = format!("the handoff of the shared value {:?}", &*self.core.local.name);
        let _wait = self.core.node.core.waits.begin(description);
        self.retry_now();

        // Tombstones count as writes, and are handed off too. Only entries count as lost below.
        let has_writes = self.core.local.peek(|map| map.size() > 0);
        let mut has_successor = false;
        if has_writes {
            has_successor = timeout_at(deadline.into(), self.find_successor(reason)).await.unwrap_or(false);
        }

        let flush_deadline = if has_successor { deadline.min(after(LAST_WRITES_TIMEOUT)) } else { deadline };
        let mut report = self.flusher.flush(flush_deadline).await;
        // Saving the file may take longer than the holders' timeout.
        report.save_error = self.saver.wait_until_saved(deadline).await;
        self.saver.wait_until_compacted(deadline).await;
        drop(flushing);

        let entries = self.core.local.peek(|map| map.len());
        let is_lost = entries > 0 && !is_kept(has_successor, self.saver.has_file(), &report);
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
        for holder in self.core.holders.borrow_mut().all.values_mut() {
            holder.push_job.reset_backoff();
            holder.confirm_job.reset_backoff();
        }
        self.saver.reset_backoff();
        self.core.local.schedule();
    }

    fn report_lost_map(&self, entries: usize) {
        self.core.node.core.counters.count_drop(DropReason::LostMap);
        // A node that stops alone logs all of its losses in one line.
        if self.core.node.core.waits.stops_alone.load(Relaxed) {
            return;
        }

        let name = &*self.core.local.name;
        let line = LogLine::NotHandedOver.of(self.core.subject());
        log!(
            self.core.node.core,
            line,
            warn,
            name,
            entries,
            "no member confirmed the handoff of a shared value"
        );
    }

    /// Corrects the report of a failed handoff. A holder with a failure has refused a part of this node's copy,
    /// even if it has the writes that this node made itself.
    fn list_failed_holders_as_missing(&self, report: &mut FlushReport) {
        for ids in [&mut report.confirmed, &mut report.unsynced] {
            ids.retain(|id| {
                let failure = self.core.holder(id).and_then(|holder| holder.failure);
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
        let mut asked = AskedHolders::default();
        let mut has_asked_all_members = false;
        loop {
            // Ask further holders. A holder whose backoff has ended becomes a candidate again.
            asked.retry_at.retain(|_, time| *time > now());
            while asked.awaiting_response.len() < MAX_HANDOFF_CANDIDATES {
                let Some(id) = self.pick_candidate(&asked) else { break };
                asked.awaiting_response.insert(id.clone());
                requests.push(async move { (self.pusher.confirm(&id).await, id) });
            }

            // If no known holder is left, a leaving node waits for another member to open the map.
            if !asked.has_undecided() {
                if reason == HandoffReason::Close || !self.has_member_except(&asked.declined) {
                    return false;
                }
                // A member's greeting can be lost, so ask all members whether they have opened the map.
                if !has_asked_all_members {
                    self.search.ask_all_members();
                    has_asked_all_members = true;
                }
                // If the map contains only tombstones, do not wait for another member to open it.
                if !self.search.has_unasked_members() && self.core.local.peek(|map| map.is_empty()) {
                    return false;
                }
            }

            // Wait for a response, for a turn that may have found a new holder, or for the next retry.
            let next_retry = asked.retry_at.values().copied().min();
            let wake_at = next_retry.unwrap_or_else(|| after(Duration::MAX));
            tokio::select! {
                biased;
                Some((receipt, id)) = requests.next() => {
                    if receipt == Receipt::Merged {
                        return true;
                    }
                    asked.record_response(id, receipt);
                }
                () = self.core.turn_ended.notified() => {}
                () = sleep_until(wake_at.into()) => {}
            }
        }
    }

    fn pick_candidate(&self, asked: &AskedHolders) -> Option<NodeId> {
        self.core.holders.borrow().pick_random(&self.core.node.shared.core, |id| !asked.contains(id))
    }

    /// Returns whether the cluster has a live member other than this node and the `excluded` members.
    fn has_member_except(&self, excluded: &SortedSet<NodeId>) -> bool {
        let view = self.core.node.core.view();
        view.alive().any(|member| member.id != view.local().id && !excluded.contains(&member.id))
    }
}

/// Returns whether a map's entries outlive this node's copy.
fn is_kept(has_successor: bool, has_file: bool, report: &FlushReport) -> bool {
    has_successor || (has_file && report.save_error.is_none())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::public_types::SyncState;

    #[test]
    fn entries_are_kept_by_a_successor_or_by_a_saved_file() {
        let saved = FlushReport::empty(SyncState::Synced);
        let unsaved = FlushReport { save_error: Some("disk full".into()), ..saved.clone() };
        assert!(is_kept(true, true, &unsaved));
        assert!(is_kept(false, true, &saved));
        assert!(!is_kept(false, true, &unsaved));
        assert!(!is_kept(false, false, &saved));
    }

    #[test]
    fn handoff_asks_a_holder_again_only_after_a_timeout() {
        let cases = [
            (Receipt::Refused(MissingReason::Timeout), true),
            (Receipt::Refused(MissingReason::Full), false),
            (Receipt::MergedButLeaving, false),
        ];
        for (receipt, is_retried) in cases {
            let id = NodeId::new("peer", 1);
            let mut asked = AskedHolders::default();
            asked.awaiting_response.insert(id.clone());
            asked.record_response(id.clone(), receipt);
            assert_eq!([asked.has_undecided(), asked.declined.contains(&id)], [is_retried, !is_retried]);
        }
    }
}
