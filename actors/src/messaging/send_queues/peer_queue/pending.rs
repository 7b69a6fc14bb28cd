//! A table of requests by lane and sequence number. Numbers are added in ascending order, and most are removed in
//! that order, which needs no search.

use std::collections::VecDeque;

use memberlist_protocol::link::Lane;

/// Identifies a message of a link by its lane and its sequence number in that lane.
pub(super) type MessageId = (Lane, u64);

pub(super) struct PendingTable<T> {
    /// The entries of each lane, in ascending order of their numbers.
    lanes: [VecDeque<Entry<T>>; Lane::ALL.len()],
    /// The number of requests, which excludes the gaps.
    len: usize,
}

struct Entry<T> {
    number: u64,
    /// `None` for a gap. A removal from the middle leaves a gap, so that it moves no other entry.
    request: Option<T>,
}

impl<T> Default for PendingTable<T> {
    fn default() -> Self {
        Self { lanes: Default::default(), len: 0 }
    }
}

impl<T> PendingTable<T> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Adds a request whose number is higher than all earlier numbers in its lane.
    #[inline]
    pub(super) fn push(&mut self, (lane, number): MessageId, request: T) {
        let entries = &mut self.lanes[lane as usize];
        debug_assert!(entries.back().is_none_or(|last| last.number < number));
        entries.push_back(Entry { number, request: Some(request) });
        self.len += 1;
    }

    pub(super) fn contains(&self, (lane, number): MessageId) -> bool {
        let entries = &self.lanes[lane as usize];
        position(entries, number).is_some_and(|index| entries[index].request.is_some())
    }

    #[inline]
    pub(super) fn remove(&mut self, (lane, number): MessageId) -> Option<T> {
        let entries = &mut self.lanes[lane as usize];
        let is_oldest = entries.front()?.number == number;
        let request = if is_oldest {
            entries.pop_front()?.request?
        } else {
            let index = position(entries, number)?;
            entries[index].request.take()?
        };
        self.len -= 1;

        // The gaps behind one slow request would otherwise grow without limit.
        if entries.len() > 2 * self.len {
            entries.retain(|entry| entry.request.is_some());
        }
        Some(request)
    }

    /// Removes the requests for which `keep` returns false, and all gaps.
    pub(super) fn retain(&mut self, keep: impl Fn(&T) -> bool) {
        for entries in &mut self.lanes {
            entries.retain(|entry| entry.request.as_ref().is_some_and(&keep));
            entries.shrink_to(2 * entries.len());
        }
        self.len = self.lanes.iter().map(VecDeque::len).sum();
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &T> {
        self.lanes.iter().flatten().filter_map(|entry| entry.request.as_ref())
    }

    pub(super) fn into_values(self) -> impl Iterator<Item = T> {
        self.lanes.into_iter().flatten().filter_map(|entry| entry.request)
    }
}

fn position<T>(entries: &VecDeque<Entry<T>>, number: u64) -> Option<usize> {
    entries.binary_search_by_key(&number, |entry| entry.number).ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::rngs::Xoshiro256PlusPlus;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn pending_table_behaves_like_a_map() {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        let mut table = PendingTable::default();
        let mut model = BTreeMap::new();
        for number in 20..2000 {
            let lane = Lane::ALL[rng.random_range(0..3)];
            table.push((lane, number), number);
            model.insert((lane, number), number);

            for _ in 0..8 {
                let key = (lane, number - rng.random_range(0..20));
                assert_eq!(table.contains(key), model.contains_key(&key));
                assert_eq!(table.remove(key), model.remove(&key));
            }
            if number % 100 == 0 {
                table.retain(|value| value + 10 > number);
                model.retain(|_, value| *value + 10 > number);
            }
            assert_eq!(table.len(), model.len());
            assert!(table.values().eq(model.values()));
        }
    }

    #[test]
    fn slow_request_does_not_keep_the_entries_of_later_requests() {
        let mut table = PendingTable::default();
        table.push((Lane::Ordered, 0), ());
        for number in 1..100 {
            table.push((Lane::Ordered, number), ());
            table.remove((Lane::Ordered, number));
            assert!(table.lanes[Lane::Ordered as usize].len() <= 2);
        }
        assert!(table.contains((Lane::Ordered, 0)));
    }
}
