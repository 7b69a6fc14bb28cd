//! The background task of a store. It evicts old revocations before their budget is full, and makes the replica
//! unready if a middleware has the wrong cookie key. All times are microseconds since 1970.
//!
//! Once a revocation is evicted, a stale replica could bring the session back. The task therefore evicts in three
//! steps:
//!
//! 1. It *catches up*: it fetches the sessions that this replica has missed from its peers.
//! 2. It *sweeps*: it removes the entries of ended sessions. Unless a peer has done so, it also publishes an
//!    [allow list](super::allow_lists) of the old sessions that are still valid.
//! 3. It evicts the revocations that were written before a time, the *cutoff*.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::internal::{Write, spawn_supervised};
use actix_memberlist::{Cluster, MemberState, ReadinessCheck, Stopped, WeakCluster};
use futures_util::future::join;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};

use super::allow_lists::{Token, token};
use super::error::SessionError;
use super::id::{Hash, Id};
use super::options::microseconds;
use super::record::Summary;
use super::revocations::Revocation;
use super::sessions::Sessions;

const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// The delay before the next attempt, if the revocations need too much memory and none could be evicted.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);

/// How long the task waits for all peers to respond. Afterwards, one peer is enough.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(600);

const HOUR: u64 = 3600 * 1_000_000;

/// The minimum age of an evicted revocation. Clocks differ by less, so every session that is this old has reached
/// all replicas that are in contact.
const MIN_REVOCATION_AGE: u64 = HOUR;

/// A peer may have received sessions for this long after the task last saw that peer.
const CONTACT_MARGIN: u64 = HOUR / 60;

/// For how long a replica that has evicted sessions expects a replica with a larger budget to return.
const LARGER_PEER_TIMEOUT: u64 = 24 * HOUR;

/// An eviction needs a scan of all sessions, so it waits until one in this many revocations can be evicted.
const MIN_EVICTED_DIVISOR: usize = 32;

/// The number of revocations that are evicted before the node's other tasks get to run.
const EVICTED_PER_TURN: usize = 1024;

/// The following thresholds, at which an eviction begins, count in this many shares of the revocations' budget.
const BUDGET_SHARES: usize = 256;

/// The lowest threshold of a replica that has peers. Each replica adds its own offset below
/// [`THRESHOLD_OFFSETS`], so that usually only one replica publishes an allow list. The sum stays below three
/// quarters of the budget.
const THRESHOLD_WITH_PEERS: usize = 176;
const THRESHOLD_OFFSETS: u64 = 16;

/// The threshold of a replica that is cut off. It is high because the allow list of such a replica lacks the
/// sessions that only its peers have kept alive.
const THRESHOLD_WHEN_CUT_OFF: usize = 240;

/// The threshold of a replica without peers, which may have restarted from an old file. It stays below the
/// warning at 80 % of the budget.
const THRESHOLD_WHEN_ALONE: usize = 200;

/// An eviction reduces the revocations to this many sixteenths of their budget.
const TARGET_SIXTEENTHS: usize = 10;

/// Starts the task, which runs until the node stops.
pub(super) fn start(node: &Cluster, sessions: &Arc<Sessions>) -> Result<(), Stopped> {
    let weak_node = node.downgrade();
    let sessions = sessions.clone();
    spawn_supervised(node, "session store", move || {
        let upkeep = Upkeep::new(weak_node.clone(), sessions.clone());
        let sessions = sessions.clone();
        Box::pin(async move {
            join(sessions.revocations.record_arrivals(), upkeep.run()).await;
        })
    })
}

struct Upkeep {
    node: WeakCluster,
    sessions: Arc<Sessions>,
    /// The last time at which another replica may have had the store open.
    last_contact: u64,
    /// Until when another replica may have sessions that this replica has evicted.
    incomplete_until: u64,
    /// The peers' cutoff for revocations at the time of the last sweep.
    swept_cutoff: u64,
    /// Since when the attempts to fetch the sessions of all peers have failed.
    behind_since: Option<Instant>,
    has_key_conflict: bool,
}

impl Upkeep {
    fn new(node: WeakCluster, sessions: Arc<Sessions>) -> Self {
        Self {
            node,
            last_contact: sessions.now(),
            sessions,
            incomplete_until: 0,
            swept_cutoff: 0,
            behind_since: None,
            has_key_conflict: false,
        }
    }

    async fn run(mut self) {
        let mut revocations = self.sessions.revocations.set.watch();
        let mut key_proposals = self.sessions.cookie_key.proposals.watch();
        loop {
            self.check_cookie_key();
            self.observe_peers();
            self.sweep_if_peers_have_evicted().await;

            if let Some(count) = self.surplus_revocations() {
                self.evict_or_back_off(count).await;
                continue;
            }

            let changed = tokio::select! {
                biased;
                changed = revocations.changed() => changed,
                changed = key_proposals.changed() => changed,
                () = sleep(IDLE_INTERVAL) => Ok(()),
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Reports a new conflict of cookie keys, and keeps the replica unready until the conflict is resolved.
    fn check_cookie_key(&mut self) {
        let had_conflict = self.has_key_conflict;
        self.has_key_conflict = self.sessions.cookie_key.has_conflict();
        if had_conflict || !self.has_key_conflict {
            return;
        }

        let Some(node) = self.node.upgrade() else { return };
        tracing::error!(
            "the session cookie key differs from the key of the other replicas; restart this replica, or use ClusterSessionMiddleware"
        );

        let sessions = Arc::downgrade(&self.sessions);
        let is_resolved =
            move || sessions.upgrade().is_none_or(|sessions| !sessions.cookie_key.has_conflict());
        let check = ReadinessCheck::new("a session middleware with the cluster's cookie key", is_resolved);
        node.add_readiness_check(check);
    }

    /// Records whether other replicas have the store open, and whether they keep more sessions than this replica.
    fn observe_peers(&mut self) {
        let now = self.sessions.now();
        if self.has_peers() {
            self.last_contact = now;
        }
        if self.sessions.local_copy.has_evicted_for_smaller_budget() {
            self.incomplete_until = now.saturating_add(LARGER_PEER_TIMEOUT);
        }
    }

    fn has_peers(&self) -> bool {
        self.sessions.local_copy.holders() > 0
    }

    /// Sweeps if the peers' cutoff has passed revocations that this replica still has.
    ///
    /// Peers ignore the revocations before their own cutoff, and after a long partition, they may never have
    /// received some of those. A sweep revokes the affected sessions again.
    async fn sweep_if_peers_have_evicted(&mut self) {
        let revocations = &self.sessions.revocations.local_copy;
        let cutoff = revocations.highest_cutoff();
        // A sweep scans all sessions, so a small advance does not cause another.
        let has_cutoff_advanced = cutoff > self.swept_cutoff.saturating_add(MIN_REVOCATION_AGE);
        if !has_cutoff_advanced {
            return;
        }

        let has_ignored_revocations = revocations.nth_oldest(0).is_some_and(|oldest| oldest < cutoff);
        if !has_ignored_revocations {
            return;
        }

        let is_caught_up = self.catch_up().await;
        if is_caught_up {
            self.swept_cutoff = cutoff;
            self.sweep().await;
        } else {
            sleep(RETRY_BACKOFF).await;
        }
    }

    /// Returns how many revocations should be evicted, if their memory exceeds the threshold.
    fn surplus_revocations(&self) -> Option<usize> {
        let revocations = &self.sessions.revocations;
        let budget = self.sessions.options.max_revocation_bytes;
        let used_bytes = revocations.local_copy.memory();
        let threshold_bytes = budget / BUDGET_SHARES * self.threshold();
        if used_bytes <= threshold_bytes {
            return None;
        }

        let target_bytes = budget / 16 * TARGET_SIXTEENTHS;
        let surplus_bytes = used_bytes.saturating_sub(target_bytes);
        let bytes_per_revocation = used_bytes / revocations.set.len().max(1);
        Some(surplus_bytes.div_ceil(bytes_per_revocation))
    }

    /// Returns the number of [`BUDGET_SHARES`] at which an eviction begins.
    fn threshold(&self) -> usize {
        if self.has_peers() {
            let offset = self.sessions.local_copy.id() % THRESHOLD_OFFSETS;
            return THRESHOLD_WITH_PEERS + offset as usize;
        }

        let has_dead_peers = self.node.upgrade().is_some_and(|node| node.view().count(MemberState::Dead) > 0);
        if has_dead_peers { THRESHOLD_WHEN_CUT_OFF } else { THRESHOLD_WHEN_ALONE }
    }

    /// Evicts about `count` of the oldest revocations. If that is not possible now, waits before it returns.
    async fn evict_or_back_off(&mut self, count: usize) {
        match self.prepare_eviction(count).await {
            Ok(Some(cutoff)) => self.evict_before(cutoff).await,
            Ok(None) => sleep(RETRY_BACKOFF).await,
            Err(SessionError::Stopped) => sleep(IDLE_INTERVAL).await,
            Err(error) => {
                tracing::warn!(%error, "cannot evict old revocations of sessions; retrying");
                sleep(IDLE_INTERVAL).await;
            }
        }
    }

    /// Makes it safe to evict about `count` of the oldest revocations. Returns the cutoff for the eviction, or
    /// `None` if no eviction is possible now.
    async fn prepare_eviction(&mut self, count: usize) -> Result<Option<u64>, SessionError> {
        let revocations = &self.sessions.revocations;
        let max_cutoff = self.sessions.now().saturating_sub(MIN_REVOCATION_AGE);

        // An eviction is worth its scan only if it includes the revocation from this time.
        let min_count = revocations.set.len() / MIN_EVICTED_DIVISOR;
        let Some(worthwhile_time) = revocations.local_copy.nth_oldest(min_count) else { return Ok(None) };
        if worthwhile_time >= max_cutoff {
            return Ok(None);
        }
        // A cutoff is exclusive, so it must lie just after that time.
        let cutoff = self.cutoff_for(count, max_cutoff).max(worthwhile_time + 1);

        // If an existing list covers enough revocations, the eviction stops where that list ends. The list of a peer is
        // as good as a new list, and that peer may know more sessions.
        let covered_until = revocations.allow_lists.covered_until(self.complete_since());
        if worthwhile_time < covered_until {
            let is_caught_up = self.catch_up().await;
            if !is_caught_up {
                return Ok(None);
            }
            self.sweep().await;
            return Ok(Some(cutoff.min(covered_until)));
        }

        let is_published = self.publish_allow_list(cutoff).await?;
        Ok(is_published.then_some(cutoff))
    }

    /// Returns the cutoff that evicts about `count` revocations, but at most `max_cutoff`.
    fn cutoff_for(&self, count: usize, max_cutoff: u64) -> u64 {
        match self.sessions.revocations.local_copy.nth_oldest(count) {
            Some(time) => max_cutoff.min(time + 1),
            None => max_cutoff,
        }
    }

    /// Evicts the revocations before `cutoff`, and yields after every [`EVICTED_PER_TURN`] of them.
    async fn evict_before(&self, cutoff: u64) {
        loop {
            let turn_cutoff = self.cutoff_for(EVICTED_PER_TURN, cutoff);
            self.sessions.revocations.local_copy.evict_before(turn_cutoff);
            if turn_cutoff == cutoff {
                return;
            }
            yield_now().await;
        }
    }

    /// Catches up, sweeps, and publishes a list of the valid sessions that were created before `cutoff`. Returns false
    /// if that is not possible now.
    async fn publish_allow_list(&mut self, cutoff: u64) -> Result<bool, SessionError> {
        if !self.has_all_sessions() {
            return Ok(false);
        }
        let is_caught_up = self.catch_up().await;
        if !is_caught_up {
            return Ok(false);
        }

        // No other replica can have the sessions that this replica has created alone, so those need no list.
        let alone_since = self.last_contact.saturating_add(CONTACT_MARGIN);
        let creation_times = self.complete_since()..cutoff.min(alone_since);
        let replaced_parts = self.sessions.revocations.allow_lists.parts_covered_by(&creation_times);
        let valid_sessions = self.sweep_and_list(&creation_times).await;

        // The replica may have evicted sessions during the sweep.
        if !self.has_all_sessions() {
            return Ok(false);
        }
        let allow_lists = &self.sessions.revocations.allow_lists;
        if !creation_times.is_empty() {
            allow_lists
                .publish(creation_times, valid_sessions, &replaced_parts)
                .map_err(SessionError::of_write)?;
        }

        // The reports are ignored. A replica that misses the list for now still has the revocations, or fetches
        // the list before it is synced.
        let timeout = self.sessions.options.timeout;
        tokio::join!(allow_lists.map.flush(timeout), self.sessions.records.flush(timeout));
        Ok(true)
    }

    /// Observes the peers again, and returns whether this replica has every session, so that it can tell which
    /// sessions are valid.
    fn has_all_sessions(&mut self) -> bool {
        self.observe_peers();
        self.sessions.sync_state().is_synced() && self.incomplete_until < self.sessions.now()
    }

    /// Returns the creation time from which this replica has every session that is valid.
    fn complete_since(&self) -> u64 {
        let copy_created = self.sessions.local_copy.origin();
        let retention = microseconds(self.sessions.options.entry_retention());
        let oldest_retained = self.sessions.now().saturating_sub(retention);
        copy_created.max(oldest_retained)
    }

    /// Fetches the sessions that this replica has missed. Returns true if all peers have responded. Once that has
    /// failed for [`CATCH_UP_TIMEOUT`], one peer is enough, so that an unresponsive peer cannot prevent all evictions.
    async fn catch_up(&mut self) -> bool {
        let report = self.sessions.local_copy.refresh(self.sessions.options.timeout).await;
        // A peer that is starting may have loaded its revocations, but not yet its sessions.
        let have_all_responded = report.missing.is_empty()
            && report.unreachable.is_empty()
            && report.confirmed.len() as u64 >= self.sessions.revocations.local_copy.holders();
        if have_all_responded {
            self.behind_since = None;
            return true;
        }

        let behind_since = self.behind_since.get_or_insert_with(Instant::now);
        behind_since.elapsed() > CATCH_UP_TIMEOUT && !report.confirmed.is_empty()
    }

    /// Removes the entries of ended sessions, which a race or a partition has left.
    async fn sweep(&self) {
        let no_creation_times = 0..0;
        self.sweep_and_list(&no_creation_times).await;
    }

    /// Like [`sweep`](Self::sweep), but also returns the remaining sessions that may have been created within
    /// `creation_times`.
    async fn sweep_and_list(&self, creation_times: &Range<u64>) -> Vec<Token> {
        let revocations = &self.sessions.revocations;

        // Peers may have evicted the revocations up to their cutoff, or may soon do so up to the end of a list.
        let peers_cutoff = revocations.local_copy.highest_cutoff();
        let cutoff = peers_cutoff.max(revocations.allow_lists.latest_end());

        let mut valid_sessions = Vec::new();
        let visit = |key, write: &Write| {
            let id = self.session_id(key, write);
            if revocations.have_ended(key, id.as_ref()) {
                self.remove_ended(key, id, cutoff);
                return;
            }

            let may_be_in_range = match id {
                Some(id) => creation_times.contains(&id.created),
                // An entry of version 0.1.3 has no ID, so its creation time is unknown.
                None => !creation_times.is_empty(),
            };
            if may_be_in_range {
                valid_sessions.push(token(key));
            }
        };
        self.sessions.scan(visit).await;
        valid_sessions
    }

    /// Reads the ID of a session from its entry `write`, or else from its other entry.
    fn session_id(&self, key: Hash, write: &Write) -> Option<Id> {
        id_in_entry(write).or_else(|| self.sessions.entries(key).find_map(|entry| id_in_entry(&entry)))
    }

    /// Removes the entries of an ended session. The peers may ignore the revocations before `cutoff`, so an older
    /// session is revoked again, unless an allow list ends it.
    fn remove_ended(&self, key: Hash, id: Option<Id>, cutoff: u64) {
        let allow_lists = &self.sessions.revocations.allow_lists;
        let may_be_valid_on_peers =
            id.is_some_and(|id| id.created < cutoff && !allow_lists.excludes(key, id.created));
        if may_be_valid_on_peers {
            // If there is no room for the new revocation, the removal still ends the session on the replicas
            // that are in contact.
            let _ = self.sessions.revoke(Revocation::Key(key));
        }
        self.sessions.remove_entries(key);
    }
}

fn id_in_entry(write: &Write) -> Option<Id> {
    Summary::of(write.value()?)?.id
}
