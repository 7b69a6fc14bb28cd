//! Chooses the backup of each slot that this host owns, and sends it the changes. One batch is in flight to
//! each store, so concurrent requests share its cost.
//!
//! The backup of a slot is on the host that rendezvous hashing ranks second, which is the next owner after a
//! crash. Hosts on the same machine rank last. If a store needs more than half a second, the owner sends the
//! whole slot to a quicker host, if there is one.
//!
//! A *review* visits all owned slots. It moves each backup to the best store, and retires the other copies.

use std::time::{Duration, Instant};

use actix_memberlist::Cluster;

use super::confirmations::{Confirmation, RemoteStore};
use super::messages::Verdict;
use super::store::outbox::{BackupLocation, SentUpdate};
use super::store::{SharedStore, Store};
use crate::keyed::clock;
use crate::keyed::reporting::reporter::Reporter;
use crate::placement::hashing::{HostId, SLOTS, Slot};
use crate::placement::offers::Hosts;

/// How long a host that was out of contact waits for the registry entries of members that it has not met.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The size at which a batch takes no further slots that no response waits for. This bounds the rate at which
/// backups are restored, and the delay of the changes in the same batch.
const MAX_RESTORED_BYTES: usize = 256 << 10;

/// The inputs of a review, besides the other stores.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ReviewInputs {
    store_revision: u64,
    slots_revision: u64,
    may_serve_without_backup: bool,
}

/// How the store for a slot's backup is chosen.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BackupChoice {
    /// A healthy backup stays where it is.
    KeepHealthy,
    /// The backup moves to the best store.
    Best,
}

#[derive(Default)]
pub(crate) struct Replication {
    remote_stores: Vec<RemoteStore>,
    /// Whether responses may be sent without a backup while this host [is alone](Self::is_alone). The host sets this
    /// on each tick. It is false while missing hosts may be serving the same slots across a partition.
    pub(crate) may_serve_without_backup: bool,
    /// When this host was last out of contact with its peers.
    pub(crate) out_of_contact_at: Option<Instant>,
    /// Whether the next `fill_batches` runs a review, because a slot may need a new backup, or a store may have a copy
    /// to drop. A review clears this flag, and sets it again if work remains. A leaving host waits until it is clear.
    needs_review: bool,
    /// The inputs at the last tick, or `None` if the list of other stores has been reloaded since.
    last_inputs: Option<ReviewInputs>,
}

impl Replication {
    /// Returns whether this host serves without backups: that is allowed, and there is either no other store, or all
    /// other stores are closing because their nodes are leaving.
    fn is_alone(&self) -> bool {
        self.may_serve_without_backup && self.remote_stores.iter().all(|remote| remote.listed.is_closing)
    }

    /// Returns whether no response could leave now. Requests should then wait where they can still be retried.
    pub(crate) fn is_stalled(&self) -> bool {
        // `all` is also true if there is no other store.
        self.remote_stores.iter().all(|remote| remote.is_silent) && !self.is_alone()
    }

    /// Returns whether a slot that is taken over now could get a backup, or needs none.
    pub(crate) fn can_back_up(&self) -> bool {
        self.may_serve_without_backup || !self.remote_stores.is_empty()
    }

    /// Returns whether all stores that respond have learned what they need from this host.
    pub(crate) fn is_settled(&self) -> bool {
        !self.needs_review && self.remote_stores.iter().all(RemoteStore::is_settled)
    }

    pub(crate) fn was_recently_out_of_contact(&self, now: Instant) -> bool {
        self.out_of_contact_at.is_some_and(|time| now < time + DISCOVERY_TIMEOUT)
    }

    /// Updates the list of other stores.
    pub(crate) fn follow_hosts(
        &mut self,
        store: &mut Store,
        hosts: &Hosts,
        local_host: &HostId,
        machine: Option<u64>,
        now: Instant,
    ) {
        let mut previous_stores = std::mem::take(&mut self.remote_stores);
        for listed in hosts.other_stores(local_host) {
            let mut remote = match previous_stores.iter().position(|remote| remote.listed.id == listed.id) {
                Some(index) => previous_stores.swap_remove(index),
                None => RemoteStore::new(listed.clone(), now),
            };
            remote.listed = listed.clone();
            remote.has_offer = hosts.has_offer_beside(&listed.id);
            let remote_machine = listed.profile.and_then(|profile| profile.machine);
            remote.is_on_this_machine = machine.is_some() && machine == remote_machine;
            self.remote_stores.push(remote);
        }

        // The stores that remain in the previous list are gone.
        for gone in &previous_stores {
            store.forget_store(&gone.listed.id);
            // The store may have vanished because of a partition, in which serving alone is unsafe. Forbid that until
            // the host's next tick decides again.
            self.may_serve_without_backup = false;
        }
        self.last_inputs = None;
    }

    /// Tests all stores. Without changes, an owner would not notice that a backup has gone silent.
    pub(super) fn ping_all(&mut self) {
        for remote in &mut self.remote_stores {
            remote.needs_ping = true;
        }
    }

    pub(crate) fn fill_batches(&mut self, store: &mut Store, is_open: impl Fn(Slot) -> bool, now: Instant) {
        self.add_changes(store, now);
        if self.needs_review {
            self.review(store, is_open, now);
        }
    }

    pub(crate) fn send_batches(
        &mut self,
        node: &Cluster,
        now: Instant,
    ) -> impl Iterator<Item = impl Future<Output = Confirmation> + use<>> {
        self.remote_stores.iter_mut().filter_map(move |remote| remote.send(node, now))
    }

    /// Applies a store's verdicts, and sends the responses that have waited for them.
    pub(crate) fn confirm(
        &mut self,
        shared_store: &SharedStore,
        confirmation: &Confirmation,
        reporter: &mut Reporter,
    ) {
        let Some(remote) = self.remote_stores.iter_mut().find(|remote| remote.awaits(confirmation)) else {
            return;
        };
        let was_slow = remote.is_slow;
        remote.record(confirmation, clock::now());
        // A change of speed can change the best store, and a complete new backup lets the other copies be retired.
        if was_slow != remote.is_slow || confirmation.sent.iter().any(SentUpdate::is_whole_slot) {
            self.needs_review = true;
        }

        // A failed batch has no verdicts, so all its updates count as missing.
        let verdicts = confirmation.verdicts.as_deref().unwrap_or_default();
        let mut store = shared_store.lock();
        for (index, update) in confirmation.sent.iter().enumerate() {
            let verdict = verdicts.get(index).copied().unwrap_or(Verdict::Missing);
            if verdict == Verdict::Missing {
                self.needs_review = true;
            }
            store.on_verdict(&remote.listed.id, update, verdict);
        }
        let safe_responses = std::mem::take(&mut store.safe_responses);
        drop(store);

        for (caller, outcome) in safe_responses {
            caller.send(outcome);
        }
        shared_store.has_work.notify_one();

        // A single failure of a store that was healthy is not logged.
        if let Err(error) = &confirmation.verdicts
            && was_slow
        {
            let cause = format_args!("{}: {error}", remote.listed.id.node());
            reporter.warn("a host does not store the backups of keyed actors", &cause);
        }
    }

    /// Chooses the store for a slot's backup, and adds what that store lacks to its batch. If no store can have the
    /// backup, the slot continues without one.
    ///
    /// Returns `true` if the slot is done, even if nothing had to be sent. Returns `false` if the batch has no room, so
    /// that the caller must try again later.
    fn try_update_backup(
        &mut self,
        store: &mut Store,
        slot: Slot,
        choice: BackupChoice,
        max_bytes: usize,
        now: Instant,
    ) -> bool {
        let current_index = match store.backup_location(slot) {
            BackupLocation::NotNeeded => return true,
            BackupLocation::None => None,
            BackupLocation::Store(id) => self.remote_stores.iter().position(|remote| remote.listed.id == *id),
        };
        let Some(index) = self.choose_store(slot, current_index, choice) else {
            store.drop_backup(slot, self.may_serve_without_backup);
            return true;
        };

        let is_same_store = current_index == Some(index);
        if is_same_store && !store.has_unsent(slot) {
            return true;
        }
        let remote = &mut self.remote_stores[index];
        if !remote.has_room(max_bytes, now) {
            return false;
        }

        if is_same_store {
            store.send_changes(slot, &mut remote.batch, now);
        } else {
            store.replace_backup(slot, &remote.listed.id, &mut remote.batch, now);
        }
        true
    }

    /// Returns the index of the store that should have the slot's backup, or `None` if no store can have it.
    fn choose_store(&self, slot: Slot, current_index: Option<usize>, choice: BackupChoice) -> Option<usize> {
        if self.is_alone() {
            return None;
        }
        if choice == BackupChoice::KeepHealthy
            && let Some(index) = current_index
            && self.remote_stores[index].is_healthy()
        {
            return Some(index);
        }
        (0..self.remote_stores.len()).max_by_key(|&index| self.remote_stores[index].rank(slot))
    }

    /// Adds the changes that responses wait for to the batches. A slot whose batch has no room stays marked as changed.
    fn add_changes(&mut self, store: &mut Store, now: Instant) {
        let max_bytes = store.max_slot_bytes();
        let mut changed = std::mem::take(&mut store.changed);
        changed.retain(|&slot| {
            let is_done = self.try_update_backup(store, slot, BackupChoice::KeepHealthy, max_bytes, now);
            if is_done {
                store.unmark(slot);
            }
            !is_done
        });
        store.changed = changed;
    }

    /// Notes the overdue batches, and requests a review unless it would repeat the review of the last tick.
    pub(crate) fn tick(&mut self, store: &Store, slots_revision: u64, now: Instant) {
        for remote in &mut self.remote_stores {
            remote.check_overdue(now);
        }

        let inputs = ReviewInputs {
            store_revision: store.revision(),
            slots_revision,
            may_serve_without_backup: self.may_serve_without_backup,
        };
        let has_changed = self.last_inputs != Some(inputs);
        self.last_inputs = Some(inputs);

        // A slow store may still have copies to drop. `retire_copies` leaves those retries to the ticks.
        if has_changed || self.remote_stores.iter().any(|remote| remote.is_slow) {
            self.needs_review = true;
        }
    }

    /// Moves backups to the best stores, and retires the other copies.
    fn review(&mut self, store: &mut Store, is_open: impl Fn(Slot) -> bool, now: Instant) {
        let max_bytes = MAX_RESTORED_BYTES.min(store.max_slot_bytes());
        self.needs_review = false;
        for slot in 0..SLOTS {
            if !store.owns(slot) {
                continue;
            }

            // The next owner of a slot that has moved away chooses its own backup.
            let choice = if is_open(slot) { BackupChoice::Best } else { BackupChoice::KeepHealthy };
            let is_done = self.try_update_backup(store, slot, choice, max_bytes, now);
            if !is_done {
                self.needs_review = true;
            }
            self.retire_copies(store, slot, max_bytes, now);
        }
    }

    /// Asks the stores that the slot no longer needs to drop their copies.
    fn retire_copies(&mut self, store: &Store, slot: Slot, max_bytes: usize, now: Instant) {
        for remote in &mut self.remote_stores {
            if !store.must_retire(slot, &remote.listed.id) {
                continue;
            }

            if remote.has_room(max_bytes, now) {
                store.retire(slot, &mut remote.batch);
            }
            // Review again until the store has confirmed. For a slow store, only `tick` requests that review, because
            // a flag that stayed set would hold up this host's leave.
            if !remote.is_slow {
                self.needs_review = true;
            }
        }
    }
}
