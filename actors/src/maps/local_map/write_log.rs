//! An ordered log of the keys that this node has written. A key stays in the log until its write has been
//! sent to every peer that has the map open.

use std::collections::VecDeque;
use std::ops::Range;

use memberlist_protocol::sync::lww_map::{Key, LwwMap};

/// The minimum number of keys that the write log can hold, regardless of the size of the map.
const MIN_KEYS: usize = 512;

/// The minimum total size of the keys that the write log can hold, in bytes.
const MIN_BYTES: usize = 16 << 10;

/// The number of entries for which an idle write log keeps memory allocated.
const SPARE_CAPACITY: usize = 256;

/// A log of the keys that this node has written to a map. Positions in the log count writes, so position `n`
/// follows the first `n` writes.
#[derive(Default)]
pub(crate) struct WriteLog {
    /// The written keys, each with the log position that follows its write.
    keys: VecDeque<(u64, Key)>,
    start: u64,
    end: u64,
    /// The total size of `keys`.
    bytes: usize,
}

impl WriteLog {
    /// Returns the oldest log position that is still available. The log contains every write from that
    /// position onwards.
    pub(crate) fn start(&self) -> u64 {
        self.start
    }

    pub(crate) fn end(&self) -> u64 {
        self.end
    }

    pub(crate) fn positions(&self) -> Range<u64> {
        self.start..self.end
    }

    /// Appends a written key. If the log grows larger than the map, the oldest keys are dropped. A peer may
    /// still need the dropped keys. That peer then compares its whole copy of the map with this node's copy,
    /// which is faster than replaying such a long log.
    pub(crate) fn push(&mut self, key: Key, map: &LwwMap) {
        self.end += 1;
        match self.keys.back_mut() {
            // Consecutive writes to one key share an entry.
            Some((position_after, last_key)) if *last_key == key => *position_after = self.end,
            _ => {
                self.bytes += key.len();
                self.keys.push_back((self.end, key));
            }
        }

        let max_keys = MIN_KEYS + map.len() + map.tombstones();
        let max_bytes = MIN_BYTES + map.size();
        while self.keys.len() > max_keys || self.bytes > max_bytes {
            self.pop();
        }
    }

    /// Advances the log position without recording which keys were written. To obtain the new writes, a peer
    /// must then compare its whole copy of the map with this node's copy.
    pub(crate) fn push_unlisted(&mut self) {
        self.trim(self.end);
        self.end += 1;
        self.start = self.end;
    }

    /// Returns the keys written from `position` onwards, each with the position after its write.
    pub(crate) fn since(&self, position: u64) -> impl Iterator<Item = &(u64, Key)> {
        let first_index = self.keys.partition_point(|(position_after, _)| *position_after <= position);
        self.keys.range(first_index..)
    }

    /// Drops the writes before `position`.
    pub(crate) fn trim(&mut self, position: u64) {
        while self.keys.front().is_some_and(|(position_after, _)| *position_after <= position) {
            self.pop();
        }

        let is_mostly_empty = self.keys.capacity() > SPARE_CAPACITY + 4 * self.keys.len();
        if is_mostly_empty {
            self.keys.shrink_to(SPARE_CAPACITY.max(2 * self.keys.len()));
        }
    }

    fn pop(&mut self) {
        if let Some((position_after, key)) = self.keys.pop_front() {
            self.start = position_after;
            self.bytes -= key.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log_of(keys: impl IntoIterator<Item = u8>) -> WriteLog {
        let map = LwwMap::default();
        let mut log = WriteLog::default();
        for key in keys {
            let write = map.write(&[key], None, 0);
            log.push(write.shared_key(), &map);
        }
        log
    }

    fn since(log: &WriteLog, position: u64) -> Vec<(u64, u8)> {
        log.since(position).map(|(after, key)| (*after, key[0])).collect()
    }

    #[test]
    fn repeated_writes_share_an_entry_until_the_last_one_is_sent() {
        let mut log = log_of([1, 2, 2, 2, 3]);
        assert_eq!(since(&log, 0), [(1, 1), (4, 2), (5, 3)]);
        log.trim(3);
        assert_eq!((log.start(), since(&log, 3)), (1, vec![(4, 2), (5, 3)]));
        assert_eq!(since(&log, 5), []);
    }

    #[test]
    fn log_that_outgrows_its_map_drops_the_oldest_writes() {
        let log = log_of([1, 2].into_iter().cycle().take(10_000));
        assert_eq!(
            (log.start(), log.end(), log.since(0).count()),
            (10_000 - MIN_KEYS as u64, 10_000, MIN_KEYS)
        );
    }
}
