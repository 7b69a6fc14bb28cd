//! Replication of registry entries between nodes.
//!
//! Each node gives its own changes consecutive version numbers. An entry's registration number is the version of the
//! change that created it. A peer's copy of a node's entries is correct if it includes all changes up to its version. A
//! copy is updated in one of two ways:
//!
//! - **Changes** that directly follow the copy's version.
//! - **Pages** of a snapshot of all current entries, if the change log does not reach back far enough. Each
//!   page is at least as new as the version sent with the first page. The changes since that version follow
//!   the pages, and are skipped if a page already included them.
//!
//! A copy is *confirmed* once it is known to be up to date, after its node has joined or rejoined. Until then, its
//! claims may be stale.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use actix_memberlist::NodeId;
use serde::{Deserialize, Serialize};

use super::{Change, EntryTable, Event, NodeEntries, SLICE};
use crate::registry::entry::{Entry, Record};

/// The maximum size of the changes or entries in one message, in bytes. A message of this size is processed
/// in less than a millisecond, and is within the limits of any node.
const MAX_PAGE_BYTES: usize = 32 << 10;

/// The estimated size of one registry change in bytes, excluding its strings.
const CHANGE_OVERHEAD: usize = 24;

/// The base limit on the number of nodes for which registry entries are stored. The limit counts both members
/// and non-members. The actual limit is this value plus twice the number of members. Updates about any
/// further nodes are dropped.
const MAX_UNKNOWN_NODES: usize = 1024;

/// A node that is not a member yet may use the registry's size limit divided by this number.
const NON_MEMBER_DIVISOR: usize = 64;

/// A page with a higher version is rejected, so that later changes cannot overflow the version.
const MAX_VERSION: u64 = u64::MAX / 2;

/// The version of the sender's copy of one node's entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Known")]
pub(crate) struct NodeVersion {
    /// The node's name. Together with `run`, it forms the node's [ID](Self::id).
    pub(crate) name: String,
    pub(crate) run: u64,
    pub(crate) version: u64,
    /// The highest registration number covered by the snapshot pages received so far. `None` unless a
    /// snapshot is being received.
    pub(crate) covered: Option<u64>,
}

impl NodeVersion {
    fn of(id: &NodeId, copy: &NodeEntries) -> Self {
        Self {
            name: id.name().to_owned(),
            run: id.run(),
            version: copy.version,
            covered: copy.snapshot_cursor,
        }
    }

    pub(crate) fn id(&self) -> NodeId {
        NodeId::new(self.name.as_str(), self.run)
    }
}

/// The part of one node's entries that the receiver is missing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Update {
    /// The node's name. Together with `run`, it forms the node's [ID](Self::id).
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

impl EntryTable {
    /// Applies consecutive changes to a node's entries, of which the first has version `first`. If there are
    /// no changes, the call only records that the node's next change will have that version. Returns `false`
    /// if the changes must be pulled instead, for example because earlier changes are missing.
    pub(crate) fn apply_changes(
        &mut self,
        node: &NodeId,
        first: u64,
        changes: Vec<Change>,
        events: &mut Vec<Event>,
    ) -> bool {
        let max_non_member_bytes = self.max_bytes / NON_MEMBER_DIVISOR;
        // If no copy can be created, `true` prevents a pull, whose response could not be stored either.
        let Some(copy) = self.get_or_create_copy(node) else { return true };
        let last = first.saturating_add(changes.len() as u64).saturating_sub(1);
        copy.announced_version = copy.announced_version.max(last);

        let next_version = copy.version + 1;
        let has_gap = first > next_version;
        let is_receiving_snapshot = copy.snapshot_cursor.is_some();
        // Limit the data accepted from a node that is not a member yet. The rest is pulled after it joins.
        let exceeds_limit = !copy.is_present && copy.size.total > max_non_member_bytes;
        if has_gap || is_receiving_snapshot || exceeds_limit {
            return false;
        }

        // The claims of an unconfirmed copy replace no other claims. Keep the copy unconfirmed until the last change
        // is applied, because a later change may end a claim that an earlier change adds.
        let already_applied = (next_version - first) as usize;
        let has_several_new_changes = changes.len() > already_applied + 1;
        if has_several_new_changes {
            copy.is_confirmed = false;
        }
        for change in changes.into_iter().skip(already_applied) {
            self.apply_change(node, change, events);
        }
        self.confirm(node, events);
        true
    }

    /// Returns the local copy of a node's entries, and creates the copy if necessary. Returns `None` if the
    /// registry already stores too many copies for unknown nodes.
    fn get_or_create_copy(&mut self, node: &NodeId) -> Option<&mut NodeEntries> {
        if !self.nodes.contains_key(node) && self.nodes.len() >= 2 * self.member_count() + MAX_UNKNOWN_NODES {
            return None;
        }
        Some(self.nodes.entry(node.clone()).or_default())
    }

    /// Applies an update from a pull response. Returns whether anything changed.
    pub(crate) fn apply_update(&mut self, update: Update, events: &mut Vec<Event>) -> bool {
        let node = NodeId::new(update.name, update.run);
        let progress_before = self.progress(&node);
        match update.payload {
            UpdatePayload::Changes(first, changes) => {
                self.apply_changes(&node, first, changes, events);
            }
            UpdatePayload::Page { version, after, entries, ends: is_last_page } => {
                self.apply_page(&node, version, after, entries, is_last_page, events);
            }
        }
        self.progress(&node) != progress_before
    }

    /// Returns the version and the snapshot cursor of the copy of a node's entries.
    fn progress(&self, node: &NodeId) -> Option<(u64, Option<u64>)> {
        self.nodes.get(node).map(|copy| (copy.version, copy.snapshot_cursor))
    }

    /// Applies an [`UpdatePayload::Page`], which replaces a range of the copy's entries. Ignores a page that neither
    /// begins a newer snapshot nor continues the current snapshot.
    fn apply_page(
        &mut self,
        node: &NodeId,
        version: u64,
        after: u64,
        mut entries: Vec<(u64, Record)>,
        is_last_page: bool,
        events: &mut Vec<Event>,
    ) {
        if !is_valid_page(version, after, &entries) {
            return;
        }

        let Some(copy) = self.get_or_create_copy(node) else { return };
        let is_first_page = after == 0 && copy.snapshot_cursor.is_none() && version > copy.version;
        let is_next_page = copy.snapshot_cursor == Some(after) && version >= copy.version;
        if !is_first_page && !is_next_page {
            return;
        }

        // The log must end at the copy's version, so a jump to the snapshot's version invalidates the log.
        let mut old_log = VecDeque::new();
        if is_first_page {
            old_log = std::mem::take(&mut copy.log);
            copy.version = version;
        }
        copy.announced_version = copy.announced_version.max(version);

        // The cursor must move first, because it limits the range in which `missing_from_page` looks.
        let last_number = entries.last().map_or(after, |(number, _)| *number);
        copy.snapshot_cursor = if is_last_page { None } else { Some(last_number) };
        let ended = copy.missing_from_page(after, &entries);

        // A page may end any number of entries, but one step removes only a slice of them. The next pull fetches the
        // rest of the page again.
        if let Some(&last_ended) = ended.get(SLICE - 1) {
            copy.snapshot_cursor = Some(last_ended);
            entries.retain(|(number, _)| *number < last_ended);
        }

        // Freeing a long log takes time, so it goes into the garbage, wrapped in an otherwise empty copy.
        self.garbage.push(NodeEntries { log: old_log, ..NodeEntries::default() });
        for number in ended {
            self.remove(node, number, events);
        }
        for (number, record) in entries {
            self.add(node, number, record, events);
        }
    }

    /// Returns the locally known registry version of each current member that has registered anything.
    pub(crate) fn digest(&self) -> Vec<NodeVersion> {
        let members = self.nodes.iter().filter(|(_, copy)| copy.is_present && copy.version > 0);
        members.map(|(id, copy)| NodeVersion::of(id, copy)).collect()
    }

    /// Returns the locally known registry version of each of the given nodes.
    pub(crate) fn versions_of(&self, nodes: &[NodeId]) -> Vec<NodeVersion> {
        let empty = NodeEntries::default();
        nodes.iter().map(|id| NodeVersion::of(id, self.nodes.get(id).unwrap_or(&empty))).collect()
    }

    /// Returns the locally known registry version of every node.
    pub(crate) fn all_versions(&self) -> Vec<NodeVersion> {
        self.nodes.iter().map(|(id, copy)| NodeVersion::of(id, copy)).collect()
    }

    /// Records the registry versions that a peer has reported. Returns whether the local registry is missing
    /// any changes.
    pub(crate) fn record_digest(&mut self, digest: &[NodeVersion]) -> bool {
        let mut is_behind = false;
        for reported in digest {
            let Some(copy) = self.get_or_create_copy(&reported.id()) else { continue };
            copy.announced_version = copy.announced_version.max(reported.version);
            is_behind |= copy.is_incomplete();
        }
        is_behind
    }

    /// Returns the current members for which some entries are known to be missing locally.
    pub(crate) fn incomplete(&self) -> Vec<NodeId> {
        let members = self.nodes.iter().filter(|(_, copy)| copy.is_present && copy.is_incomplete());
        members.map(|(id, _)| id.clone()).collect()
    }

    /// Returns the current members whose entries have not been confirmed as up to date since the member
    /// joined or rejoined.
    pub(crate) fn unconfirmed(&self) -> Vec<NodeId> {
        let members = self.nodes.iter().filter(|(_, copy)| copy.is_present && !copy.is_confirmed);
        members.map(|(id, _)| id.clone()).collect()
    }

    /// Returns whether any current member is unconfirmed or incomplete. A confirmation alone is not enough,
    /// because it may come from a peer that has just joined too, and that lacks the same entries.
    pub(crate) fn may_lack_entries(&self) -> bool {
        self.nodes.values().any(|copy| copy.is_present && (!copy.is_confirmed || copy.is_incomplete()))
    }

    /// Marks the local copy of a node's entries as up to date. The node's claims may have been hidden as
    /// possibly stale. Each such claim becomes visible, unless it loses to another claim.
    pub(crate) fn confirm(&mut self, node: &NodeId, events: &mut Vec<Event>) {
        let Some(copy) = self.nodes.get_mut(node) else { return };
        if copy.is_confirmed {
            return;
        }
        copy.is_confirmed = true;

        let hidden_claims = self.hidden_claims.values().flatten();
        let claims_of_node: Vec<_> = hidden_claims.filter(|claim| claim.node == *node).cloned().collect();
        for claim in claims_of_node {
            self.list_hidden_claim(&claim, events);
        }
    }

    /// Returns the highest version of `node`'s entries that the node or any peer has announced.
    pub(crate) fn announced_version(&self, node: &NodeId) -> u64 {
        self.nodes.get(node).map_or(0, |copy| copy.announced_version)
    }

    /// Records that `node` has sent all its entries in response to a pull request.
    ///
    /// `announced_version` is the highest version announced for those entries at the time of the request. If the node
    /// sent a lower version, the announcement was wrong and is discarded. A newer announcement that has arrived since
    /// the request is kept.
    pub(crate) fn record_final_response(&mut self, node: &NodeId, announced_version: u64) {
        if let Some(copy) = self.nodes.get_mut(node)
            && copy.announced_version == announced_version
        {
            copy.announced_version = copy.version;
        }
    }

    pub(crate) fn present_nodes(&self) -> impl Iterator<Item = &NodeId> {
        self.nodes.iter().filter(|(_, copy)| copy.is_present).map(|(id, _)| id)
    }

    /// Returns the number of current members.
    pub(crate) fn member_count(&self) -> usize {
        self.present_nodes().count()
    }

    /// Returns `first` and one page of this node's own registry changes, starting at version `first`.
    ///
    /// If there are no such changes, returns the next unused version and an empty list. The result is the
    /// same if the change log does not reach back to `first`.
    pub(crate) fn local_changes(&self, local_id: &NodeId, first: u64) -> (u64, Vec<Change>) {
        let copy = self.nodes.get(local_id);
        let changes = copy.and_then(|copy| copy.page_of_changes(first, MAX_PAGE_BYTES));
        match changes {
            Some(changes) if !changes.is_empty() => (first, changes),
            _ => (self.version(local_id) + 1, Vec::new()),
        }
    }

    /// Returns the registry updates that a peer is missing, and a flag that is set if more updates remain.
    /// `peer_versions` lists the versions that the peer already has. If `covers_all_members` is set, the updates also
    /// cover the members that this list does not mention.
    pub(crate) fn missing_updates(
        &self,
        peer_versions: &[NodeVersion],
        covers_all_members: bool,
    ) -> (Vec<Update>, bool) {
        let peer_versions: BTreeMap<NodeId, &NodeVersion> =
            peer_versions.iter().map(|version| (version.id(), version)).collect();

        let mut updates = Vec::new();
        let mut bytes_left = MAX_PAGE_BYTES;
        let mut has_more = false;
        for (id, copy) in &self.nodes {
            let (peer_version, peer_cursor) = match peer_versions.get(id) {
                Some(known) => (known.version, known.covered),
                None if covers_all_members && copy.is_present => (0, None),
                None => continue,
            };
            if !copy.has_update_for(peer_version, peer_cursor) {
                continue;
            }
            if bytes_left == 0 {
                has_more = true;
                break;
            }

            let payload = copy.next_payload(peer_version, peer_cursor, bytes_left);
            bytes_left = bytes_left.saturating_sub(payload.bytes());
            has_more |= !payload.reaches(copy.version);
            updates.push(Update { name: id.name().to_owned(), run: id.run(), payload });
        }
        (updates, has_more)
    }
}

impl NodeEntries {
    /// Returns the registration numbers of up to [`SLICE`] entries that have ended, because a page covers them but
    /// does not contain them. The page covers the numbers above `after`, up to the snapshot cursor if there is one.
    fn missing_from_page(&self, after: u64, page: &[(u64, Record)]) -> Vec<u64> {
        let in_page: BTreeSet<u64> = page.iter().map(|(number, _)| *number).collect();
        let end = self.snapshot_cursor.unwrap_or(u64::MAX);
        let covered = self.entries.range((Excluded(after), Included(end))).map(|(number, _)| *number);
        covered.filter(|number| !in_page.contains(number)).take(SLICE).collect()
    }

    /// Returns whether this copy can advance a peer's copy that has the given version and snapshot cursor.
    fn has_update_for(&self, peer_version: u64, peer_cursor: Option<u64>) -> bool {
        // A copy that has received only a part of a snapshot cannot serve as a source.
        if self.snapshot_cursor.is_some() {
            return false;
        }
        let peer_needs_more_pages = self.version == peer_version && peer_cursor.is_some();
        self.version > peer_version || peer_needs_more_pages
    }

    /// Returns the next update for a peer's copy that has the given version and snapshot cursor. The update is limited
    /// to about `max_bytes` bytes, but always includes at least one change or entry.
    fn next_payload(&self, peer_version: u64, peer_cursor: Option<u64>, max_bytes: usize) -> UpdatePayload {
        // Changes are preferred, unless the peer is in the middle of a snapshot or the log is too short.
        if peer_cursor.is_none()
            && let Some(changes) = self.page_of_changes(peer_version + 1, max_bytes)
        {
            return UpdatePayload::Changes(peer_version + 1, changes);
        }

        let after = peer_cursor.unwrap_or(0);
        let records = self.entries_above(after).map(|(number, entry)| (*number, entry.record.clone()));
        let entries = take_page(records, max_bytes, |(_, record)| record_bytes(record));

        let last_number = entries.last().map_or(after, |(number, _)| *number);
        let is_last_page = self.entries_above(last_number).next().is_none();
        UpdatePayload::Page { version: self.version, after, entries, ends: is_last_page }
    }

    /// Returns about `max_bytes` of changes from version `first` onwards, or `None` if the log does not reach back
    /// that far.
    fn page_of_changes(&self, first: u64, max_bytes: usize) -> Option<Vec<Change>> {
        let page = take_page(self.changes_since(first)?, max_bytes, |change| change.bytes());
        Some(page.into_iter().cloned().collect())
    }

    fn entries_above(&self, number: u64) -> impl Iterator<Item = (&u64, &Arc<Entry>)> {
        self.entries.range((Excluded(number), Unbounded))
    }
}

/// Returns whether a page's version is plausible, and its registration numbers increase from `after` onwards.
fn is_valid_page(version: u64, after: u64, entries: &[(u64, Record)]) -> bool {
    let numbers = std::iter::once(after).chain(entries.iter().map(|(number, _)| *number));
    let is_ascending = numbers.is_sorted_by(|previous, next| previous < next);
    is_ascending && version <= MAX_VERSION
}

/// Collects items from the start of `items` until their total size reaches `max_bytes`. The last item may
/// take the total over the limit.
fn take_page<T>(items: impl Iterator<Item = T>, max_bytes: usize, bytes_of: impl Fn(&T) -> usize) -> Vec<T> {
    let mut page = Vec::new();
    let mut bytes = 0;
    for item in items {
        if bytes >= max_bytes {
            break;
        }
        bytes += bytes_of(&item);
        page.push(item);
    }
    page
}

/// Returns the estimated size of a record in a message.
fn record_bytes(record: &Record) -> usize {
    CHANGE_OVERHEAD + record.text_len()
}

impl Change {
    /// Returns the estimated size of this change in a message.
    fn bytes(&self) -> usize {
        match self {
            Self::Up(record) => record_bytes(record),
            Self::Down(_) => CHANGE_OVERHEAD,
        }
    }
}

impl UpdatePayload {
    fn bytes(&self) -> usize {
        match self {
            Self::Changes(_, changes) => changes.iter().map(Change::bytes).sum(),
            Self::Page { entries, .. } => entries.iter().map(|(_, record)| record_bytes(record)).sum(),
        }
    }

    /// Returns whether this update contains all remaining changes up to `version`.
    fn reaches(&self, version: u64) -> bool {
        match self {
            Self::Changes(first, changes) => first + changes.len() as u64 > version,
            // The changes since the first page may still follow.
            Self::Page { .. } => false,
        }
    }
}
