//! Chooses the backup of each slot that this host owns, and sends it the changes. One batch is in flight to
//! each store, so concurrent requests share its cost.

use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::internal::let_waiters_lock;
use actix_memberlist::{AskError, Cluster, SendError};

use super::{Host, Source};
use crate::keyed::backups::messages::Verdict;
use crate::keyed::backups::store::outbox::{Batch, Sent, Target};
use crate::keyed::backups::store::{Copies, Store};
use crate::keyed::clock;
use crate::keyed::handoff::slot::Phase;
use crate::placement::hashing::{HostId, SLOTS, Slot, name_hash, weight};
use crate::placement::offers::{peer_of, store_record};
use crate::registry::registration::Registration;

/// The number of states that are checked for expiry before the node's thread may use the store.
const MAX_CHECKED_PER_LOCK: usize = 8192;

/// A store that needs longer for a batch is slow. Its backups move to other stores, if there are any.
const SLOW_BATCH: Duration = Duration::from_millis(500);

const BATCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay after a failed batch.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// How often an empty batch tests whether a slow store has recovered.
const PING_INTERVAL: Duration = Duration::from_secs(2);

/// How long a host that was out of contact waits for the registry entries of members that it has not met.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The size at which a batch takes no further slots that no response waits for. This bounds the rate at which
/// backups are restored, and the delay of the changes in the same batch.
const MAX_RESTORED_BYTES: usize = 256 << 10;

/// The store on another node.
struct RemoteStore {
    id: HostId,
    name_hash: u64,
    has_offer: bool,
    is_closing: bool,
    /// The updates for the next batch.
    batch: Batch,
    in_flight_since: Option<Instant>,
    /// Whether the last batch has failed, or the current batch is overdue.
    is_silent: bool,
    /// Whether the store is silent, or was slow with the last batch.
    is_slow: bool,
    last_response: Instant,
}

impl RemoteStore {
    fn has_room(&self, max_bytes: usize, now: Instant) -> bool {
        let is_backing_off = self.is_silent && now < self.last_response + RETRY_BACKOFF;
        self.in_flight_since.is_none() && !is_backing_off && self.batch.bytes < max_bytes
    }

    /// Returns how suitable the store is for a slot. Among healthy stores, the slot's next owner is the best.
    fn rank(&self, slot: Slot) -> impl Ord {
        (!self.is_silent, !self.is_slow, !self.is_closing, self.has_offer, weight(self.name_hash, slot))
    }
}

/// The inputs of a review, besides the other stores.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ReviewInputs {
    store_revision: u64,
    slots_revision: u64,
    may_be_alone: bool,
}

#[derive(Default)]
pub(super) struct Backups {
    stores: Vec<RemoteStore>,
    /// Whether responses may leave without a backup if no other store stays.
    may_be_alone: bool,
    /// When this host was last out of contact with its peers.
    out_of_contact_at: Option<Instant>,
    /// Whether any slot may need a new backup, or any store may have a copy to drop.
    needs_review: bool,
    /// The inputs at the last tick, or `None` if the list of other stores has been reloaded since.
    last_inputs: Option<ReviewInputs>,
    /// The registry entry that asks other hosts to move their backups away from this node.
    closing: Option<Registration>,
}

impl Backups {
    fn is_alone(&self) -> bool {
        self.may_be_alone && self.stores.iter().all(|store| store.is_closing)
    }

    /// Returns whether no response could leave now. Requests should then wait where they can still be retried.
    pub(super) fn is_stalled(&self) -> bool {
        self.stores.iter().all(|store| store.is_silent) && !self.is_alone()
    }

    /// Returns whether a slot that is taken over now could get a backup, or needs none.
    pub(super) fn can_protect(&self) -> bool {
        self.may_be_alone || !self.stores.is_empty()
    }

    /// Returns whether all stores that respond have learned what they need from this host.
    pub(super) fn is_settled(&self) -> bool {
        !self.needs_review && self.stores.iter().all(|store| store.is_slow || store.in_flight_since.is_none())
    }

    /// Adds the next update of a slot to a batch. Returns `false` if that batch has no room. If `keeps_backup`, a
    /// healthy backup stays where it is.
    fn update(
        &mut self,
        store: &mut Store,
        slot: Slot,
        keeps_backup: bool,
        max_bytes: usize,
        now: Instant,
    ) -> bool {
        let current = match store.target(slot) {
            Target::NotNeeded => return true,
            Target::None => None,
            Target::Store(id) => self.stores.iter().position(|store| store.id == *id),
        };
        let best = || (0..self.stores.len()).max_by_key(|index| self.stores[*index].rank(slot));
        let chosen = current.filter(|index| keeps_backup && !self.stores[*index].is_slow).or_else(best);
        let Some(index) = chosen.filter(|_| !self.is_alone()) else {
            store.drop_backup(slot, self.may_be_alone);
            return true;
        };
        let remote = &mut self.stores[index];
        if current == Some(index) && !store.has_unsent(slot) {
            return true;
        } else if !remote.has_room(max_bytes, now) {
            return false;
        } else if current == Some(index) {
            store.send_changes(slot, &mut remote.batch, now);
        } else {
            store.replace_backup(slot, &remote.id, &mut remote.batch, now);
        }
        true
    }

    /// Adds the changes that responses wait for to the batches.
    fn add_changes(&mut self, store: &mut Store, now: Instant) {
        let (mut changed, max_bytes) = (std::mem::take(&mut store.changed), store.max_slot_bytes());
        changed.retain(|slot| {
            let is_done = self.update(store, *slot, true, max_bytes, now);
            is_done.then(|| store.unmark(*slot)).is_none()
        });
        store.changed = changed;
    }

    /// Requests a review, unless it would repeat the review of the last tick.
    fn review_if_changed(&mut self, store: &Store, slots_revision: u64) {
        let inputs = ReviewInputs {
            store_revision: store.revision(),
            slots_revision,
            may_be_alone: self.may_be_alone,
        };
        let has_changed = self.last_inputs.replace(inputs) != Some(inputs);
        // A review does not request its own repetition for a slow store.
        self.needs_review |= has_changed || self.stores.iter().any(|store| store.is_slow);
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
            if !self.update(store, slot, !is_open(slot), max_bytes, now) {
                self.needs_review = true;
            }
            for remote in &mut self.stores {
                if store.must_retire(slot, &remote.id) {
                    if remote.has_room(max_bytes, now) {
                        store.retire(slot, &mut remote.batch);
                    }
                    self.needs_review |= !remote.is_slow;
                }
            }
        }
    }
}

impl Host {
    pub(super) fn copies(&self) -> Option<&Arc<Copies>> {
        self.keys.shared.copies.as_ref()
    }

    /// Sends backups whenever the store reports work.
    pub(super) fn watch_store(&mut self, ctx: &mut Context<Self>) {
        let Some(copies) = self.copies().cloned() else { return };
        let has_work = async move {
            copies.has_work.notified().await;
            // The requests that have already arrived then share the batch.
            tokio::task::yield_now().await;
        };
        ctx.spawn(has_work.into_actor(self).map(|(), host, ctx| {
            host.send_backups(ctx);
            host.announce_late_states();
            host.watch_store(ctx);
        }));
    }

    /// Updates the list of other stores from `hosts`.
    pub(super) fn follow_stores(&mut self) {
        let Some(copies) = self.copies().cloned() else { return };
        let mut before = std::mem::take(&mut self.backups.stores);
        for (id, is_closing) in self.hosts.stores.iter().filter(|(id, _)| !id.is_beside(&self.slots.me)) {
            let known =
                before.iter().position(|store| store.id == *id).map(|index| before.swap_remove(index));
            let mut store = known.unwrap_or_else(|| RemoteStore {
                id: id.clone(),
                name_hash: name_hash(id),
                has_offer: false,
                is_closing: false,
                batch: Batch::default(),
                in_flight_since: None,
                is_silent: false,
                is_slow: false,
                last_response: clock::now(),
            });
            store.has_offer = self.hosts.offers.iter().any(|offer| offer.host.is_beside(id));
            store.is_closing = *is_closing;
            self.backups.stores.push(store);
        }
        before.iter().for_each(|gone| copies.lock().forget_store(&gone.id));
        // The next call of `protect` decides whether this host has been cut off.
        self.backups.may_be_alone &= before.is_empty();
        self.backups.last_inputs = None;
    }

    /// Returns whether the hosts that are gone cannot be serving this host's slots on the other side of a
    /// partition, as far as this host can tell.
    fn may_be_alone(&self, now: Instant) -> bool {
        match &self.source {
            // During a pause, this host's peers may have left and handed its slots to hosts that it does not know.
            Source::View(_) => {
                let is_recent = |at: Instant| now < at + DISCOVERY_TIMEOUT;
                let may_miss_hosts = self.backups.out_of_contact_at.is_some_and(is_recent)
                    && !(self.permit.may_begin() && self.knows_all_hosts());
                !may_miss_hosts && !self.partitions.is_newly_outnumbered(now)
            }
            Source::Lease(by_lease) => {
                let is_known = |host: &HostId| self.hosts.all.binary_search(host).is_ok();
                let placement = &by_lease.lease.placement;
                by_lease.lease.end.is_some() && placement.listed().all(|offer| is_known(&offer.host))
            }
        }
    }

    /// Performs the periodic work on backups.
    pub(super) fn protect(&mut self, now: Instant, ctx: &mut Context<Self>) {
        let Some(copies) = self.copies().cloned() else { return };
        if self.leaving.is_none() {
            self.backups.closing = None;
        } else if self.backups.closing.is_none() {
            let record = store_record(&self.settings.name, true);
            // Without the entry, the leave only takes longer.
            self.backups.closing =
                Registration::enter(&self.inner, record, Arc::new(|| true), None, |_, _| Ok(None)).ok();
        }
        let is_overdue =
            |store: &&mut RemoteStore| store.in_flight_since.is_some_and(|at| at + SLOW_BATCH <= now);
        for store in self.backups.stores.iter_mut().filter(is_overdue) {
            (store.is_silent, store.is_slow) = (true, true);
        }
        if !self.permit.may_begin() {
            self.backups.out_of_contact_at = Some(now);
        }
        self.backups.may_be_alone = self.may_be_alone(now);

        let mut store = copies.lock();
        let is_detached =
            matches!(&self.source, Source::View(by_view) if by_view.is_detached || by_view.is_presumed_alone);
        store.is_in_minority = is_detached || self.partitions.is_outnumbered();
        if store.may_expire(now) {
            store = self.expire_kept_states(&copies, store, now);
        }
        self.backups.review_if_changed(&store, self.slots.revision());
        Copies::unlock(store);

        self.send_backups(ctx);
    }

    fn expire_kept_states<'c>(
        &self,
        copies: &'c Copies,
        mut store: MutexGuard<'c, Store>,
        now: Instant,
    ) -> MutexGuard<'c, Store> {
        // A key that is busy on another host has no actor here, but is not idle.
        let may_expire =
            |slot: &Slot| self.slots.phase(*slot) == Phase::Open && !self.busy_keys.has_any_in(*slot);
        let mut checked = 0;
        for slot in (0..SLOTS).filter(may_expire) {
            checked += store.expire(slot, now);
            if checked >= MAX_CHECKED_PER_LOCK {
                drop(store);
                let_waiters_lock();
                (store, checked) = (copies.lock(), 0);
            }
        }
        store
    }

    fn send_backups(&mut self, ctx: &mut Context<Self>) {
        let (Some(copies), Some(node)) = (&self.keys.shared.copies, self.inner.node.upgrade()) else {
            return;
        };
        let (mut store, now) = (copies.lock(), clock::now());
        self.backups.add_changes(&mut store, now);
        if self.backups.needs_review {
            self.backups.review(&mut store, |slot| self.slots.phase(slot) == Phase::Open, now);
        }
        let mut deposed = std::mem::take(&mut store.deposed);
        deposed.retain(|slot| self.slots.phase(*slot) == Phase::Open && !store.owns(*slot));
        let released = std::mem::take(&mut store.released);
        drop(store);
        for index in 0..self.backups.stores.len() {
            self.send_batch(&node, index, now, ctx);
        }
        released.into_iter().for_each(|(caller, outcome)| caller.send(outcome));
        if !deposed.is_empty() {
            deposed.into_iter().for_each(|slot| self.slots.reopen(slot));
            self.take_steps(ctx);
            self.advance_soon();
        }
    }

    fn send_batch(&mut self, node: &Cluster, index: usize, now: Instant, ctx: &mut Context<Self>) {
        let remote = &mut self.backups.stores[index];
        let needs_ping =
            remote.is_slow && remote.in_flight_since.is_none() && remote.last_response + PING_INTERVAL <= now;
        if remote.batch.sent.is_empty() && !needs_ping {
            return;
        }
        let (Batch { message, sent, .. }, id) = (std::mem::take(&mut remote.batch), remote.id.clone());
        remote.in_flight_since = Some(now);
        let peer = peer_of(node, &id);
        let verdicts =
            async move { peer.ok_or(AskError::Send(SendError::Gone))?.ask(&message, BATCH_TIMEOUT).await };
        ctx.spawn(verdicts.into_actor(self).map(move |verdicts, host, _| {
            host.handle_verdicts(&id, now, &sent, verdicts);
            if host.leaving.is_some() || host.busy_keys.awaits_backup() {
                host.advance_soon();
            }
        }));
    }

    fn handle_verdicts(
        &mut self,
        id: &HostId,
        began: Instant,
        sent: &[Sent],
        verdicts: Result<Vec<Verdict>, AskError>,
    ) {
        // A store that has been gone in the meantime has started over.
        let is_it = |store: &&mut RemoteStore| store.id == *id && store.in_flight_since == Some(began);
        let (Some(remote), Some(copies)) =
            (self.backups.stores.iter_mut().find(is_it), &self.keys.shared.copies)
        else {
            return;
        };
        let (now, was_slow) = (clock::now(), remote.is_slow);
        (remote.in_flight_since, remote.last_response, remote.is_silent) = (None, now, verdicts.is_err());
        remote.is_slow = remote.is_silent || began + SLOW_BATCH <= now;
        self.backups.needs_review |= was_slow != remote.is_slow || sent.iter().any(Sent::is_whole_slot);
        let mut store = copies.lock();
        for (index, update) in sent.iter().enumerate() {
            let verdict =
                verdicts.as_ref().ok().and_then(|all| all.get(index)).copied().unwrap_or(Verdict::Missing);
            self.backups.needs_review |= verdict == Verdict::Missing;
            store.on_verdict(id, update, verdict);
        }
        let released = std::mem::take(&mut store.released);
        drop(store);
        released.into_iter().for_each(|(caller, outcome)| caller.send(outcome));
        copies.has_work.notify_one();
        if let Err(error) = verdicts
            && was_slow
        {
            self.warn(
                "a host does not store the backups of keyed actors",
                &format_args!("{}: {error}", id.node()),
            );
        }
    }
}
