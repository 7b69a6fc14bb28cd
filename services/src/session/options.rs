//! The options of a session store.

use std::path::PathBuf;
use std::time::Duration;

use actix_memberlist::internal::{CheckMode, confirming_when_saved, evicting, expiring_early};
#[cfg(feature = "testing")]
use actix_memberlist::store::MemoryStore;
use actix_memberlist::{MapOptions, ShareError};

use super::eviction::EVICTION;
use super::files::{Files, Place};

const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// The maximum difference between the clocks of two replicas, in microseconds.
pub(super) const MAX_CLOCK_SKEW: u64 = 3600 * 1_000_000;

/// The upper limit for `max_lifetime` (ten years), which keeps time calculations from overflowing.
const LONGEST_DURATION: Duration = Duration::from_secs(3650 * 24 * 3600);

/// The maximum length of a store's name, in bytes. The name plus a suffix such as `.cookie-key` must fit the
/// 64-byte limit on the names of shared values.
const MAX_NAME_LEN: usize = 48;

/// The minimum memory budget of the allow lists, in bytes. One list needs about a sixtieth of the sessions' memory.
const MIN_ALLOW_LIST_BYTES: usize = 1 << 20;

/// The minimum memory budget of the rules, in bytes.
const MIN_RULE_BYTES: usize = 1 << 20;

/// Options for [`ClusterSessionStore::open_with`](super::ClusterSessionStore::open_with). Use the same options on all
/// replicas. A deploy may change all of them except the name. A replica whose budgets are too small for the existing
/// sessions or revocations stays unsynced.
///
/// ```
/// # use std::time::Duration;
/// # use actix_memberlist_services::session::SessionOptions;
/// let options = SessionOptions::new().ttl(Duration::from_secs(1800)).max_bytes(16 << 20);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct SessionOptions {
    pub(super) name: String,
    pub(super) ttl: Duration,
    pub(super) max_lifetime: Duration,
    pub(super) max_session_bytes: usize,
    pub(super) timeout: Duration,
    pub(super) max_bytes: usize,
    pub(super) max_revocation_bytes: usize,
    pub(super) readiness_check: CheckMode,
    place: Place,
}

impl SessionOptions {
    /// Returns the default options, which match the default configuration of `actix-session`.
    pub fn new() -> Self {
        Self {
            name: "actix-session".to_owned(),
            ttl: DAY,
            max_lifetime: 30 * DAY,
            max_session_bytes: 64 << 10,
            timeout: Duration::from_secs(10),
            max_bytes: 80 << 20,
            max_revocation_bytes: 80 << 20,
            readiness_check: CheckMode::Default,
            place: Place::Nowhere,
        }
    }

    /// Sets the name of the store, which must be 1 to 48 bytes long. Default: `actix-session`. The store
    /// opens the shared values `NAME`, `NAME.revoked`, `NAME.allowed`, `NAME.rules` and `NAME.cookie-key`.
    pub fn name(self, name: impl Into<String>) -> Self {
        Self { name: name.into(), ..self }
    }

    /// Sets the TTL of sessions, unless the middleware or the layer sets another. Default: one day. A
    /// `SessionManagerLayer` that you create yourself always sets its own expiry.
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl, ..self }
    }

    /// Sets the time after which a session key expires even if it is in use or has a longer TTL. Default: 30 days.
    /// It must be at least [`ttl`](Self::ttl). `renew` and `cycle_id` issue a key with a new lifetime.
    ///
    /// The store logs one warning if the TTL of a session exceeds this lifetime.
    #[doc(alias = "absolute timeout")]
    pub fn max_lifetime(self, max_lifetime: Duration) -> Self {
        Self { max_lifetime, ..self }
    }

    /// Sets the memory budget for all sessions on each replica, in bytes. Default: 80 MiB. That is enough for about
    /// 70,000 small sessions that are in use. When the budget is full, each replica evicts in this order:
    ///
    /// 1. Sessions that were never renewed, as a login does, starting with those that have been unused for longest.
    ///    Such a session is exempt if its cookie comes back while the exempt and the renewed sessions use less than a
    ///    quarter of the budget. A sixteenth of the budget stays reserved for the rest, so that login forms keep working.
    ///    With 200 crawler sessions a second, a form then lasts about 45 seconds. A store that is already evicting idle
    ///    users extends that to two minutes, with up to a quarter of the budget.
    /// 2. Expired sessions, which are otherwise dropped after an hour.
    /// 3. The sessions that have been unused for longest. A read records the use of its session once an hour,
    ///    and every 30 seconds once half of the budget is used.
    ///
    /// A replica with a smaller budget than its peers evicts only its own copies, and asks a replica with a
    /// larger budget for the sessions that it lacks. If it has no room for the sessions in use or for the
    /// revocations when it starts, it stays unready, which stops the rollout.
    ///
    /// `memberlist doctor` warns when the sessions of step 3 use 80 % of the budget. Early evictions are logged.
    pub fn max_bytes(self, max_bytes: usize) -> Self {
        Self { max_bytes, ..self }
    }

    /// Sets the memory budget for revocations (the records of deleted sessions) on each replica, in bytes.
    /// Default: 80 MiB.
    ///
    /// A logout or a renewal adds a revocation of about 225 bytes. The oldest are evicted before the budget is full, but
    /// none that is younger than an hour. The default is therefore enough for 270,000 logouts and renewals an hour.
    ///
    /// The rules of `end_where` have an additional quarter of this budget, and at least 1 MiB. The default
    /// is enough for about 80,000 calls a month, or half as many with numeric IDs.
    ///
    /// A logout with `tower-sessions` leaves up to two revocations, and a made-up cookie leaves none. When
    /// the budget for revocations is full, logins still work. A logout still removes the session from all
    /// reachable replicas, but responds with status 500, because a request in flight could undo it.
    ///
    /// Before a replica evicts revocations, it publishes a list of the older sessions that are still valid. A
    /// list needs about 2 % of the memory of the sessions, in addition to the budgets.
    ///
    /// The default budget keeps at least 230,000 revocations, which is three days at 70,000 logouts and
    /// renewals a day. The guarantees are weaker if a partition lasts longer than the revocations are kept:
    ///
    /// - Users who logged in at the beginning of the partition can be logged out when it heals.
    /// - A session that one side has logged out stays valid if the other side has renewed it, or if all
    ///   replicas of the first side have restarted since.
    pub fn max_revocation_bytes(self, max_revocation_bytes: usize) -> Self {
        Self { max_revocation_bytes, ..self }
    }

    /// Sets the maximum size of one session's state as JSON, in bytes. Default: 64 KiB. The limit of 1 MiB for an entry
    /// of a shared map also applies.
    pub fn max_session_bytes(self, max_session_bytes: usize) -> Self {
        Self { max_session_bytes, ..self }
    }

    /// Sets the timeout for two kinds of wait:
    ///
    /// - Waiting for the local copy of the sessions to sync.
    /// - Waiting for the other replicas to confirm a write.
    ///
    /// The default is 10 s. A write waits for an unresponsive replica for up to five seconds, so with a
    /// shorter timeout, writes can fail just after a crash.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Saves the sessions and the cookie key in `dir`, so that they survive a stop of all replicas. The directory is
    /// created if necessary. Each replica needs a directory of its own, which several stores may share.
    ///
    /// The files have only hashes of session keys, and only their owner can read them. They are not encrypted.
    ///
    /// The revocations and the rules of `end_where` are saved too. [`MapOptions::persist`] describes the
    /// files.
    ///
    /// - A login is on the disk of the replica that has served it, and on the other disks about 100 ms later.
    /// - A logout is on the disk of every replica that has confirmed it. A replica that was down during the
    ///   logout, and then starts alone, accepts the session until it meets a peer.
    /// - **Restoring all disks from a backup revives the sessions that have ended since.** Afterwards, call
    ///   [`end_all`](super::ClusterSessionStore::end_all).
    /// - If a disk fails, logins continue from memory, and `memberlist doctor` reports the failure. If the
    ///   disk hangs, each login on that replica waits for ten seconds. On that replica, a logout takes effect
    ///   but responds with status 500. On the other replicas, one logout or renewal waits for five seconds.
    pub fn persist(self, dir: impl Into<PathBuf>) -> Self {
        Self { place: Place::Directory(dir.into()), ..self }
    }

    /// Saves the sessions in `store` instead of a directory, for tests in virtual time. Requires the feature `testing`.
    #[cfg(feature = "testing")]
    pub fn persist_in_memory(self, store: MemoryStore) -> Self {
        Self { place: Place::Memory(MapOptions::new().persist_in_memory(store)), ..self }
    }

    /// Makes the store's [readiness check](super::ClusterSessionStore::open_with) strict. The check then also applies if
    /// the replica knows no ready peer, or has been ready before.
    pub fn with_readiness_check(self) -> Self {
        Self { readiness_check: CheckMode::Strict, ..self }
    }

    /// Lets the replica become ready before the store is synced. Until then, requests for a session get status 503.
    pub fn without_readiness_check(self) -> Self {
        Self { readiness_check: CheckMode::Off, ..self }
    }

    /// Returns the description of the store's readiness check.
    pub(super) fn readiness_description(&self) -> String {
        format!("the session store {:?}", self.name)
    }

    /// Returns a description of the first invalid option.
    pub(super) fn validate(&self) -> Result<(), String> {
        let Self { name, ttl, max_lifetime, timeout, place, .. } = self;
        if !(1..=MAX_NAME_LEN).contains(&name.len()) {
            return Err(format!("the name has {} bytes (allowed: 1 to {MAX_NAME_LEN})", name.len()));
        }

        if *ttl < Duration::from_secs(1) {
            return Err(format!("ttl is {ttl:?} (min 1s)"));
        }
        if ttl > max_lifetime {
            return Err(format!("ttl ({ttl:?}) exceeds max_lifetime ({max_lifetime:?}); raise max_lifetime"));
        }
        if *max_lifetime > LONGEST_DURATION {
            return Err(format!("max_lifetime is {max_lifetime:?} (max 3650 days)"));
        }
        if timeout.is_zero() || *timeout > HOUR {
            return Err(format!("timeout is {timeout:?} (allowed: above zero, up to one hour)"));
        }

        if *place == Place::Directory(PathBuf::new()) {
            return Err("the path of the directory is empty".to_owned());
        }
        Ok(())
    }

    pub(super) fn prepare_files(&self) -> Result<Files<'_>, ShareError> {
        Files::prepare(&self.place, &self.name)
    }

    /// Returns the options for the shared map of sessions. Its entries expire with their sessions, before its TTL.
    pub(super) fn for_sessions(&self, files: &Files<'_>) -> MapOptions {
        let options = files.map_options("sessions").ttl(self.entry_retention()).max_bytes(self.max_bytes);
        evicting(options, &EVICTION)
    }

    pub(super) fn for_revocations(&self, files: &Files<'_>) -> MapOptions {
        let budget = self.max_revocation_bytes;
        let options = files.map_options("revoked").ttl(self.revocation_retention()).max_bytes(budget);
        confirming_when_saved(expiring_early(options))
    }

    pub(super) fn for_allow_lists(&self, files: &Files<'_>) -> MapOptions {
        let budget = (self.max_bytes / 4).max(MIN_ALLOW_LIST_BYTES);
        files.map_options("allowed").ttl(self.revocation_retention()).max_bytes(budget)
    }

    pub(super) fn for_rules(&self, files: &Files<'_>) -> MapOptions {
        let budget = (self.max_revocation_bytes / 4).max(MIN_RULE_BYTES);
        let options = files.map_options("rules").ttl(self.revocation_retention()).max_bytes(budget);
        confirming_when_saved(options)
    }

    /// Returns the TTL of the shared map of sessions.
    pub(super) fn entry_retention(&self) -> Duration {
        self.max_lifetime + self.ttl
    }

    /// Returns how long a revocation is kept unless it is evicted. The TTL covers a key that was renewed at the end of
    /// a long partition, and the hour covers clock skew.
    fn revocation_retention(&self) -> Duration {
        self.entry_retention() + HOUR
    }
}

pub(super) fn microseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

impl Default for SessionOptions {
    fn default() -> Self {
        Self::new()
    }
}
