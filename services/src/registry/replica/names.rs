//! The index through which lookups find registry entries, by name or by name prefix. It holds only the visible
//! entries.

use std::cmp::Ordering;
use std::collections::{BTreeSet, HashMap};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use crate::registry::entry::{Entry, Pattern};

#[derive(Default)]
pub(super) struct Names {
    /// A hash map is used because a lookup among 100,000 names takes twice as long in a tree.
    entries: HashMap<Arc<str>, NameEntries>,
    /// The keys of `entries` in sorted order, for prefix patterns.
    sorted_names: BTreeSet<Arc<str>>,
}

/// The entries of one name. Most names have a single entry, which needs no tree.
enum NameEntries {
    One(Ordered),
    Many(BTreeSet<Ordered>),
}

/// An entry that is compared by its [position](Entry::position).
#[derive(Clone)]
struct Ordered {
    entry: Arc<Entry>,
}

impl Ordered {
    fn new(entry: &Arc<Entry>) -> Self {
        Self { entry: entry.clone() }
    }
}

impl Ord for Ordered {
    fn cmp(&self, other: &Self) -> Ordering {
        self.entry.position().cmp(&other.entry.position())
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
        self.entries_after(name, None)
    }

    /// Returns the entries of a name that follow the position of `after`, or all entries if `after` is `None`.
    fn entries_after<'a>(
        &'a self,
        name: &str,
        after: Option<&Arc<Entry>>,
    ) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a> {
        // At most one of these is set. Chaining them gives both cases the same iterator type.
        let mut single = None;
        let mut range = None;
        match self.entries.get(name) {
            Some(NameEntries::One(only)) => {
                let is_included = after.is_none_or(|after| only.entry.position() > after.position());
                single = is_included.then_some(only);
            }
            Some(NameEntries::Many(entries)) => {
                let start = after.map_or(Unbounded, |after| Excluded(Ordered::new(after)));
                range = Some(entries.range((start, Unbounded)));
            }
            None => {}
        }
        single.into_iter().chain(range.into_iter().flatten()).map(|ordered| &ordered.entry)
    }

    /// Returns the entries that match a pattern, ordered by name and position. Starts after the entry `after`.
    pub(super) fn matching<'a>(
        &'a self,
        pattern: &'a Pattern,
        after: Option<&'a Arc<Entry>>,
    ) -> impl Iterator<Item = &'a Arc<Entry>> {
        let first_name = after.map_or(pattern.text.as_str(), |after| after.name());
        let names = self.sorted_names.range::<str, _>((Included(first_name), Unbounded));
        names.take_while(|name| pattern.matches(name)).flat_map(move |name| {
            // `after` limits only the entries of its own name.
            let after = after.filter(|after| after.name() == &**name);
            self.entries_after(name, after)
        })
    }

    /// Returns whether this very entry is in the index. An equal entry that was created again does not count.
    pub(super) fn contains(&self, entry: &Arc<Entry>) -> bool {
        let stored = match self.entries.get(entry.name()) {
            Some(NameEntries::One(only)) => Some(only),
            Some(NameEntries::Many(entries)) => entries.get(&Ordered::new(entry)),
            None => None,
        };
        stored.is_some_and(|stored| Arc::ptr_eq(&stored.entry, entry))
    }

    #[expect(clippy::mutable_key_type, reason = "the position of an entry never changes")]
    pub(super) fn insert(&mut self, entry: Arc<Entry>) {
        let name = entry.record.name.clone();
        let entry = Ordered { entry };
        match self.entries.get_mut(&name) {
            Some(NameEntries::Many(entries)) => {
                entries.insert(entry);
            }
            Some(NameEntries::One(first)) => {
                let both = BTreeSet::from([first.clone(), entry]);
                self.entries.insert(name, NameEntries::Many(both));
            }
            None => {
                self.sorted_names.insert(name.clone());
                self.entries.insert(name, NameEntries::One(entry));
            }
        }
    }

    /// Removes an entry, and returns whether it was in the index.
    pub(super) fn remove(&mut self, entry: &Arc<Entry>) -> bool {
        if !self.contains(entry) {
            return false;
        }

        if let Some(NameEntries::Many(entries)) = self.entries.get_mut(entry.name())
            && entries.len() > 1
        {
            entries.remove(&Ordered::new(entry));
        } else {
            self.entries.remove(entry.name());
            self.sorted_names.remove(entry.name());
        }
        true
    }
}
