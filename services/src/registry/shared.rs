//! The registry state that all handles of a node share, and the side effects of changing it.
//!
//! A change is made while [`State`] is locked. Its side effects run afterwards, in [`Registry::finish_change`], because
//! they may run application code.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, Instant, SystemTime};

use actix_memberlist::internal::{
    ClosingHandler, SortedMap, cancel_handler, close_handler, ignore_poison, lock,
};
use actix_memberlist::{Cluster, MessageType, NodeId, PeerMessage, WeakCluster};
use tokio::sync::{Notify, watch};

use super::claims::{ClaimKey, END_TIME_TOLERANCE, EndedClaim};
use super::entry::{Ended, Entry, Record, Role};
use super::error::ServicesError;
use super::extension::Extensions;
use super::replica::{Change, EntryTable, Event, SLICE};
use super::state::{LocalActor, State};
use super::stopped_actors::StoppedActors;

/// The shared state of a node's registry.
pub(crate) struct Registry {
    /// A weak handle, so that registrations and watches do not keep the node running.
    pub(crate) node: WeakCluster,
    /// The node's start time, in seconds since 1970.
    pub(crate) start_time: u64,
    pub(crate) state: RwLock<State>,
    /// Wakes the task that broadcasts local changes.
    pub(crate) broadcast_needed: Notify,
    /// Whether [`Services::start`](crate::Services::start) may return.
    pub(crate) has_started_up: watch::Sender<bool>,
    /// Set to `true` when this node has received the registry entries of its peers, or when the node stops.
    pub(crate) is_complete: watch::Sender<bool>,
    /// The message types of the actors on this node, by KIND.
    types: Mutex<SortedMap<&'static str, MessageType>>,
    /// Whether this node has ever registered an actor that `find` can choose.
    pub(crate) has_registered_actor: AtomicBool,
    stopped_actors: StoppedActors,
    /// Whether this node may have missed registry changes while it had no contact with its peers.
    pub(crate) is_behind: AtomicBool,
    pub(crate) extensions: Extensions,
}

impl Registry {
    pub(crate) fn new(node: &Cluster, max_bytes: usize, extensions: Extensions) -> Self {
        Self {
            node: node.downgrade(),
            start_time: start_time(node),
            state: RwLock::new(State::new(&node.view(), max_bytes, extensions.clone())),
            broadcast_needed: Notify::new(),
            has_started_up: watch::Sender::new(false),
            is_complete: watch::Sender::new(false),
            types: Mutex::default(),
            has_registered_actor: AtomicBool::new(false),
            stopped_actors: StoppedActors::default(),
            is_behind: AtomicBool::new(false),
            extensions,
        }
    }

    /// Checks that a KIND identifies a single type on this node, because peers look up actors by KIND. The first
    /// call for a KIND records `M` as its type.
    pub(crate) fn check_type<M: PeerMessage>(&self) -> Result<(), ServicesError> {
        let new_type = MessageType::of::<M>();
        let mut types = lock(&self.types);
        let first_type = types.entry(M::KIND).or_insert_with(|| new_type.clone());
        if first_type.is_like(&new_type) {
            return Ok(());
        }
        Err(ServicesError::SameKind { kind: M::KIND, types: [first_type.name(), new_type.name()] })
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, State> {
        ignore_poison(self.state.read())
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, State> {
        ignore_poison(self.state.write())
    }

    /// Returns whether this node has contact with its peers and has caught up on any changes that it missed.
    ///
    /// If there is no contact, this also sets `is_behind`, which only a completed catch-up clears.
    pub(crate) fn is_up_to_date(&self) -> bool {
        if !self.is_in_touch() {
            self.is_behind.store(true, Relaxed);
            return false;
        }
        !self.is_behind.load(Relaxed)
    }

    /// Returns whether this node has contact with its peers.
    pub(super) fn is_in_touch(&self) -> bool {
        self.node.upgrade().is_some_and(|node| node.is_in_touch())
    }

    /// Changes the registry, and notifies watchers, waiters and extensions.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut EntryTable, &mut Vec<Event>) -> T) -> T {
        let mut state = self.write();
        let (result, removed) = state.change(change);
        self.finish_change(state, removed);
        result
    }

    /// Releases the lock, and then performs the side effects of a registry change:
    ///
    /// - Drops the removed local actors, which runs application code.
    /// - Triggers the broadcast.
    /// - Notifies the extensions.
    pub(crate) fn finish_change(&self, state: RwLockWriteGuard<'_, State>, removed: Vec<LocalActor>) {
        let needs_broadcast = state.needs_broadcast();
        drop(state);

        drop(removed);
        if needs_broadcast {
            self.broadcast_needed.notify_one();
        }
        for extension in self.extensions.iter() {
            extension.after_change(&self.node);
        }
    }

    /// Ends the registration of a local actor that has stopped, and logs the removal.
    pub(crate) fn withdraw_stopped(&self, number: u64) {
        let state = self.read();
        let entry = state.table.get(&state.id, number).cloned();
        drop(state);

        if let Some(entry) = entry
            && entry.is_actor()
        {
            self.stopped_actors.log(&entry);
        }
        self.end(number, Ended::Stopped);
    }

    /// Ends the local claim of `name` and `kind` if its actor has stopped. The periodic check for stopped
    /// actors may already have ended the claim.
    pub(crate) fn withdraw_stopped_claim(&self, name: &str, kind: &str) {
        let state = self.read();
        let Some((entry, actor)) = state.local_claim(name, kind) else { return };
        let number = entry.number;
        let is_running = (actor.is_connected)();
        drop(state);

        if !is_running {
            self.withdraw_stopped(number);
        }
    }

    /// Ends the registration of a local actor.
    pub(crate) fn end(&self, number: u64, reason: Ended) {
        let mut state = self.write();
        let Some(actor) = state.local_actors.remove(&number) else { return };
        actor.registration.end(reason);

        let mut removed = state.change_local(Change::Down(number));
        removed.push(actor);
        self.finish_change(state, removed);
    }

    /// Makes a local actor refuse further messages. Its entry stays, and is returned too.
    pub(crate) fn close_handler(&self, number: u64) -> Option<(Arc<Entry>, ClosingHandler)> {
        let mut state = self.write();
        let entry = state.table.get(&state.id, number)?.clone();
        let handler = state.local_actors.get_mut(&number)?.handler.take()?;
        Some((entry, close_handler(handler)))
    }

    /// Demotes the local claims that were made after `since`. From that time on, this node was on the
    /// minority side of a partition, but had not detected the partition yet. Each claim is registered again
    /// with a higher priority number, so that it loses to a claim from the majority side.
    pub(crate) fn renumber_claims(&self, since: Instant) {
        let Some(node) = self.node.upgrade() else { return };
        let mut state = self.write();

        // Collect the removed actors, so that they are dropped after the lock is released.
        let mut removed = Vec::new();
        for (number, record) in demoted_claims(&state, since) {
            register_claim_again(&node, &mut state, number, record, &mut removed);
        }
        self.finish_change(state, removed);
    }

    /// Ends up to [`SLICE`] claims that require a quorum, if this node cannot reach more than half of the members.
    /// Returns whether such claims may remain for another call.
    pub(crate) fn end_claims_without_quorum(&self) -> bool {
        let state = self.read();
        if state.reachability.has_majority() {
            return false;
        }
        let claims = state.local_actors.iter().filter(|(_, actor)| actor.needs_majority());
        let numbers: Vec<u64> = claims.map(|(number, _)| *number).take(SLICE).collect();
        drop(state);

        for number in &numbers {
            self.end(*number, Ended::NoMajority);
        }
        numbers.len() == SLICE
    }

    /// Handles a peer's report that a claim has ended.
    ///
    /// This node may hold an older claim of the same name. In that case, another node must have held the name
    /// while this node was disconnected. The local claim therefore ends too.
    pub(crate) fn learn_ended_claim(&self, key: ClaimKey, ended: EndedClaim) {
        let mut state = self.write();
        let superseded = superseded_claim(&state, &key, &ended);
        state.ended_claims.learn(key, ended);
        drop(state);

        if let Some(number) = superseded {
            self.end(number, Ended::Replaced);
        }
    }

    /// Waits until a registry entry is removed, and returns the reason.
    pub(crate) fn ended(&self, entry: &Arc<Entry>) -> impl Future<Output = Ended> + Send + use<> {
        self.write().wait_for_end(entry)
    }

    /// Returns a sort key that orders nodes by round-trip time. This node comes first, and nodes without a
    /// measurement come last.
    pub(crate) fn distance(&self, state: &State, node: &NodeId) -> (bool, Duration) {
        let round_trip =
            if *node == state.id { Some(Duration::ZERO) } else { state.round_trips.get(node).copied() };
        let is_unmeasured = round_trip.is_none();
        (is_unmeasured, round_trip.unwrap_or_default())
    }
}

/// Returns when the node started, in seconds since 1970. Returns the current time if the start time is unknown.
fn start_time(node: &Cluster) -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let started = node.view().local().started();
    let started = started.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
    started.unwrap_or(now).as_secs()
}

/// Returns the local claims that were made after `since` and do not have their minority priority yet. Each item is
/// the claim's registration number, and its record with the minority priority.
fn demoted_claims(state: &State, since: Instant) -> Vec<(u64, Record)> {
    let mut demoted = Vec::new();
    for (number, actor) in &state.local_actors {
        if let Some(claim) = &actor.claim
            && claim.claimed_at > since
            && let Some(entry) = state.table.get(&state.id, *number)
        {
            let role = Role::Claim(claim.minority_priority);
            if entry.record.role != role {
                demoted.push((*number, Record { role, ..entry.record.clone() }));
            }
        }
    }
    demoted
}

/// Replaces the entry of a local claim with `record`, under a new registration number. Adds the actors whose
/// registrations end to `removed`.
fn register_claim_again(
    node: &Cluster,
    state: &mut State,
    old_number: u64,
    record: Record,
    removed: &mut Vec<LocalActor>,
) {
    let Some(mut actor) = state.local_actors.remove(&old_number) else { return };
    removed.extend(state.change_local(Change::Down(old_number)));

    // The new entry's number is the version of the `Change::Up` below. Its handler must exist before peers see it.
    let new_number = state.table.version(&state.id) + 1;
    let new_handler = actor.claim.as_ref().map(|claim| (claim.serve)(node, new_number));
    let Some(Ok(new_handler)) = new_handler else {
        // The node has stopped, so the registration ends.
        removed.push(actor);
        return;
    };
    // Discard the messages that are queued for the old number. The claim may soon be lost, and nothing could cancel
    // that queue then.
    if let Some(old_handler) = std::mem::replace(&mut actor.handler, new_handler) {
        cancel_handler(old_handler);
    }

    actor.registration.number.store(new_number, Relaxed);
    state.local_actors.insert(new_number, actor);
    removed.extend(state.change_local(Change::Up(record)));
}

/// Returns the registration number of the local claim of `key`, if the claim `ended` existed at the same time and
/// would have won against it.
fn superseded_claim(state: &State, (name, kind): &ClaimKey, ended: &EndedClaim) -> Option<u64> {
    let (entry, actor) = state.local_claim(name, kind)?;
    let claimed_at = actor.claim.as_ref()?.claimed_at;
    let Role::Claim(priority) = entry.record.role else { return None };

    // The end time comes from a peer and is inexact, so a short overlap may be an ordinary succession.
    let has_overlapped = ended.ended_at.saturating_duration_since(claimed_at) > END_TIME_TOLERANCE;
    let would_have_lost = priority > ended.priority;
    (has_overlapped && would_have_lost).then_some(entry.number)
}
