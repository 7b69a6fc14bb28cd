//! Sends batches to the store of another node, and tracks how quickly that store confirms them.

use std::time::{Duration, Instant};

use actix_memberlist::{AskError, Cluster};

use super::client::StoreClient;
use super::messages::Verdict;
use super::store::outbox::{Batch, Sent};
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
    began: Instant,
    pub(super) sent: Vec<Sent>,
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

    pub(super) fn is_settled(&self) -> bool {
        self.is_slow || self.in_flight_since.is_none()
    }

    pub(super) fn check_overdue(&mut self, now: Instant) {
        if self.in_flight_since.is_some_and(|at| at + self.batch_timeout <= now) {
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
        let is_ping_due = self.needs_ping || self.is_slow && self.last_response + PING_INTERVAL <= now;
        let needs_ping = is_ping_due && self.in_flight_since.is_none();
        if self.batch.sent.is_empty() && !needs_ping {
            return None;
        }

        let Batch { message, sent, .. } = std::mem::take(&mut self.batch);
        let store = self.listed.id.clone();
        let client = StoreClient::new(node, &self.listed);
        self.in_flight_since = Some(now);
        self.needs_ping = false;
        Some(async move {
            let verdicts = client.back_up(message).await;
            Confirmation { store, began: now, sent, verdicts }
        })
    }

    /// Returns `false` also if the store has been gone since the batch was sent, because it has then started over.
    pub(super) fn awaits(&self, confirmation: &Confirmation) -> bool {
        self.listed.id == confirmation.store && self.in_flight_since == Some(confirmation.began)
    }

    pub(super) fn record(&mut self, confirmation: &Confirmation, now: Instant) {
        self.in_flight_since = None;
        self.last_response = now;
        self.is_silent = confirmation.verdicts.is_err();
        self.is_slow = self.is_silent || confirmation.began + SLOW_BATCH <= now;
        if !self.is_silent {
            self.batch_timeout = SLOW_BATCH.max(now.saturating_duration_since(confirmation.began) * 2);
        }
    }

    pub(super) fn has_room(&self, max_bytes: usize, now: Instant) -> bool {
        let is_backing_off = self.is_silent && now < self.last_response + RETRY_BACKOFF;
        self.in_flight_since.is_none() && !is_backing_off && self.batch.bytes < max_bytes
    }

    /// Returns how suitable the store is for a slot. Among the healthy stores on other machines, the slot's next
    /// owner is the best.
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
