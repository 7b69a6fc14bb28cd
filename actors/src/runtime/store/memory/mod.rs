//! An in-memory store for tests, with injected failures, torn writes and delays.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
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
pub struct MemoryStore(Arc<Mutex<StoreState>>);

#[derive(Debug)]
struct StoreState {
    record: Option<Vec<u8>>,
    /// The files of maps other than `record`, by name.
    files: BTreeMap<String, Vec<u8>>,
    save_attempts: u64,
    saved_bytes: u64,
    /// Whether a simulated power failure is planned or has occurred.
    power: maps::Power,
    /// The error with which every load and save fails.
    injected_error: Option<io::ErrorKind>,
    delay: Duration,
    /// The length to which every saved record is truncated.
    max_saved_len: usize,
    created_at: Instant,
    /// Offset of the store's clock, in seconds.
    clock_offset: i64,
    /// A store that simulates a second file next to this one. It is created on first use.
    companion: Option<MemoryStore>,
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
        let state = StoreState {
            record: None,
            files: BTreeMap::new(),
            save_attempts: 0,
            saved_bytes: 0,
            power: maps::Power::On,
            injected_error: None,
            delay: Duration::ZERO,
            max_saved_len: usize::MAX,
            created_at: Instant::now(),
            clock_offset: 0,
            companion: None,
        };
        Self(Arc::new(Mutex::new(state)))
    }

    fn state(&self) -> MutexGuard<'_, StoreState> {
        lock(&self.0)
    }

    /// Returns the stored record, if any.
    #[must_use]
    pub fn record(&self) -> Option<Vec<u8>> {
        self.state().record.clone()
    }

    /// Replaces or removes the record.
    pub fn put(&self, record: Option<Vec<u8>>) {
        self.state().record = record;
    }

    /// Returns the number of attempts to save a record, including failed attempts.
    #[must_use]
    pub fn saves(&self) -> u64 {
        self.state().save_attempts
    }

    /// Makes every load and save fail with the given error kind. `None` stops the failures.
    pub fn fail(&self, error: Option<io::ErrorKind>) {
        self.state().injected_error = error;
    }

    /// Delays every load and save by the given duration.
    pub fn slow(&self, delay: Duration) {
        self.state().delay = delay;
    }

    /// Simulates torn writes by truncating every saved record to `max_len` bytes.
    pub fn tear(&self, max_len: usize) {
        self.state().max_saved_len = max_len;
    }

    /// Advances the store's wall clock, so that the record appears older.
    pub fn age(&self, duration: Duration) {
        let seconds = i64::try_from(duration.as_secs()).unwrap_or(i64::MAX);
        self.turn(seconds);
    }

    /// Moves the store's wall clock by `seconds`. A negative value moves the clock back.
    pub fn turn(&self, seconds: i64) {
        let mut state = self.state();
        state.clock_offset = state.clock_offset.saturating_add(seconds);
    }

    /// Returns whether `self` and `other` are clones of the same store.
    pub(crate) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Returns a companion store that simulates a second file next to this one, creating the store on first
    /// use.
    pub(crate) fn companion(&self) -> Self {
        self.state().companion.get_or_insert_with(Self::new).clone()
    }

    /// Returns the time of the store's wall clock, in seconds since the Unix epoch.
    pub(crate) fn wall(&self) -> u64 {
        let state = self.state();
        let unshifted = INITIAL_TIME + state.created_at.elapsed().as_secs();
        unshifted.saturating_add_signed(state.clock_offset)
    }

    pub(crate) async fn load(&self) -> io::Result<Option<Vec<u8>>> {
        self.inject_delay_and_error().await?;
        Ok(self.record())
    }

    pub(crate) async fn save(&self, record: &[u8]) -> io::Result<()> {
        self.state().save_attempts += 1;
        self.inject_delay_and_error().await?;
        self.write_record(record);
        Ok(())
    }

    /// Like [`load`](Self::load), but without the delay.
    pub(crate) fn load_now(&self) -> io::Result<Option<Vec<u8>>> {
        self.inject_error()?;
        Ok(self.record())
    }

    /// Like [`save`](Self::save), but without the delay.
    pub(crate) fn save_now(&self, record: &[u8]) -> io::Result<()> {
        self.state().save_attempts += 1;
        self.inject_error()?;
        self.write_record(record);
        Ok(())
    }

    fn write_record(&self, record: &[u8]) {
        let mut state = self.state();
        let saved_len = record.len().min(state.max_saved_len);
        state.record = Some(record[..saved_len].to_vec());
    }

    fn inject_error(&self) -> io::Result<()> {
        match self.state().injected_error {
            Some(kind) => Err(kind.into()),
            None => Ok(()),
        }
    }

    async fn inject_delay_and_error(&self) -> io::Result<()> {
        let delay = self.state().delay;
        if !delay.is_zero() {
            sleep(delay).await;
        }
        self.inject_error()
    }
}
