//! Fetches missing writes from a peer into this node's copy of a map. This operation is called a pull. It is
//! used for the initial sync, for repair and for handoff.
//!
//! A pull has these steps:
//!
//! 1. The node compares the checksum of its copy with the checksum of another holder's copy. If the checksums
//!    match, the pull is complete after one request.
//! 2. Otherwise, the node sends a digest of its copy. The digest divides the entries into at most 2,048
//!    buckets, and contains the sum of the entry hashes in each bucket.
//! 3. The other holder returns its entries from the buckets whose sums differ, in batches of 256 KiB. Entries
//!    that have expired on either side are omitted.
//!
//! A node starts a pull in these cases:
//!
//! - The node opens the map.
//! - Another holder of the map recovers from a failure.
//! - A push/pull shows that another holder's copy has a different checksum.
//! - The node has had no push/pull with any holder for `push_pull_interval`. In this case, the node pulls
//!   from a random holder.
//! - Another holder asks the node to confirm that it has that holder's entries. A holder asks for this
//!   confirmation when it leaves the cluster. It also asks if its writes were rejected, or if they were
//!   evicted from its write log before delivery.
//!
//! For each map, a node receives at most three transfers of entries at a time. A transfer is aborted if it
//! delivers nothing new for 30 seconds, or if it exceeds four times the map's size limit plus 4 MiB. Failed
//! pulls are retried with backoff.
//!
//! A pull also serves two special cases. It [fills](fill) a new copy from a synced holder. It drops
//! [provisional](crate::maps::history) entries if a more recent copy lacks them.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use memberlist_protocol::membership::NodeId;
use memberlist_protocol::sync::lww_map::Digest;
use memberlist_protocol::sync::lww_map::eviction::Cutoffs;
use tokio::sync::{Semaphore, SemaphorePermit};

use self::clocks::{ClockSkew, Clocks};
use self::eviction::Eviction;
use self::fill::Fill;
pub(super) use self::transfer::PullError;
use self::transfer::Transfer;
use super::history::History;
use super::holders::Holders;
use super::job::Turn;
use super::map_core::MapCore;
use super::wire::{Capacity, Fetch, FetchKept, Fetched, Greet, Greeting, Profile};
use crate::metrics::DropReason;
use crate::public_types::MissingReason;
use crate::runtime::{LogLine, after, log, logs, now};

mod blame;
mod clocks;
mod eviction;
mod fill;
mod transfer;

/// Maximum number of peers from which one map's entries are fetched concurrently.
const MAX_PULLS: u32 = 3;

/// How often an unsynced copy checks whether this node's clock has been set.
const STEP_CHECK_INTERVAL: Duration = Duration::from_secs(1);

const GREETING_TIMEOUT: Duration = Duration::from_secs(2);
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long pulls from a peer must keep failing before a warning is logged. Earlier failures are logged at
/// debug level, because the peer may simply have crashed.
const FAILURE_WARNING_DELAY: Duration = Duration::from_secs(20);

const MAX_PULL_BACKOFF: Duration = Duration::from_secs(30);

/// Fetches the writes that this node's copy of one map lacks.
pub(super) struct Puller {
    map: Rc<MapCore>,
    pub(super) fill: Fill,
    pub(super) eviction: Eviction,
    clocks: Clocks,
    /// Limits the number of peers from which the map's entries are fetched concurrently.
    pull_permits: Semaphore,
    /// The time of the next anti-entropy comparison with a random holder.
    next_repair: Cell<Instant>,
    /// Counts, through its reference count, the running tasks that drop provisional entries.
    provisional_sweeps: Rc<()>,
}

/// The writes that both copies of a map keep, and that a pull therefore compares.
struct CommonWrites {
    /// Earlier writes have expired in one of the copies.
    since: u64,
    /// Writes before these cutoffs were evicted from one of the copies.
    cutoffs: Cutoffs,
    /// The checksum of the common writes in the peer's copy.
    peer_checksum: u64,
    /// How much the peer's copy keeps, if both copies evict.
    peer_capacity: Option<Capacity>,
}

impl Puller {
    pub(super) fn new(map: Rc<MapCore>) -> Self {
        Self {
            fill: Fill::new(map.clone()),
            eviction: Eviction::new(map.clone()),
            clocks: Clocks::new(map.clone()),
            pull_permits: Semaphore::new(MAX_PULLS as usize),
            next_repair: Cell::new(after(map.node.core.config.push_pull_interval)),
            provisional_sweeps: Rc::default(),
            map,
        }
    }

    /// Retries the failed requests if this node's clock was set since the last turn, because a wrong clock may have
    /// caused the failures.
    pub(super) fn retry_if_clock_was_set(&self, turn: &mut Turn) {
        if !self.fill.is_complete() {
            turn.wake_at(turn.now + STEP_CHECK_INTERVAL);
        }

        let Some(step) = self.clocks.take_step(turn.now) else { return };
        self.fill.search_job.borrow_mut().reset_backoff();
        for holder in self.map.holders.borrow_mut().all.values_mut() {
            holder.confirm_job.reset_backoff();
            holder.pull_job.reset_backoff();
        }
        // A clock that was ahead has let entries expire too early.
        if step < 0 {
            self.next_repair.set(turn.now);
        }
    }

    /// Starts the pulls that are due.
    pub(super) fn plan(self: &Rc<Self>, turn: &mut Turn) {
        let mut holders = self.map.holders.borrow_mut();
        self.plan_periodic_repair(&mut holders, turn);

        for (id, holder) in holders.members_mut() {
            // The greeting at the start of a pull notifies the holder that this copy is complete.
            let is_notice_due = holder.needs_sync_notice && self.fill.is_complete();
            let needs_pull = holder.is_pull_due || holder.pulls_fail_since.is_some() || is_notice_due;
            if !needs_pull {
                continue;
            }

            let Some(attempt) = holder.pull_job.try_start(turn, MAX_PULL_BACKOFF) else { continue };
            holder.is_pull_due = false;
            let id = id.clone();
            self.map.spawn(self, attempt, async move |this| {
                let _ = this.pull(&id).await;
            });
        }
    }

    /// Periodically marks a random holder for a pull. The regular push/pull is not enough, because it rarely
    /// picks a holder if few members have the map open.
    fn plan_periodic_repair(&self, holders: &mut Holders, turn: &mut Turn) {
        let interval = self.map.node.core.config.push_pull_interval;
        if interval.is_zero() || holders.all.is_empty() {
            return;
        }
        if !turn.is_due_or_wake_at(self.next_repair.get()) {
            return;
        }

        self.postpone_repair();
        turn.wake_at(self.next_repair.get());

        let Some(id) = holders.pick_random(&self.map.node.shared.core, |_| true) else { return };
        if let Some(holder) = holders.all.get_mut(&id) {
            holder.is_pull_due = true;
        }
    }

    /// Starts the interval until the next periodic comparison, because the copies are being compared now.
    pub(super) fn postpone_repair(&self) {
        self.next_repair.set(after(self.map.node.core.config.push_pull_interval));
    }

    /// Schedules a fetch of missing writes from member `id`, which is known to have the map open.
    pub(super) fn pull_later(&self, id: &NodeId) {
        if let Some(mut holder) = self.map.track_holder(id) {
            holder.is_pull_due = true;
            self.map.local.schedule();
        }
    }

    /// Fetches from member `from` every write that this node's copy lacks, and merges those writes. Then records the
    /// result for that holder, or forgets the member if it does not have the map open.
    pub(super) async fn pull(&self, from: &NodeId) -> Result<(), PullError> {
        // This is `None` for an unknown holder, and `Some(None)` until the holder has identified its copy. It changes
        // when the peer becomes a known holder, and when it reports a new copy.
        let known_copy = || self.map.holder(from).map(|holder| holder.copy_id());
        let known_copy_before = known_copy();

        let result = self.greet_and_fetch(from).await;

        match &result {
            Ok(()) => {
                if let Some(mut holder) = self.map.holder(from) {
                    holder.pulls_fail_since = None;
                    holder.pull_job.reset_backoff();
                }
            }
            // The member has opened the map and introduced itself after it sent this response.
            Err(PullError::NotOpen) if known_copy() != known_copy_before => {}
            Err(PullError::NotOpen) => self.map.forget_holder(from),
            Err(error) => self.report_failed_pull(from, error),
        }
        self.map.local.schedule();
        result
    }

    /// Exchanges descriptions of the two copies with a peer, and fetches the differences. If this copy is filled, its
    /// description serves as the sync notice, after which the peer's flushes wait for this copy.
    async fn greet_and_fetch(&self, from: &NodeId) -> Result<(), PullError> {
        let (local_profile, greeting) = self.exchange_greetings(from).await?;
        let skew = self.clocks.compare(from, &greeting.profile, local_profile.clock);
        let result = self.fetch_differences(from, &local_profile, &greeting, skew).await;

        if let Err(PullError::Refused(MissingReason::Full)) = result {
            self.fill.make_room();
        }

        let was_described_as_synced = local_profile.is_synced;
        if !was_described_as_synced {
            return result;
        }

        // The peer now regards this copy as synced, which may be wrong if the copy has refused the peer's writes.
        if let Err(PullError::Refused(reason)) = result {
            if greeting.profile.is_synced && blame::is_at_fault(&self.map, skew, reason).await {
                self.fill.lose_sync(from, reason);
            }
            // A flush on the peer may be waiting for this pull, and must not fail because of the refusal. The
            // peer must therefore learn that this copy is no longer synced.
            if !self.fill.is_complete() {
                self.exchange_greetings(from).await?;
            }
        }

        // If this copy is still synced, the peer has received its notice.
        if self.fill.is_complete()
            && let Some(mut holder) = self.map.holder(from)
        {
            holder.needs_sync_notice = false;
        }
        result
    }

    /// Describes this copy to a peer. Returns that description and the peer's response.
    async fn exchange_greetings(&self, from: &NodeId) -> Result<(Profile, Greeting), PullError> {
        let profile = self.map.profile(self.fill.is_complete());
        let wants_holders = !self.map.holders.borrow().are_many();
        let request =
            Greet { name: self.map.name(), from: self.map.local_instance(), profile, wants_holders };
        // If the request describes this copy as unsynced, the peer needs a sync notice later. Record that now, because
        // the request may arrive even if its response does not.
        if let Some(mut holder) = self.map.holder(from) {
            holder.needs_sync_notice |= !request.profile.is_synced;
        }

        let response = self.map.node.messaging.ask(from, &request, GREETING_TIMEOUT).await?;
        let greeting = response.ok_or(PullError::NotOpen)?;
        self.record_greeting(from, &request.profile, &greeting)?;
        Ok((request.profile, greeting))
    }

    /// Records what a peer's greeting reports about its copy and about further holders.
    fn record_greeting(
        &self,
        from: &NodeId,
        local_profile: &Profile,
        greeting: &Greeting,
    ) -> Result<(), PullError> {
        let peer = &greeting.profile;
        let type_mismatch = self.map.record_profile(from, peer);
        if let Some(why) = type_mismatch {
            return Err(PullError::OtherTypes { why, is_open: peer.is_open });
        }

        if let Some(mut holder) = self.map.holder(from) {
            // The holder may have been unknown when the request was sent, so this is recorded again.
            holder.needs_sync_notice |= !local_profile.is_synced;
            // The flag can be set only while this copy is unfilled. It then stays set while the peer is synced.
            holder.was_synced_first = peer.is_synced && (holder.was_synced_first || !self.fill.is_complete());
            // Assume that the peer keeps no writes that this copy must wait for. `record_peer_cutoff` replaces this
            // value if the peer is synced and the clocks agree.
            holder.expired_before = Some(u64::MAX);
            // The peer's own greetings may have overtaken this response, so the response never marks a synced
            // holder as unsynced. At worst, a flush then waits for the holder in vain.
            if peer.is_synced || holder.is_synced.is_none() {
                holder.set_synced(peer.is_synced);
            }
        }

        for other_holder in &greeting.holders {
            self.map.track_holder(&other_holder.id());
        }
        Ok(())
    }

    /// Fetches the writes in which the copies differ. `local_profile` describes this copy, as it was sent to the
    /// peer. If the peer is synced, also records the progress of this copy's fill.
    async fn fetch_differences(
        &self,
        from: &NodeId,
        local_profile: &Profile,
        greeting: &Greeting,
        skew: Option<ClockSkew>,
    ) -> Result<(), PullError> {
        let peer = &greeting.profile;
        let has_ttl = local_profile.ttl.is_some() || peer.ttl.is_some();
        // With different clocks, one side would regard all entries of the other side as expired, so the copies would
        // appear equal.
        if skew.is_some() && has_ttl {
            return Err(PullError::Refused(MissingReason::Expired));
        }

        // Only the expiry cutoff of a trusted peer counts for this copy's fill. Zero stands for no cutoff.
        let is_peer_trusted = peer.is_synced && skew.is_none();
        let peer_cutoff = if is_peer_trusted { self.fill.record_peer_cutoff(from, peer) } else { 0 };
        let common = self.determine_common_writes(from, local_profile, greeting).await?;
        let _permits = self.acquire_permits().await;

        let history = self.map.local.contents().history;
        // If this copy started empty while an older copy existed, treat it as new and fill it from the older
        // copy.
        let is_filling = !self.map.local.is_open_and_synced() || peer.history.origin < history.origin;
        // If the clocks agree, a write from the future was made before a clock was corrected. Deferring that write
        // would fail all flushes of the peer until its time has come.
        let trusts_timestamps = skew.is_none();
        let was_outdated = self.reconcile(from, peer, history, &common, trusts_timestamps).await?;

        // An evicting copy makes room by itself, so only its evictions show whether the peer's entries have fitted.
        if peer.is_synced
            && let Some(capacity) = common.peer_capacity
        {
            self.eviction.record_finished_pull(from, capacity.cutoffs);
            // A rollout with too small a budget must stop, instead of losing the entries with the last old replica.
            if self.eviction.is_too_small(capacity) && !self.fill.is_complete() {
                return Err(PullError::Refused(MissingReason::Full));
            }
        }
        self.merge_history(peer.history, was_outdated);
        if is_filling && peer.is_synced {
            self.fill.record(local_profile.expired_before.max(peer_cutoff));
        }
        Ok(())
    }

    /// Determines which writes both copies keep, and records the highest expiry cutoff seen so far. This takes another
    /// request if this copy evicts.
    async fn determine_common_writes(
        &self,
        from: &NodeId,
        local_profile: &Profile,
        greeting: &Greeting,
    ) -> Result<CommonWrites, PullError> {
        let since = local_profile.expired_before.max(greeting.profile.expired_before);
        self.map.local.highest_cutoff.fetch_max(since, Relaxed);

        Ok(match self.eviction.compare(from, since).await? {
            Some(response) => CommonWrites {
                since,
                cutoffs: response.cutoffs,
                peer_checksum: response.checksum,
                peer_capacity: Some(response.capacity),
            },
            None => CommonWrites {
                since,
                cutoffs: Cutoffs::default(),
                peer_checksum: greeting.checksum,
                peer_capacity: None,
            },
        })
    }

    /// Transfers the peer's entries if the checksums differ. If this copy's `history` is outdated compared with the
    /// peer's, also drops the provisional entries that the peer lacks, and returns true.
    async fn reconcile(
        &self,
        from: &NodeId,
        peer: &Profile,
        history: History,
        common: &CommonWrites,
        trusts_timestamps: bool,
    ) -> Result<bool, PullError> {
        // Either copy may be outdated compared with the other. Its writes before the returned time are provisional.
        let retention = self.map.local.retention();
        let outdated_before = history.outdated_before(&peer.history, retention);
        let peer_outdated_before = peer.history.outdated_before(&history, retention);
        let is_outdated = outdated_before.is_some();

        let checksum = self.map.local.update(|contents, _| {
            // If neither copy is outdated, this copy is about to receive any provisional entries of the peer. It adopts
            // the later of the two offline periods first, so that it never appears fresh while it has such entries.
            if !is_outdated && peer_outdated_before.is_none() {
                let gap = history.gap.max(peer.history.gap);
                contents.set_history(History { gap, ..history });
            }
            contents.checksum_within(common.since, common.cutoffs)
        });
        // A copy takes over the origin of an older copy after one pull, so this holds only once.
        let old_before = self.map.local.contents().map.old_before();
        let inherits_tombstones = peer.history.origin < history.origin.min(old_before);
        if checksum == common.peer_checksum && !is_outdated && !inherits_tombstones {
            return Ok(false);
        }

        let transfer = Transfer {
            // Leave out the provisional entries of an outdated peer.
            since: common.since.max(peer_outdated_before.unwrap_or(0)),
            cutoffs: common.cutoffs,
            trusts_timestamps,
            lists_keys: is_outdated,
            inherits_tombstones,
        };
        let fetch_page = async |digest, after| {
            let request = self.page_request(peer, transfer.since, digest, after);
            self.fetch_page(from, request, common).await
        };
        let peer_keys = self.transfer(from, &transfer, fetch_page).await?;
        self.drop_provisional(from, outdated_before, peer_keys).await;
        Ok(is_outdated)
    }

    fn page_request(&self, peer: &Profile, since: u64, digest: Digest, after: Option<Vec<u8>>) -> Fetch {
        Fetch {
            name: self.map.name(),
            opening: peer.opening,
            since,
            gap: peer.history.gap,
            digest,
            after,
            max_message: self.map.node.shared.max_message() as u64,
        }
    }

    async fn fetch_page(
        &self,
        from: &NodeId,
        request: Fetch,
        common: &CommonWrites,
    ) -> Result<Fetched, PullError> {
        let do_both_evict = common.peer_capacity.is_some();
        let response = if do_both_evict {
            self.map.node.messaging.ask(from, &FetchKept(request, common.cutoffs), PAGE_TIMEOUT).await?
        } else {
            self.map.node.messaging.ask(from, &request, PAGE_TIMEOUT).await?
        };
        response.ok_or(PullError::Interrupted)
    }

    /// Acquires the semaphore permits that are needed to fetch entries from a peer. During the initial sync,
    /// only one transfer runs at a time, so that the same entries are not fetched from several peers.
    async fn acquire_permits(&self) -> Option<SemaphorePermit<'_>> {
        let is_initial_sync = || !self.map.local.is_open() && !self.fill.has_source();
        let count = if is_initial_sync() { MAX_PULLS } else { 1 };
        let mut permits = self.pull_permits.acquire_many(count).await.ok()?;

        // The initial sync may have ended while this task was waiting. One permit is then enough.
        if !is_initial_sync() {
            let surplus = permits.split(permits.num_permits() - 1);
            drop(surplus);
        }
        Some(permits)
    }

    /// Updates this copy's history after all of a peer's writes have been fetched. `was_outdated` is true if this
    /// copy has just dropped the provisional entries that the peer lacks.
    fn merge_history(&self, peer_history: History, was_outdated: bool) {
        self.map.local.update(|contents, _| {
            let origin = contents.history.origin.min(peer_history.origin);
            let gap = if was_outdated { peer_history.gap } else { contents.history.gap };
            contents.set_history(History { origin, gap });
        });
    }

    /// Records since when pulls from a holder have been failing, which causes retries, and logs the failure.
    fn report_failed_pull(&self, from: &NodeId, error: &PullError) {
        let mut failing_since = None;
        if let Some(mut holder) = self.map.holder(from) {
            failing_since = Some(*holder.pulls_fail_since.get_or_insert_with(now));
        }
        let is_recent = || failing_since.is_none_or(|since| now() < since + FAILURE_WARNING_DELAY);

        let name = &*self.map.local.name;
        let peer = logs::node(from);
        let subject = self.map.subject_with(from);
        match error {
            PullError::OtherTypes { why, .. } => {
                self.map.node.core.counters.count_drop(DropReason::Undecodable);
                let line = LogLine::TypesDiffer.of(subject);
                let why = logs::text(why);
                log!(
                    self.map.node.core, line, warn, name, %peer, %why,
                    "a member has a shared value with incompatible types"
                );
            }
            // Refusals have their own log lines.
            PullError::Refused(_) | PullError::NotOpen => {}
            PullError::Ask(_) | PullError::Interrupted if is_recent() => {
                log!(
                    self.map.node.core, LogLine::PushPullFailed, debug, name, %peer, %error,
                    "pull of a shared value failed"
                );
            }
            PullError::Ask(_) | PullError::Interrupted | PullError::Endless => {
                let line = LogLine::MapNotPulled.of(subject);
                log!(self.map.node.core, line, warn, name, %peer, %error, "pull of a shared value failed");
            }
        }
    }
}
