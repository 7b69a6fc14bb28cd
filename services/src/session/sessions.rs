//! The core of the store: the state and expiry of sessions, without a web framework. All times are
//! microseconds since 1970.

use std::sync::Once;
use std::time::Duration;

use actix_memberlist::internal::{LocalCopy, Write};
use actix_memberlist::{Cluster, Json, MissingReason, SendError, ShareError, SyncState};

use super::allow_lists::AllowLists;
use super::catch_up::CatchUp;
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

/// The reason for a new key, which decides the eviction order of its session.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// The client had no session. The new session is evicted first until its cookie comes back.
    FirstVisit,
    /// A login, or an earlier request of the same client.
    KnownClient,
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
    pub(super) rules: Rules,
    pub(super) catch_up: CatchUp,
    pub(super) other_tasks: OtherTasks,
    lifetime_warning: Once,
    /// The sessions whose last mark has a timestamp from a faster clock.
    marked_ahead: Recent<Hash>,
}

impl Sessions {
    pub(super) async fn open(node: &Cluster, options: SessionOptions) -> Result<Self, ShareError> {
        let name = &options.name;
        let files = options.prepare_files()?;
        let [revoked, allowed, rules] = ["revoked", "allowed", "rules"].map(|part| format!("{name}.{part}"));
        let (records, revoked, allow_lists, rules, cookie_key) = tokio::try_join!(
            node.shared_map_with(name, options.for_sessions(&files)),
            node.shared_set_with(&revoked, options.for_revocations(&files)),
            AllowLists::open(node, &allowed, options.for_allow_lists(&files)),
            node.shared_map_with(&rules, options.for_rules(&files)),
            CookieKey::open(node, name, files.map("cookie-key")),
        )?;

        Ok(Self {
            options,
            copy: LocalCopy::of_map(&records),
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
        })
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
        // Older versions lack these values, so a replica can be the first to have them in an existing cluster.
        let newer = [self.revocations.allow_lists.map.sync_state(), self.rules.map.sync_state()];
        if states.contains(&SyncState::Unsynced) || newer.contains(&SyncState::Unsynced) {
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
            self.rules.map.synced(),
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
        let [update, extension] = SLOTS.map(|slot| entry_key(key, slot));
        self.copy.get_each([&update, &extension]).into_iter().flatten()
    }

    pub(super) fn has_entries(&self, key: Hash) -> bool {
        self.entries(key).next().is_some()
    }

    /// Returns whether a session that was missing is here now.
    pub(super) fn has_arrived(&self, key: Hash) -> bool {
        self.record(key).is_some_and(|record| self.now() < record.expires)
    }

    /// Returns this replica's record of a session, which may have expired or ended.
    pub(super) fn record(&self, key: Hash) -> Option<Record> {
        Stored::merge(&self.copy, self.entries(key)).map(|stored| stored.record)
    }

    /// Returns the session with this key unless it has expired. The session may have ended.
    pub(super) async fn find(&self, key: Hash) -> Result<Option<Stored>, SessionError> {
        let mut stored = Stored::merge(&self.copy, self.entries(key));
        if stored.is_none() && self.copy.may_lack_entries(false) {
            let keys = SLOTS.map(|slot| entry_key(key, slot).to_vec()).into();
            stored = Stored::merge(
                &self.copy,
                Box::pin(self.copy.look_up(keys)).await.ok_or(SessionError::Incomplete)?,
            );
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
    pub(super) fn mark(&self, session: &Session, Stored { record, last_write, .. }: &Stored) {
        let now = self.now();
        // A write from a faster clock has an unknown age, and counts as old.
        let age = now.abs_diff(*last_write);
        // Beyond the capacity, even sessions that were used within these intervals may be evicted.
        let is_due = age >= MARK_INTERVAL
            || age >= CROWDED_MARK_INTERVAL && self.copy.memory() > self.options.max_bytes / 2
            || age >= now.saturating_sub(self.copy.cutoffs().protected) / 4;

        if record.is_unused || is_due && !self.marked_ahead.contains(session.key) {
            if *last_write > now {
                self.marked_ahead.insert(session.key);
            }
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

    /// Returns the stamp for a state that comes from the record `base`. A login dates from the beginning of its request.
    pub(super) fn stamp(&self, base: Option<&Record>, state: &State, now: u64) -> Stamp {
        let stamp = Request::with(self, |request| {
            let began = now.saturating_sub(microseconds(request.began.elapsed()));
            self.rules.stamp(base, state, began, &mut request.rules)
        });
        stamp.unwrap_or_else(|| self.rules.stamp(base, state, now, &mut KnownRules::all()))
    }

    pub(super) fn new_record(&self, session: &Session, state: State, ttl: Duration, stamp: &Stamp) -> Record {
        let record = Record::new(session.id, state, self.now(), self.expiry(&session.id, ttl));
        Record { stamp: stamp.encode(), ..record }
    }

    pub(super) fn insert(&self, session: &Session, record: Record) -> Result<(), SessionError> {
        self.write(session.key, Slot::Update, record)
    }

    /// Stores a session under a new key. Returns false, and stores nothing, if a rule has ended the state, which comes
    /// from the record `base`.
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

        self.insert(session, Record { is_unused: origin == Origin::FirstVisit, ..record })?;
        self.confirm_records().await.map(|()| true)
    }

    /// Replaces the state of the record `old`. The new state comes from `base`, if that is known.
    pub(super) async fn update(
        &self,
        session: &Session,
        old: Record,
        base: Option<Record>,
        state: State,
        ttl: Duration,
    ) -> Result<(), SessionError> {
        let now = self.now();
        let stamp = self.stamp(base.as_ref().or(Some(&old)), &state, now).encode();
        let record = old.used(session.id).expiring(self.expiry(&session.id, ttl), now);

        self.insert(session, Record { state, stamp, changed: record.written, ..record })?;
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
}
