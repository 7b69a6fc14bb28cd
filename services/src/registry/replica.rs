//! The local replica of all nodes' registry entries. This module does no I/O and reads no clock.
//!
//! An entry is *visible* while its node is a *present* member (alive or suspected). A claim must also win
//! against the other claims of its name to be visible. Replication between nodes is in [`updates`], and
//! changes to the membership are in [`members`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use actix_memberlist::NodeId;
use serde::{Deserialize, Serialize};

use super::claims::{ClaimKey, key_of};
use super::entry::{Ended, Entry, Pattern, Record, Role};

mod members;
mod names;
mod size;
mod updates;

use self::members::Boundary;
pub(crate) use self::members::Transition;
use self::names::Names;
use self::size::Size;
pub(crate) use self::updates::{NodeVersion, Update};

/// The number of entries that one step on the node's thread changes. Such a step takes a few milliseconds.
pub(crate) const SLICE: usize = 1024;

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
    /// The reason why the node is no longer a member.
    ended: Option<Ended>,
    /// Whether a later instance of the node has joined. An earlier instance never returns.
    is_replaced: bool,
    /// The entries that are visible, or that are hidden only because another claim wins.
    listed: Boundary,
    /// The entries that watchers know to be unreachable.
    reported_unreachable: Boundary,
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
    size: Size,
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
#[derive(Default)]
pub(crate) struct Registry {
    nodes: BTreeMap<NodeId, NodeEntries>,
    names: Names,
    /// The claims that are hidden from lookups although their nodes are current members. A claim is hidden if
    /// it has lost to a claim with a lower priority number, or if it may be stale.
    hidden_claims: BTreeMap<ClaimKey, Vec<Arc<Entry>>>,
    /// The interned KINDs. There are few, so entries share the strings.
    kinds: BTreeSet<Arc<str>>,
    /// The size of the entries of all current members.
    size: Size,
    pub(crate) max_bytes: usize,
    /// The nodes whose entries do not all reflect the node's membership yet.
    unsettled: BTreeSet<NodeId>,
    /// The changes to the membership that the extensions have not seen yet.
    pub(crate) transitions: Vec<Transition>,
    garbage: Vec<NodeEntries>,
}

impl Registry {
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self { max_bytes, ..Self::default() }
    }

    /// Returns the total size of the entries of all current members, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.size.total
    }

    /// Returns whether this node may register another entry.
    pub(crate) fn has_capacity_for(&self, record: &Record) -> bool {
        let size = Size::of(record);
        self.size.total + size.total <= self.max_bytes || self.size.has_reserve_for(size, self.max_bytes)
    }

    /// Returns the total number of entries of all current members.
    pub(crate) fn len(&self) -> usize {
        self.nodes.values().filter(|copy| copy.present).map(|copy| copy.entries.len()).sum()
    }

    /// Returns the entry of `node` with the given registration number.
    pub(crate) fn get(&self, node: &NodeId, number: u64) -> Option<&Arc<Entry>> {
        self.nodes.get(node)?.entries.get(&number)
    }

    /// Returns the visible entries of a name, except subscribers.
    pub(crate) fn of_name<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a> {
        self.names.get(name).take_while(|entry| !entry.is_subscriber())
    }

    /// Returns the visible entries of a name, including subscribers.
    pub(crate) fn all_of_name<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a> {
        self.names.get(name)
    }

    /// Returns the visible entries that match a pattern, ordered by name and [position](Entry::position). Starts
    /// after the entry `after`.
    pub(crate) fn matching<'a>(
        &'a self,
        pattern: &'a Pattern,
        after: Option<&'a Arc<Entry>>,
    ) -> impl Iterator<Item = &'a Arc<Entry>> {
        self.names.matching(pattern, after)
    }

    /// Returns the version of the local copy of a node's entries.
    pub(crate) fn version(&self, node: &NodeId) -> u64 {
        self.nodes.get(node).map_or(0, |copy| copy.version)
    }

    /// Returns whether `node` is a current member and the local copy of its entries includes all changes up
    /// to version `number`.
    pub(crate) fn has_reached(&self, node: &NodeId, number: u64) -> bool {
        let copy = self.nodes.get(node);
        copy.is_some_and(|copy| {
            copy.present && copy.listed == Boundary::ALL && copy.covered.is_none() && copy.version >= number
        })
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
        let size = Size::of(&record);
        let fits = copy.size.total <= self.max_bytes || copy.size.has_reserve_for(size, self.max_bytes);
        if copy.entries.contains_key(&number) || !record.is_valid() || !fits {
            return;
        }
        match self.kinds.get(&record.kind) {
            Some(known) => record.kind = known.clone(),
            None => drop(self.kinds.insert(record.kind.clone())),
        }
        if let Some(known) = self.names.shared(&record.name) {
            record.name = known.clone();
        }
        copy.size += size;
        let unreachable = copy.unreachable.clone();
        let entry = Arc::new(Entry { unreachable, ..Entry::new(node.clone(), number, record) });
        copy.entries.insert(number, entry.clone());
        if copy.present {
            self.size += size;
        }
        if copy.listed.includes(number) {
            self.list(entry, events);
        }
    }

    fn remove(&mut self, node: &NodeId, number: u64, events: &mut Vec<Event>) {
        let Some(copy) = self.nodes.get_mut(node) else { return };
        let Some(entry) = copy.entries.remove(&number) else { return };
        let size = Size::of(&entry.record);
        copy.size -= size;
        if copy.present {
            self.size -= size;
        }
        if copy.listed.includes(number) {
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
                return self.hide(entry);
            }
            self.take_out(&competitor, Ended::Replaced, events);
            self.hide(competitor);
        }
        self.names.insert(entry.clone());
        events.push(Event::Up(entry));
    }

    fn hide(&mut self, claim: Arc<Entry>) {
        self.hidden_claims.entry(key_of(&claim)).or_default().push(claim);
    }

    /// Removes a claim from the hidden claims, if it is among them.
    fn unhide(&mut self, claim: &Arc<Entry>) {
        let key = key_of(claim);
        let Some(hidden) = self.hidden_claims.get_mut(&key) else { return };
        hidden.retain(|other| !Arc::ptr_eq(other, claim));
        if hidden.is_empty() {
            self.hidden_claims.remove(&key);
        }
    }

    /// Returns the hidden claims of current members for `key`.
    fn hidden<'a>(&'a self, key: &ClaimKey) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a> {
        let is_present = |claim: &&Arc<Entry>| self.nodes.get(&claim.node).is_some_and(|copy| copy.present);
        self.hidden_claims.get(key).into_iter().flatten().filter(is_present)
    }

    fn is_confirmed(&self, node: &NodeId) -> bool {
        self.nodes.get(node).is_some_and(|copy| copy.is_confirmed)
    }

    /// Returns the winning claim for a name and KIND.
    pub(crate) fn claim(&self, name: &str, kind: &str) -> Option<&Arc<Entry>> {
        self.of_name(name).find(|entry| entry.record.is_claim() && entry.kind() == kind)
    }

    /// Returns an unconfirmed claim for `key`, if any. A claim is unconfirmed if its node has rejoined but
    /// has not yet confirmed that it still claims the name.
    pub(crate) fn unconfirmed_claim(&self, key: &ClaimKey) -> Option<&Arc<Entry>> {
        self.hidden(key).find(|claim| !self.is_confirmed(&claim.node))
    }

    fn unlist(&mut self, entry: &Arc<Entry>, why: Ended, events: &mut Vec<Event>) {
        let was_visible = self.take_out(entry, why, events);
        if !entry.record.is_claim() {
            return;
        }
        self.unhide(entry);
        // Promote the remaining claim with the lowest number.
        let next = self.hidden(&key_of(entry)).min_by_key(|other| rank(other)).filter(|_| was_visible);
        if let Some(next) = next.cloned() {
            self.unhide(&next);
            let next = self.recreate(&next);
            self.list(next, events);
        }
    }

    /// Removes an entry from the visible set. Returns whether the entry was visible.
    fn take_out(&mut self, entry: &Arc<Entry>, why: Ended, events: &mut Vec<Event>) -> bool {
        if !self.names.remove(entry) {
            return false;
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

#[cfg(test)]
mod tests;
