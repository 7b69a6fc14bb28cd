//! The options of a session store.

use std::time::Duration;

use actix_memberlist::MapOptions;

use super::SessionError;

const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// The upper limit for `max_lifetime` (ten years), which keeps time calculations from overflowing.
const LONGEST_DURATION: Duration = Duration::from_secs(3650 * 24 * 3600);

/// The maximum length of a store's name, in bytes. The name plus a suffix such as `.cookie-key` must fit the
/// 64-byte limit on the names of shared values.
const MAX_NAME_LEN: usize = 48;

/// Options for [`ClusterSessionStore::open_with`](super::ClusterSessionStore::open_with). Use the same options on all
/// replicas. A deploy may change all of them except the name.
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
    max_bytes: usize,
    max_revocation_bytes: usize,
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
        }
    }

    /// Sets the name of the store, which must be 1 to 48 bytes long. Default: `actix-session`. The store
    /// opens the shared values `NAME`, `NAME.revoked` and `NAME.cookie-key`.
    pub fn name(self, name: impl Into<String>) -> Self {
        Self { name: name.into(), ..self }
    }

    /// Sets the TTL that [`middleware`](super::ClusterSessionStore::middleware) uses, which is also the longest TTL that
    /// the store accepts. Default: one day. A session occupies memory for twice this time after its last write.
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl, ..self }
    }

    /// Sets the time after which a session key expires even if it is in use. Default: 30 days. It must be at least the
    /// TTL. [`Session::renew`](actix_session::Session::renew) issues a key with a new lifetime.
    #[doc(alias = "absolute timeout")]
    pub fn max_lifetime(self, max_lifetime: Duration) -> Self {
        Self { max_lifetime, ..self }
    }

    /// Sets the memory budget for all sessions on each replica, in bytes. The default is 80 MiB, which holds
    /// about 200,000 sessions that have one short field each. A session uses twice as much memory after its
    /// TTL is extended without a change to its state.
    pub fn max_bytes(self, max_bytes: usize) -> Self {
        Self { max_bytes, ..self }
    }

    /// Sets the memory budget for revocations (the records of deleted sessions) on each replica, in bytes.
    /// Default: 80 MiB.
    ///
    /// A logout through the middleware adds two revocations, and a renewal adds one. Each is kept for the
    /// maximum lifetime plus the TTL plus one hour. A revocation uses about 225 bytes, so the defaults
    /// sustain about 6,000 logouts a day.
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

    pub(super) fn check(&self) -> Result<(), SessionError> {
        let Self { name, ttl, max_lifetime, timeout, .. } = self;
        let problem = if !(1..=MAX_NAME_LEN).contains(&name.len()) {
            format!("the name has {} bytes (allowed: 1 to {MAX_NAME_LEN})", name.len())
        } else if *ttl < Duration::from_secs(1) {
            format!("ttl is {ttl:?} (min 1s)")
        } else if ttl > max_lifetime {
            format!("ttl ({ttl:?}) exceeds max_lifetime ({max_lifetime:?}); raise max_lifetime")
        } else if *max_lifetime > LONGEST_DURATION {
            format!("max_lifetime is {max_lifetime:?} (max 3650 days)")
        } else if timeout.is_zero() || *timeout > HOUR {
            format!("timeout is {timeout:?} (allowed: above zero, up to one hour)")
        } else {
            return Ok(());
        };
        Err(SessionError::Options(problem))
    }

    /// Returns the options for the shared map of sessions.
    ///
    /// Entries are kept for twice the session TTL. A replica that has missed an update of a session may
    /// extend the session's TTL, and thereby store the old state again. The update must outlive that
    /// extension, or the old state would reappear.
    pub(super) fn for_sessions(&self) -> MapOptions {
        MapOptions::new().ttl(2 * self.ttl).max_bytes(self.max_bytes)
    }

    /// Returns the options for the shared set of revocations. A revocation is kept for the maximum session
    /// lifetime, plus the session TTL, plus one hour. The TTL margin covers a key that was renewed at the end
    /// of a long partition, and the hour covers clock skew.
    pub(super) fn for_revocations(&self) -> MapOptions {
        MapOptions::new().ttl(self.max_lifetime + self.ttl + HOUR).max_bytes(self.max_revocation_bytes)
    }
}

impl Default for SessionOptions {
    fn default() -> Self {
        Self::new()
    }
}
