//! The replication of one map. Each turn compares the current state with the desired state, and starts any
//! missing tasks.

use std::cell::{Cell, OnceCell, RefCell, RefMut};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use memberlist_protocol::membership::NodeId;
use memberlist_protocol::sync::lww_map::Write;
use tokio::sync::{Notify, Semaphore};

use super::file_state::FileState;
use super::holders::{Holder, Holders};
use super::job::{Attempt, Job, Turn};
use super::replica::Replica;
use super::replicas::Replicas;
use super::wire::{Instance, Profile};
use super::writes::Merged;
use crate::joining::JoiningNode;
use crate::node_context::{NodeLocal, deref_to};
use crate::runtime::{after, now};

/// Maximum number of concurrent transfers into one map.
pub(super) const MAX_PULLS: u32 = 3;

/// Maximum size of the entries in one message, in bytes. Merging a page blocks the node for a millisecond or
/// two.
const MAX_PAGE_BYTES: usize = 256 << 10;

/// The minimum interval between turns that only expire entries. Reads never return expired entries,
/// regardless of this interval.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(100);

/// The maximum delay of the expiry timer, so that the timer adapts when the clock is stepped.
const MAX_EXPIRY_WAIT: Duration = Duration::from_secs(60);

/// With many holders, the minimum interval between turns grows by this much per holder, because each turn
/// visits every holder.
const TURN_INTERVAL_PER_HOLDER: Duration = Duration::from_micros(20);

/// The parts of the node that Replicator uses.
pub(crate) struct ReplicatorNode {
    pub(crate) node: Rc<NodeLocal>,
    pub(crate) joining: Arc<JoiningNode>,
    pub(crate) replicas: Arc<Replicas>,
}

deref_to!(ReplicatorNode.node: Rc<NodeLocal>);

/// The state of one map on the node's thread. It survives a restart of the actor.
pub(super) struct Replication {
    pub(super) node: Rc<ReplicatorNode>,
    pub(super) replica: Arc<Replica>,
    pub(super) holders: RefCell<Holders>,
    pub(super) search: RefCell<Search>,
    /// Set once the file has been read.
    pub(super) file: OnceCell<FileState>,
    /// Limits concurrent pulls.
    pub(super) pulls: Semaphore,
    /// When the copy is next compared with a random holder. A push/pull with a holder postpones the
    /// comparison.
    pub(super) next_repair: Cell<Instant>,
    /// The position in the log up to which writes have been broadcast, or need no broadcast.
    pub(super) broadcast: Cell<u64>,
    /// Writes before this position are pushed to every holder over its link, because their broadcast failed.
    pub(super) send_directly_before: Cell<u64>,
    /// Counts the flushes in progress. Each flush holds a clone.
    pub(super) flushes: Rc<()>,
    /// Notified after each turn.
    pub(super) progress: Notify,
    last_turn: Cell<Option<Instant>>,
    pub(super) is_nearly_full: Cell<bool>,
}

/// The state of the search for holders.
#[derive(Default)]
pub(super) struct Search {
    pub(super) job: Job,
    pub(super) searches: u32,
    /// When `open` began to wait for the entries.
    pub(super) began: Option<Instant>,
    /// Members that may hold the map and have not responded yet. A member that runs version 0.1.2 is queried
    /// repeatedly until the given time.
    pub(super) unasked: BTreeMap<NodeId, Instant>,
    pub(super) greetings: Job,
}

/// A guard that schedules a turn when a task finishes or panics.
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
            file: OnceCell::new(),
            pulls: Semaphore::new(MAX_PULLS as usize),
            next_repair: Cell::new(after(node.config.push_pull_interval)),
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
        self.replica.options.file.is_none() || self.file.get().is_some()
    }

    pub(super) fn is_flushing(&self) -> bool {
        Rc::strong_count(&self.flushes) > 1
    }

    /// Runs one attempt of a job, until the attempt finishes or the map is closed.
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

    /// Records a holder's description of its copy. Returns a description of the mismatch if the holder's
    /// types are incompatible.
    pub(super) fn learn_profile(&self, id: &NodeId, profile: &Profile) -> Option<String> {
        let is_same = profile.fingerprint == self.replica.fingerprint;
        let mismatch = if is_same { None } else { self.replica.mismatch(&profile.types) };
        self.holders.borrow_mut().remember_types(profile.fingerprint, mismatch.is_none());
        // A node that is about to fail to open the map is not a holder.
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

    /// Returns the page size, in bytes, for a peer whose `max_message_size` is `max_message`.
    pub(super) fn page_size(&self, max_message: usize) -> usize {
        MAX_PAGE_BYTES.min(self.node.max_message().min(max_message) / 4)
    }

    /// Merges writes that a peer has pushed or broadcast.
    pub(super) fn merge_pushed(&self, from: &NodeId, writes: Vec<Write>) -> Merged {
        let merged = self.replica.merge(writes, false);
        self.report_refusals(from, merged);
        merged
    }

    /// Expires old writes, and requests a turn for the next expiry.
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
}
