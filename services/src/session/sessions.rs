//! The core of the store: the state and expiry of sessions, without a web framework. All times are
//! microseconds since 1970.
//!
//! Each session has up to two *entries* in a shared map, which merge into one [`Record`]. The first entry holds
//! the last change of the state. The second holds the last extension of the TTL, or the last *mark*: a write
//! that only shows that the session is in use, so that a full map evicts other sessions first.

use std::sync::Once;
use std::time::Duration;

use actix_memberlist::internal::{LocalCopy, Write};
use actix_memberlist::shared_values::{MissingReason, SyncState};
use actix_memberlist::{Cluster, Json, ShareError, WeakCluster};

use super::allow_lists::AllowLists;
use super::catch_up::CatchUp;
use super::clock::Clock;
use super::confirmation::confirm;
use super::cookie_key::CookieKey;
use super::error::{ErrorLog, SessionError};
use super::id::{Hash, Id, Session};
use super::options::{SessionOptions, microseconds};
use super::other_tasks::OtherTasks;
use super::random::Random;
use super::recent::Recent;
use super::record::{Record, Records, SLOTS, Slot, entry_key};
use super::request::Request;
use super::revocations::Revocations;
use super::rules::{KnownRules, Rules};
use super::stamp::Stamp;
use super::state::State;
use super::stored::Stored;

/// The minimum time between two marks that a session is in use. The eviction order is exact to this time.
const MARK_INTERVAL: u64 = 3600 * 1_000_000;

/// Replaces [`MARK_INTERVAL`] once half of the budget is used, because a bot can fill the rest within minutes.
const CROWDED_MARK_INTERVAL: u64 = 30 * 1_000_000;

/// While the map evicts sessions of its class, a session is marked this often before it would be evicted.
const MARKS_BEFORE_EVICTION: u64 = 4;

/// A session that was never renewed becomes protected only while the protected sessions use less than this fraction of
/// the budget. Visitors therefore cannot take the rest from the users.
const VISITOR_DIVISOR: usize = 4;

/// The pause before the store checks again whether it has room to protect visitors.
const ROOM_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The reason for a new key, which decides the [eviction](super::eviction) order of its session.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    Visit,
    Renewal,
}

/// The shared values of a store. They do not keep the node running.
pub(super) struct Sessions {
    pub(super) options: SessionOptions,
    pub(super) records: Records,
    /// This replica's copy of `records`, with encoded keys and values.
    pub(super) local_copy: LocalCopy,
    pub(super) revocations: Revocations,
    pub(super) cookie_key: CookieKey,
    pub(super) random: Random,
    pub(super) errors: ErrorLog,
    pub(super) rules: Rules,
    pub(super) catch_up: CatchUp,
    pub(super) other_tasks: OtherTasks,
    node: WeakCluster,
    pub(super) clock: Clock,
    lifetime_warning: Once,
    /// The sessions whose last mark has a timestamp from a faster clock.
    marked_ahead: Recent<Hash>,
    /// Whether the last check has found no room to protect visitors.
    lacks_room: Recent<()>,
}

impl Sessions {
    pub(super) async fn open(node: &Cluster, options: SessionOptions) -> Result<Self, ShareError> {
        let name = &options.name;
        let files = options.prepare_files()?;
        let revoked_name = format!("{name}.revoked");
        let allowed_name = format!("{name}.allowed");
        let rules_name = format!("{name}.rules");

        let (records, revoked, allow_lists, rules, cookie_key) = tokio::try_join!(
            node.shared_map_with(name, options.for_sessions(&files)),
            node.shared_set_with(&revoked_name, options.for_revocations(&files)),
            AllowLists::open(node, &allowed_name, options.for_allow_lists(&files)),
            node.shared_map_with(&rules_name, options.for_rules(&files)),
            CookieKey::open(node, name, files.map_options("cookie-key")),
        )?;

        let local_copy = LocalCopy::of_map(&records);
        Ok(Self {
            options,
            node: node.downgrade(),
            clock: Clock::new(local_copy.now()),
            local_copy,
            records,
            revocations: Revocations::new(revoked, allow_lists),
            cookie_key,
            random: Random::of(node),
            errors: ErrorLog::default(),
            rules: Rules::new(rules),
            catch_up: CatchUp::default(),
            other_tasks: OtherTasks::new(),
            lifetime_warning: Once::new(),
            marked_ahead: Recent::new(Duration::from_micros(CROWDED_MARK_INTERVAL)),
            lacks_room: Recent::new(ROOM_CHECK_INTERVAL),
        })
    }

    pub(super) fn now(&self) -> u64 {
        self.local_copy.now()
    }

    /// Combines the sync states of the store's five shared values.
    pub(super) fn sync_state(&self) -> SyncState {
        let states = [
            self.records.sync_state(),
            self.revocations.set.sync_state(),
            self.revocations.allow_lists.map.sync_state(),
            self.rules.map.sync_state(),
            self.cookie_key.proposals.sync_state(),
        ];

        if states.contains(&SyncState::Unsynced) {
            SyncState::Unsynced
        } else if states.contains(&SyncState::First) {
            SyncState::First
        } else {
            SyncState::Synced
        }
    }

    /// Waits until all shared values are synced.
    pub(super) async fn synced(&self) -> Result<(), SessionError> {
        let result = tokio::try_join!(
            self.records.synced(),
            self.revocations.set.synced(),
            self.revocations.allow_lists.map.synced(),
            self.rules.map.synced(),
            self.cookie_key.proposals.synced()
        );
        match result {
            Ok(_) => Ok(()),
            Err(_) => Err(SessionError::Stopped),
        }
    }

    /// Returns whether a session was revoked, or has reached its maximum lifetime.
    pub(super) fn has_ended(&self, Session { key, id }: &Session) -> bool {
        self.is_past_lifetime(id) || self.revocations.have_ended(*key, Some(id))
    }

    pub(super) fn is_past_lifetime(&self, id: &Id) -> bool {
        self.now() >= self.end_of_life(id)
    }

    fn end_of_life(&self, id: &Id) -> u64 {
        id.created.saturating_add(microseconds(self.options.max_lifetime))
    }

    /// Returns the latest writes to the entries of a session, including tombstones.
    pub(super) fn entries(&self, key: Hash) -> impl Iterator<Item = Write> {
        let [update, extension] = SLOTS.map(|slot| entry_key(key, slot));
        self.local_copy.get_each([&update, &extension]).into_iter().flatten()
    }

    pub(super) fn has_entries(&self, key: Hash) -> bool {
        self.entries(key).next().is_some()
    }

    /// Returns whether a session that was missing is here now.
    pub(super) fn has_arrived(&self, key: Hash) -> bool {
        self.record(key).is_some_and(|record| self.now() < record.expires)
    }

    /// Returns this replica's merged entries of a session, which may have expired or ended.
    pub(super) fn stored(&self, key: Hash) -> Option<Stored> {
        Stored::merge(&self.local_copy, self.entries(key))
    }

    /// Like [`stored`](Self::stored), but returns only the record.
    pub(super) fn record(&self, key: Hash) -> Option<Record> {
        self.stored(key).map(|stored| stored.record)
    }

    /// Returns the session with this key unless it has expired. The session may have ended.
    ///
    /// If this replica may have evicted the session, this asks a replica that keeps more sessions.
    pub(super) async fn find(&self, key: Hash) -> Result<Option<Stored>, SessionError> {
        let mut stored = self.stored(key);

        // The session may be that of a visitor, which is unprotected.
        let protected_only = false;
        if stored.is_none() && self.local_copy.may_lack_entries(protected_only) {
            let entry_keys = SLOTS.map(|slot| entry_key(key, slot).to_vec());
            let response = Box::pin(self.local_copy.look_up(entry_keys.into())).await;
            let writes = response.ok_or(SessionError::Incomplete)?;
            stored = Stored::merge(&self.local_copy, writes);
        }

        Ok(stored.filter(|stored| self.now() < stored.record.expires))
    }

    /// Returns whether a write may bring back a session that [`find`](Self::find) has not found. That is ruled out
    /// if the session may have ended without a revocation that this replica still has.
    pub(super) fn may_recreate(&self, session: &Session) -> bool {
        let may_have_lost_revocation = session.id.created < self.revocations.local_copy.expired_before();
        !may_have_lost_revocation && !self.has_tombstone(session.key)
    }

    /// Returns whether an entry of the session has been removed.
    pub(super) fn has_tombstone(&self, key: Hash) -> bool {
        self.entries(key).any(|write| write.value().is_none())
    }

    /// Records that a session is in use, unless a recent write shows that already.
    pub(super) fn mark_used(&self, session: &Session, stored: &Stored) {
        let now = self.now();
        let is_due = self.is_mark_due(stored, now);
        let gains_protection = stored.record.is_unprotected && self.has_room_for_visitors();
        // A write from a faster clock keeps looking due, so `marked_ahead` keeps each further read from marking the
        // session again.
        let needs_mark = gains_protection || (is_due && !self.marked_ahead.contains(session.key));
        if !needs_mark {
            return;
        }

        if stored.last_write > now {
            self.marked_ahead.insert(session.key);
        }

        let is_unprotected = stored.record.is_unprotected && !gains_protection;
        let record = Record { id: Some(session.id), is_unprotected, ..stored.record.clone() };
        // If the write fails, the session is only evicted earlier.
        let _ = self.write(session.key, Slot::Extension, record);
    }

    /// Returns whether a session that was never renewed may become protected. If not, warns of early evictions.
    fn has_room_for_visitors(&self) -> bool {
        let share = self.options.max_bytes / VISITOR_DIVISOR;
        if self.local_copy.memory() < share {
            return true;
        }
        if self.lacks_room.contains(()) {
            return false;
        }

        let name = &*self.options.name;
        let protected_bytes =
            self.node.upgrade().and_then(|node| Some(node.metrics().maps.get(name)?.budget_used));
        if protected_bytes.is_some_and(|bytes| bytes < share as u64) {
            return true;
        }

        self.lacks_room.insert(());
        let idle_time =
            Duration::from_micros(self.now().saturating_sub(self.local_copy.cutoffs().unprotected));
        if idle_time < self.options.ttl {
            tracing::warn!(
                name,
                ?idle_time,
                "sessions without a login are evicted before they expire; raise max_bytes"
            );
        }
        false
    }

    /// Returns whether a session's last write is old enough for a mark. The fuller the map is, the sooner that is so.
    fn is_mark_due(&self, stored: &Stored, now: u64) -> bool {
        // A write from a faster clock has an unknown age, and counts as old.
        let age = now.abs_diff(stored.last_write);
        if age >= MARK_INTERVAL {
            return true;
        }
        if age >= CROWDED_MARK_INTERVAL && self.local_copy.memory() > self.options.max_bytes / 2 {
            return true;
        }

        // Beyond the capacity, even sessions that were used within these intervals may be evicted.
        // `eviction_age` is the age of the newest sessions of the same class that the map has evicted.
        let cutoffs = self.local_copy.cutoffs();
        let cutoff = if stored.record.is_unprotected { cutoffs.unprotected } else { cutoffs.protected };
        let eviction_age = now.saturating_sub(cutoff);
        age >= eviction_age / MARKS_BEFORE_EVICTION
    }

    pub(super) fn check_size(&self, state: &State) -> Result<(), SessionError> {
        let json = serde_json::to_vec(state).map_err(SessionError::of_encoding)?;
        let max = self.options.max_session_bytes;
        if json.len() > max {
            return Err(SessionError::TooLarge { len: json.len(), max });
        }
        Ok(())
    }

    /// Returns when a session expires if it gets this TTL now. Warns once if a TTL exceeds the maximum lifetime.
    fn expiry(&self, id: &Id, ttl: Duration) -> u64 {
        // Use time 0 rather than the current time, so that the session also expires on a replica whose clock
        // is behind.
        if ttl.is_zero() {
            return 0;
        }

        let max_lifetime = self.options.max_lifetime;
        if ttl > max_lifetime {
            self.lifetime_warning.call_once(|| {
                tracing::warn!(
                    ?ttl,
                    ?max_lifetime,
                    "sessions will end before their TTL; raise SessionOptions::max_lifetime"
                );
            });
        }

        let end_of_ttl = self.now().saturating_add(microseconds(ttl));
        // The expiry is capped at the maximum lifetime here, because a deploy may raise that lifetime after a
        // revocation has expired.
        end_of_ttl.min(self.end_of_life(id))
    }

    fn write(&self, key: Hash, slot: Slot, record: Record) -> Result<(), SessionError> {
        self.records.insert((key, slot), Json(record)).map_err(SessionError::of_write)
    }

    /// Waits until the replicas have this replica's writes to sessions. Neither a failing disk nor a replica without
    /// room for the session fails a login. The map logs and counts both faults.
    pub(super) async fn confirm_records(&self) -> Result<(), SessionError> {
        let flush = async {
            let mut report = self.records.flush(self.options.timeout).await;
            report.missing.retain(|(_, reason)| *reason != MissingReason::Full);
            report
        };
        match confirm(self.options.timeout, flush).await {
            Err(SessionError::Unsaved(_)) => Ok(()),
            result => result,
        }
    }

    /// Returns the [`Stamp`] for a state that the application has derived from the record `base`. A login dates
    /// from the beginning of its request.
    pub(super) fn stamp(&self, base: Option<&Record>, state: &State, now: u64) -> Stamp {
        let stamp_in_request = Request::with(self, |request| {
            let elapsed = microseconds(request.began.elapsed());
            let began = now.saturating_sub(elapsed);
            self.rules.stamp(base, state, began, &request.known_rules)
        });
        stamp_in_request.unwrap_or_else(|| self.rules.stamp(base, state, now, &KnownRules::all()))
    }

    pub(super) fn new_record(&self, session: &Session, state: State, ttl: Duration, stamp: &Stamp) -> Record {
        let now = self.now();
        let expires = self.expiry(&session.id, ttl);
        let record = Record::new(session.id, state, now, expires);
        Record { stamp: stamp.encode(), ..record }
    }

    /// Writes a record with a new state, without waiting for the replicas.
    pub(super) fn insert(&self, session: &Session, record: Record) -> Result<(), SessionError> {
        self.write(session.key, Slot::Update, record)
    }

    /// Stores a session under a new key. `base` is the record from which the application has derived the state.
    ///
    /// Returns false, and stores nothing, if a rule of `end_where` or `end_all` applies to the state.
    pub(super) async fn create(
        &self,
        session: &Session,
        base: Option<&Record>,
        state: State,
        ttl: Duration,
        origin: Origin,
    ) -> Result<bool, SessionError> {
        let stamp = self.stamp(base, &state, self.now());
        let record = self.new_record(session, state, ttl, &stamp);
        if self.rules.have_ended(&record) {
            return Ok(false);
        }

        let is_unprotected = origin == Origin::Visit;
        self.insert(session, Record { is_unprotected, ..record })?;
        self.confirm_records().await?;
        Ok(true)
    }

    /// Replaces the state of the session's `current` record. `base` is the record from which the application has
    /// derived the new state, if that is known.
    pub(super) async fn update(
        &self,
        session: &Session,
        current: Record,
        base: Option<Record>,
        state: State,
        ttl: Duration,
    ) -> Result<(), SessionError> {
        let now = self.now();
        let base = base.as_ref().unwrap_or(&current);
        let stamp = self.stamp(Some(base), &state, now).encode();

        let expires = self.expiry(&session.id, ttl);
        let record = current.with_id(session.id).with_expiry(expires, now);
        // Unlike `now`, `written` is later than the current record even if the local clock is behind.
        self.insert(session, Record { state, stamp, changed: record.written, ..record })?;
        self.confirm_records().await
    }

    /// Gives the session's `current` record a new TTL.
    pub(super) async fn extend(
        &self,
        session: &Session,
        current: Record,
        ttl: Duration,
    ) -> Result<(), SessionError> {
        let now = self.now();
        let expires = self.expiry(&session.id, ttl);
        let is_shortened = expires < current.expires;
        let is_about_to_expire = current.expires.saturating_sub(now) < microseconds(self.options.timeout);

        let record = current.with_id(session.id).with_expiry(expires, now);
        self.write(session.key, Slot::Extension, record)?;

        // Most requests need not wait, because the session stays valid on all replicas while the extension is
        // being replicated.
        if is_shortened || is_about_to_expire {
            self.confirm_records().await?;
        }
        Ok(())
    }
}
