//! The background task of a store. It evicts old revocations before their budget is full, and ends the replica's
//! readiness if a middleware has the wrong cookie key. All times are microseconds since 1970.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::internal::spawn_supervised;
use actix_memberlist::{Cluster, MemberState, ReadinessCheck, Stopped, WeakCluster};
use tokio::task::yield_now;
use tokio::time::sleep;

use super::allow_lists::{Token, token};
use super::error::SessionError;
use super::record::Summary;
use super::revocations::Revocation;
use super::sessions::Sessions;

const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// The delay before the next attempt, if the revocations need too much memory and none could be evicted.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);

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
            has_key_conflict: false,
        };
        Box::pin(upkeep.run())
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
        if copy.has_other_holders() {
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

    /// Fetches the sessions that this replica has missed. Returns false if it has peers and none of them responds.
    async fn catch_up(&self) -> bool {
        let report = self.sessions.copy.refresh(self.sessions.options.timeout).await;
        !report.confirmed.is_empty() || report.missing.is_empty() && report.unreachable.is_empty()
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
        let cutoff = sessions.revocations.copy.highest_cutoff();
        sessions
            .scan(|key, write| {
                let id = write.value().and_then(Summary::of).and_then(|summary| summary.id);
                if sessions.revocations.has_ended(key, id.as_ref()) {
                    if id.is_some_and(|id| {
                        id.created < cutoff && !sessions.revocations.allow_lists.excludes(key, id.created)
                    }) {
                        // If this fails, the removal still ends the session on the replicas that are in contact.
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

    /// Returns how many revocations should be evicted, if any. Eviction begins between 11/16 and 12/16 of the budget,
    /// and ends at 10/16. Each replica has its own threshold, so that one allow list replaces the other.
    fn surplus(&self) -> Option<usize> {
        let revocations = &self.sessions.revocations;
        let (memory, sixteenth) =
            (revocations.copy.memory(), self.sessions.options.max_revocation_bytes / 16);
        let threshold = 11 * sixteenth + sixteenth / 64 * (revocations.copy.id() % 64) as usize;
        // The list of a replica that is cut off lacks the sessions that only its peers have kept alive.
        let is_due = memory > threshold && (memory > 15 * sixteenth || !self.may_be_cut_off());
        is_due.then(|| (memory - 10 * sixteenth).div_ceil(memory / revocations.set.len().max(1)))
    }

    fn may_be_cut_off(&self) -> bool {
        !self.sessions.copy.has_other_holders()
            && self.node.upgrade().is_some_and(|node| node.view().count(MemberState::Dead) > 0)
    }

    /// Evicts up to `count` of the oldest revocations. Returns false if that is not possible now.
    async fn evict(&mut self, count: usize) -> Result<bool, SessionError> {
        let (revocations, is_complete) = (self.sessions.revocations.copy.clone(), self.is_complete());
        let old_enough = self.sessions.now().saturating_sub(MIN_REVOCATION_AGE);
        // A replica that cannot publish an allow list relies on the list of a peer that has evicted.
        let limit = if is_complete { old_enough } else { old_enough.min(revocations.highest_cutoff()) };
        let enough = revocations.nth_oldest(self.sessions.revocations.set.len() / MIN_EVICTED_DIVISOR);
        if enough.is_none_or(|time| time >= limit) {
            return Ok(false);
        }
        let before = revocations.nth_oldest(count).map_or(limit, |time| limit.min(time + 1));
        if is_complete && !self.publish_allow_list(before).await? {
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
        if !self.catch_up().await || !self.is_complete() {
            return Ok(false);
        }
        let sessions = self.sessions.clone();
        // This replica knows no earlier sessions, and no other replica can have its later ones.
        let created = sessions.copy.origin()..before.min(self.last_contact.saturating_add(CONTACT_MARGIN));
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
