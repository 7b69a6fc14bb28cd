//! Updates the entries of a node when it joins, fails or becomes unreachable.
//!
//! A node may have 100,000 entries. One call therefore changes at most [`SLICE`] of them, and
//! [`settle`](EntryTable::settle) continues with the rest. A node is *unsettled* until all its entries are done. A
//! [`Boundary`] records how far the work has got.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use actix_memberlist::NodeId;

use super::{EntryTable, Event, RETENTION, SLICE};
use crate::registry::entry::{Ended, Entry};

/// The unused KINDs are dropped only if more than this many KINDs are interned.
const MAX_KINDS: usize = 256;

/// A change to the membership of a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Transition {
    Joined,
    /// This node is in contact with a peer that has been running without it, for example after a partition.
    Reconnected,
    Gone(NodeId, Ended),
}

/// The part of a node's entries that has some property, such as being listed. These are the entries whose
/// registration numbers are below `end`. The boundary moves in slices, and can change direction at any time.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Boundary {
    end: u64,
}

impl Boundary {
    pub(super) const ALL: Self = Self { end: u64::MAX };
    const NONE: Self = Self { end: 0 };

    pub(super) fn includes(self, number: u64) -> bool {
        number < self.end
    }

    /// Moves by one slice towards `target`, which is `ALL` or `NONE`. Returns the entries that have changed sides, in
    /// ascending order. After a full slice, the boundary stops next to that slice. A shorter slice was the last, so
    /// the boundary then jumps to `target`.
    fn move_towards(&mut self, target: Self, entries: &BTreeMap<u64, Arc<Entry>>) -> Vec<Arc<Entry>> {
        if target == Self::ALL { self.grow(entries) } else { self.shrink(entries) }
    }

    fn grow(&mut self, entries: &BTreeMap<u64, Arc<Entry>>) -> Vec<Arc<Entry>> {
        let excluded = entries.range(self.end..u64::MAX).map(|(_, entry)| entry);
        let slice: Vec<_> = excluded.take(SLICE).cloned().collect();
        *self = match slice.get(SLICE - 1) {
            Some(highest) => Self { end: highest.number + 1 },
            None => Self::ALL,
        };
        slice
    }

    fn shrink(&mut self, entries: &BTreeMap<u64, Arc<Entry>>) -> Vec<Arc<Entry>> {
        let included = entries.range(..self.end).map(|(_, entry)| entry);
        let mut slice: Vec<_> = included.rev().take(SLICE).cloned().collect();
        *self = match slice.get(SLICE - 1) {
            Some(lowest) => Self { end: lowest.number },
            None => Self::NONE,
        };
        slice.reverse();
        slice
    }
}

impl EntryTable {
    /// Marks a node as a present member. Its entries become visible, and the entries of its earlier instances
    /// are removed.
    pub(crate) fn mark_present(&mut self, node: &NodeId, now: Instant, events: &mut Vec<Event>) {
        self.remove_other_instances(node, now, events);

        let copy = self.nodes.entry(node.clone()).or_default();
        copy.absent_since = None;
        copy.is_replaced = false;
        if copy.is_present {
            return;
        }

        copy.is_present = true;
        self.size += copy.size;
        let transition = match copy.absence_reason.take() {
            // The same instance was declared dead, so it has kept running without this node.
            Some(Ended::NodeDead) => Transition::Reconnected,
            _ => Transition::Joined,
        };
        self.transitions.push(transition);
        self.update_listing(node, events);
    }

    /// Removes the entries of the nodes that have the same name as `node`, but another ID.
    fn remove_other_instances(&mut self, node: &NodeId, now: Instant, events: &mut Vec<Event>) {
        let same_name = NodeId::new(node.name(), 0)..=NodeId::new(node.name(), u64::MAX);
        let instances = self.nodes.range(same_name).map(|(id, _)| id);
        let other_instances: Vec<NodeId> = instances.filter(|id| *id != node).cloned().collect();

        for instance in &other_instances {
            self.mark_gone(instance, Ended::NodeDead, now, events);
            if let Some(copy) = self.nodes.get_mut(instance) {
                copy.is_replaced = true;
            }
            // This discards the copy, even if the instance was gone already.
            self.update_listing(instance, events);
        }
    }

    /// Marks a node as dead or departed. Its entries are unlisted until it rejoins.
    pub(crate) fn mark_gone(&mut self, node: &NodeId, reason: Ended, now: Instant, events: &mut Vec<Event>) {
        let Some(copy) = self.nodes.get_mut(node).filter(|copy| copy.is_present) else { return };
        copy.is_present = false;
        copy.absent_since = Some(now);
        copy.absence_reason = Some(reason);
        copy.is_confirmed = false;
        copy.unreachable.store(false, Relaxed);

        self.size -= copy.size;
        self.transitions.push(Transition::Gone(node.clone(), reason));
        self.update_listing(node, events);
    }

    /// Records whether a member is unreachable. Returns the next slice of visible entries whose watchers must be
    /// notified of that.
    pub(crate) fn set_unreachable(&mut self, node: &NodeId, is_unreachable: bool) -> Vec<Arc<Entry>> {
        let Some(copy) = self.nodes.get_mut(node).filter(|copy| copy.is_present) else { return Vec::new() };
        copy.unreachable.store(is_unreachable, Relaxed);

        let target = if is_unreachable { Boundary::ALL } else { Boundary::NONE };
        let mut entries = copy.reported_unreachable.move_towards(target, &copy.entries);
        if copy.reported_unreachable != target {
            self.unsettled.insert(node.clone());
        }

        entries.retain(|entry| self.names.contains(entry));
        entries
    }

    /// Returns whether all changes to the membership have been applied to all entries.
    pub(crate) fn is_settled(&self) -> bool {
        self.unsettled.is_empty()
    }

    /// Returns whether the entries of all members are visible. Otherwise a name may only appear to be free.
    pub(crate) fn shows_all_members(&self) -> bool {
        let mut unsettled = self.unsettled.iter().filter_map(|node| self.nodes.get(node));
        unsettled.all(|copy| !copy.is_present || copy.listed == Boundary::ALL)
    }

    /// Applies a change to the membership to the next slice of entries. Returns the entries whose watchers must be
    /// notified of a change in reachability.
    pub(crate) fn settle(&mut self, events: &mut Vec<Event>) -> Vec<Arc<Entry>> {
        let Some(node) = self.unsettled.pop_first() else { return Vec::new() };
        self.update_listing(&node, events);

        // Setting the same value again continues with the next slice.
        let is_unreachable = self.nodes.get(&node).is_some_and(|copy| copy.unreachable.load(Relaxed));
        self.set_unreachable(&node, is_unreachable)
    }

    /// Lists the next slice of a node's entries if the node is present, and unlists it otherwise. If entries remain,
    /// the node becomes unsettled. The copy of a replaced instance is discarded after its last slice.
    fn update_listing(&mut self, node: &NodeId, events: &mut Vec<Event>) {
        let Some(copy) = self.nodes.get_mut(node) else { return };
        let is_present = copy.is_present;
        let absence_reason = copy.absence_reason.unwrap_or(Ended::NodeDead);

        let target = if is_present { Boundary::ALL } else { Boundary::NONE };
        let entries = copy.listed.move_towards(target, &copy.entries);
        if !is_present {
            // An unlisted entry has ended, so watchers no longer regard it as unreachable. `min` yields the entries
            // that are within both boundaries.
            copy.reported_unreachable = copy.reported_unreachable.min(copy.listed);
        }

        if copy.listed != target {
            self.unsettled.insert(node.clone());
        } else if copy.is_replaced
            && let Some(replaced) = self.nodes.remove(node)
        {
            self.garbage.push(replaced);
        }

        for entry in entries {
            if is_present {
                let has_ended = entry.ended.get().is_some();
                let entry = if has_ended { self.recreate(&entry) } else { entry };
                self.list(entry, events);
            } else {
                self.unlist(&entry, absence_reason, events);
            }
        }
    }

    /// Lists or unlists all remaining slices of a node's entries.
    fn finish_listing(&mut self, node: &NodeId, events: &mut Vec<Event>) {
        while self.unsettled.remove(node) {
            self.update_listing(node, events);
        }
    }

    /// Moves this node's own entries from its old instance ID to its new one. The entries keep their
    /// registration numbers. The move is not sliced, because local registrations must never be half visible.
    pub(crate) fn rename(&mut self, old_id: &NodeId, new_id: &NodeId, now: Instant, events: &mut Vec<Event>) {
        let earlier_transitions = self.transitions.len();

        self.mark_gone(old_id, Ended::NodeLeft, now, events);
        self.finish_listing(old_id, events);

        if let Some(mut copy) = self.nodes.remove(old_id) {
            for entry in copy.entries.values_mut() {
                *entry = Arc::new(entry.renewed(new_id));
            }
            copy.mark_authoritative();
            self.nodes.insert(new_id.clone(), copy);
            self.mark_present(new_id, now, events);
        }
        self.finish_listing(new_id, events);

        // Transitions describe peers, so discard those of this node.
        self.transitions.truncate(earlier_transitions);
    }

    /// Drops the entries of the nodes that have been dead or departed for longer than `RETENTION`, and the interned
    /// KINDs that no entry uses.
    pub(crate) fn forget_expired(&mut self, now: Instant) {
        self.nodes.retain(|_, copy| {
            if copy.is_present {
                return true;
            }
            // A node that has never been a member counts as absent from the first check onwards.
            let absent_since = *copy.absent_since.get_or_insert(now);
            let may_return = now.saturating_duration_since(absent_since) < RETENTION;
            let is_being_unlisted = copy.listed != Boundary::NONE;
            let is_needed = may_return || is_being_unlisted;
            if !is_needed {
                self.garbage.push(std::mem::take(copy));
            }
            is_needed
        });

        if self.kinds.len() > MAX_KINDS {
            self.kinds.retain(|kind| Arc::strong_count(kind) > 1);
        }
    }

    /// Returns the dropped copies, and their number of entries and changes. Freeing them may take long.
    pub(crate) fn take_garbage(&mut self) -> (impl Send + use<>, usize) {
        let len = self.garbage.iter().map(|copy| copy.entries.len() + copy.log.len()).sum();
        (std::mem::take(&mut self.garbage), len)
    }
}
