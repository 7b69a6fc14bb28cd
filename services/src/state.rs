//! The part of a node's registry that is under one lock: the entries, and everyone who is notified
//! of changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use actix_memberlist::{Cluster, NodeId, Stopped, Subscription, View};
use tokio::sync::{Notify, oneshot, watch};

use crate::claims::{ClaimKey, EndedClaim, EndedClaims, Sight, key_of};
use crate::entry::{Ended, Entry, HOST, OFFER, Pattern, Role, WAITS};
use crate::registry::{Change, Event, Registry};
use crate::topic::publishers::Publishers;
use crate::watch::{ServiceEvent, Watchers};

/// The state that a [`Registration`](crate::Registration) and the registry share.
#[derive(Debug)]
pub(crate) struct Held {
    /// The number of the entry. It changes if the node finds that it was cut off, and registers a
    /// claim again.
    pub(crate) number: AtomicU64,
    ended: watch::Sender<Option<Ended>>,
}

impl Held {
    /// Sets the reason why the registration has ended. Later reasons are ignored.
    pub(crate) fn end(&self, why: Ended) {
        self.ended.send_if_modified(|ended| ended.is_none() && ended.replace(why).is_none());
    }

    /// Waits for the end of the registration, and returns the reason.
    pub(crate) fn ended(&self) -> impl Future<Output = Ended> + Send + use<> {
        let mut ended = self.ended.subscribe();
        async move { ended.wait_for(Option::is_some).await.map_or(None, |ended| *ended).unwrap_or(Ended::Unknown) }
    }
}

/// An actor of this node that is registered.
pub(crate) struct Own {
    pub(crate) since: Instant,
    /// Shared with the program's [`Registration`](crate::Registration).
    pub(crate) held: Arc<Held>,
    pub(crate) is_connected: Arc<IsConnected>,
    /// The subscription by which it gets messages. It ends with this.
    pub(crate) serving: Option<Subscription>,
    /// Called at the end: a subscriber leaves its topic by it.
    pub(crate) on_end: Option<Box<dyn FnOnce() + Send + Sync>>,
    /// Set if the actor has claimed its name.
    pub(crate) claim: Option<OwnClaim>,
}

impl Own {
    pub(crate) fn new(is_connected: Arc<IsConnected>) -> Self {
        let held = Arc::new(Held { number: AtomicU64::new(0), ended: watch::Sender::new(None) });
        Self { since: now(), held, is_connected, serving: None, on_end: None, claim: None }
    }
}

/// Returns whether an actor runs.
pub(crate) type IsConnected = dyn Fn() -> bool + Send + Sync;

/// Has an actor handle the messages to an entry number.
pub(crate) type ServeClaim = dyn Fn(&Cluster, u64) -> Result<Option<Subscription>, Stopped> + Send + Sync;

/// A claim of this node.
pub(crate) struct OwnClaim {
    pub(crate) made: Instant,
    /// The claim's number in case fewer than half of the members are in sight.
    pub(crate) by_few: u64,
    /// Whether the claim ends when this node does not see more than half of the members.
    pub(crate) needs_majority: bool,
    pub(crate) serve: Arc<ServeClaim>,
}

impl Drop for Own {
    fn drop(&mut self) {
        self.held.end(Ended::Unknown);
        drop(self.serving.take());
        if let Some(on_end) = self.on_end.take() {
            on_end();
        }
    }
}

/// The time by the clock that tests can pause.
pub(crate) fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

pub(crate) struct State {
    /// This node. It is another instance after it has left and joined again.
    pub(crate) id: NodeId,
    pub(crate) registry: Registry,
    /// The actors of this node, by their numbers.
    pub(crate) own: BTreeMap<u64, Own>,
    /// The number of the first change of this node that was not broadcast yet.
    pub(crate) unsent: u64,
    /// Whether the next broadcast is sent even without changes, so that others learn of this node.
    pub(crate) announces: bool,
    /// Whether the node has stopped.
    pub(crate) closed: bool,
    pub(crate) sight: Sight,
    pub(crate) ended_claims: EndedClaims,
    /// Notifies those who stand by for a name when its claim changes, or others begin or cease to
    /// wait.
    claim_news: BTreeMap<ClaimKey, Arc<Notify>>,
    /// Notifies those who host or ask the keyed actors of a name when its hosts change.
    host_news: BTreeMap<Arc<str>, watch::Sender<()>>,
    pub(crate) watchers: Watchers,
    /// The waiters for the end of an entry.
    pub(crate) ends: BTreeMap<(NodeId, u64), Vec<oneshot::Sender<Ended>>>,
    pub(crate) publishers: Publishers,
    /// Round-trip times to other nodes.
    pub(crate) round_trips: BTreeMap<NodeId, Duration>,
}

impl State {
    pub(crate) fn new(view: &View, max_bytes: usize) -> Self {
        let id = view.local().id.clone();
        let mut registry = Registry::new(max_bytes);
        registry.present(&id, now(), &mut Vec::new());
        registry.confirm(&id, &mut Vec::new());
        Self {
            id,
            registry,
            own: BTreeMap::new(),
            unsent: 1,
            announces: false,
            closed: false,
            sight: Sight::new(view, now()),
            ended_claims: EndedClaims::default(),
            claim_news: BTreeMap::new(),
            host_news: BTreeMap::new(),
            watchers: Watchers::default(),
            ends: BTreeMap::new(),
            publishers: Publishers::default(),
            round_trips: BTreeMap::new(),
        }
    }

    /// Changes the registry, and notifies everyone of the events. Returns the actors of this node
    /// whose registrations ended by that. Drop them without the lock, since that runs code of the
    /// program.
    #[must_use]
    pub(crate) fn change<T>(
        &mut self,
        change: impl FnOnce(&mut Registry, &mut Vec<Event>) -> T,
    ) -> (T, Vec<Own>) {
        let mut events = Vec::new();
        let result = change(&mut self.registry, &mut events);
        let mut over = Vec::new();
        while !events.is_empty() {
            let mut more = Vec::new();
            for event in events {
                // This node withdraws its claim when another one counts, so that the other nodes
                // forget it.
                if let Event::Down(entry, Ended::Replaced) = &event
                    && entry.node == self.id
                {
                    let own = self.own.remove(&entry.number);
                    if let Some(own) = &own {
                        own.held.end(Ended::Replaced);
                    }
                    over.extend(own);
                    self.registry.change_own(&self.id, Change::Down(entry.number), &mut more);
                }
                self.notify(event);
            }
            events = more;
        }
        (result, over)
    }

    /// Waits for the end of an entry. `known` is the reason if it has ended already.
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

    /// Applies a change of this node's registrations.
    #[must_use]
    pub(crate) fn change_own(&mut self, change: Change) -> Vec<Own> {
        let id = self.id.clone();
        self.change(|registry, events| registry.change_own(&id, change, events)).1
    }

    /// Whether there is something to broadcast.
    pub(crate) fn is_unsent(&self) -> bool {
        self.announces || self.registry.version(&self.id) >= self.unsent
    }

    /// Makes this node another instance, with the same actors.
    #[must_use]
    pub(crate) fn become_instance(&mut self, id: NodeId) -> Vec<Own> {
        let before = std::mem::replace(&mut self.id, id.clone());
        let numbers: Vec<u64> = self.own.keys().copied().collect();
        // Waiters for the end of an actor go on waiting.
        for number in numbers {
            if let Some(waiting) = self.ends.remove(&(before.clone(), number)) {
                self.ends.insert((id.clone(), number), waiting);
            }
        }
        (self.unsent, self.announces) = (1, true);
        self.publishers.become_instance();
        self.change(|registry, events| registry.rename(&before, &id, now(), events)).1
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
            Role::Hub if entry.kind() == WAITS => {
                let kind = entry.record.label.clone().unwrap_or_default();
                self.notify_claimants(&(entry.record.name.clone(), kind));
            }
            Role::Hub if [HOST, OFFER].contains(&entry.kind()) => {
                self.host_news.get(entry.name()).iter().for_each(|news| news.send_replace(()));
            }
            Role::Hub => self.publishers.apply(&event, &self.id),
            Role::Claim(number) => {
                let key = key_of(entry);
                match event {
                    Event::Up(_) => self.ended_claims.follow(&key, number, &entry.node),
                    Event::Down(_, Ended::Replaced) => {}
                    Event::Down(_, why) => {
                        let died = why == Ended::NodeDead;
                        let silent = self.sight.silent(&entry.node).filter(|_| died);
                        let node = Some(entry.node.clone());
                        let ended = EndedClaim { number, node, at: now(), died, silent };
                        self.ended_claims.note(key.clone(), ended);
                    }
                }
                self.notify_claimants(&key);
                self.watchers.notify(entry, &event.clone().into());
            }
            _ => self.watchers.notify(entry, &event.clone().into()),
        }
    }

    /// Notes whether a node is unreachable, and notifies those who watch its actors.
    pub(crate) fn reach(&mut self, node: &NodeId, is_unreachable: bool) {
        let event = if is_unreachable { ServiceEvent::Unreachable } else { ServiceEvent::Reachable };
        for entry in self.registry.reach(node, is_unreachable) {
            if entry.record.role != Role::Hub {
                self.watchers.notify(&entry, &event(entry.clone()));
            }
        }
    }

    /// The notification for those who stand by for a name.
    pub(crate) fn claim_news(&mut self, key: &ClaimKey) -> Arc<Notify> {
        self.claim_news.entry(key.clone()).or_default().clone()
    }

    /// The notification that the hosts of the keyed actors of a name have changed.
    pub(crate) fn host_news(&mut self, name: &Arc<str>) -> watch::Receiver<()> {
        self.host_news.entry(name.clone()).or_default().subscribe()
    }

    fn notify_claimants(&self, key: &ClaimKey) {
        self.claim_news.get(key).iter().for_each(|news| news.notify_waiters());
    }

    /// Notifies everyone who stands by for a name, since this node now has the entries of the
    /// others.
    pub(crate) fn notify_all_claimants(&self) {
        self.claim_news.values().for_each(|news| news.notify_waiters());
    }

    /// Drops what is too old, and what is no longer used.
    pub(crate) fn forget(&mut self, at: Instant) {
        self.registry.forget(at);
        self.ended_claims.forget(at);
        self.claim_news.retain(|_, news| Arc::strong_count(news) > 1);
        self.host_news.retain(|_, news| news.receiver_count() > 0);
        self.publishers.forget_unused(&self.registry);
        self.round_trips.retain(|node, _| self.registry.knows(node));
        self.sight.forget(|node| self.registry.knows(node));
    }

    /// The claim that keeps others from claiming a name: the one that counts, or one of a node that
    /// is back and has not yet confirmed that it still has the name.
    pub(crate) fn holder(&self, key: &ClaimKey) -> Option<&Arc<Entry>> {
        self.registry.claim(&key.0, &key.1).or_else(|| self.registry.unsure_claim(key))
    }

    /// The actors that match a pattern.
    pub(crate) fn matching(&self, pattern: &Pattern) -> Vec<Arc<Entry>> {
        let mut all = self.registry.matching(pattern);
        all.retain(|entry| entry.record.role != Role::Hub);
        all
    }

    /// The entries of a name that handle messages of that KIND.
    pub(crate) fn actors<'s>(&'s self, name: &str, kind: &'s str) -> impl Iterator<Item = &'s Arc<Entry>> {
        let handles = |entry: &&Arc<Entry>| matches!(entry.record.role, Role::Actor | Role::Claim(_));
        self.registry.of_name(name).iter().filter(handles).filter(move |entry| entry.kind() == kind)
    }
}
