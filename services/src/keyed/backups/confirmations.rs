//! Sends batches of backup updates to the store of another node, and tracks how quickly that store confirms them. One
//! batch is in flight at a time.

use std::time::{Duration, Instant};

use actix_memberlist::{AskError, Cluster};

use super::client::StoreClient;
use super::messages::Verdict;
use super::store::outbox::{Batch, SentUpdate};
use crate::placement::hashing::{HostId, Slot, name_hash, weight};
use crate::placement::stores::ListedStore;

/// A store that needs longer for a batch is slow. Its backups move to other stores, if there are any.
const SLOW_BATCH: Duration = Duration::from_millis(500);

/// The delay after a failed batch.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// How often an empty batch tests whether a slow store has recovered.
const PING_INTERVAL: Duration = Duration::from_secs(2);

/// The store on another node.
pub(super) struct RemoteStore {
    pub(super) listed: ListedStore,
    name_hash: u64,
    /// Whether the store's node is ready to own slots.
    pub(super) has_offer: bool,
    pub(super) is_on_this_machine: bool,
    /// The updates for the next batch.
    pub(super) batch: Batch,
    in_flight_since: Option<Instant>,
    /// Whether the last batch has failed, or the current batch is overdue.
    pub(super) is_silent: bool,
    /// Whether the store is silent, or was slow with the last batch.
    pub(super) is_slow: bool,
    /// Whether the next batch is sent even if it is empty.
    pub(super) needs_ping: bool,
    last_response: Instant,
    /// The time after which a batch is overdue. It follows the latency, because all stores look slow to a slow owner.
    batch_timeout: Duration,
}

/// A store's response to one batch.
pub(crate) struct Confirmation {
    pub(crate) store: HostId,
    sent_at: Instant,
    pub(super) sent: Vec<SentUpdate>,
    pub(super) verdicts: Result<Vec<Verdict>, AskError>,
}

impl RemoteStore {
    pub(super) fn new(listed: ListedStore, now: Instant) -> Self {
        Self {
            name_hash: name_hash(&listed.id),
            listed,
            has_offer: false,
            is_on_this_machine: false,
            batch: Batch::default(),
            in_flight_since: None,
            is_silent: false,
            is_slow: false,
            needs_ping: false,
            last_response: now,
            batch_timeout: SLOW_BATCH,
        }
    }

    pub(super) fn is_healthy(&self) -> bool {
        !self.is_slow && !self.listed.is_closing
    }

    /// Returns whether a leaving host need not wait for this store: no batch is in flight, or the store is slow.
    pub(super) fn is_settled(&self) -> bool {
        self.is_slow || self.in_flight_since.is_none()
    }

    pub(super) fn check_overdue(&mut self, now: Instant) {
        if self.in_flight_since.is_some_and(|since| since + self.batch_timeout <= now) {
            self.is_silent = true;
            self.is_slow = true;
        }
    }

    /// Returns the request for the next batch, if there is anything to send.
    pub(super) fn send(
        &mut self,
        node: &Cluster,
        now: Instant,
    ) -> Option<impl Future<Output = Confirmation> + use<>> {
        if self.batch.sent.is_empty() && !self.is_ping_due(now) {
            return None;
        }

        let Batch { message, sent, .. } = std::mem::take(&mut self.batch);
        let store = self.listed.id.clone();
        let client = StoreClient::new(node, &self.listed);
        self.in_flight_since = Some(now);
        self.needs_ping = false;
        Some(async move {
            let verdicts = client.back_up(message).await;
            Confirmation { store, sent_at: now, sent, verdicts }
        })
    }

    fn is_ping_due(&self, now: Instant) -> bool {
        if self.in_flight_since.is_some() {
            return false;
        }
        self.needs_ping || (self.is_slow && self.last_response + PING_INTERVAL <= now)
    }

    /// Returns whether `confirmation` belongs to the batch in flight. It does not if the store has vanished and
    /// returned since the batch was sent, because this value has then been created again.
    pub(super) fn awaits(&self, confirmation: &Confirmation) -> bool {
        self.listed.id == confirmation.store && self.in_flight_since == Some(confirmation.sent_at)
    }

    /// Ends the batch in flight, and updates the store's health.
    pub(super) fn record(&mut self, confirmation: &Confirmation, now: Instant) {
        self.in_flight_since = None;
        self.last_response = now;

        let latency = now.saturating_duration_since(confirmation.sent_at);
        self.is_silent = confirmation.verdicts.is_err();
        self.is_slow = self.is_silent || latency >= SLOW_BATCH;
        if !self.is_silent {
            self.batch_timeout = SLOW_BATCH.max(latency * 2);
        }
    }

    /// Returns whether the next batch can take another update now.
    pub(super) fn has_room(&self, max_bytes: usize, now: Instant) -> bool {
        let is_backing_off = self.is_silent && now < self.last_response + RETRY_BACKOFF;
        self.in_flight_since.is_none() && !is_backing_off && self.batch.bytes < max_bytes
    }

    /// Returns how suitable the store is for a slot, as criteria in the order of their importance. Among the healthy
    /// stores on other machines, the slot's next owner is the best. The highest rank wins, and `true` is higher than
    /// `false`.
    pub(super) fn rank(&self, slot: Slot) -> impl Ord {
        (
            !self.is_silent,
            !self.is_slow,
            !self.listed.is_closing,
            !self.is_on_this_machine,
            self.has_offer,
            weight(self.name_hash, slot),
        )
    }
}
