//! The index of the visible entries, by name.

use std::cmp::Ordering;
use std::collections::{BTreeSet, HashMap};
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::sync::Arc;

use crate::registry::entry::{Entry, Pattern};

#[derive(Default)]
pub(super) struct Names {
    /// A hash map is used because a lookup among 100,000 names takes twice as long in a tree.
    entries: HashMap<Arc<str>, OfName>,
    /// The keys of `entries` in sorted order, for prefix patterns.
    order: BTreeSet<Arc<str>>,
}

/// The entries of one name. Most names have a single entry, which needs no tree.
enum OfName {
    One(Ordered),
    Many(BTreeSet<Ordered>),
}

/// An entry that is compared by its [position](Entry::position).
#[derive(Clone)]
struct Ordered(Arc<Entry>);

impl Ord for Ordered {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.position().cmp(&other.0.position())
    }
}

impl PartialOrd for Ordered {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Ordered {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Ordered {}

impl Names {
    /// Returns the stored copy of a name, which new entries can share.
    pub(super) fn shared(&self, name: &str) -> Option<&Arc<str>> {
        self.entries.get_key_value(name).map(|(name, _)| name)
    }

    /// Returns the entries of a name, ordered by their [position](Entry::position).
    pub(super) fn get<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a> {
        self.starting_at(name, Unbounded)
    }

    fn starting_at<'a>(
        &'a self,
        name: &str,
        start: Bound<Ordered>,
    ) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a> {
        let (one, many) = match self.entries.get(name) {
            Some(OfName::One(entry)) if matches!(&start, Excluded(start) if entry <= start) => (None, None),
            Some(OfName::One(entry)) => (Some(entry), None),
            Some(OfName::Many(entries)) => (None, Some(entries.range((start, Unbounded)))),
            None => (None, None),
        };
        one.into_iter().chain(many.into_iter().flatten()).map(|entry| &entry.0)
    }

    /// Returns the entries that match a pattern, ordered by name and position. Starts after the entry `after`.
    pub(super) fn matching<'a>(
        &'a self,
        pattern: &'a Pattern,
        after: Option<&'a Arc<Entry>>,
    ) -> impl Iterator<Item = &'a Arc<Entry>> {
        let first = after.map_or(pattern.text.as_str(), |after| after.name());
        let names = self.order.range::<str, _>((Included(first), Unbounded));
        names.take_while(|name| pattern.matches(name)).flat_map(move |name| {
            let after = after.filter(|after| after.name() == &**name);
            self.starting_at(name, after.map_or(Unbounded, |after| Excluded(Ordered(after.clone()))))
        })
    }

    pub(super) fn contains(&self, entry: &Arc<Entry>) -> bool {
        let known = match self.entries.get(entry.name()) {
            Some(OfName::One(known)) => Some(known),
            Some(OfName::Many(entries)) => entries.get(&Ordered(entry.clone())),
            None => None,
        };
        known.is_some_and(|known| Arc::ptr_eq(&known.0, entry))
    }

    #[expect(clippy::mutable_key_type, reason = "the position of an entry never changes")]
    pub(super) fn insert(&mut self, entry: Arc<Entry>) {
        let (name, entry) = (entry.record.name.clone(), Ordered(entry));
        match self.entries.get_mut(&name) {
            Some(OfName::Many(entries)) => drop(entries.insert(entry)),
            Some(OfName::One(first)) => {
                let both = BTreeSet::from([first.clone(), entry]);
                self.entries.insert(name, OfName::Many(both));
            }
            None => {
                self.order.insert(name.clone());
                self.entries.insert(name, OfName::One(entry));
            }
        }
    }

    /// Removes an entry, and returns whether it was in the index.
    pub(super) fn remove(&mut self, entry: &Arc<Entry>) -> bool {
        if !self.contains(entry) {
            return false;
        }
        match self.entries.get_mut(entry.name()) {
            Some(OfName::Many(entries)) if entries.len() > 1 => drop(entries.remove(&Ordered(entry.clone()))),
            _ => {
                self.entries.remove(entry.name());
                self.order.remove(entry.name());
            }
        }
        true
    }
}
