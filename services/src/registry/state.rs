//! The registry state that is guarded by one lock: the entries and everything that observes them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use actix_memberlist::internal::{cancel_handler, drop_in_background, now};
use actix_memberlist::{Cluster, NodeId, Stopped, Subscription, View};
use tokio::sync::{Notify, oneshot, watch};

use super::claims::{ClaimKey, EndedClaim, EndedClaims, Reachability, key_of};
use super::entry::{Ended, Entry, HOST, OFFER, Pattern, Role, STANDBY};
use super::extension::Extensions;
use super::replica::{Change, Event, Registry, Transition};
use super::watch::{ServiceEvent, Watchers};

/// The state that a [`Registration`](crate::Registration) and the registry share.
#[derive(Debug)]
pub(crate) struct RegistrationState {
    /// The actor's registration number. It changes if the node detects that it was partitioned and registers
    /// the actor's claim again.
    pub(crate) number: AtomicU64,
    ended: watch::Sender<Option<Ended>>,
}

impl RegistrationState {
    /// Records why the registration ended. Only the first call has an effect.
    pub(crate) fn end(&self, why: Ended) {
        self.ended.send_if_modified(|ended| ended.is_none() && ended.replace(why).is_none());
    }

    /// Waits until the registration ends, and returns the reason.
    pub(crate) fn ended(&self) -> impl Future<Output = Ended> + Send + use<> {
        let mut ended = self.ended.subscribe();
        async move { ended.wait_for(Option::is_some).await.map_or(None, |ended| *ended).unwrap_or(Ended::Unknown) }
    }
}

/// A registered local actor.
pub(crate) struct LocalActor {
    pub(crate) since: Instant,
    /// The registration's state, which is shared with the application's
    /// [`Registration`](crate::Registration).
    pub(crate) held: Arc<RegistrationState>,
    pub(crate) is_connected: Arc<IsConnected>,
    /// The subscription that delivers messages to the actor.
    pub(crate) serving: Option<Subscription>,
    /// Called when the registration ends. A subscriber uses this to leave its topic.
    pub(crate) on_end: Option<Box<dyn FnOnce() + Send + Sync>>,
    /// The details of the actor's claim, if it has claimed its name exclusively.
    pub(crate) claim: Option<OwnClaim>,
}

impl LocalActor {
    pub(crate) fn new(is_connected: Arc<IsConnected>) -> Self {
        let held = Arc::new(RegistrationState { number: AtomicU64::new(0), ended: watch::Sender::new(None) });
        Self { since: now(), held, is_connected, serving: None, on_end: None, claim: None }
    }
}

/// A closure that returns whether an actor is running.
pub(crate) type IsConnected = dyn Fn() -> bool + Send + Sync;

/// A closure that installs an actor as the handler for messages sent to a registration number.
pub(crate) type ServeClaim = dyn Fn(&Cluster, u64) -> Result<Option<Subscription>, Stopped> + Send + Sync;

/// A claim held by this node.
pub(crate) struct OwnClaim {
    pub(crate) made: Instant,
    /// The fallback priority number of the claim. This node may later discover that it made the claim on the
    /// minority side of a partition. The fallback then replaces the claim's current number.
    pub(crate) minority_number: u64,
    /// Whether the claim ends when this node cannot reach a quorum.
    pub(crate) needs_majority: bool,
    pub(crate) serve: Arc<ServeClaim>,
}

impl Drop for LocalActor {
    fn drop(&mut self) {
        self.held.end(Ended::Unknown);

        // A deposed singleton must not work through its backlog beside its successor.
        let is_deposed = matches!(*self.held.ended.borrow(), Some(Ended::Replaced | Ended::NoMajority));
        match self.serving.take() {
            Some(serving) if is_deposed => cancel_handler(serving),
            serving => drop(serving),
        }

        if let Some(on_end) = self.on_end.take() {
            on_end();
        }
    }
}

pub(crate) struct State {
    /// The ID of this node. It changes when the node leaves and joins again as a new instance.
    pub(crate) id: NodeId,
    pub(crate) registry: Registry,
    /// The local actors, by registration number.
    pub(crate) own: BTreeMap<u64, LocalActor>,
    /// The version of the first local change that has not been broadcast yet.
    pub(crate) unsent: u64,
    /// Whether to send the next registry broadcast even if there are no changes to report, so that peers
    /// learn of this node.
    pub(crate) announces: bool,
    /// When this node last broadcast a change to its entries.
    pub(crate) last_broadcast: Option<Instant>,
    /// Whether the node has stopped.
    pub(crate) closed: bool,
    pub(crate) reachability: Reachability,
    pub(crate) ended_claims: EndedClaims,
    /// A notifier for each name that local standbys are waiting to claim. It wakes those standbys when the
    /// name's claim or its set of standbys changes.
    claim_notifier: BTreeMap<ClaimKey, Arc<Notify>>,
    /// A channel for each named group of keyed actors. It notifies the group's local hosts and callers when
    /// the group's set of hosts changes.
    host_changes: BTreeMap<Arc<str>, watch::Sender<()>>,
    pub(crate) watchers: Watchers,
    /// The channels that notify waiting tasks when a registry entry ends, keyed by the entry's node and
    /// registration number.
    pub(crate) ends: BTreeMap<(NodeId, u64), Vec<oneshot::Sender<Ended>>>,
    extensions: Extensions,
    /// Round-trip times to other nodes.
    pub(crate) round_trips: BTreeMap<NodeId, Duration>,
}

impl State {
    pub(crate) fn new(view: &View, max_bytes: usize, extensions: Extensions) -> Self {
        let id = view.local().id.clone();
        let mut registry = Registry::new(max_bytes);
        registry.present(&id, now(), &mut Vec::new());
        registry.confirm(&id, &mut Vec::new());
        registry.transitions.clear();
        Self {
            id,
            registry,
            own: BTreeMap::new(),
            unsent: 1,
            announces: false,
            last_broadcast: None,
            closed: false,
            reachability: Reachability::new(view, now()),
            ended_claims: EndedClaims::default(),
            claim_notifier: BTreeMap::new(),
            host_changes: BTreeMap::new(),
            watchers: Watchers::default(),
            ends: BTreeMap::new(),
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
        change: impl FnOnce(&mut Registry, &mut Vec<Event>) -> T,
    ) -> (T, Vec<LocalActor>) {
        let mut events = Vec::new();
        let result = change(&mut self.registry, &mut events);
        let mut removed = Vec::new();
        while !events.is_empty() {
            let mut more = Vec::new();
            for event in events {
                // Withdraw a local claim that has lost, so that peers forget it.
                if let Event::Down(entry, Ended::Replaced) = &event
                    && entry.node == self.id
                {
                    let own = self.own.remove(&entry.number);
                    if let Some(own) = &own {
                        own.held.end(Ended::Replaced);
                    }
                    removed.extend(own);
                    self.registry.change_own(&self.id, Change::Down(entry.number), &mut more);
                }
                self.notify(event);
            }
            events = more;
        }
        std::mem::take(&mut self.registry.transitions).iter().for_each(|transition| self.report(transition));
        self.free_garbage();
        (result, removed)
    }

    /// Notifies the extensions of a change to the membership.
    pub(crate) fn report(&self, transition: &Transition) {
        self.extensions.iter().for_each(|extension| extension.on_member(transition));
    }

    fn free_garbage(&mut self) {
        let (garbage, len) = self.registry.take_garbage();
        drop_in_background(garbage, len);
    }

    /// Applies membership changes to the next slice of entries. Returns the same as [`change`](Self::change).
    #[must_use]
    pub(crate) fn settle(&mut self) -> Vec<LocalActor> {
        let showed_all = self.registry.shows_all_members();
        let (entries, removed) = self.change(Registry::settle);
        if !showed_all && self.registry.shows_all_members() {
            self.notify_all_claimants();
        }
        self.report_reachability(entries);
        removed
    }

    /// Waits until a registry entry ends, and returns the reason. If the entry has already ended, `known`
    /// must hold the reason, which is then returned immediately.
    pub(crate) fn end_of(
        &mut self,
        entry: (NodeId, u64),
        known: Option<Ended>,
    ) -> impl Future<Output = Ended> + Send + use<> {
        let (sender, ended) = oneshot::channel();
        let known = known.or(self.closed.then_some(Ended::Unknown));
        if known.is_none() {
            let waiting = self.ends.entry(entry).or_default();
            waiting.retain(|other: &oneshot::Sender<Ended>| !other.is_closed());
            waiting.push(sender);
        }
        async move {
            match known {
                Some(ended) => ended,
                None => ended.await.unwrap_or(Ended::Unknown),
            }
        }
    }

    /// Applies a change to the local registrations.
    #[must_use]
    pub(crate) fn change_own(&mut self, change: Change) -> Vec<LocalActor> {
        let id = self.id.clone();
        self.change(|registry, events| registry.change_own(&id, change, events)).1
    }

    /// Returns whether this node has registry changes or an announcement that it has not broadcast yet.
    pub(crate) fn is_unsent(&self) -> bool {
        self.announces || self.registry.version(&self.id) >= self.unsent
    }

    /// Switches this node to a new instance ID, keeping its actors.
    #[must_use]
    pub(crate) fn become_instance(&mut self, id: NodeId) -> Vec<LocalActor> {
        let before = std::mem::replace(&mut self.id, id.clone());
        let numbers: Vec<u64> = self.own.keys().copied().collect();
        // The actors keep running, so move their waiters to the new ID.
        for number in numbers {
            if let Some(waiting) = self.ends.remove(&(before.clone(), number)) {
                self.ends.insert((id.clone(), number), waiting);
            }
        }
        (self.unsent, self.announces) = (1, true);
        self.extensions.iter().for_each(|extension| extension.on_new_instance(&id));
        let ((), removed) = self.change(|registry, events| registry.rename(&before, &id, now(), events));
        self.report(&Transition::Reconnected);
        removed
    }

    fn notify(&mut self, event: Event) {
        if let Event::Down(entry, why) = &event
            && let Some(waiting) = self.ends.remove(&(entry.node.clone(), entry.number))
        {
            waiting.into_iter().for_each(|end| {
                let _ = end.send(*why);
            });
        }
        let (Event::Up(entry) | Event::Down(entry, _)) = &event;
        match entry.record.role {
            Role::Hub if entry.kind() == STANDBY => {
                let kind = entry.record.label.clone().unwrap_or_default();
                self.notify_claimants(&(entry.record.name.clone(), kind));
            }
            Role::Hub if [HOST, OFFER].contains(&entry.kind()) => {
                self.host_changes.get(entry.name()).iter().for_each(|notifier| notifier.send_replace(()));
            }
            Role::Hub => {
                self.extensions.iter().for_each(|extension| extension.on_hub_event(&event, &self.id))
            }
            Role::Claim(number) => {
                let key = key_of(entry);
                match event {
                    Event::Up(_) => self.ended_claims.on_new_claim(&key, number, &entry.node),
                    Event::Down(_, Ended::Replaced) => {}
                    Event::Down(_, why) => {
                        let died = why == Ended::NodeDead;
                        let unresponsive_since =
                            self.reachability.unresponsive_since(&entry.node).filter(|_| died);
                        let node = Some(entry.node.clone());
                        let ended = EndedClaim { number, node, at: now(), died, unresponsive_since };
                        self.ended_claims.record_end(key.clone(), ended);
                    }
                }
                self.notify_claimants(&key);
                self.watchers.notify(entry, &event.clone().into());
            }
            _ => self.watchers.notify(entry, &event.clone().into()),
        }
    }

    /// Records whether a node is unreachable, and notifies the watchers of its actors.
    pub(crate) fn set_unreachable(&mut self, node: &NodeId, is_unreachable: bool) {
        let entries = self.registry.set_unreachable(node, is_unreachable);
        self.report_reachability(entries);
    }

    fn report_reachability(&mut self, entries: Vec<Arc<Entry>>) {
        for entry in entries.iter().filter(|entry| entry.record.role != Role::Hub) {
            let event =
                if entry.is_unreachable() { ServiceEvent::Unreachable } else { ServiceEvent::Reachable };
            self.watchers.notify(entry, &event(entry.clone()));
        }
    }

    /// Returns the notifier that wakes the standbys for a name.
    pub(crate) fn claim_notifier(&mut self, key: &ClaimKey) -> Arc<Notify> {
        self.claim_notifier.entry(key.clone()).or_default().clone()
    }

    /// Returns a receiver that signals changes to the hosts of the keyed actors of `name`.
    pub(crate) fn host_changes(&mut self, name: &Arc<str>) -> watch::Receiver<()> {
        self.host_changes.entry(name.clone()).or_default().subscribe()
    }

    fn notify_claimants(&self, key: &ClaimKey) {
        self.claim_notifier.get(key).iter().for_each(|notifier| notifier.notify_waiters());
    }

    /// Wakes all local standbys. Called once this node has received the registry entries of its peers.
    pub(crate) fn notify_all_claimants(&self) {
        self.claim_notifier.values().for_each(|notifier| notifier.notify_waiters());
    }

    /// Drops state that is no longer needed:
    ///
    /// - Expired registry entries.
    /// - Expired records of ended claims.
    /// - Unused notifiers, and unused state of the extensions.
    /// - Measurements of nodes that the registry no longer knows.
    pub(crate) fn forget(&mut self, at: Instant) {
        self.registry.forget(at);
        self.free_garbage();
        self.ended_claims.forget(at);
        self.claim_notifier.retain(|_, notifier| Arc::strong_count(notifier) > 1);
        self.host_changes.retain(|_, notifier| notifier.receiver_count() > 0);
        self.extensions.iter().for_each(|extension| extension.forget_unused());
        self.round_trips.retain(|node, _| self.registry.knows(node));
        self.reachability.forget(|node| self.registry.knows(node));
    }

    /// Returns the existing claim that prevents a new claim of `key`. This is the winning claim, if there is
    /// one. Otherwise it is an unconfirmed claim, whose node has rejoined but has not yet confirmed that it
    /// still claims the name.
    pub(crate) fn holder(&self, key: &ClaimKey) -> Option<&Arc<Entry>> {
        self.registry.claim(&key.0, &key.1).or_else(|| self.registry.unconfirmed_claim(key))
    }

    /// Returns the actors that match a pattern.
    pub(crate) fn matching(&self, pattern: &Pattern) -> Vec<Arc<Entry>> {
        self.registry
            .matching(pattern, None)
            .filter(|entry| entry.record.role != Role::Hub)
            .cloned()
            .collect()
    }

    /// Returns the actors of a name that handle messages of the given KIND.
    pub(crate) fn actors<'s>(&'s self, name: &str, kind: &'s str) -> impl Iterator<Item = &'s Arc<Entry>> {
        self.registry.of_name(name).filter(move |entry| entry.is_actor() && entry.kind() == kind)
    }
}
