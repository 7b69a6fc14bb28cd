//! The registry state that is guarded by one lock: the entries and everything that observes them.
//!
//! [`State::change`] changes the entries, and passes the resulting events to watchers, waiting tasks and
//! [extensions](super::extension). A *standby* is a task that waits to claim a name.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix_memberlist::internal::{cancel_handler, drop_in_background, now};
use actix_memberlist::{Cluster, NodeId, Stopped, Subscription, View};
use tokio::sync::{Notify, oneshot, watch};

use super::claims::{ClaimKey, EndedClaim, EndedClaims, Reachability, key_of};
use super::entry::{Ended, Entry, HOST, OFFER, Pattern, Role, STANDBY};
use super::extension::Extensions;
use super::registration_state::RegistrationState;
use super::replica::{Change, EntryTable, Event, Transition};
use super::watch::{ServiceEvent, Watchers};

/// A registered local actor.
pub(crate) struct LocalActor {
    pub(crate) registered_at: Instant,
    /// The registration's state, which is shared with the application's
    /// [`Registration`](crate::Registration).
    pub(crate) registration: Arc<RegistrationState>,
    pub(crate) is_connected: Arc<IsConnected>,
    /// The subscription that delivers messages to the actor.
    pub(crate) handler: Option<Subscription>,
    /// Called when the registration ends. A subscriber uses this to leave its topic.
    pub(crate) on_end: Option<Box<dyn FnOnce() + Send + Sync>>,
    /// The details of the actor's claim, if it has claimed its name exclusively.
    pub(crate) claim: Option<LocalClaim>,
}

impl LocalActor {
    pub(crate) fn new(is_connected: Arc<IsConnected>) -> Self {
        Self {
            registered_at: now(),
            registration: Arc::default(),
            is_connected,
            handler: None,
            on_end: None,
            claim: None,
        }
    }

    /// Returns whether the actor has a claim that ends when this node cannot reach a quorum.
    pub(crate) fn needs_majority(&self) -> bool {
        self.claim.as_ref().is_some_and(|claim| claim.needs_majority)
    }
}

impl Drop for LocalActor {
    fn drop(&mut self) {
        // This has no effect if a reason has been recorded already.
        self.registration.end(Ended::Unknown);

        match self.handler.take() {
            Some(handler) if self.registration.has_lost_claim() => cancel_handler(handler),
            // Dropping the handler still delivers the queued messages.
            handler => drop(handler),
        }

        if let Some(on_end) = self.on_end.take() {
            on_end();
        }
    }
}

/// A closure that returns whether an actor is running.
pub(crate) type IsConnected = dyn Fn() -> bool + Send + Sync;

/// A closure that installs an actor as the handler for messages sent to a registration number.
pub(crate) type ServeClaim = dyn Fn(&Cluster, u64) -> Result<Option<Subscription>, Stopped> + Send + Sync;

/// A claim held by this node.
pub(crate) struct LocalClaim {
    pub(crate) claimed_at: Instant,
    /// The fallback priority number of the claim. This node may later discover that it made the claim on the
    /// minority side of a partition. The fallback then replaces the claim's current number.
    pub(crate) minority_priority: u64,
    /// Whether the claim ends when this node cannot reach a quorum.
    pub(crate) needs_majority: bool,
    pub(crate) serve: Arc<ServeClaim>,
}

pub(crate) struct State {
    /// The ID of this node. It changes when the node leaves and joins again as a new instance.
    pub(crate) id: NodeId,
    pub(crate) table: EntryTable,
    /// The local actors, by registration number.
    pub(crate) local_actors: BTreeMap<u64, LocalActor>,
    /// The version of the first local change that has not been broadcast yet.
    pub(crate) first_unsent_version: u64,
    /// Whether to send the next registry broadcast even if there are no changes to report, so that peers
    /// learn of this node.
    pub(crate) must_announce: bool,
    /// When this node last broadcast a change to its entries.
    pub(crate) last_broadcast: Option<Instant>,
    /// Whether the node has stopped.
    pub(crate) is_closed: bool,
    pub(crate) reachability: Reachability,
    pub(crate) ended_claims: EndedClaims,
    /// A notifier for each name that local standbys are waiting to claim. It wakes those standbys when the
    /// name's claim or its set of standbys changes.
    claim_notifiers: BTreeMap<ClaimKey, Arc<Notify>>,
    /// A channel for each named group of keyed actors. It notifies the group's local hosts and callers when
    /// the group's set of hosts changes.
    host_changes: BTreeMap<Arc<str>, watch::Sender<()>>,
    pub(crate) watchers: Watchers,
    /// The channels that notify waiting tasks when a registry entry ends, keyed by the entry's node and
    /// registration number.
    pub(crate) end_waiters: BTreeMap<(NodeId, u64), Vec<oneshot::Sender<Ended>>>,
    extensions: Extensions,
    /// Round-trip times to other nodes.
    pub(crate) round_trips: BTreeMap<NodeId, Duration>,
}

impl State {
    pub(crate) fn new(view: &View, max_bytes: usize, extensions: Extensions) -> Self {
        let id = view.local().id.clone();

        // This node is a member from the start. Extensions are notified only about peers.
        let mut table = EntryTable::new(max_bytes);
        table.mark_present(&id, now(), &mut Vec::new());
        table.confirm(&id, &mut Vec::new());
        table.transitions.clear();

        Self {
            id,
            table,
            local_actors: BTreeMap::new(),
            first_unsent_version: 1,
            must_announce: false,
            last_broadcast: None,
            is_closed: false,
            reachability: Reachability::new(view, now()),
            ended_claims: EndedClaims::default(),
            claim_notifiers: BTreeMap::new(),
            host_changes: BTreeMap::new(),
            watchers: Watchers::default(),
            end_waiters: BTreeMap::new(),
            extensions,
            round_trips: BTreeMap::new(),
        }
    }

    /// Changes the registry and dispatches the resulting events. The return value includes the local actors
    /// whose registrations ended. The caller must release the lock before dropping them, because dropping
    /// them runs application code.
    #[must_use]
    pub(crate) fn change<T>(
        &mut self,
        change: impl FnOnce(&mut EntryTable, &mut Vec<Event>) -> T,
    ) -> (T, Vec<LocalActor>) {
        let mut events = Vec::new();
        let result = change(&mut self.table, &mut events);
        let removed = self.dispatch(events);

        for transition in std::mem::take(&mut self.table.transitions) {
            self.report_transition(&transition);
        }
        self.free_garbage();
        (result, removed)
    }

    /// Notifies the observers of each event, and withdraws the local claims that have lost, so that peers forget
    /// them. Returns the actors of those claims.
    fn dispatch(&mut self, mut events: Vec<Event>) -> Vec<LocalActor> {
        let mut removed = Vec::new();
        // Withdrawing a claim is a change too, which may cause further events.
        while !events.is_empty() {
            for event in std::mem::take(&mut events) {
                if let Event::Down(entry, Ended::Replaced) = &event
                    && entry.node == self.id
                {
                    self.withdraw_lost_claim(entry.number, &mut removed, &mut events);
                }
                self.notify(&event);
            }
        }
        removed
    }

    /// Ends the registration of a local claim that has lost, and adds its actor to `removed`.
    fn withdraw_lost_claim(&mut self, number: u64, removed: &mut Vec<LocalActor>, events: &mut Vec<Event>) {
        if let Some(actor) = self.local_actors.remove(&number) {
            actor.registration.end(Ended::Replaced);
            removed.push(actor);
        }
        self.table.change_local(&self.id, Change::Down(number), events);
    }

    /// Notifies the extensions of a change to the membership.
    pub(crate) fn report_transition(&self, transition: &Transition) {
        for extension in self.extensions.iter() {
            extension.on_member(transition);
        }
    }

    fn free_garbage(&mut self) {
        let (garbage, len) = self.table.take_garbage();
        drop_in_background(garbage, len);
    }

    /// Applies membership changes to the next slice of entries. Returns the local actors whose registrations ended,
    /// like [`change`](Self::change).
    #[must_use]
    pub(crate) fn settle(&mut self) -> Vec<LocalActor> {
        let showed_all_members = self.table.shows_all_members();
        let (changed_reachability, removed) = self.change(EntryTable::settle);
        // Claims are refused until the entries of all members are visible, so the standbys can try again now.
        if !showed_all_members && self.table.shows_all_members() {
            self.wake_all_standbys();
        }
        self.report_reachability(changed_reachability);
        removed
    }

    /// Waits until a registry entry ends, and returns the reason.
    pub(crate) fn wait_for_end(&mut self, entry: &Entry) -> impl Future<Output = Ended> + Send + use<> {
        let known_reason = match entry.ended.get() {
            Some(reason) => Some(*reason),
            None if self.is_closed => Some(Ended::Unknown),
            None => None,
        };

        // The channel is unused if the reason is known, but both cases must return the same type of future.
        let (sender, receiver) = oneshot::channel();
        if known_reason.is_none() {
            let waiters = self.end_waiters.entry((entry.node.clone(), entry.number)).or_default();
            waiters.retain(|waiter| !waiter.is_closed());
            waiters.push(sender);
        }

        async move {
            match known_reason {
                Some(reason) => reason,
                None => receiver.await.unwrap_or(Ended::Unknown),
            }
        }
    }

    /// Applies a change to the local registrations. Returns the local actors whose registrations ended, like
    /// [`change`](Self::change).
    #[must_use]
    pub(crate) fn change_local(&mut self, change: Change) -> Vec<LocalActor> {
        let id = self.id.clone();
        let ((), removed) = self.change(|table, events| table.change_local(&id, change, events));
        removed
    }

    /// Returns whether this node has registry changes or an announcement that it has not broadcast yet.
    pub(crate) fn needs_broadcast(&self) -> bool {
        self.must_announce || self.has_unsent_changes()
    }

    pub(crate) fn has_unsent_changes(&self) -> bool {
        self.table.version(&self.id) >= self.first_unsent_version
    }

    /// Makes the next broadcast start again at the first local change, for peers that have none of the local entries.
    pub(crate) fn restart_broadcasts(&mut self) {
        self.first_unsent_version = 1;
        self.must_announce = true;
    }

    /// Switches this node to a new instance ID, keeping its actors.
    #[must_use]
    pub(crate) fn become_instance(&mut self, new_id: NodeId) -> Vec<LocalActor> {
        let old_id = std::mem::replace(&mut self.id, new_id.clone());

        // The actors keep running, so move their waiters to the new ID.
        for &number in self.local_actors.keys() {
            if let Some(waiters) = self.end_waiters.remove(&(old_id.clone(), number)) {
                self.end_waiters.insert((new_id.clone(), number), waiters);
            }
        }

        self.restart_broadcasts();
        for extension in self.extensions.iter() {
            extension.on_new_instance(&new_id);
        }
        let ((), removed) = self.change(|table, events| table.rename(&old_id, &new_id, now(), events));
        self.report_transition(&Transition::Reconnected);
        removed
    }

    /// Passes an event to the observers of its entry. The entry's role and KIND determine who they are.
    fn notify(&mut self, event: &Event) {
        if let Event::Down(entry, reason) = event {
            self.wake_end_waiters(entry, *reason);
        }

        let (Event::Up(entry) | Event::Down(entry, _)) = event;
        // Besides the hubs of topics, the library's own entries have the role `Hub`. Their KIND tells them apart.
        match entry.record.role {
            Role::Hub if entry.kind() == STANDBY => {
                // The label of a standby is the KIND that it waits to claim.
                let kind = entry.record.label.clone().unwrap_or_default();
                self.wake_standbys(&(entry.record.name.clone(), kind));
            }
            Role::Hub if [HOST, OFFER].contains(&entry.kind()) => {
                if let Some(sender) = self.host_changes.get(entry.name()) {
                    sender.send_replace(());
                }
            }
            Role::Hub => {
                for extension in self.extensions.iter() {
                    extension.on_hub_event(event, &self.id);
                }
            }
            Role::Claim(priority) => {
                let key = key_of(entry);
                self.update_ended_claims(&key, priority, event);
                self.wake_standbys(&key);
                self.watchers.notify(entry, &event.clone().into());
            }
            Role::Actor | Role::Subscriber => self.watchers.notify(entry, &event.clone().into()),
        }
    }

    fn wake_end_waiters(&mut self, entry: &Entry, reason: Ended) {
        let Some(waiters) = self.end_waiters.remove(&(entry.node.clone(), entry.number)) else { return };
        for waiter in waiters {
            let _ = waiter.send(reason);
        }
    }

    /// Records that a claim of `key` has begun or ended.
    fn update_ended_claims(&mut self, key: &ClaimKey, priority: u64, event: &Event) {
        match event {
            Event::Up(entry) => self.ended_claims.on_new_claim(key, priority, &entry.node),
            // Only the end of a winning claim is recorded.
            Event::Down(_, Ended::Replaced) => {}
            Event::Down(entry, reason) => {
                let has_died = *reason == Ended::NodeDead;
                let unresponsive_since =
                    if has_died { self.reachability.unresponsive_since(&entry.node) } else { None };
                let node = Some(entry.node.clone());
                let ended = EndedClaim { priority, node, ended_at: now(), has_died, unresponsive_since };
                self.ended_claims.record_end(key.clone(), ended);
            }
        }
    }

    /// Records whether a node is unreachable, and notifies the watchers of its actors.
    pub(crate) fn set_unreachable(&mut self, node: &NodeId, is_unreachable: bool) {
        let entries = self.table.set_unreachable(node, is_unreachable);
        self.report_reachability(entries);
    }

    fn report_reachability(&mut self, entries: Vec<Arc<Entry>>) {
        for entry in entries.iter().filter(|entry| entry.record.role != Role::Hub) {
            let event = if entry.is_unreachable() {
                ServiceEvent::Unreachable(entry.clone())
            } else {
                ServiceEvent::Reachable(entry.clone())
            };
            self.watchers.notify(entry, &event);
        }
    }

    /// Returns the notifier that wakes the standbys for a name.
    pub(crate) fn claim_notifier(&mut self, key: &ClaimKey) -> Arc<Notify> {
        self.claim_notifiers.entry(key.clone()).or_default().clone()
    }

    /// Returns a receiver that signals changes to the hosts of the keyed actors of `name`.
    pub(crate) fn host_changes(&mut self, name: &Arc<str>) -> watch::Receiver<()> {
        self.host_changes.entry(name.clone()).or_default().subscribe()
    }

    fn wake_standbys(&self, key: &ClaimKey) {
        if let Some(notifier) = self.claim_notifiers.get(key) {
            notifier.notify_waiters();
        }
    }

    /// Wakes all local standbys. Called once this node has received the registry entries of its peers.
    pub(crate) fn wake_all_standbys(&self) {
        for notifier in self.claim_notifiers.values() {
            notifier.notify_waiters();
        }
    }

    /// Drops state that is no longer needed:
    ///
    /// - Expired registry entries.
    /// - Expired records of ended claims.
    /// - Unused notifiers, and unused state of the extensions.
    /// - Measurements of nodes that the registry no longer knows.
    pub(crate) fn forget_unused(&mut self, now: Instant) {
        self.table.forget_expired(now);
        self.free_garbage();
        self.ended_claims.forget_expired(now);

        self.claim_notifiers.retain(|_, notifier| Arc::strong_count(notifier) > 1);
        self.host_changes.retain(|_, sender| sender.receiver_count() > 0);
        for extension in self.extensions.iter() {
            extension.forget_unused();
        }

        self.round_trips.retain(|node, _| self.table.knows(node));
        self.reachability.retain_members(|node| self.table.knows(node));
    }

    /// Returns the existing claim that prevents a new claim of `key`. This is the winning claim, if there is
    /// one. Otherwise it is an unconfirmed claim, whose node has rejoined but has not yet confirmed that it
    /// still claims the name.
    pub(crate) fn holder(&self, key: &ClaimKey) -> Option<&Arc<Entry>> {
        let (name, kind) = key;
        self.table.claim(name, kind).or_else(|| self.table.unconfirmed_claim(key))
    }

    /// Returns the entry and the actor of the winning claim for a name and KIND, if this node holds that claim.
    pub(crate) fn local_claim(&self, name: &str, kind: &str) -> Option<(&Entry, &LocalActor)> {
        let entry = self.table.claim(name, kind).filter(|claim| claim.node == self.id)?;
        let actor = self.local_actors.get(&entry.number)?;
        Some((entry, actor))
    }

    /// Returns the actors that match a pattern.
    pub(crate) fn matching(&self, pattern: &Pattern) -> Vec<Arc<Entry>> {
        let entries = self.table.matching(pattern, None);
        entries.filter(|entry| entry.record.role != Role::Hub).cloned().collect()
    }

    /// Returns the actors of a name that handle messages of the given KIND.
    pub(crate) fn actors<'s>(&'s self, name: &str, kind: &'s str) -> impl Iterator<Item = &'s Arc<Entry>> {
        self.table.of_name(name).filter(move |entry| entry.is_actor() && entry.kind() == kind)
    }
}
