//! The local replica of all nodes' registry entries. This module does no I/O and reads no clock.
//!
//! An entry is *visible* while its node is a *present* member (alive or suspected). A claim must also win
//! against the other claims of its name to be visible. Replication between nodes is in [`updates`].

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use actix_memberlist::NodeId;
use serde::{Deserialize, Serialize};

use super::claims::ClaimKey;
use super::entry::{Ended, Entry, Pattern, Record, Role};

mod updates;

pub(crate) use self::updates::{NodeVersion, Update};

/// The base capacity of the log of a node's registry changes. The log keeps this many changes, plus one more
/// for each registry entry of that node.
const MIN_LOG_LEN: usize = 256;

/// How long the entries of a dead or departed node are retained, in case the node returns.
const RETENTION: Duration = Duration::from_secs(300);

/// A change to a node's registrations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Change {
    /// Adds an entry. The version of this change becomes the entry's registration number.
    Up(Record),
    /// Removes the entry with the given registration number.
    Down(u64),
}

/// A change to the set of visible entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    Up(Arc<Entry>),
    Down(Arc<Entry>, Ended),
}

/// The local copy of one node's registrations.
#[derive(Default)]
struct NodeEntries {
    /// Whether the node is currently a member of the cluster, that is, alive or suspected.
    present: bool,
    /// When this registry first noticed that the node is not a member.
    absent: Option<Instant>,
    /// Whether the node is still a member although its machine does not respond. The node's entries share
    /// this flag.
    unreachable: Arc<AtomicBool>,
    version: u64,
    /// The highest announced version of this `NodeEntries`. The announcement may come from the node that owns
    /// the entries, or from any peer.
    announced: u64,
    covered: Option<u64>,
    /// Whether this copy of the node's entries has been confirmed as up to date since the node last joined or
    /// rejoined.
    is_confirmed: bool,
    entries: BTreeMap<u64, Arc<Entry>>,
    /// The total size of the node's registry entries, in bytes.
    bytes: usize,
    log: VecDeque<Change>,
}

impl NodeEntries {
    /// Returns the changes from version `first` onwards, or `None` if the log does not reach back that far.
    fn since(&self, first: u64) -> Option<impl Iterator<Item = &Change>> {
        let oldest = self.version + 1 - self.log.len() as u64;
        (first >= oldest).then(|| self.log.iter().skip((first - oldest) as usize))
    }

    fn is_incomplete(&self) -> bool {
        self.version < self.announced || self.covered.is_some()
    }
}

/// All entries of all nodes.
pub(crate) struct Registry {
    nodes: BTreeMap<NodeId, NodeEntries>,
    /// The visible entries, by name. Each list is sorted by node and registration number. A hash map is used
    /// because a lookup among 100,000 names takes twice as long in a tree.
    names: HashMap<Arc<str>, Vec<Arc<Entry>>>,
    /// The keys of `names` in sorted order, for prefix patterns.
    order: BTreeSet<Arc<str>>,
    /// The claims that are hidden from lookups although their nodes are current members. A claim is hidden if
    /// it has lost to a claim with a lower priority number, or if it may be stale.
    hidden_claims: Vec<Arc<Entry>>,
    /// The interned KINDs. There are few, so entries share the strings.
    kinds: BTreeSet<Arc<str>>,
    /// The total size of the entries of all current members, in bytes.
    bytes: usize,
    pub(crate) max_bytes: usize,
}

impl Registry {
    pub(crate) fn new(max_bytes: usize) -> Self {
        let (nodes, names, order, hidden_claims, kinds) = Default::default();
        Self { nodes, names, order, hidden_claims, kinds, bytes: 0, max_bytes }
    }

    /// Returns the total size of the entries of all current members, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the total number of entries of all current members.
    pub(crate) fn len(&self) -> usize {
        self.nodes.values().filter(|copy| copy.present).map(|copy| copy.entries.len()).sum()
    }

    /// Returns the entry of `node` with the given registration number.
    pub(crate) fn get(&self, node: &NodeId, number: u64) -> Option<&Arc<Entry>> {
        self.nodes.get(node)?.entries.get(&number)
    }

    /// Returns the visible entries of a name.
    pub(crate) fn of_name(&self, name: &str) -> &[Arc<Entry>] {
        self.names.get(name).map_or(&[], Vec::as_slice)
    }

    /// Returns the visible entries that match a pattern.
    pub(crate) fn matching(&self, pattern: &Pattern) -> Vec<Arc<Entry>> {
        let from = self.order.range::<str, _>((Bound::Included(pattern.text.as_str()), Bound::Unbounded));
        from.take_while(|name| pattern.matches(name)).flat_map(|name| self.of_name(name)).cloned().collect()
    }

    /// Returns the version of the local copy of a node's entries.
    pub(crate) fn version(&self, node: &NodeId) -> u64 {
        self.nodes.get(node).map_or(0, |copy| copy.version)
    }

    /// Returns whether `node` is a current member and the local copy of its entries includes all changes up
    /// to version `number`.
    pub(crate) fn has_reached(&self, node: &NodeId, number: u64) -> bool {
        let copy = self.nodes.get(node);
        copy.is_some_and(|copy| copy.present && copy.covered.is_none() && copy.version >= number)
    }

    /// Applies a change to the local node's own registry entries, and assigns the next version number to the
    /// change.
    pub(crate) fn change_own(&mut self, own: &NodeId, change: Change, events: &mut Vec<Event>) {
        self.change(own, change, events);
        let copy = self.nodes.entry(own.clone()).or_default();
        (copy.announced, copy.is_confirmed) = (copy.version, true);
    }

    fn change(&mut self, node: &NodeId, change: Change, events: &mut Vec<Event>) {
        let copy = self.nodes.entry(node.clone()).or_default();
        copy.version += 1;
        let (number, log) = (copy.version, MIN_LOG_LEN + copy.entries.len());
        copy.log.push_back(change.clone());
        while copy.log.len() > log {
            copy.log.pop_front();
        }
        match change {
            Change::Up(record) => self.add(node, number, record, events),
            Change::Down(number) => self.remove(node, number, events),
        }
    }

    fn add(&mut self, node: &NodeId, number: u64, mut record: Record, events: &mut Vec<Event>) {
        let Some(copy) = self.nodes.get_mut(node) else { return };
        // The entry may already have arrived in a page. A single node must not exceed the size limit of the
        // whole registry.
        if copy.entries.contains_key(&number) || !record.is_valid() || copy.bytes > self.max_bytes {
            return;
        }
        match self.kinds.get(&record.kind) {
            Some(known) => record.kind = known.clone(),
            None => drop(self.kinds.insert(record.kind.clone())),
        }
        if let Some((known, _)) = self.names.get_key_value(&record.name) {
            record.name = known.clone();
        }
        copy.bytes += record.cost();
        let unreachable = copy.unreachable.clone();
        let entry = Arc::new(Entry { unreachable, ..Entry::new(node.clone(), number, record) });
        copy.entries.insert(number, entry.clone());
        if copy.present {
            self.bytes += entry.record.cost();
            self.list(entry, events);
        }
    }

    fn remove(&mut self, node: &NodeId, number: u64, events: &mut Vec<Event>) {
        let Some(copy) = self.nodes.get_mut(node) else { return };
        let Some(entry) = copy.entries.remove(&number) else { return };
        copy.bytes -= entry.record.cost();
        if copy.present {
            self.bytes -= entry.record.cost();
            self.unlist(&entry, Ended::Stopped, events);
        }
    }

    /// Makes an entry visible, unless it is a claim that loses to another claim.
    fn list(&mut self, entry: Arc<Entry>, events: &mut Vec<Event>) {
        if entry.record.is_claim()
            && let Some(competitor) = self.claim(entry.name(), entry.kind()).cloned()
        {
            // The copy of a node that has returned may be stale, so its claim waits until the copy is
            // confirmed.
            if !self.is_confirmed(&entry.node)
                || self.is_confirmed(&competitor.node) && rank(&competitor) <= rank(&entry)
            {
                return self.hidden_claims.push(entry);
            }
            self.take_out(&competitor, Ended::Replaced, events);
            self.hidden_claims.push(competitor);
        }
        let name = &entry.record.name;
        let all = self.names.entry(name.clone()).or_default();
        if all.is_empty() {
            self.order.insert(name.clone());
        }
        all.insert(place_of(&entry, all), entry.clone());
        events.push(Event::Up(entry));
    }

    fn is_confirmed(&self, node: &NodeId) -> bool {
        self.nodes.get(node).is_some_and(|copy| copy.is_confirmed)
    }

    /// Returns the winning claim for a name and KIND.
    pub(crate) fn claim(&self, name: &str, kind: &str) -> Option<&Arc<Entry>> {
        self.of_name(name).iter().find(|entry| entry.record.is_claim() && entry.kind() == kind)
    }

    /// Returns an unconfirmed claim for `key`, if any. A claim is unconfirmed if its node has rejoined but
    /// has not yet confirmed that it still claims the name.
    pub(crate) fn unconfirmed_claim(&self, key: &ClaimKey) -> Option<&Arc<Entry>> {
        let of_key = |claim: &&Arc<Entry>| claim.name() == &*key.0 && claim.kind() == &*key.1;
        self.hidden_claims.iter().filter(of_key).find(|claim| !self.is_confirmed(&claim.node))
    }

    fn unlist(&mut self, entry: &Arc<Entry>, why: Ended, events: &mut Vec<Event>) {
        self.hidden_claims.retain(|other| !Arc::ptr_eq(other, entry));
        if !self.take_out(entry, why, events) || !entry.record.is_claim() {
            return;
        }
        // Promote the remaining claim with the lowest number.
        let competitors = self
            .hidden_claims
            .iter()
            .enumerate()
            .filter(|(_, other)| other.name() == entry.name() && other.kind() == entry.kind());
        if let Some(at) = competitors.min_by_key(|(_, other)| rank(other)).map(|(at, _)| at) {
            let next = self.hidden_claims.swap_remove(at);
            let next = self.recreate(&next);
            self.list(next, events);
        }
    }

    /// Removes an entry from the visible set. Returns whether the entry was visible.
    fn take_out(&mut self, entry: &Arc<Entry>, why: Ended, events: &mut Vec<Event>) -> bool {
        let Some(all) = self.names.get_mut(&entry.record.name) else { return false };
        let at = place_of(entry, all);
        if all.get(at).is_none_or(|other| !Arc::ptr_eq(other, entry)) {
            return false;
        }
        all.remove(at);
        if all.is_empty() {
            self.names.remove(&entry.record.name);
            self.order.remove(&entry.record.name);
        }
        let _ = entry.ended.set(why);
        events.push(Event::Down(entry.clone(), why));
        true
    }

    /// Replaces a registry entry that has ended with a new, live entry for the same actor.
    fn recreate(&mut self, entry: &Entry) -> Arc<Entry> {
        let new = Arc::new(entry.renewed(&entry.node));
        if let Some(copy) = self.nodes.get_mut(&entry.node) {
            copy.entries.insert(entry.number, new.clone());
        }
        new
    }

    /// Marks a node as a present member. Its entries become visible, and the entries of its earlier instances
    /// are removed.
    pub(crate) fn present(&mut self, node: &NodeId, at: Instant, events: &mut Vec<Event>) {
        let instances = NodeId::new(node.name(), 0)..=NodeId::new(node.name(), u64::MAX);
        let gone = self.nodes.range(instances).map(|(id, _)| id).filter(|id| *id != node);
        for id in gone.cloned().collect::<Vec<_>>() {
            // An earlier instance never returns.
            self.gone(&id, Ended::NodeDead, at, events);
            self.nodes.remove(&id);
        }
        let copy = self.nodes.entry(node.clone()).or_default();
        copy.absent = None;
        if !std::mem::replace(&mut copy.present, true) {
            self.bytes += copy.bytes;
            let entries: Vec<_> = copy.entries.values().cloned().collect();
            for entry in entries {
                let entry = if entry.ended.get().is_some() { self.recreate(&entry) } else { entry };
                self.list(entry, events);
            }
        }
    }

    /// Moves this node's own entries from its old instance ID to its new one. The entries keep their
    /// registration numbers.
    pub(crate) fn rename(&mut self, before: &NodeId, after: &NodeId, at: Instant, events: &mut Vec<Event>) {
        self.gone(before, Ended::NodeLeft, at, events);
        let Some(mut copy) = self.nodes.remove(before) else { return };
        for entry in copy.entries.values_mut() {
            *entry = Arc::new(entry.renewed(after));
        }
        (copy.announced, copy.is_confirmed) = (copy.version, true);
        self.nodes.insert(after.clone(), copy);
        self.present(after, at, events);
    }

    /// Marks a node as dead or departed. Its entries are hidden until it rejoins.
    pub(crate) fn gone(&mut self, node: &NodeId, why: Ended, at: Instant, events: &mut Vec<Event>) {
        let Some(copy) = self.nodes.get_mut(node).filter(|copy| copy.present) else { return };
        (copy.present, copy.absent, copy.is_confirmed) = (false, Some(at), false);
        copy.unreachable.store(false, Relaxed);
        self.bytes -= copy.bytes;
        let entries: Vec<_> = copy.entries.values().cloned().collect();
        // Remove the node's hidden claims first, so that none of them is promoted below.
        self.hidden_claims.retain(|entry| entry.node != *node);
        for entry in entries {
            self.unlist(&entry, why, events);
        }
    }

    /// Records whether a member is unreachable. If the flag changed, returns the member's visible entries.
    pub(crate) fn set_unreachable(&self, node: &NodeId, is_unreachable: bool) -> Vec<Arc<Entry>> {
        let Some(copy) = self.nodes.get(node).filter(|copy| copy.present) else { return Vec::new() };
        if copy.unreachable.swap(is_unreachable, Relaxed) == is_unreachable {
            return Vec::new();
        }
        let counts =
            |entry: &&Arc<Entry>| self.of_name(entry.name()).iter().any(|one| Arc::ptr_eq(one, entry));
        copy.entries.values().filter(counts).cloned().collect()
    }

    /// Drops the entries of the nodes that have been dead or departed for longer than `RETENTION`.
    pub(crate) fn forget(&mut self, at: Instant) {
        self.nodes.retain(|_, copy| {
            copy.present || at.saturating_duration_since(*copy.absent.get_or_insert(at)) < RETENTION
        });
        if self.kinds.len() > MIN_LOG_LEN {
            self.kinds.retain(|kind| Arc::strong_count(kind) > 1);
        }
    }

    /// Returns whether the registry has a copy of a node's entries, even if the node is not a current member.
    pub(crate) fn knows(&self, node: &NodeId) -> bool {
        self.nodes.contains_key(node)
    }
}

/// Returns the rank of a claim, which is the same on all nodes. The lowest rank wins.
fn rank(entry: &Entry) -> (u64, &NodeId, u64) {
    let claim = if let Role::Claim(number) = entry.record.role { number } else { u64::MAX };
    (claim, &entry.node, entry.number)
}

/// Returns the index of an entry in `all`, which is sorted by node and registration number.
fn place_of(entry: &Entry, all: &[Arc<Entry>]) -> usize {
    all.partition_point(|other| (&other.node, other.number) < (&entry.node, entry.number))
}

#[cfg(test)]
mod tests;
