//! The local replica of all nodes' registry entries. This module does no I/O and reads no clock.
//!
//! The registry keeps a *copy* of each node's entries. An entry is in one of these states:
//!
//! - It is *unlisted* while its node is not a *present* member (alive or suspected).
//! - Otherwise it is *listed*. A listed entry is *visible* to lookups, unless it is a claim that loses to another claim
//!   of its name. Such a claim is *hidden*.
//!
//! Replication between nodes is in [`updates`], and changes to the membership are in [`members`].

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
    is_present: bool,
    /// When this registry first noticed that the node is not a member.
    absent_since: Option<Instant>,
    /// The reason why the node is no longer a member.
    absence_reason: Option<Ended>,
    /// Whether a later instance of the node has joined. An earlier instance never returns.
    is_replaced: bool,
    /// The entries that are visible, or that are hidden only because another claim wins.
    listed: Boundary,
    /// The entries that watchers know to be unreachable.
    reported_unreachable: Boundary,
    /// Whether the node is still a member although its machine does not respond. The node's entries share
    /// this flag.
    unreachable: Arc<AtomicBool>,
    /// The version of the latest change that this copy includes.
    version: u64,
    /// The highest version that is known to exist. The announcement may come from the node that owns the entries, or
    /// from any peer.
    announced_version: u64,
    /// While a snapshot is being received in pages, the highest registration number that those pages have covered.
    snapshot_cursor: Option<u64>,
    /// Whether this copy of the node's entries has been confirmed as up to date since the node last joined or
    /// rejoined.
    is_confirmed: bool,
    /// The entries, by registration number.
    entries: BTreeMap<u64, Arc<Entry>>,
    size: Size,
    /// The latest changes, of which the last has the version `version`.
    log: VecDeque<Change>,
}

impl NodeEntries {
    /// Returns the changes from version `first` onwards, or `None` if the log does not reach back that far.
    fn changes_since(&self, first: u64) -> Option<impl Iterator<Item = &Change>> {
        let oldest = self.version + 1 - self.log.len() as u64;
        let skipped = first.checked_sub(oldest)?;
        Some(self.log.iter().skip(skipped as usize))
    }

    /// Returns whether this copy is known to lack some changes.
    fn is_incomplete(&self) -> bool {
        self.version < self.announced_version || self.snapshot_cursor.is_some()
    }

    /// Records that this copy is the original, because the entries belong to the local node.
    fn mark_authoritative(&mut self) {
        self.announced_version = self.version;
        self.is_confirmed = true;
    }
}

/// All entries of all nodes.
#[derive(Default)]
pub(crate) struct EntryTable {
    nodes: BTreeMap<NodeId, NodeEntries>,
    /// The visible entries.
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
    /// The discarded copies, which the caller [takes](Self::take_garbage) and frees.
    garbage: Vec<NodeEntries>,
}

impl EntryTable {
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self { max_bytes, ..Self::default() }
    }

    /// Returns the total size of the entries of all current members, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.size.total
    }

    /// Returns whether this node may register another entry. Claims and the library's own entries have a
    /// reserve beyond the limit.
    pub(crate) fn has_capacity_for(&self, record: &Record) -> bool {
        let size = Size::of(record);
        self.size.total + size.total <= self.max_bytes || self.size.has_reserve_for(size, self.max_bytes)
    }

    /// Returns the total number of entries of all current members.
    pub(crate) fn len(&self) -> usize {
        self.nodes.values().filter(|copy| copy.is_present).map(|copy| copy.entries.len()).sum()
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
    /// to `version`.
    pub(crate) fn has_reached(&self, node: &NodeId, version: u64) -> bool {
        let Some(copy) = self.nodes.get(node) else { return false };
        let is_listed = copy.is_present && copy.listed == Boundary::ALL;
        is_listed && copy.snapshot_cursor.is_none() && copy.version >= version
    }

    /// Applies a change to the local node's own registry entries, and assigns the next version number to the
    /// change.
    pub(crate) fn change_local(&mut self, local_id: &NodeId, change: Change, events: &mut Vec<Event>) {
        self.apply_change(local_id, change, events);
        self.nodes.entry(local_id.clone()).or_default().mark_authoritative();
    }

    /// Logs and applies the next change to the entries of `node`.
    fn apply_change(&mut self, node: &NodeId, change: Change, events: &mut Vec<Event>) {
        let copy = self.nodes.entry(node.clone()).or_default();
        copy.version += 1;
        let version = copy.version;

        // A peer that is further behind than the log reaches gets a snapshot of the entries instead.
        let max_log_len = MIN_LOG_LEN + copy.entries.len();
        copy.log.push_back(change.clone());
        while copy.log.len() > max_log_len {
            copy.log.pop_front();
        }

        match change {
            Change::Up(record) => self.add(node, version, record, events),
            Change::Down(number) => self.remove(node, number, events),
        }
    }

    /// Adds an entry to the copy of `node`, unless the entry is a duplicate, is invalid or does not fit.
    fn add(&mut self, node: &NodeId, number: u64, mut record: Record, events: &mut Vec<Event>) {
        let Some(copy) = self.nodes.get_mut(node) else { return };
        let size = Size::of(&record);
        // A single node must not exceed the size limit of the whole registry, apart from the reserves.
        let has_capacity =
            copy.size.total <= self.max_bytes || copy.size.has_reserve_for(size, self.max_bytes);
        // The entry may already have arrived in a page of a snapshot.
        let is_duplicate = copy.entries.contains_key(&number);
        if is_duplicate || !record.is_valid() || !has_capacity {
            return;
        }

        // Share the strings with other entries.
        if let Some(kind) = self.kinds.get(&record.kind) {
            record.kind = kind.clone();
        } else {
            self.kinds.insert(record.kind.clone());
        }
        if let Some(name) = self.names.shared(&record.name) {
            record.name = name.clone();
        }

        let unreachable = copy.unreachable.clone();
        let entry = Arc::new(Entry { unreachable, ..Entry::new(node.clone(), number, record) });
        copy.entries.insert(number, entry.clone());
        copy.size += size;
        if copy.is_present {
            self.size += size;
        }

        // Beyond the boundary, the entry is listed later, together with the other entries of its node.
        if copy.listed.includes(number) {
            self.list(entry, events);
        }
    }

    fn remove(&mut self, node: &NodeId, number: u64, events: &mut Vec<Event>) {
        let Some(copy) = self.nodes.get_mut(node) else { return };
        let Some(entry) = copy.entries.remove(&number) else { return };

        let size = Size::of(&entry.record);
        copy.size -= size;
        if copy.is_present {
            self.size -= size;
        }

        if copy.listed.includes(number) {
            self.unlist(&entry, Ended::Stopped, events);
        }
    }

    /// Makes an entry visible. A claim competes with the visible claim of its name, and the loser is hidden.
    fn list(&mut self, entry: Arc<Entry>, events: &mut Vec<Event>) {
        if entry.record.is_claim()
            && let Some(holder) = self.claim(entry.name(), entry.kind()).cloned()
        {
            if !self.wins_against(&entry, &holder) {
                self.hide(entry);
                return;
            }
            self.remove_visible(&holder, Ended::Replaced, events);
            self.hide(holder);
        }

        self.names.insert(entry.clone());
        events.push(Event::Up(entry));
    }

    /// Returns whether the claim `challenger` replaces the visible claim `holder`.
    fn wins_against(&self, challenger: &Entry, holder: &Entry) -> bool {
        // The copy of a node that has returned may be stale. Until the copy is confirmed, its claims replace no other
        // claim, and lose to any confirmed claim.
        if !self.is_confirmed(&challenger.node) {
            return false;
        }
        !self.is_confirmed(&holder.node) || rank(challenger) < rank(holder)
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
        let claims = self.hidden_claims.get(key).into_iter().flatten();
        claims.filter(|claim| self.is_present(&claim.node))
    }

    fn is_present(&self, node: &NodeId) -> bool {
        self.nodes.get(node).is_some_and(|copy| copy.is_present)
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

    /// Reverses [`list`](Self::list). If the entry was the winning claim, the best hidden claim succeeds it.
    fn unlist(&mut self, entry: &Arc<Entry>, reason: Ended, events: &mut Vec<Event>) {
        let was_visible = self.remove_visible(entry, reason, events);
        if !entry.record.is_claim() {
            return;
        }
        self.unhide(entry);

        if was_visible {
            let successor = self.hidden(&key_of(entry)).min_by_key(|claim| rank(claim)).cloned();
            if let Some(successor) = successor {
                self.list_hidden_claim(&successor, events);
            }
        }
    }

    /// Lets a hidden claim compete for its name again.
    fn list_hidden_claim(&mut self, claim: &Arc<Entry>, events: &mut Vec<Event>) {
        self.unhide(claim);
        // The claim may have ended when it was hidden, and an ended entry cannot become live again.
        let claim = self.recreate(claim);
        self.list(claim, events);
    }

    /// Removes an entry from the visible set, and ends it. Returns whether the entry was visible.
    fn remove_visible(&mut self, entry: &Arc<Entry>, reason: Ended, events: &mut Vec<Event>) -> bool {
        let was_visible = self.names.remove(entry);
        if was_visible {
            let _ = entry.ended.set(reason);
            events.push(Event::Down(entry.clone(), reason));
        }
        was_visible
    }

    /// Replaces a registry entry that has ended with a new, live entry for the same actor.
    fn recreate(&mut self, entry: &Entry) -> Arc<Entry> {
        let renewed = Arc::new(entry.renewed(&entry.node));
        if let Some(copy) = self.nodes.get_mut(&entry.node) {
            copy.entries.insert(entry.number, renewed.clone());
        }
        renewed
    }

    /// Returns whether the registry has a copy of a node's entries, even if the node is not a current member.
    pub(crate) fn knows(&self, node: &NodeId) -> bool {
        self.nodes.contains_key(node)
    }
}

/// Returns the rank of a claim, which is the same on all nodes. The lowest priority number wins, and the node and
/// the registration number break ties.
fn rank(entry: &Entry) -> (u64, &NodeId, u64) {
    let priority = if let Role::Claim(priority) = entry.record.role { priority } else { u64::MAX };
    (priority, &entry.node, entry.number)
}

#[cfg(test)]
mod tests;
