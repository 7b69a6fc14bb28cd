//! The core of the store: the state, expiry and revocation of sessions, without a web framework. All times are
//! microseconds since 1970.

use std::time::Duration;

use actix_memberlist::internal::{LocalCopy, Write};
use actix_memberlist::{Cluster, Json, MissingReason, SendError, ShareError, SyncState};

use super::allow_lists::AllowLists;
use super::confirmation::confirm;
use super::cookie_key::CookieKey;
use super::error::{ErrorLog, SessionError};
use super::id::{Hash, Id, Session};
use super::options::{SessionOptions, microseconds};
use super::random::Random;
use super::record::{Record, Records, SLOTS, Slot, State, Stored, Summary, entry_key};
use super::revocations::{Revocation, Revocations};

/// The minimum time between two marks that a session is in use. The eviction order is exact to this time.
const MARK_INTERVAL: u64 = 3600 * 1_000_000;

/// Why a session ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    /// A new key replaces the session's key, or may replace it.
    Renewal,
    Logout,
}

/// The reason for a new key, which decides the eviction order of its session.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// The client had no session. The new session is evicted first until its cookie comes back.
    FirstVisit,
    /// A login, or an earlier request of the same client.
    KnownClient,
    /// The key with this hash, which was [ended](Sessions::end) for a renewal.
    Renewal(Hash),
}

/// The shared values of a store. They do not keep the node running.
pub(super) struct Sessions {
    pub(super) options: SessionOptions,
    pub(super) records: Records,
    pub(super) copy: LocalCopy,
    pub(super) revocations: Revocations,
    pub(super) cookie_key: CookieKey,
    pub(super) random: Random,
    pub(super) errors: ErrorLog,
}

impl Sessions {
    pub(super) async fn open(node: &Cluster, options: SessionOptions) -> Result<Self, ShareError> {
        let (name, files) = (&options.name, options.prepare_files()?);
        let (revoked, allowed) = (format!("{name}.revoked"), format!("{name}.allowed"));
        let (records, set, allow_lists, cookie_key) = tokio::try_join!(
            node.shared_map_with(name, options.for_sessions(&files)),
            node.shared_set_with(&revoked, options.for_revocations(&files)),
            AllowLists::open(node, &allowed, options.for_allow_lists(&files)),
            CookieKey::open(node, name, files.map("cookie-key")),
        )?;
        let revocations = Revocations { copy: LocalCopy::of_set(&set), set, allow_lists };
        let copy = LocalCopy::of_map(&records);
        let random = Random::of(node);
        Ok(Self { options, records, copy, revocations, cookie_key, random, errors: ErrorLog::default() })
    }

    pub(super) fn now(&self) -> u64 {
        self.copy.now()
    }

    pub(super) fn sync_state(&self) -> SyncState {
        let states = [
            self.records.sync_state(),
            self.revocations.set.sync_state(),
            self.cookie_key.proposals.sync_state(),
        ];
        // Version 0.1.3 has no allow lists, so a replica can be the first to have them in an existing cluster.
        if states.contains(&SyncState::Unsynced) || !self.revocations.allow_lists.map.sync_state().is_synced()
        {
            SyncState::Unsynced
        } else if states.contains(&SyncState::First) {
            SyncState::First
        } else {
            SyncState::Synced
        }
    }

    pub(super) async fn synced(&self) -> Result<(), SessionError> {
        let (revoked, allowed) = (&self.revocations.set, &self.revocations.allow_lists.map);
        let synced = tokio::try_join!(
            self.records.synced(),
            revoked.synced(),
            allowed.synced(),
            self.cookie_key.proposals.synced()
        );
        synced.map(drop).map_err(|_| SessionError::Stopped)
    }

    /// Returns whether a session was ended, or has reached its maximum lifetime.
    pub(super) fn has_ended(&self, Session { key, id }: &Session) -> bool {
        self.now() >= self.end_of_life(id) || self.revocations.has_ended(*key, Some(id))
    }

    fn end_of_life(&self, id: &Id) -> u64 {
        id.created.saturating_add(microseconds(self.options.max_lifetime))
    }

    /// Returns the latest writes to the entries of a session, including tombstones.
    pub(super) fn entries(&self, key: Hash) -> impl Iterator<Item = Write> {
        SLOTS.into_iter().filter_map(move |slot| self.copy.get(&entry_key(key, slot)))
    }

    /// Returns the session with this key unless it has expired. The session may have ended.
    pub(super) async fn find(&self, key: Hash) -> Result<Option<Stored>, SessionError> {
        let mut stored = Stored::merge(&self.copy, self.entries(key));
        if stored.is_none() && self.copy.may_lack_entries(false) {
            let keys = SLOTS.map(|slot| entry_key(key, slot).to_vec()).into();
            stored =
                Stored::merge(&self.copy, self.copy.look_up(keys).await.ok_or(SessionError::Incomplete)?);
        }
        Ok(stored.filter(|stored| self.now() < stored.record.expires))
    }

    /// Returns whether a write may bring back a session that [`find`](Self::find) has not found. That is ruled out
    /// if the session may have ended without a revocation that this replica still has.
    pub(super) fn may_recreate(&self, session: &Session) -> bool {
        session.id.created >= self.revocations.copy.expired_before()
            && self.entries(session.key).all(|write| write.value().is_some())
    }

    /// Records that a session is in use, unless a recent write shows that already.
    pub(super) fn mark(&self, session: &Session, Stored { record, last_write }: &Stored) {
        // Beyond the capacity, even sessions that were used within the usual interval may be evicted.
        let (now, cutoff) = (self.now(), self.copy.cutoffs().protected);
        let interval = MARK_INTERVAL.min(now.saturating_sub(cutoff) / 4);
        if record.is_unused || now.saturating_sub(*last_write) >= interval {
            // Without the mark, the session is only evicted earlier.
            let _ = self.write(session.key, Slot::Extension, record.clone().used(session.id));
        }
    }

    pub(super) fn check_size(&self, state: &State) -> Result<(), SessionError> {
        let json = serde_json::to_vec(state);
        let json = json.map_err(|error| SessionError::Write(SendError::Encode(error.to_string()).into()))?;
        let (len, max) = (json.len(), self.options.max_session_bytes);
        if len > max { Err(SessionError::TooLarge { len, max }) } else { Ok(()) }
    }

    fn expiry(&self, id: &Id, ttl: Duration) -> u64 {
        // Use time 0 rather than the current time, so that the session also expires on a replica whose clock
        // is behind.
        if ttl.is_zero() {
            return 0;
        }
        // The expiry is capped at the maximum lifetime here, because a deploy may raise that lifetime after a
        // revocation has expired.
        self.now().saturating_add(microseconds(ttl)).min(self.end_of_life(id))
    }

    fn write(&self, key: Hash, slot: Slot, record: Record) -> Result<(), SessionError> {
        self.records.insert((key, slot), Json(record)).map_err(SessionError::of_write)
    }

    /// Waits until the replicas have this replica's writes to sessions. Neither a failing disk nor a full replica of
    /// version 0.1.3 fails a login. The map logs and counts both faults.
    pub(super) async fn confirm_records(&self) -> Result<(), SessionError> {
        let flush = async {
            let mut report = self.records.flush(self.options.timeout).await;
            report.missing.retain(|(_, reason)| *reason != MissingReason::Full);
            report
        };
        confirm(self.options.timeout, flush).await.map(drop)
    }

    /// Stores a session under a new key.
    pub(super) async fn create(
        &self,
        session: &Session,
        state: State,
        ttl: Duration,
        origin: Origin,
    ) -> Result<(), SessionError> {
        let record = Record::new(session.id, state, self.now(), self.expiry(&session.id, ttl));
        self.write(session.key, Slot::Update, Record { is_unused: origin == Origin::FirstVisit, ..record })?;
        if let Origin::Renewal(old) = origin {
            self.remove(old, false);
        }
        self.confirm_records().await
    }

    pub(super) async fn update(
        &self,
        session: &Session,
        old: Record,
        state: State,
        ttl: Duration,
    ) -> Result<(), SessionError> {
        let record = old.used(session.id).expiring(self.expiry(&session.id, ttl), self.now());
        self.write(session.key, Slot::Update, Record { state, changed: record.written, ..record })?;
        self.confirm_records().await
    }

    pub(super) async fn extend(
        &self,
        session: &Session,
        old: Record,
        ttl: Duration,
    ) -> Result<(), SessionError> {
        let (now, expires) = (self.now(), self.expiry(&session.id, ttl));
        // Most requests need not wait, because the session stays valid on all replicas while the extension is
        // being replicated.
        let is_urgent =
            expires < old.expires || old.expires.saturating_sub(now) < microseconds(self.options.timeout);
        self.write(session.key, Slot::Extension, old.used(session.id).expiring(expires, now))?;
        if is_urgent { self.confirm_records().await } else { Ok(()) }
    }

    /// Ends a session on all reachable replicas.
    ///
    /// After [`SessionError::Revoke`] and [`SessionError::Unsaved`], the session has ended too, but not for certain
    /// for good. Pass the result to [`tolerate`](Self::tolerate) unless the request is known to be a logout.
    pub(super) async fn end(&self, session: &Session, ending: Ending) -> Result<(), SessionError> {
        let mut revoked = self.revoke(match ending {
            Ending::Renewal => Revocation::Session(session.id.session),
            Ending::Logout => Revocation::Lineage(session.id.lineage),
        });
        // An entry of version 0.1.3 has no ID, so only this revocation identifies it if it comes back.
        let lacks_id =
            |write: Write| write.value().and_then(Summary::of).is_some_and(|summary| summary.id.is_none());
        if self.entries(session.key).any(lacks_id) {
            revoked = revoked.and(self.revoke(Revocation::Session(session.key)));
        }
        // A renewal keeps the old entries until the new entry exists, so that a search always finds the session.
        if ending == Ending::Logout {
            self.remove(session.key, false);
        }
        let result = match revoked {
            Ok(()) => self.confirm_revocations().await,
            Err(error) => Err(error),
        };
        if let Err(SessionError::Revoke(_) | SessionError::Unconfirmed { reason: MissingReason::Full, .. }) =
            result
        {
            self.remove(session.key, true);
            self.confirm_records().await?;
        }
        result
    }

    /// Turns the errors of [`end`](Self::end) that must not fail a login into a log line.
    pub(super) fn tolerate(&self, result: Result<(), SessionError>) -> Result<(), SessionError> {
        match result {
            Err(error) if error.leaves_session_ended() => {
                self.errors.log(&error);
                Ok(())
            }
            result => result,
        }
    }

    pub(super) fn revoke(&self, revocation: Revocation) -> Result<(), SessionError> {
        self.revocations.set.insert(revocation).map_err(|error| match error {
            ShareError::Full { .. } => SessionError::Revoke(error),
            _ => SessionError::of_write(error),
        })
    }

    pub(super) async fn confirm_revocations(&self) -> Result<(), SessionError> {
        let save_error =
            confirm(self.options.timeout, self.revocations.set.flush(self.options.timeout)).await?;
        save_error.map_or(Ok(()), |error| Err(SessionError::Unsaved(error)))
    }

    /// Removes the entries of a session. With `even_absent`, this also overrides entries that have not arrived yet.
    pub(super) fn remove(&self, key: Hash, even_absent: bool) {
        for entry in SLOTS.map(|slot| (key, slot)) {
            if even_absent || self.records.contains_key(&entry) {
                // This fails only if the node is stopping, which the caller learns from its other writes.
                let _ = self.records.remove(&entry);
            }
        }
    }
}
