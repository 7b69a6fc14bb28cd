//! The background work of a rate limiter: it follows the hosts, passes debts to their owners, and frees memory.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use actix_memberlist::internal::{
    LogLimiter, SortedMap, SortedSet, ignore_poison, lock, now, rate_limit_metrics, stops_alone,
};
use actix_memberlist::metrics::RateLimitMetrics;
use actix_memberlist::{BeforeLeave, Cluster, NodeId, Peer};
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout_at};

use super::messages::{TRANSFER_TIMEOUT, Transfer};
use super::owners::{self, Owners};
use super::state::State;
use crate::eligibility::{self, Standing};
use crate::registry::entry::Ended;
use crate::registry::error::ServicesError;
use crate::registry::extension::Extension;
use crate::registry::registration::Registration;
use crate::registry::shared::Registry;
use crate::singleton::node_jobs::NodeSingletons;

mod links;
mod recovery;
mod sweep;

/// The interval of the sweeps while the limiter has keys, and of the checks while its owners are unsettled.
const INTERVAL: Duration = Duration::from_millis(250);

/// The number of keys from which a transfer takes no further slot. The receiver merges them in about a millisecond.
const TRANSFER_KEYS: usize = 4096;

/// The minimum time between two searches for due transfers, so that a flood of fallbacks does not occupy the node's
/// thread.
const TRANSFER_PAUSE: Duration = Duration::from_millis(10);

/// The longest time by which the last transfers delay a leave.
const HANDOFF_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the last owner waits for a peer to take its place. A starting replica does so as soon as it finds no owner.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_millis(500);

/// Some slots, grouped by the peers that own them.
type SlotsByOwner = SortedMap<NodeId, (Peer, Vec<u16>)>;

/// The rate limiters of a node.
#[derive(Default)]
pub(crate) struct NodeLimiters {
    pub(super) upkeeps: Mutex<Vec<Weak<Upkeep>>>,
}

impl Extension for NodeLimiters {
    fn before_leave(&self, _: NodeId, leave: BeforeLeave) -> BoxFuture<'_, ()> {
        let upkeeps: Vec<_> = lock(&self.upkeeps).iter().filter_map(Weak::upgrade).collect();
        // The leave itself needs time too.
        let timeout = (leave.deadline.saturating_duration_since(now()) / 2).min(HANDOFF_TIMEOUT);
        let deadline = now() + timeout;
        Box::pin(async move {
            join_all(upkeeps.iter().map(|upkeep| upkeep.hand_off(deadline))).await;
        })
    }
}

/// Whether the owners must be checked again even if neither the registry nor the node's eligibility changes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Ownership {
    /// This replica offers itself, and every replica with an offer is its peer.
    Settled,
    /// The owners are polled, because no event reports that a leave was cancelled, or that a host has appeared in the
    /// view.
    Unsettled,
}

pub(super) struct Upkeep {
    pub(super) state: Arc<State>,
    pub(super) registry: Weak<Registry>,
    /// Whether the offer has been withdrawn for good, after the limiter was dropped. The lock is held while the hosts
    /// are updated, so that this replica never has two offers.
    has_ended: Mutex<bool>,
    /// Whether the last handle of the limiter has been dropped.
    is_stopped: AtomicBool,
    /// Ends the transfers in flight, which may be waiting for a previous owner.
    owners_changed: Notify,
    /// Opens the links to new hosts.
    needs_links: Notify,
    metrics: Arc<Mutex<RateLimitMetrics>>,
    warnings: LogLimiter,
}

impl Upkeep {
    pub(super) fn new(state: Arc<State>, registry: &Arc<Registry>, node: &Cluster) -> Self {
        Self {
            metrics: rate_limit_metrics(node, &state.name),
            state,
            registry: Arc::downgrade(registry),
            has_ended: Mutex::new(false),
            is_stopped: AtomicBool::new(false),
            owners_changed: Notify::new(),
            needs_links: Notify::new(),
            warnings: LogLimiter::new(1, Duration::from_secs(60)),
        }
    }

    pub(super) fn node(&self) -> Option<Cluster> {
        self.registry.upgrade()?.node.upgrade()
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped.load(Relaxed)
    }

    /// Withdraws this replica's offer, and wakes the task, which then hands off the debts and ends.
    pub(super) fn stop(&self) {
        self.is_stopped.store(true, Relaxed);
        self.state.needs_sweep.notify_one();
        let _ = self.follow_hosts();
    }

    /// Runs until the limiter is dropped.
    pub(super) async fn run(&self) {
        let Some(registry) = self.registry.upgrade() else { return };
        let mut host_changes = registry.write().host_changes(&self.state.name);
        let mut standing_changes = eligibility::changes(&registry);
        drop(registry);

        let follow = async {
            loop {
                let ownership = self.follow_hosts_or_warn();
                tokio::select! {
                    biased;
                    Ok(()) = host_changes.changed() => {}
                    Ok(()) = standing_changes.changed() => {}
                    () = sleep(INTERVAL), if ownership == Ownership::Unsettled => {}
                    // The registry has been dropped. The debts can still be transferred.
                    else => std::future::pending().await,
                }
            }
        };
        let until_dropped = async {
            self.sweep().await;
            self.hand_off(now() + HANDOFF_TIMEOUT).await;
        };

        // Only the first branch ever completes. The others keep running during the handoff, which needs the transfers.
        tokio::select! {
            biased;
            () = until_dropped => {}
            () = follow => {}
            () = self.keep_transferring() => {}
            () = self.keep_links_open() => {}
            () = self.watch_late_owners() => {}
        }
    }

    fn follow_hosts_or_warn(&self) -> Ownership {
        self.follow_hosts().unwrap_or_else(|error| {
            if self.warnings.allow("offer", now()).is_some() {
                let name = &*self.state.name;
                tracing::warn!(name, %error, "this replica cannot own keys of a rate limiter");
            }
            Ownership::Unsettled
        })
    }

    /// Offers or withdraws this replica as an owner, and updates the owners of the slots.
    pub(super) fn follow_hosts(&self) -> Result<Ownership, ServicesError> {
        let Some(registry) = self.registry.upgrade() else { return Ok(Ownership::Unsettled) };
        let Some(node) = self.node().filter(Cluster::is_running) else { return Ok(Ownership::Unsettled) };
        let mut has_ended = lock(&self.has_ended);

        let is_stopped = self.is_stopped();
        let is_closing = is_stopped || NodeSingletons::of(&registry).is_leaving(&node);
        self.state.is_closing.store(is_closing, Relaxed);

        let should_offer = !is_closing && !self.is_outranked(&registry, &node);
        // Once `has_ended` is set, any offer belongs to a new limiter of the same name, and must not be withdrawn.
        let own_offer = if *has_ended { None } else { owners::own_offer(&registry.read(), &self.state.name) };
        *has_ended = is_stopped;
        let offer_result = self.update_offer(&registry, own_offer, should_offer);

        // The other hosts matter even if the offer has failed.
        let has_all_hosts = self.update_owners(&registry, &node);
        offer_result?;
        Ok(if should_offer && has_all_hosts { Ownership::Settled } else { Ownership::Unsettled })
    }

    /// Returns `true` if another host is more eligible than this replica.
    fn is_outranked(&self, registry: &Arc<Registry>, node: &Cluster) -> bool {
        let competitors = |state: &_| {
            let mut hosts = owners::hosts(state, &self.state.name);
            hosts.retain(|host| *host != node.view().local().id);
            hosts
        };
        eligibility::standing(registry, competitors) == Standing::Outranked
    }

    /// Adds or ends this replica's offer. `own_offer` is the registration number of its current offer.
    fn update_offer(
        &self,
        registry: &Arc<Registry>,
        own_offer: Option<u64>,
        should_offer: bool,
    ) -> Result<(), ServicesError> {
        match own_offer {
            Some(number) if !should_offer => registry.end(number, Ended::Stopped),
            None if should_offer => {
                let offer = owners::offer(&self.state.name);
                // An offer has no actor that could stop, and no handler of its own.
                let is_connected = Arc::new(|| true);
                let on_end = None;
                let registration =
                    Registration::register_shared(registry, offer, is_connected, on_end, |_, _| Ok(None))?;
                // The registry must not own a registration, which would keep the registry alive.
                registration.detach();
            }
            _ => {}
        }
        Ok(())
    }

    /// Assigns the slots to the hosts that this node can reach. Returns `true` if it can reach all hosts.
    fn update_owners(&self, registry: &Registry, node: &Cluster) -> bool {
        let host_ids = owners::hosts(&registry.read(), &self.state.name);
        let offers = host_ids.len();
        let hosts = Owners::reachable(node, &self.state.name, host_ids);
        let has_all_hosts = hosts.len() == offers;

        if !self.state.owners().has_exactly(&hosts) {
            let owners = self.state.owners().next(hosts, &node.view(), self.state.now());
            *ignore_poison(self.state.owners.write()) = owners;
            self.state.has_transfers.notify_one();
            self.owners_changed.notify_one();
            self.needs_links.notify_one();
        }
        has_all_hosts
    }

    /// Runs one transfer at a time for each owner, so that a silent owner does not delay the other transfers.
    async fn keep_transferring(&self) {
        let mut running = FuturesUnordered::new();
        let mut busy_owners = SortedSet::new();
        let mut search_is_due = Box::pin(self.wait_for_transfers());

        loop {
            tokio::select! {
                biased;
                // Cancels the transfers in flight. Their slots stay due, and go to the new owners.
                () = self.owners_changed.notified() => {
                    running = FuturesUnordered::new();
                    busy_owners = SortedSet::new();
                }
                Some(owner_id) = running.next() => {
                    busy_owners.remove(&owner_id);
                }
                () = &mut search_is_due => {
                    search_is_due.set(self.wait_for_transfers());
                    for (owner_id, (owner, slots)) in self.due_transfers() {
                        let was_idle = busy_owners.insert(owner_id.clone());
                        if was_idle {
                            running.push(async move {
                                self.transfer_to(&owner, &slots).await;
                                owner_id
                            });
                        }
                    }
                }
            }
        }
    }

    async fn wait_for_transfers(&self) {
        sleep(TRANSFER_PAUSE).await;
        self.state.has_transfers.notified().await;
    }

    /// Returns the slots that have debts or charges for another owner, by owner. Also adds the charges to the debts in
    /// the slots that this replica owns, because those charges need no transfer.
    fn due_transfers(&self) -> SlotsByOwner {
        let mut by_owner = SlotsByOwner::default();
        for slot in self.state.used_slots() {
            let owners = self.state.owners();
            let mut shard = self.state.shard(slot);
            let Some(owner) = owners.of(slot) else {
                shard.settle_locally(self.state.settings.rules, self.state.now());
                continue;
            };

            if shard.has_own_debts || shard.charges.len() > 0 {
                let (_, slots) =
                    by_owner.entry(owner.id().clone()).or_insert_with(|| (owner.clone(), Vec::new()));
                slots.push(slot);
            }
        }
        by_owner
    }

    /// Sends the usage in `slots` to their owner, in batches. After a failure, the remaining slots stay due.
    async fn transfer_to(&self, owner: &Peer, mut slots: &[u16]) {
        let rules = self.state.settings.rules;
        while !slots.is_empty() {
            let mut transfer = Transfer::empty(rules.limit);
            let mut revisions = Vec::new();
            let mut keys = 0;
            while keys < TRANSFER_KEYS
                && let Some(&slot) = slots.split_off_first()
            {
                let shard = self.state.shard(slot);
                let part = shard.to_transfer(rules, slot, self.state.now());
                keys += part.debts.len() + part.charges.len();
                transfer.slots.push(part);
                revisions.push(shard.revision);
            }

            // A batch whose debts have all been repaid needs no message.
            let is_done = keys == 0 || matches!(owner.ask(&transfer, TRANSFER_TIMEOUT).await, Ok(true));
            if !is_done {
                return;
            }
            for (part, revision) in transfer.slots.iter().zip(revisions) {
                self.state.shard(part.slot).mark_transferred(revision);
            }
        }
    }

    /// Passes all debts on before the limiter ends, and counts those that no replica has taken.
    async fn hand_off(&self, deadline: Instant) {
        let successor_deadline = now() + SUCCESSOR_TIMEOUT;
        let has_transfers = || !self.due_transfers().is_empty();
        let awaits_successor = || {
            let has_peers = self.node().is_some_and(|node| node.view().alive_count() > 1);
            has_peers && now() < successor_deadline && self.own_keys() > 0
        };

        // `keep_transferring` sends the debts. This loop updates the owners and wakes it, until nothing is left.
        let all_transferred = async {
            while self.follow_hosts().is_ok() && (has_transfers() || awaits_successor()) {
                self.state.has_transfers.notify_one();
                sleep(TRANSFER_PAUSE).await;
            }
        };
        let _ = timeout_at(deadline.into(), all_transferred).await;
        self.forget_own_debts();
    }

    fn forget_own_debts(&self) {
        let keys = self.own_keys();
        for slot in self.state.used_slots() {
            self.state.shard(slot).has_own_debts = false;
        }

        lock(&self.metrics).forgotten += keys;
        if keys > 0 && self.node().is_some_and(|node| !stops_alone(&node)) {
            let name = &*self.state.name;
            tracing::info!(
                name,
                keys,
                "no replica has taken over keys of a rate limiter; their usage is forgotten"
            );
        }
    }

    /// Returns the number of keys whose debts only this replica knows.
    fn own_keys(&self) -> u64 {
        let count = |slot| {
            let shard = self.state.shard(slot);
            if shard.has_own_debts { shard.debts.debts(self.state.now()).count() as u64 } else { 0 }
        };
        self.state.used_slots().map(count).sum()
    }
}
