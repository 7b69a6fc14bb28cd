//! An in-memory store for tests, with injected failures, torn writes and delays.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use memberlist_protocol::internal::lock;
use tokio::time::{Instant, sleep};

mod maps;

/// Initial time of a store's clock, in seconds since the Unix epoch.
const INITIAL_TIME: u64 = 1_700_000_000;

/// An in-memory store for tests, with its own wall clock.
///
/// The store uses tokio's time, which a test may pause. Clones share the same record, so the store can
/// outlive a node. The node calls the store directly on the node's thread, which keeps tests deterministic.
#[derive(Clone, Debug)]
pub struct MemoryStore(Arc<Mutex<Inner>>);

#[derive(Debug)]
struct Inner {
    record: Option<Vec<u8>>,
    /// The files of maps other than `record`, by name.
    files: BTreeMap<String, Vec<u8>>,
    saves: u64,
    saved_bytes: u64,
    power: maps::Power,
    fails: Option<io::ErrorKind>,
    delay: Duration,
    max_saved_len: usize,
    created_at: Instant,
    /// Offset of the store's clock, in seconds.
    ahead: i64,
    /// A companion store that simulates a second file next to this one. It is created on first use.
    second: Option<MemoryStore>,
}

impl Default for MemoryStore {
    fn default() -> Self {
        Self::new()
    }
}

impl MemoryStore {
    /// Creates an empty store.
    #[must_use]
    pub fn new() -> Self {
        Self(Arc::new(Mutex::new(Inner {
            record: None,
            files: BTreeMap::new(),
            saves: 0,
            saved_bytes: 0,
            power: maps::Power::On,
            fails: None,
            delay: Duration::ZERO,
            max_saved_len: usize::MAX,
            created_at: Instant::now(),
            ahead: 0,
            second: None,
        })))
    }

    /// Returns the stored record, if any.
    #[must_use]
    pub fn record(&self) -> Option<Vec<u8>> {
        lock(&self.0).record.clone()
    }

    /// Replaces or removes the record.
    pub fn put(&self, record: Option<Vec<u8>>) {
        lock(&self.0).record = record;
    }

    /// Returns the number of attempts to save a record, including failed attempts.
    #[must_use]
    pub fn saves(&self) -> u64 {
        lock(&self.0).saves
    }

    /// Makes every load and save fail with the given error kind. `None` stops the failures.
    pub fn fail(&self, how: Option<io::ErrorKind>) {
        lock(&self.0).fails = how;
    }

    /// Delays every load and save by the given duration.
    pub fn slow(&self, by: Duration) {
        lock(&self.0).delay = by;
    }

    /// Simulates torn writes by truncating every saved record to `at` bytes.
    pub fn tear(&self, at: usize) {
        lock(&self.0).max_saved_len = at;
    }

    /// Advances the store's wall clock, so that the record appears older.
    pub fn age(&self, by: Duration) {
        self.turn(i64::try_from(by.as_secs()).unwrap_or(i64::MAX));
    }

    /// Moves the store's wall clock by `by` seconds. A negative value moves the clock back.
    pub fn turn(&self, by: i64) {
        let mut inner = lock(&self.0);
        inner.ahead = inner.ahead.saturating_add(by);
    }

    /// Returns whether `self` and `other` are clones of the same store.
    pub(crate) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Returns a companion store that simulates a second file next to this one, creating the store on first
    /// use.
    pub(crate) fn second(&self) -> Self {
        lock(&self.0).second.get_or_insert_with(Self::new).clone()
    }

    pub(crate) fn wall(&self) -> u64 {
        let inner = lock(&self.0);
        (INITIAL_TIME + inner.created_at.elapsed().as_secs()).saturating_add_signed(inner.ahead)
    }

    pub(crate) async fn load(&self) -> io::Result<Option<Vec<u8>>> {
        self.pass().await?;
        Ok(self.record())
    }

    pub(crate) async fn save(&self, record: &[u8]) -> io::Result<()> {
        lock(&self.0).saves += 1;
        self.pass().await?;
        self.keep(record);
        Ok(())
    }

    pub(crate) fn load_now(&self) -> io::Result<Option<Vec<u8>>> {
        self.try_now()?;
        Ok(self.record())
    }

    pub(crate) fn save_now(&self, record: &[u8]) -> io::Result<()> {
        lock(&self.0).saves += 1;
        self.try_now()?;
        self.keep(record);
        Ok(())
    }

    fn keep(&self, record: &[u8]) {
        let mut inner = lock(&self.0);
        inner.record = Some(record[..record.len().min(inner.max_saved_len)].to_vec());
    }

    fn try_now(&self) -> io::Result<()> {
        lock(&self.0).fails.map_or(Ok(()), |kind| Err(kind.into()))
    }

    async fn pass(&self) -> io::Result<()> {
        let delay = lock(&self.0).delay;
        if !delay.is_zero() {
            sleep(delay).await;
        }
        self.try_now()
    }
}
