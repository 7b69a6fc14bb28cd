//! The registry state that all handles share, and the side effects of changing it.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, Instant, SystemTime};

use actix_memberlist::internal::{SortedMap, cancel_handler, ignore_poison, lock};
use actix_memberlist::{Cluster, MessageType, NodeId, PeerMessage, WeakCluster};
use tokio::sync::{Notify, watch};

use super::claims::{ClaimKey, END_TIME_TOLERANCE, EndedClaim};
use super::entry::{Ended, Entry, Role};
use super::error::ServicesError;
use super::extension::Extensions;
use super::replica::{Change, Event, Registry, SLICE};
use super::state::{LocalActor, State};
use super::stopped_actors::StoppedActors;

/// The shared state of a node's registry.
pub(crate) struct Inner {
    /// A weak handle, so that registrations and watches do not keep the node running.
    pub(crate) node: WeakCluster,
    /// The node's start time, in seconds.
    pub(crate) started: u64,
    pub(crate) state: RwLock<State>,
    /// Wakes the task that broadcasts local changes.
    pub(crate) changed: Notify,
    /// Whether [`Services::start`](crate::Services::start) may return.
    pub(crate) started_up: watch::Sender<bool>,
    /// Set to `true` when this node has received the registry entries of its peers, or when the node stops.
    pub(crate) complete: watch::Sender<bool>,
    /// The message types of the actors on this node, by KIND.
    pub(crate) types: Mutex<SortedMap<&'static str, MessageType>>,
    /// Whether this node has ever registered an actor that `find` can choose.
    pub(crate) has_registered_actor: AtomicBool,
    pub(crate) turn: AtomicUsize,
    pub(crate) stopped: StoppedActors,
    /// Whether this node may have missed registry changes while it had no contact with its peers.
    pub(crate) behind: AtomicBool,
    pub(crate) extensions: Extensions,
}

impl Inner {
    pub(crate) fn new(node: &Cluster, max_bytes: usize, extensions: Extensions) -> Self {
        let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let started = node.view().local().started();
        let started = started.and_then(|at| at.duration_since(SystemTime::UNIX_EPOCH).ok()).unwrap_or(since);
        Self {
            node: node.downgrade(),
            started: started.as_secs(),
            state: RwLock::new(State::new(&node.view(), max_bytes, extensions.clone())),
            changed: Notify::new(),
            started_up: watch::Sender::new(false),
            complete: watch::Sender::new(false),
            types: Mutex::default(),
            has_registered_actor: AtomicBool::new(false),
            turn: AtomicUsize::new(0),
            stopped: StoppedActors::default(),
            behind: AtomicBool::new(false),
            extensions,
        }
    }

    /// Checks that a KIND identifies a single type on this node, because peers look up actors by KIND.
    pub(crate) fn check_type<M: PeerMessage>(&self) -> Result<(), ServicesError> {
        let this = MessageType::of::<M>();
        let mut types = lock(&self.types);
        let first = types.entry(M::KIND).or_insert_with(|| this.clone());
        if first.is_like(&this) {
            return Ok(());
        }
        Err(ServicesError::SameKind { kind: M::KIND, types: [first.name(), this.name()] })
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, State> {
        ignore_poison(self.state.read())
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, State> {
        ignore_poison(self.state.write())
    }

    /// Returns whether this node has contact with its peers and has caught up on any changes that it missed.
    pub(crate) fn is_up_to_date(&self) -> bool {
        let in_touch = self.node.upgrade().is_some_and(|node| node.is_in_touch());
        if !in_touch {
            self.behind.store(true, Relaxed);
        }
        in_touch && !self.behind.load(Relaxed)
    }

    /// Changes the registry, and notifies watchers, waiters and extensions.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut Registry, &mut Vec<Event>) -> T) -> T {
        let mut state = self.write();
        let (result, removed) = state.change(change);
        self.finish(state, removed);
        result
    }

    /// Releases the lock, and then performs the side effects of a registry change:
    ///
    /// - Drops the removed local actors, which runs application code.
    /// - Triggers the broadcast.
    /// - Notifies the extensions.
    pub(crate) fn finish(&self, state: RwLockWriteGuard<'_, State>, removed: Vec<LocalActor>) {
        let is_unsent = state.is_unsent();
        drop(state);
        drop(removed);
        if is_unsent {
            self.changed.notify_one();
        }
        self.extensions.iter().for_each(|extension| extension.after_change(&self.node));
    }

    /// Ends the registration of a local actor that has stopped, and logs the removal.
    pub(crate) fn withdraw_stopped(&self, number: u64) {
        let state = self.read();
        let entry = state.registry.get(&state.id, number).cloned();
        drop(state);
        if let Some(entry) = entry.filter(|entry| matches!(entry.record.role, Role::Actor | Role::Claim(_))) {
            self.stopped.log(&entry);
        }
        self.end(number, Ended::Stopped);
    }

    /// Ends the local claim of `name` and `kind` if its actor has stopped. The periodic check for stopped
    /// actors may already have ended the claim.
    pub(crate) fn withdraw_stopped_claim(&self, name: &str, kind: &str) {
        let state = self.read();
        let claim = state.registry.claim(name, kind).filter(|claim| claim.node == state.id);
        let stopped =
            claim.filter(|claim| state.own.get(&claim.number).is_some_and(|own| !(own.is_connected)()));
        let stopped = stopped.map(|claim| claim.number);
        drop(state);
        if let Some(number) = stopped {
            self.withdraw_stopped(number);
        }
    }

    /// Ends the registration of a local actor.
    pub(crate) fn end(&self, number: u64, why: Ended) {
        let mut state = self.write();
        let Some(own) = state.own.remove(&number) else { return };
        own.held.end(why);
        let mut removed = state.change_own(Change::Down(number));
        removed.push(own);
        self.finish(state, removed);
    }

    /// Demotes the local claims that were made after `since`. From that time on, this node was on the
    /// minority side of a partition, but had not detected the partition yet. Each claim is registered again
    /// with a higher priority number, so that it loses to a claim from the majority side.
    pub(crate) fn renumber_claims(&self, since: Instant) {
        let Some(node) = self.node.upgrade() else { return };
        let mut guard = self.write();
        let state = &mut *guard;
        let renumbered = |(number, own): (&u64, &LocalActor)| {
            let claim = own.claim.as_ref().filter(|claim| claim.made > since)?;
            let mut record = state.registry.get(&state.id, *number)?.record.clone();
            let role = Role::Claim(claim.minority_number);
            (std::mem::replace(&mut record.role, role) != role).then_some((*number, record))
        };
        let renumbered: Vec<_> = state.own.iter().filter_map(renumbered).collect();
        // Collect the removed actors, so that they are dropped after the lock is released.
        let mut removed = Vec::new();
        for (number, record) in renumbered {
            let Some(mut own) = state.own.remove(&number) else { continue };
            removed.extend(state.change_own(Change::Down(number)));
            let next = state.registry.version(&state.id) + 1;
            let Some(Ok(serving)) = own.claim.as_ref().map(|claim| (claim.serve)(&node, next)) else {
                removed.push(own);
                continue;
            };
            // The claim may soon be lost, and nothing could cancel the previous queue then.
            if let Some(previous) = std::mem::replace(&mut own.serving, serving) {
                cancel_handler(previous);
            }
            own.held.number.store(next, Relaxed);
            state.own.insert(next, own);
            removed.extend(state.change_own(Change::Up(record)));
        }
        self.finish(guard, removed);
    }

    /// Ends the claims that require a quorum, if this node cannot reach more than half of the members. Returns
    /// whether such claims may remain for another call.
    pub(crate) fn end_claims_without_quorum(&self) -> bool {
        let state = self.read();
        if state.reachability.has_majority() {
            return false;
        }
        let needs_quorum = |own: &LocalActor| own.claim.as_ref().is_some_and(|claim| claim.needs_majority);
        let removed = state.own.iter().filter(|(_, own)| needs_quorum(own)).map(|(number, _)| *number);
        let removed: Vec<u64> = removed.take(SLICE).collect();
        drop(state);
        removed.iter().for_each(|number| self.end(*number, Ended::NoMajority));
        removed.len() == SLICE
    }

    /// Handles a peer's report that a claim has ended.
    ///
    /// This node may hold an older claim of the same name. In that case, another node must have held the name
    /// while this node was disconnected. The local claim therefore ends too.
    pub(crate) fn learn_ended_claim(&self, key: ClaimKey, ended: EndedClaim) {
        let mut state = self.write();
        let own = state.registry.claim(&key.0, &key.1).filter(|claim| claim.node == state.id);
        let outdated = own.filter(|entry| {
            let claim = state.own.get(&entry.number).and_then(|own| own.claim.as_ref());
            let is_older =
                claim.is_some_and(|own| ended.at.saturating_duration_since(own.made) > END_TIME_TOLERANCE);
            is_older && matches!(entry.record.role, Role::Claim(number) if number > ended.number)
        });
        let outdated = outdated.map(|entry| entry.number);
        state.ended_claims.learn(key, ended);
        drop(state);
        if let Some(number) = outdated {
            self.end(number, Ended::Replaced);
        }
    }

    /// Waits until a registry entry is removed, and returns the reason.
    pub(crate) fn ended(&self, entry: &Arc<Entry>) -> impl Future<Output = Ended> + Send + use<> {
        let mut state = self.write();
        let known = entry.ended.get().copied();
        state.end_of((entry.node.clone(), entry.number), known)
    }

    /// Returns a sort key that orders nodes by round-trip time. This node comes first, and nodes without a
    /// measurement come last.
    pub(crate) fn distance(&self, state: &State, node: &NodeId) -> (bool, Duration) {
        let known = if *node == state.id { Some(&Duration::ZERO) } else { state.round_trips.get(node) };
        (known.is_none(), known.copied().unwrap_or_default())
    }
}
