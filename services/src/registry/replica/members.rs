//! Shows and hides the entries of a node when it joins, fails or becomes unreachable.
//!
//! A node may have 100,000 entries. One call therefore changes at most [`SLICE`] of them, and
//! [`settle`](Registry::settle) continues with the rest.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use actix_memberlist::NodeId;

use super::{Event, MIN_LOG_LEN, RETENTION, Registry, SLICE};
use crate::registry::entry::{Ended, Entry};

/// A change to the membership of a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Transition {
    Joined,
    /// This node is in contact with a peer that has been running without it, for example after a partition.
    Reconnected,
    Gone(NodeId, Ended),
}

/// Divides a node's entries into those with lower registration numbers, which have some property, and the rest.
/// It can change direction at any time.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Boundary(u64);

impl Boundary {
    pub(super) const ALL: Self = Self(u64::MAX);
    const NONE: Self = Self(0);

    pub(super) fn includes(self, number: u64) -> bool {
        number < self.0
    }

    fn target(includes_all: bool) -> Self {
        if includes_all { Self::ALL } else { Self::NONE }
    }

    /// Moves by one slice towards including all entries or none. Returns the entries that have changed sides.
    fn advance(&mut self, entries: &BTreeMap<u64, Arc<Entry>>, includes_all: bool) -> Vec<Arc<Entry>> {
        let mut slice: Vec<_> = if includes_all {
            entries.range(self.0..u64::MAX).take(SLICE).map(|(_, entry)| entry.clone()).collect()
        } else {
            entries.range(..self.0).rev().take(SLICE).map(|(_, entry)| entry.clone()).collect()
        };
        let last = slice.get(SLICE - 1);
        *self = last.map_or(Self::target(includes_all), |last| Self(last.number + u64::from(includes_all)));
        if !includes_all {
            slice.reverse();
        }
        slice
    }
}

impl Registry {
    /// Marks a node as a present member. Its entries become visible, and the entries of its earlier instances
    /// are removed.
    pub(crate) fn present(&mut self, node: &NodeId, at: Instant, events: &mut Vec<Event>) {
        let instances = NodeId::new(node.name(), 0)..=NodeId::new(node.name(), u64::MAX);
        let earlier = self.nodes.range(instances).map(|(id, _)| id).filter(|id| *id != node);
        for id in earlier.cloned().collect::<Vec<_>>() {
            self.gone(&id, Ended::NodeDead, at, events);
            self.nodes.entry(id.clone()).and_modify(|copy| copy.is_replaced = true);
            self.advance(&id, events);
        }
        let copy = self.nodes.entry(node.clone()).or_default();
        (copy.absent, copy.is_replaced) = (None, false);
        if !std::mem::replace(&mut copy.present, true) {
            self.size += copy.size;
            let was_dead = copy.ended.take() == Some(Ended::NodeDead);
            self.transitions.push(if was_dead { Transition::Reconnected } else { Transition::Joined });
            self.advance(node, events);
        }
    }

    /// Marks a node as dead or departed. Its entries are hidden until it rejoins.
    pub(crate) fn gone(&mut self, node: &NodeId, why: Ended, at: Instant, events: &mut Vec<Event>) {
        let Some(copy) = self.nodes.get_mut(node).filter(|copy| copy.present) else { return };
        (copy.present, copy.absent, copy.ended, copy.is_confirmed) = (false, Some(at), Some(why), false);
        copy.unreachable.store(false, Relaxed);
        self.size -= copy.size;
        self.transitions.push(Transition::Gone(node.clone(), why));
        self.advance(node, events);
    }

    /// Records whether a member is unreachable. Returns the first visible entries whose watchers must be notified.
    pub(crate) fn set_unreachable(&mut self, node: &NodeId, is_unreachable: bool) -> Vec<Arc<Entry>> {
        let Some(copy) = self.nodes.get_mut(node).filter(|copy| copy.present) else { return Vec::new() };
        copy.unreachable.store(is_unreachable, Relaxed);
        let mut entries = copy.reported_unreachable.advance(&copy.entries, is_unreachable);
        if copy.reported_unreachable != Boundary::target(is_unreachable) {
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
        unsettled.all(|copy| !copy.present || copy.listed == Boundary::ALL)
    }

    /// Applies a change to the membership to the next slice of entries. Returns the same as
    /// [`set_unreachable`](Self::set_unreachable).
    pub(crate) fn settle(&mut self, events: &mut Vec<Event>) -> Vec<Arc<Entry>> {
        let Some(node) = self.unsettled.pop_first() else { return Vec::new() };
        self.advance(&node, events);
        let is_unreachable = self.nodes.get(&node).is_some_and(|copy| copy.unreachable.load(Relaxed));
        self.set_unreachable(&node, is_unreachable)
    }

    /// Shows or hides the next slice of a node's entries.
    fn advance(&mut self, node: &NodeId, events: &mut Vec<Event>) {
        let Some(copy) = self.nodes.get_mut(node) else { return };
        let (is_present, why) = (copy.present, copy.ended.unwrap_or(Ended::NodeDead));
        let entries = copy.listed.advance(&copy.entries, is_present);
        if !is_present {
            copy.reported_unreachable = copy.reported_unreachable.min(copy.listed);
        }
        if copy.listed != Boundary::target(is_present) {
            self.unsettled.insert(node.clone());
        } else if copy.is_replaced {
            self.garbage.extend(self.nodes.remove(node));
        }
        for entry in entries {
            if is_present {
                let entry = if entry.ended.get().is_some() { self.recreate(&entry) } else { entry };
                self.list(entry, events);
            } else {
                self.unlist(&entry, why, events);
            }
        }
    }

    /// Moves this node's own entries from its old instance ID to its new one. The entries keep their
    /// registration numbers. The move is not sliced, because local registrations must never be half visible.
    pub(crate) fn rename(&mut self, before: &NodeId, after: &NodeId, at: Instant, events: &mut Vec<Event>) {
        let transitions = self.transitions.len();
        self.gone(before, Ended::NodeLeft, at, events);
        while self.unsettled.remove(before) {
            self.advance(before, events);
        }
        if let Some(mut copy) = self.nodes.remove(before) {
            for entry in copy.entries.values_mut() {
                *entry = Arc::new(entry.renewed(after));
            }
            (copy.announced, copy.is_confirmed) = (copy.version, true);
            self.nodes.insert(after.clone(), copy);
            self.present(after, at, events);
        }
        while self.unsettled.remove(after) {
            self.advance(after, events);
        }
        self.transitions.truncate(transitions);
    }

    /// Drops the entries of the nodes that have been dead or departed for longer than `RETENTION`.
    pub(crate) fn forget(&mut self, at: Instant) {
        self.nodes.retain(|_, copy| {
            let is_needed = copy.present
                || at.saturating_duration_since(*copy.absent.get_or_insert(at)) < RETENTION
                || copy.listed != Boundary::NONE;
            if !is_needed {
                self.garbage.push(std::mem::take(copy));
            }
            is_needed
        });
        if self.kinds.len() > MIN_LOG_LEN {
            self.kinds.retain(|kind| Arc::strong_count(kind) > 1);
        }
    }

    /// Returns the dropped copies, and their number of entries and changes. Freeing them may take long.
    pub(crate) fn take_garbage(&mut self) -> (impl Send + use<>, usize) {
        let len = self.garbage.iter().map(|copy| copy.entries.len() + copy.log.len()).sum();
        (std::mem::take(&mut self.garbage), len)
    }
}
