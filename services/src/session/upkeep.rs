//! The background task of a store. It evicts old revocations before their budget is full, and ends the replica's
//! readiness if a middleware has the wrong cookie key. All times are microseconds since 1970.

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

/// An eviction needs a scan of all sessions, so it waits until this fraction of the revocations can go.
const MIN_EVICTED_DIVISOR: usize = 32;

/// The number of revocations that are evicted before the node's other tasks get to run.
const EVICTED_PER_TURN: usize = 1024;

pub(super) fn start(node: &Cluster, sessions: &Arc<Sessions>) -> Result<(), Stopped> {
    let (weak, sessions) = (node.downgrade(), sessions.clone());
    spawn_supervised(node, "session store", move || {
        let upkeep = Upkeep {
            node: weak.clone(),
            sessions: sessions.clone(),
            last_contact: sessions.now(),
            incomplete_until: 0,
            swept_for: 0,
            behind_since: None,
            has_key_conflict: false,
        };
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
    swept_for: u64,
    /// Since when the attempts to fetch the sessions of all peers have failed.
    behind_since: Option<Instant>,
    has_key_conflict: bool,
}

impl Upkeep {
    async fn run(mut self) {
        let (mut revocations, mut proposals) =
            (self.sessions.revocations.set.watch(), self.sessions.cookie_key.proposals.watch());
        loop {
            self.check_cookie_key();
            self.follow_peers();
            self.sweep_if_peers_have_evicted().await;
            if let Some(count) = self.surplus() {
                match self.evict(count).await {
                    Ok(true) => {}
                    Ok(false) => sleep(RETRY_BACKOFF).await,
                    Err(SessionError::Stopped) => sleep(IDLE_INTERVAL).await,
                    Err(error) => {
                        tracing::warn!(%error, "cannot evict old revocations of sessions; retrying");
                        sleep(IDLE_INTERVAL).await;
                    }
                }
                continue;
            }
            let changed = tokio::select! {
                biased;
                changed = revocations.changed() => changed,
                changed = proposals.changed() => changed,
                () = sleep(IDLE_INTERVAL) => Ok(()),
            };
            if changed.is_err() {
                return;
            }
        }
    }

    fn check_cookie_key(&mut self) {
        let had_conflict =
            std::mem::replace(&mut self.has_key_conflict, self.sessions.cookie_key.has_conflict());
        if let Some(node) = self.node.upgrade().filter(|_| self.has_key_conflict && !had_conflict) {
            tracing::error!(
                "the session cookie key differs from the key of the other replicas; restart this replica, or use ClusterSessionMiddleware"
            );
            let sessions = Arc::downgrade(&self.sessions);
            let is_resolved =
                move || sessions.upgrade().is_none_or(|sessions| !sessions.cookie_key.has_conflict());
            node.add_readiness_check(ReadinessCheck::new(
                "a session middleware with the cluster's cookie key",
                is_resolved,
            ));
        }
    }

    fn follow_peers(&mut self) {
        let (copy, now) = (&self.sessions.copy, self.sessions.now());
        if copy.holders() > 0 {
            self.last_contact = now;
        }
        if copy.has_evicted_for_smaller_budget() {
            self.incomplete_until = now.saturating_add(LARGER_PEER_TIMEOUT);
        }
    }

    /// Returns whether this replica has every session, so that it can tell which sessions are valid.
    fn is_complete(&mut self) -> bool {
        self.follow_peers();
        self.sessions.sync_state().is_synced() && self.incomplete_until < self.sessions.now()
    }

    /// Fetches the sessions that this replica has missed. Returns false if a peer may have further sessions.
    async fn catch_up(&mut self) -> bool {
        let report = self.sessions.copy.refresh(self.sessions.options.timeout).await;
        // A peer that is starting may have loaded its revocations, but not yet its sessions.
        let has_all = report.missing.is_empty()
            && report.unreachable.is_empty()
            && report.confirmed.len() as u64 >= self.sessions.revocations.copy.holders();
        self.behind_since = (!has_all).then(|| self.behind_since.unwrap_or_else(Instant::now));
        self.behind_since
            .is_none_or(|since| since.elapsed() > CATCH_UP_TIMEOUT && !report.confirmed.is_empty())
    }

    /// Peers ignore revocations before their own cutoff. After a long partition, they may never have had some of those.
    async fn sweep_if_peers_have_evicted(&mut self) {
        let revocations = &self.sessions.revocations.copy;
        let cutoff = revocations.highest_cutoff();
        if cutoff > self.swept_for.saturating_add(MIN_REVOCATION_AGE)
            && revocations.nth_oldest(0).is_some_and(|oldest| oldest < cutoff)
        {
            if self.catch_up().await {
                self.swept_for = cutoff;
                self.sweep(&(0..0)).await;
            } else {
                sleep(RETRY_BACKOFF).await;
            }
        }
    }

    /// Removes the entries of ended sessions, which a race or a partition has left. Returns the other sessions that
    /// may have been created within `created`.
    async fn sweep(&self, created: &Range<u64>) -> Vec<Token> {
        let (sessions, mut valid) = (&*self.sessions, Vec::new());
        let lists = &sessions.revocations.allow_lists;
        let cutoff = sessions.revocations.copy.highest_cutoff().max(lists.covered_until(u64::MAX));
        sessions
            .scan(|key, write| {
                let id_of = |write: &Write| Summary::of(write.value()?)?.id;
                let id = id_of(write).or_else(|| sessions.entries(key).find_map(|write| id_of(&write)));
                if sessions.revocations.has_ended(key, id.as_ref()) {
                    if id.is_some_and(|id| id.created < cutoff && !lists.excludes(key, id.created)) {
                        // The session's revocation may be too old for the peers. If the new one has no room, the removal
                        // still ends the session on the replicas that are in contact.
                        let _ = sessions.revoke(Revocation::Session(key));
                    }
                    sessions.remove(key, false);
                } else if !created.is_empty() && id.is_none_or(|id| created.contains(&id.created)) {
                    valid.push(token(key));
                }
            })
            .await;
        valid
    }

    /// Returns how many revocations should be evicted to get down to 10/16 of their budget, if any.
    fn surplus(&self) -> Option<usize> {
        let (revocations, budget) = (&self.sessions.revocations, self.sessions.options.max_revocation_bytes);
        let memory = revocations.copy.memory();
        (memory > budget / 256 * self.threshold())
            .then(|| memory.saturating_sub(budget / 16 * 10).div_ceil(memory / revocations.set.len().max(1)))
    }

    /// Returns the share of the budget at which the eviction begins, in 256ths.
    fn threshold(&self) -> usize {
        let has_dead_peers =
            || self.node.upgrade().is_some_and(|node| node.view().count(MemberState::Dead) > 0);
        if self.sessions.copy.holders() > 0 {
            // Up to three quarters. Each replica has its own threshold, so that usually only one publishes a list.
            176 + (self.sessions.copy.id() % 16) as usize
        } else if has_dead_peers() {
            // The list of a replica that is cut off lacks the sessions that only its peers have kept alive.
            240
        } else {
            // A replica that has restarted alone may have an old file. This stays below the warning at 80 %.
            200
        }
    }

    /// Returns the creation time from which this replica has every session that is valid.
    fn complete_since(&self) -> u64 {
        let retention = microseconds(self.sessions.options.entry_retention());
        self.sessions.copy.origin().max(self.sessions.now().saturating_sub(retention))
    }

    /// Evicts up to `count` of the oldest revocations. Returns false if that is not possible now.
    async fn evict(&mut self, count: usize) -> Result<bool, SessionError> {
        let (sessions, old_enough) =
            (self.sessions.clone(), self.sessions.now().saturating_sub(MIN_REVOCATION_AGE));
        let revocations = &sessions.revocations.copy;
        let enough =
            revocations.nth_oldest(sessions.revocations.set.len() / MIN_EVICTED_DIVISOR).unwrap_or(u64::MAX);
        if enough >= old_enough {
            return Ok(false);
        }
        let mut before =
            revocations.nth_oldest(count).map_or(old_enough, |time| old_enough.min(time + 1)).max(enough + 1);
        // The list of a peer is as good as a new one, and that peer may know more sessions.
        let covered_until = sessions.revocations.allow_lists.covered_until(self.complete_since());
        if enough < covered_until {
            before = before.min(covered_until);
            if !self.catch_up().await {
                return Ok(false);
            }
            self.sweep(&(0..0)).await;
        } else if !self.publish_allow_list(before).await? {
            return Ok(false);
        }
        loop {
            let next = revocations.nth_oldest(EVICTED_PER_TURN).map_or(before, |time| before.min(time + 1));
            revocations.evict_before(next);
            if next == before {
                return Ok(true);
            }
            yield_now().await;
        }
    }

    /// Lists the valid sessions that were created before `before`. Returns false if that is not possible now.
    async fn publish_allow_list(&mut self, before: u64) -> Result<bool, SessionError> {
        if !self.is_complete() || !self.catch_up().await {
            return Ok(false);
        }
        let sessions = self.sessions.clone();
        // No other replica can have the sessions that this replica has created alone.
        let created = self.complete_since()..before.min(self.last_contact.saturating_add(CONTACT_MARGIN));
        let lists = &sessions.revocations.allow_lists;
        let covered = lists.covered_by(&created);
        let valid = self.sweep(&created).await;
        if !self.is_complete() {
            return Ok(false);
        }
        if !created.is_empty() {
            lists.publish(created, valid, &covered).map_err(SessionError::of_write)?;
        }
        // A replica that misses the list for now still has the revocations, or fetches the list before it is synced.
        let timeout = sessions.options.timeout;
        tokio::join!(lists.map.flush(timeout), sessions.records.flush(timeout));
        Ok(true)
    }
}
