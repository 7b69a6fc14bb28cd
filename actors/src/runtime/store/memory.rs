//! A store in memory for tests, with injected failures, torn writes and delays.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::supervisor::lock;

/// The clock's time when a store is created, in seconds since 1970.
const MADE: u64 = 1_700_000_000;

/// A store in memory and in tokio's (possibly paused) time, with a clock of its own. Clones are the same store, so
/// that it outlives a node. A node calls it on its own thread, so that tests are deterministic.
#[derive(Clone, Debug)]
pub struct MemoryStore(Arc<Mutex<Inner>>);

#[derive(Debug)]
struct Inner {
    record: Option<Vec<u8>>,
    saves: u64,
    fails: Option<io::ErrorKind>,
    takes: Duration,
    keeps: usize,
    made: Instant,
    /// Seconds.
    ahead: i64,
    /// A store for a second record, once it is needed.
    second: Option<MemoryStore>,
}

impl Default for MemoryStore {
    fn default() -> Self {
        Self::new()
    }
}

impl MemoryStore {
    /// An empty store.
    #[must_use]
    pub fn new() -> Self {
        Self(Arc::new(Mutex::new(Inner {
            record: None,
            saves: 0,
            fails: None,
            takes: Duration::ZERO,
            keeps: usize::MAX,
            made: Instant::now(),
            ahead: 0,
            second: None,
        })))
    }

    /// The record in it.
    #[must_use]
    pub fn record(&self) -> Option<Vec<u8>> {
        lock(&self.0).record.clone()
    }

    /// Replaces or removes the record.
    pub fn put(&self, record: Option<Vec<u8>>) {
        lock(&self.0).record = record;
    }

    /// The number of calls that save, successful or not.
    #[must_use]
    pub fn saves(&self) -> u64 {
        lock(&self.0).saves
    }

    /// Makes every call fail with this error, or none.
    pub fn fail(&self, how: Option<io::ErrorKind>) {
        lock(&self.0).fails = how;
    }

    /// Delays every call by this time.
    pub fn slow(&self, by: Duration) {
        lock(&self.0).takes = by;
    }

    /// Truncates every record that is saved to this number of bytes.
    pub fn tear(&self, at: usize) {
        lock(&self.0).keeps = at;
    }

    /// Sets the clock forward.
    pub fn age(&self, by: Duration) {
        self.turn(i64::try_from(by.as_secs()).unwrap_or(i64::MAX));
    }

    /// Sets the clock forward or back by this number of seconds.
    pub fn turn(&self, by: i64) {
        let mut inner = lock(&self.0);
        inner.ahead = inner.ahead.saturating_add(by);
    }

    /// Returns whether both are clones of one store.
    pub(crate) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// The store of the file beside this one.
    pub(crate) fn second(&self) -> Self {
        lock(&self.0).second.get_or_insert_with(Self::new).clone()
    }

    pub(crate) fn wall(&self) -> u64 {
        let inner = lock(&self.0);
        (MADE + inner.made.elapsed().as_secs()).saturating_add_signed(inner.ahead)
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
        inner.record = Some(record[..record.len().min(inner.keeps)].to_vec());
    }

    fn try_now(&self) -> io::Result<()> {
        lock(&self.0).fails.map_or(Ok(()), |kind| Err(kind.into()))
    }

    async fn pass(&self) -> io::Result<()> {
        let takes = lock(&self.0).takes;
        if !takes.is_zero() {
            sleep(takes).await;
        }
        self.try_now()
    }
}
