//! The replication of one map. Each turn compares the state with the goal, and starts the tasks that are missing.

use std::cell::{Cell, OnceCell, RefCell, RefMut};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use memberlist_protocol::membership::{Name, NodeId};
use memberlist_protocol::sync::lww_map::Write;
use tokio::sync::Notify;

use super::holders::{Holder, Holders};
use super::job::{Attempt, Turn};
use super::persistence::Persistence;
use super::replica::{Merged, Replica};
use super::replicas::Replicas;
use super::search::Search;
use super::wire::{Instance, Profile};
use crate::core::{LogLine, Subject, log, logs, now};
use crate::joining::JoiningNode;
use crate::metrics::DropReason;
use crate::node::NodeLocal;
use crate::supervisor::lock;

/// The bytes of entries in one message. Merging them blocks the node for a millisecond or two.
const PAGE: usize = 256 << 10;

/// A copy that has differed for this long is reported.
const MAX_DIFFERENCE: Duration = Duration::from_secs(60);

/// The minimum time between two turns that only expire entries. Reads do not depend on it.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(100);

/// A timer is set at most this far ahead, so that it follows a clock that was stepped.
const MAX_EXPIRY_WAIT: Duration = Duration::from_secs(60);

/// With many holders, turns are this far apart for each holder, because a turn visits all of them.
const TURN_INTERVAL_PER_HOLDER: Duration = Duration::from_micros(20);

/// The parts of the node that Replicator uses.
pub(crate) struct ReplicatorNode {
    pub(crate) node: Rc<NodeLocal>,
    pub(crate) joining: Arc<JoiningNode>,
    pub(crate) replicas: Arc<Replicas>,
}

crate::node::deref_to!(ReplicatorNode.node: Rc<NodeLocal>);

/// The state of one map on the node's thread. It survives a restart of the actor.
pub(super) struct Replication {
    pub(super) node: Rc<ReplicatorNode>,
    pub(super) replica: Arc<Replica>,
    pub(super) holders: RefCell<Holders>,
    pub(super) search: RefCell<Search>,
    /// Set once the file has been read.
    pub(super) persistence: OnceCell<Persistence>,
    /// Limits concurrent pulls.
    pub(super) pulls: tokio::sync::Semaphore,
    /// When the copy is compared with a random holder, unless a push/pull with a holder comes first.
    pub(super) next_repair: Cell<Instant>,
    /// The position in the log up to which writes have been broadcast, or need no broadcast.
    pub(super) broadcast: Cell<u64>,
    /// Every holder gets the writes before this position over its link, because their broadcast has failed.
    pub(super) send_directly_before: Cell<u64>,
    /// A reference count: each waiting flush holds one more.
    pub(super) flushes: Rc<()>,
    /// Notified after each turn.
    pub(super) progress: Notify,
    last_turn: Cell<Option<Instant>>,
    is_nearly_full: Cell<bool>,
}

/// Schedules a turn when a task ends, also by a panic.
struct RunningTask {
    replica: Arc<Replica>,
    _attempt: Attempt,
}

impl Drop for RunningTask {
    fn drop(&mut self) {
        self.replica.schedule();
    }
}

impl Replication {
    pub(super) fn new(node: Rc<ReplicatorNode>, replica: Arc<Replica>) -> Self {
        let mut holders = Holders::default();
        holders.remember_types(replica.fingerprint, true);
        Self {
            holders: RefCell::new(holders),
            search: RefCell::default(),
            persistence: OnceCell::new(),
            pulls: tokio::sync::Semaphore::new(super::pull::MAX_PULLS as usize),
            next_repair: Cell::new(crate::core::after(node.config.push_pull_interval)),
            broadcast: Cell::new(0),
            send_directly_before: Cell::new(0),
            flushes: Rc::default(),
            progress: Notify::new(),
            last_turn: Cell::new(None),
            is_nearly_full: Cell::new(false),
            node,
            replica,
        }
    }

    pub(super) fn advance(self: &Rc<Self>, turn: &mut Turn) {
        let holders = self.holders.borrow();
        let interval = holders.are_many().then(|| TURN_INTERVAL_PER_HOLDER * holders.all.len() as u32);
        drop(holders);
        if let (Some(last), Some(interval)) = (self.last_turn.get(), interval)
            && !turn.has_reached(last + interval)
        {
            return;
        }
        self.last_turn.set(Some(turn.now));
        self.expire(turn);
        self.holders.borrow_mut().follow_view(&self.node.shared, turn);
        self.plan_search(turn);
        if self.is_loaded() {
            self.plan_pushes(turn);
            self.plan_pulls(turn);
            self.plan_save(turn);
            self.report(turn);
        }
        self.progress.notify_waiters();
    }

    /// Returns false while the file is being read. Until then the copy takes no part in replication.
    pub(super) fn is_loaded(&self) -> bool {
        self.replica.options.file.is_none() || self.persistence.get().is_some()
    }

    pub(super) fn is_flushing(&self) -> bool {
        Rc::strong_count(&self.flushes) > 1
    }

    /// Runs an attempt of a job, until it ends or the map is closed.
    pub(super) fn spawn(self: &Rc<Self>, attempt: Attempt, task: impl AsyncFnOnce(&Self) + 'static) {
        let (this, running) =
            (self.clone(), RunningTask { replica: self.replica.clone(), _attempt: attempt });
        self.node.spawn("replication", async move {
            let _running = running;
            this.unless_closed(task(&this)).await;
        });
    }

    pub(super) async fn unless_closed<T>(&self, task: impl Future<Output = T>) -> Option<T> {
        let mut status = self.replica.status.follow();
        tokio::select! {
            biased;
            _ = status.until(|status| status.is_closed) => None,
            done = task => Some(done),
        }
    }

    pub(super) fn holder(&self, id: &NodeId) -> Option<RefMut<'_, Holder>> {
        RefMut::filter_map(self.holders.borrow_mut(), |holders| holders.all.get_mut(id)).ok()
    }

    /// Returns the holder, and adds it if it is new.
    pub(super) fn learn(&self, id: &NodeId) -> Option<RefMut<'_, Holder>> {
        if let Some(known) = self.holder(id) {
            return Some(known);
        }
        self.replica.schedule();
        let log_end = self.log_end();
        RefMut::filter_map(self.holders.borrow_mut(), |all| all.learn(&self.node.shared, id, log_end)).ok()
    }

    pub(super) fn forget(&self, id: &NodeId) {
        if self.holders.borrow_mut().all.remove(id).is_some() {
            self.replica.schedule();
        }
    }

    /// Records a holder's description of its copy. Returns why its types are incompatible, if they are.
    pub(super) fn learn_profile(&self, id: &NodeId, profile: &Profile) -> Option<String> {
        let is_same = profile.fingerprint == self.replica.fingerprint;
        let mismatch = if is_same { None } else { self.replica.mismatch(&profile.types) };
        self.holders.borrow_mut().remember_types(profile.fingerprint, mismatch.is_none());
        // A node whose opening is about to fail is not a holder.
        if mismatch.is_some() && !profile.is_open {
            self.forget(id);
        } else if let Some(mut holder) = self.learn(id) {
            holder.set_opening(profile.opening, self.log_end());
            holder.has_other_types = mismatch.is_some();
            holder.has_ttl = Some(profile.ttl.is_some());
            holder.max_message = usize::try_from(profile.max_message).unwrap_or(usize::MAX);
        }
        self.replica.schedule();
        mismatch
    }

    pub(super) fn profile(&self) -> Profile {
        let replica = &self.replica;
        let (clock, expired_before, history) =
            replica.update(|contents, now| (now, contents.map.expired_before(), contents.history));
        Profile {
            opening: replica.number,
            types: replica.types.to_bytes(),
            fingerprint: replica.fingerprint,
            ttl: replica.ttl(),
            max_message: self.node.max_message() as u64,
            clock,
            expired_before,
            history,
            is_open: replica.is_open(),
            is_synced: replica.sync_state().is_synced(),
        }
    }

    pub(super) fn name(&self) -> String {
        self.replica.name.to_string()
    }

    pub(super) fn instance(&self) -> Instance {
        Instance::from(&self.node.view.borrow().local().id)
    }

    pub(super) fn log_end(&self) -> u64 {
        self.replica.contents().log.end()
    }

    /// The bytes of entries in one message to a node with that `max_message_size`.
    pub(super) fn page_size(&self, max_message: usize) -> usize {
        PAGE.min(self.node.max_message().min(max_message) / 4)
    }

    /// Merges writes that a peer has sent on its own initiative.
    pub(super) fn merge_pushed(&self, from: &NodeId, writes: Vec<Write>) -> Merged {
        let merged = self.replica.merge(writes, false);
        self.report_refusals(from, merged);
        merged
    }

    pub(super) fn report_refusals(&self, from: &NodeId, merged: Merged) {
        let Some(reason) = merged.refusal() else { return };
        let counters = &self.node.counters;
        counters.drop_many(DropReason::Unshared, merged.without_room + merged.oversized);
        counters.drop_many(DropReason::DeferredWrite, merged.deferred);
        counters.drop_many(DropReason::ExpiredWrite, merged.expired);
        let refused = merged.without_room + merged.oversized + merged.deferred + merged.expired;
        let (name, peer) = (&*self.replica.name, logs::node(from));
        let line = LogLine::MapRefused.of(self.subject_with(from));
        log!(self.node, line, warn, name, %peer, refused, %reason, "writes to a shared value were refused");
    }

    pub(super) fn subject(&self) -> Subject {
        Subject::Map(self.replica.name.clone(), None)
    }

    pub(super) fn subject_with(&self, peer: &NodeId) -> Subject {
        Subject::Map(self.replica.name.clone(), Some(peer.shared_name().clone()))
    }

    /// Expires old writes, and requests a turn for the next ones.
    fn expire(&self, turn: &mut Turn) {
        let lifetime = self.replica.ttl().unwrap_or_else(|| self.replica.retention());
        let remaining = self.replica.update(|contents, now| {
            let remaining = contents.map.oldest_indexed()?.saturating_add(lifetime).checked_sub(now);
            // Tombstones outlive their retention while a restored copy is provisional.
            Some(
                remaining
                    .map_or(MAX_EXPIRY_WAIT, |remaining| Duration::from_micros(remaining.saturating_add(1))),
            )
        });
        if let Some(remaining) = remaining {
            turn.has_reached(now() + remaining.clamp(EXPIRY_INTERVAL, MAX_EXPIRY_WAIT));
        }
    }

    /// Updates the metrics, and warns about a nearly full map and about copies that stay different.
    fn report(&self, turn: &mut Turn) {
        let (name, holders) = (&*self.replica.name, self.holders.borrow());
        let (used, budget) = (self.replica.budget_used(&self.replica.contents()), self.replica.budget());
        let is_nearly_full = used >= budget - budget / 5;
        if is_nearly_full && !self.is_nearly_full.get() {
            let line = LogLine::MapNearlyFull.of(self.subject());
            log!(self.node, line, warn, name, used, budget, "shared value has reached 80 % of its budget");
        }
        self.is_nearly_full.set(is_nearly_full);

        let names = |is_named: &mut dyn FnMut(&Holder) -> bool| -> Vec<Name> {
            let named = holders.all.iter().filter(|(_, holder)| holder.is_member() && is_named(holder));
            named.map(|(id, _)| id.shared_name().clone()).collect()
        };
        let differing = names(&mut |holder| {
            let since = holder.lacks_writes_since.into_iter().chain(holder.pulls_fail_since).min();
            since.is_some_and(|since| turn.has_reached(since + MAX_DIFFERENCE))
        });
        let has_ttl = self.replica.options.ttl.is_some();
        let mut without_ttl = Vec::new();
        if has_ttl || holders.all.values().any(|holder| holder.has_ttl == Some(true)) {
            without_ttl = names(&mut |holder| holder.is_legacy || holder.has_ttl == Some(false));
            without_ttl.extend((!has_ttl).then(|| self.node.view.borrow().local().id.shared_name().clone()));
        }

        let mut health = lock(&self.replica.health);
        let is_new = differing.iter().any(|holder| !health.differing_holders.contains(holder));
        health.holders = holders.all.values().filter(|holder| holder.is_member()).count() as u64;
        health.holders_without_ttl = without_ttl;
        health.differing_holders.clone_from(&differing);
        drop(health);
        if is_new {
            let (line, holders) = (LogLine::MapDiffers.of(self.subject()), logs::names(&differing));
            log!(self.node, line, warn, name, %holders, "copies of a shared value have differed for over a minute");
        }
    }
}
