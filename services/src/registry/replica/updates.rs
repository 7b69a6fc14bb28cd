//! Replication of registry entries between nodes.
//!
//! Each node gives its own changes consecutive version numbers. An entry's registration number is the version
//! of the change that created it. Peers keep a copy of each node's entries, and a copy is correct if it
//! includes all changes up to its version. A copy is updated in one of two ways:
//!
//! - **Changes** that directly follow the copy's version.
//! - **Pages** of a snapshot of all current entries, if the change log does not reach back far enough. Each
//!   page is at least as new as the version sent with the first page. The changes since that version follow
//!   the pages, and are skipped if a page already included them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use actix_memberlist::NodeId;
use serde::{Deserialize, Serialize};

use super::{Change, Event, NodeEntries, Registry, SLICE};
use crate::registry::entry::Record;

/// The maximum size of the changes or entries in one message, in bytes. A message of this size is processed
/// in less than a millisecond, and is within the limits of any node.
const MAX_PAGE_BYTES: usize = 32 << 10;

/// The estimated size of one registry change in bytes, excluding its strings.
const CHANGE_OVERHEAD: usize = 24;

/// The base limit on the number of nodes for which registry entries are stored. The limit counts both members
/// and non-members. The actual limit is this value plus twice the number of members. Updates about any
/// further nodes are dropped.
const MAX_UNKNOWN_NODES: usize = 1024;

/// The version of the sender's copy of one node's entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Known")]
pub(crate) struct NodeVersion {
    pub(crate) name: String,
    pub(crate) run: u64,
    pub(crate) version: u64,
    /// The highest registration number covered by the snapshot pages received so far. `None` unless a
    /// snapshot is being received.
    pub(crate) covered: Option<u64>,
}

impl Change {
    fn len(&self) -> usize {
        match self {
            Self::Up(record) => CHANGE_OVERHEAD + record.text(),
            Self::Down(_) => CHANGE_OVERHEAD,
        }
    }
}

/// Collects items from the start of `items` until their total size reaches `max_bytes`. The last item may
/// take the total over the limit.
fn page<T>(items: impl Iterator<Item = T>, mut max_bytes: usize, len: impl Fn(&T) -> usize) -> Vec<T> {
    let fits = |item: &T| {
        let fits = max_bytes > 0;
        max_bytes = max_bytes.saturating_sub(len(item));
        fits
    };
    items.take_while(fits).collect()
}

impl NodeVersion {
    pub(crate) fn id(&self) -> NodeId {
        NodeId::new(self.name.as_str(), self.run)
    }
}

/// The part of one node's entries that the receiver is missing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Update {
    pub(crate) name: String,
    pub(crate) run: u64,
    #[serde(rename = "news")]
    pub(crate) payload: UpdatePayload,
}

impl Update {
    /// Returns the number of changes or entries.
    pub(crate) fn len(&self) -> usize {
        match &self.payload {
            UpdatePayload::Changes(_, changes) => changes.len(),
            UpdatePayload::Page { entries, .. } => entries.len(),
        }
    }

    pub(crate) fn id(&self) -> NodeId {
        NodeId::new(self.name.as_str(), self.run)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "News")]
pub(crate) enum UpdatePayload {
    /// Consecutive changes to the node's entries, preceded by the version number of the first change.
    Changes(u64, Vec<Change>),
    /// One page of a snapshot taken at `version`. It holds entries whose registration numbers are above
    /// `after`. `ends` is set on the last page.
    Page { version: u64, after: u64, entries: Vec<(u64, Record)>, ends: bool },
}

impl Registry {
    /// Applies consecutive changes to a node's entries, of which the first has version `first`. If there are
    /// no changes, the call only records that the node's next change will have that version. Returns `false`
    /// if earlier changes are missing.
    pub(crate) fn apply(
        &mut self,
        node: &NodeId,
        first: u64,
        changes: Vec<Change>,
        events: &mut Vec<Event>,
    ) -> bool {
        let max_bytes = self.max_bytes;
        let Some(copy) = self.copy_of(node) else { return true };
        let next = copy.version + 1;
        copy.announced = copy.announced.max(first.saturating_add(changes.len() as u64).saturating_sub(1));
        // Limit the data accepted from a node that is not a member yet. The rest is pulled after it joins.
        let is_unknown_sender = !copy.present && copy.size.total > max_bytes / 64;
        if first > next || copy.covered.is_some() || is_unknown_sender {
            return false;
        }
        let known = (next - first) as usize;
        // Defer claims until the last change is applied, so that a claim that has already ended cannot
        // replace another claim.
        copy.is_confirmed &= changes.len() <= known + 1;
        for change in changes.into_iter().skip(known) {
            self.change(node, change, events);
        }
        self.confirm(node, events);
        true
    }

    /// Returns the local copy of a node's entries, and creates the copy if necessary. Returns `None` if the
    /// registry already stores too many copies for unknown nodes.
    fn copy_of(&mut self, node: &NodeId) -> Option<&mut NodeEntries> {
        if !self.nodes.contains_key(node) && self.nodes.len() >= 2 * self.members() + MAX_UNKNOWN_NODES {
            return None;
        }
        Some(self.nodes.entry(node.clone()).or_default())
    }

    /// Applies an update from a pull response. Returns whether anything changed.
    pub(crate) fn update(&mut self, update: Update, events: &mut Vec<Event>) -> bool {
        let node = NodeId::new(update.name, update.run);
        let state = |this: &Self| this.nodes.get(&node).map(|copy| (copy.version, copy.covered));
        let before = state(self);
        match update.payload {
            UpdatePayload::Changes(first, changes) => drop(self.apply(&node, first, changes, events)),
            UpdatePayload::Page { version, after, entries, ends } => {
                self.page(&node, version, after, entries, ends, events);
            }
        }
        state(self) != before
    }

    fn page(
        &mut self,
        node: &NodeId,
        version: u64,
        after: u64,
        mut entries: Vec<(u64, Record)>,
        ends: bool,
        events: &mut Vec<Event>,
    ) {
        // Entry numbers must increase, both within the page and relative to the previous page.
        let numbers = std::iter::once(after).chain(entries.iter().map(|(number, _)| *number));
        if !numbers.is_sorted_by(|one, next| one < next) || version > u64::MAX / 2 {
            return;
        }
        let Some(copy) = self.copy_of(node) else { return };
        let begins = after == 0 && copy.covered.is_none() && version > copy.version;
        if version < copy.version || !(begins || copy.covered == Some(after)) {
            return;
        }
        let log = if begins { std::mem::take(&mut copy.log) } else { VecDeque::new() };
        if begins {
            copy.version = version;
        }
        copy.announced = copy.announced.max(version);
        let last = entries.last().map_or(after, |(number, _)| *number);
        copy.covered = (!ends).then_some(last);
        let covered = (Bound::Excluded(after), Bound::Included(if ends { u64::MAX } else { last }));
        let has: BTreeSet<u64> = entries.iter().map(|(number, _)| *number).collect();
        let removed: Vec<u64> =
            copy.entries.range(covered).map(|(n, _)| *n).filter(|n| !has.contains(n)).take(SLICE).collect();
        // The page may end any number of entries. The next pull fetches the rest of it again.
        if let Some(last) = removed.get(SLICE - 1) {
            copy.covered = Some(*last);
            entries.retain(|(number, _)| number < last);
        }
        self.garbage.push(NodeEntries { log, ..NodeEntries::default() });
        for number in removed {
            self.remove(node, number, events);
        }
        for (number, record) in entries {
            self.add(node, number, record, events);
        }
    }

    /// Returns the locally known registry version of each current member that has registered anything.
    pub(crate) fn digest(&self) -> Vec<NodeVersion> {
        let present = self.nodes.iter().filter(|(_, copy)| copy.present && copy.version > 0);
        present.map(|(id, copy)| known(id, copy)).collect()
    }

    /// Returns the locally known registry version of each of the given nodes.
    pub(crate) fn known<'i>(&self, nodes: impl IntoIterator<Item = &'i NodeId>) -> Vec<NodeVersion> {
        let none = NodeEntries::default();
        nodes.into_iter().map(|id| known(id, self.nodes.get(id).unwrap_or(&none))).collect()
    }

    /// Records the registry versions that a peer has reported. Returns whether the local registry is missing
    /// any changes.
    pub(crate) fn is_behind(&mut self, others: &[NodeVersion]) -> bool {
        let mut behind = false;
        for other in others {
            let Some(copy) = self.copy_of(&other.id()) else { continue };
            copy.announced = copy.announced.max(other.version);
            behind |= copy.is_incomplete();
        }
        behind
    }

    /// Returns the locally known registry version of every node.
    pub(crate) fn all_known(&self) -> Vec<NodeVersion> {
        self.nodes.iter().map(|(id, copy)| known(id, copy)).collect()
    }

    /// Returns the current members for which some entries are known to be missing locally.
    pub(crate) fn incomplete(&self) -> Vec<NodeId> {
        let present = self.nodes.iter().filter(|(_, copy)| copy.present && copy.is_incomplete());
        present.map(|(id, _)| id.clone()).collect()
    }

    /// Returns the current members whose entries have not been confirmed as up to date since the member
    /// joined or rejoined.
    pub(crate) fn unconfirmed(&self) -> Vec<NodeId> {
        let present = self.nodes.iter().filter(|(_, copy)| copy.present && !copy.is_confirmed);
        present.map(|(id, _)| id.clone()).collect()
    }

    /// Returns whether any current member is unconfirmed or incomplete. A confirmation alone is not enough,
    /// because it may come from a peer that has just joined too, and that lacks the same entries.
    pub(crate) fn may_lack_entries(&self) -> bool {
        self.nodes.values().any(|copy| copy.present && (!copy.is_confirmed || copy.is_incomplete()))
    }

    /// Marks the local copy of a node's entries as up to date. The node's claims may have been hidden as
    /// possibly stale. Each such claim becomes visible, unless it loses to another claim.
    pub(crate) fn confirm(&mut self, node: &NodeId, events: &mut Vec<Event>) {
        let Some(copy) = self.nodes.get_mut(node) else { return };
        if !std::mem::replace(&mut copy.is_confirmed, true) {
            let waiting = self.hidden_claims.values().flatten().filter(|claim| claim.node == *node);
            for claim in waiting.cloned().collect::<Vec<_>>() {
                self.unhide(&claim);
                let claim = self.recreate(&claim);
                self.list(claim, events);
            }
        }
    }

    /// Returns the highest version of `node`'s entries that the node or any peer has announced.
    pub(crate) fn announced(&self, node: &NodeId) -> u64 {
        self.nodes.get(node).map_or(0, |copy| copy.announced)
    }

    /// Records that `node` has sent all its entries in response to a pull request.
    ///
    /// `announced` is the highest version announced for those entries at the time of the request. If the node
    /// sent a lower version, the announcement was wrong and is discarded.
    pub(crate) fn has_all_of(&mut self, node: &NodeId, announced: u64) {
        if let Some(copy) = self.nodes.get_mut(node).filter(|copy| copy.announced == announced) {
            copy.announced = copy.version;
        }
    }

    pub(crate) fn present_nodes(&self) -> impl Iterator<Item = &NodeId> {
        self.nodes.iter().filter(|(_, copy)| copy.present).map(|(id, _)| id)
    }

    /// Returns the number of current members.
    pub(crate) fn members(&self) -> usize {
        self.present_nodes().count()
    }

    /// Returns `from` and one page of this node's own registry changes, starting at version `from`.
    ///
    /// If there are no such changes, returns the next unused version and an empty list. The result is the
    /// same if the change log does not reach back to `from`.
    pub(crate) fn own_changes(&self, own: &NodeId, from: u64) -> (u64, Vec<Change>) {
        let next = self.version(own) + 1;
        let changes = self.nodes.get(own).and_then(|copy| copy.since(from));
        let changes = page(changes.into_iter().flatten(), MAX_PAGE_BYTES, |change| change.len());
        let changes: Vec<_> = changes.into_iter().cloned().collect();
        (if changes.is_empty() { next } else { from }, changes)
    }

    /// Returns the registry updates that a peer is missing, and a flag that is set if more updates remain.
    /// `theirs` lists the versions that the peer already has. If `of_all` is set, the updates also cover the
    /// members that `theirs` does not mention.
    pub(crate) fn missing(&self, theirs: &[NodeVersion], of_all: bool) -> (Vec<Update>, bool) {
        let asked: BTreeMap<NodeId, &NodeVersion> = theirs.iter().map(|known| (known.id(), known)).collect();
        let (mut updates, mut max_bytes, mut more) = (Vec::new(), MAX_PAGE_BYTES, false);
        for (id, copy) in &self.nodes {
            let known = asked.get(id);
            if copy.covered.is_some() || known.is_none() && !(of_all && copy.present) {
                continue;
            }
            let (version, covered) = known.map_or((0, None), |known| (known.version, known.covered));
            if copy.version < version || copy.version == version && covered.is_none() {
                continue;
            }
            if max_bytes == 0 {
                more = true;
                break;
            }
            let payload = copy.payload(version, covered, max_bytes);
            max_bytes = max_bytes.saturating_sub(payload.bytes());
            more |= !payload.is_all(copy.version);
            updates.push(Update { name: id.name().to_owned(), run: id.run(), payload });
        }
        (updates, more)
    }
}

fn known(id: &NodeId, copy: &NodeEntries) -> NodeVersion {
    let NodeEntries { version, covered, .. } = *copy;
    NodeVersion { name: id.name().to_owned(), run: id.run(), version, covered }
}

impl NodeEntries {
    /// Returns the next update for a peer whose copy of these entries is at `version`. The update is limited
    /// to about `max_bytes` bytes, but always includes at least one change or entry.
    fn payload(&self, version: u64, covered: Option<u64>, max_bytes: usize) -> UpdatePayload {
        if covered.is_none()
            && let Some(changes) = self.since(version + 1)
        {
            let changes = page(changes, max_bytes, |change| change.len());
            return UpdatePayload::Changes(version + 1, changes.into_iter().cloned().collect());
        }
        let after = covered.unwrap_or(0);
        let above = |number| self.entries.range((Bound::Excluded(number), Bound::Unbounded));
        let rest = above(after).map(|(number, entry)| (*number, entry.record.clone()));
        let entries = page(rest, max_bytes, |(_, record)| CHANGE_OVERHEAD + record.text());
        let last = entries.last().map_or(after, |(number, _)| *number);
        let ends = above(last).next().is_none();
        UpdatePayload::Page { version: self.version, after, entries, ends }
    }
}

impl UpdatePayload {
    fn bytes(&self) -> usize {
        match self {
            Self::Changes(_, changes) => changes.iter().map(Change::len).sum(),
            Self::Page { entries, .. } => {
                entries.iter().map(|(_, record)| CHANGE_OVERHEAD + record.text()).sum()
            }
        }
    }

    /// Returns whether this update contains all remaining changes up to `version`.
    fn is_all(&self, version: u64) -> bool {
        match self {
            Self::Changes(first, changes) => first + changes.len() as u64 > version,
            // The changes since the first page may still follow.
            Self::Page { .. } => false,
        }
    }
}
