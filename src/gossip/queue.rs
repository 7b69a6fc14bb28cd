//! The broadcast queue.
//!
//! Each entry is sent a limited number of times, and the limit grows with the logarithm of the cluster size
//! (SWIM, section 4.1). Entries with the fewest transmissions are sent first.

use std::borrow::Borrow;
use std::sync::Arc;

use bytes::Bytes;

use crate::internal::SortedMap;
use crate::wire::packet::packing::{PART_OVERHEAD, Packer};

/// The unique sort key of an entry in the broadcast queue.
///
/// Entries are ordered by these criteria, in turn:
///
/// 1. This node's own broadcasts come first.
/// 2. Entries with fewer transmissions come first.
/// 3. Longer entries come first, because they are harder to fit.
/// 4. Newer entries come first.
///
/// The key is stored twice per entry, and the queue holds an entry for every member while a cluster forms.
/// The key is therefore packed into 8 bytes to save memory. The length and the number are stored with their
/// bits inverted, so that higher values come first.
///
/// ```text
/// origin (1 bit) | transmissions (9 bits) | !length (16 bits) | !number (38 bits)
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SendOrder(u64);

impl SendOrder {
    /// Width in bits of the counter that records the order in which entries were queued. The counter wraps
    /// after 270 billion entries, which is harmless because no entry stays queued that long.
    const NUMBER_BITS: u32 = 38;
    const LEN_BITS: u32 = 16;
    const TRANSMISSIONS_BITS: u32 = 9;

    const LEN_SHIFT: u32 = Self::NUMBER_BITS;
    const TRANSMISSIONS_SHIFT: u32 = Self::LEN_SHIFT + Self::LEN_BITS;
    const ORIGIN_SHIFT: u32 = Self::TRANSMISSIONS_SHIFT + Self::TRANSMISSIONS_BITS;

    const NUMBER_MASK: u64 = (1 << Self::NUMBER_BITS) - 1;
    /// The highest transmission count that a sort key can store. It exceeds any retransmit limit that the
    /// configuration allows.
    const MAX_TRANSMISSIONS: u32 = (1 << Self::TRANSMISSIONS_BITS) - 1;

    fn new(origin: BroadcastOrigin, transmissions: u32, len: u16, number: u64) -> Self {
        let origin_field = (origin as u64) << Self::ORIGIN_SHIFT;
        let transmissions_field = u64::from(transmissions) << Self::TRANSMISSIONS_SHIFT;
        let len_field = u64::from(!len) << Self::LEN_SHIFT;
        let number_field = !number & Self::NUMBER_MASK;
        Self(origin_field | transmissions_field | len_field | number_field)
    }

    /// Returns the lowest possible sort key for a queue entry from `origin` with this number of transmissions
    /// and a length of at most `max_len` bytes.
    fn lowest(origin: BroadcastOrigin, transmissions: u32, max_len: u16) -> Self {
        Self::new(origin, transmissions, max_len, u64::MAX)
    }

    fn origin(self) -> BroadcastOrigin {
        if self.0 >> Self::ORIGIN_SHIFT == 0 { BroadcastOrigin::Own } else { BroadcastOrigin::Forwarded }
    }

    fn transmissions(self) -> u32 {
        (self.0 >> Self::TRANSMISSIONS_SHIFT) as u32 & Self::MAX_TRANSMISSIONS
    }

    fn len(self) -> u16 {
        !((self.0 >> Self::LEN_SHIFT) as u16)
    }

    fn number(self) -> u64 {
        !self.0 & Self::NUMBER_MASK
    }
}

/// A length greater than that of any entry. Longer entries sort first, so a key with this length precedes all
/// entries with the same origin and transmission count.
const LEN_SENTINEL: u16 = u16::MAX;

/// The origin of a broadcast.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BroadcastOrigin {
    /// The broadcast originates from the local node. Such broadcasts are sent first, because no other node
    /// has them yet.
    Own,
    /// The broadcast originates from a peer, and this node is forwarding it.
    Forwarded,
}

/// The reason why a broadcast was removed from the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BroadcastOutcome {
    /// The broadcast was sent as many times as the retransmit limit requires.
    Sent,
    /// A newer broadcast replaced this broadcast.
    Replaced,
    /// The broadcast was dropped because the queue was full. Forwarded broadcasts are dropped before this
    /// node's own broadcasts. Within each of these groups, the broadcast that has been sent most often is
    /// dropped first.
    Pruned,
}

/// The body of a queued broadcast.
pub trait BroadcastBody {
    /// Appends the broadcast to a packet and returns `true` if it fits. The encoded length must be the same
    /// on every call.
    fn write(&self, packer: &mut Packer<'_>) -> bool;
}

impl BroadcastBody for Box<[u8]> {
    fn write(&self, packer: &mut Packer<'_>) -> bool {
        packer.push_encoded(self)
    }
}

#[derive(Debug)]
struct Entry<T, K, B> {
    name: Option<K>,
    body: B,
    ticket: T,
}

/// The broadcast is too large to fit into a packet.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the broadcast is too large for a packet: {len} bytes (max {max})")]
pub struct TooLarge {
    /// Size of the broadcast, in bytes.
    pub len: usize,
    /// Maximum size of a broadcast, in bytes.
    pub max: usize,
}

crate::debug_as_display!(TooLarge);

/// A queue of broadcasts, each of which is sent a limited number of times. Both the number of entries and
/// their total size are bounded.
///
/// `T` is a caller-supplied value (the ticket) that is handed back when an entry is removed. `K` is the type
/// of entry names, and `B` is the body type.
#[derive(Debug)]
pub struct BroadcastQueue<T, K = Arc<str>, B = Box<[u8]>> {
    entries: SortedMap<SendOrder, Entry<T, K, B>>,
    names: SortedMap<K, SendOrder>,
    /// The number for the sort key of the next entry that is queued.
    next: u64,
    /// Total size of all entries, in bytes.
    bytes: usize,
    /// Packet space that the queued entries need, in bytes, indexed by origin.
    room: [usize; 2],
    max_entries: usize,
    max_bytes: usize,
    max_len: usize,
}

impl<T, K: Ord + Clone> BroadcastQueue<T, K> {
    /// Queues a broadcast, replacing any broadcast with the same name. Calls `on_outcome` with the ticket of
    /// each entry that is dropped.
    ///
    /// # Errors
    /// Returns [`TooLarge`] if the broadcast does not fit into a packet. The queue is unchanged in that case.
    pub fn push(
        &mut self,
        origin: BroadcastOrigin,
        name: Option<K>,
        bytes: Bytes,
        ticket: T,
        on_outcome: impl FnMut(T, BroadcastOutcome),
    ) -> Result<(), TooLarge> {
        let body = Vec::from(bytes).into_boxed_slice();
        self.push_body(origin, name, body.len(), body, ticket, on_outcome)
    }
}

impl<T, K: Ord + Clone, B: BroadcastBody> BroadcastQueue<T, K, B> {
    /// Creates a queue that holds at most `max_entries` entries and `max_bytes` bytes. `max_len` is the
    /// maximum size of one entry, and is capped at 65,534 bytes.
    pub fn new(max_entries: usize, max_bytes: usize, max_len: usize) -> Self {
        Self {
            entries: SortedMap::new(),
            names: SortedMap::new(),
            next: 0,
            bytes: 0,
            room: [0; 2],
            max_entries,
            max_bytes,
            max_len: max_len.min(usize::from(LEN_SENTINEL - 1)),
        }
    }

    /// Queues a broadcast whose `body` is encoded only when it is sent. `len` is the encoded length.
    ///
    /// The broadcast replaces any broadcast with the same name. Calls `on_outcome` with the ticket of each
    /// entry that is dropped, which can be the new broadcast itself if the queue is full.
    ///
    /// # Errors
    /// Returns [`TooLarge`] if the broadcast does not fit into a packet.
    pub(crate) fn push_body(
        &mut self,
        origin: BroadcastOrigin,
        name: Option<K>,
        len: usize,
        body: B,
        ticket: T,
        mut on_outcome: impl FnMut(T, BroadcastOutcome),
    ) -> Result<(), TooLarge> {
        let len_u16 = match u16::try_from(len) {
            Ok(len_u16) if len <= self.max_len => len_u16,
            _ => return Err(TooLarge { len, max: self.max_len }),
        };

        if let Some(name) = &name {
            self.invalidate(name, &mut on_outcome);
        }

        // Make space by dropping the entries that would be sent last. An empty queue accepts any entry.
        while self.entries.len() >= self.max_entries || self.bytes + len > self.max_bytes {
            let Some((&last, _)) = self.entries.last_key_value() else { break };
            if origin == BroadcastOrigin::Forwarded && last.origin() == BroadcastOrigin::Own {
                // A forwarded broadcast never displaces this node's own broadcasts, so drop the new one.
                on_outcome(ticket, BroadcastOutcome::Pruned);
                return Ok(());
            }
            let Some(entry) = self.take(last) else { break };
            on_outcome(entry.ticket, BroadcastOutcome::Pruned);
        }

        let order = SendOrder::new(origin, 0, len_u16, self.next);
        self.next += 1;
        self.put(order, Entry { name, body, ticket });
        Ok(())
    }

    /// Removes the broadcast with the given name.
    pub fn invalidate<Q: Ord + ?Sized>(&mut self, name: &Q, mut on_outcome: impl FnMut(T, BroadcastOutcome))
    where
        K: Borrow<Q>,
    {
        let Some(&order) = self.names.get(name) else { return };
        if let Some(entry) = self.take(order) {
            on_outcome(entry.ticket, BroadcastOutcome::Replaced);
        }
    }

    /// Fills a packet with broadcasts from `origin`, leaving `keep_free` bytes free.
    ///
    /// Entries with the fewest transmissions are added first, and entries that do not fit are skipped. Each
    /// entry is added at most once. An entry is removed after `max_transmissions` transmissions.
    pub fn fill(
        &mut self,
        packer: &mut Packer<'_>,
        origin: BroadcastOrigin,
        keep_free: usize,
        max_transmissions: u32,
        mut on_outcome: impl FnMut(T, BroadcastOutcome),
    ) {
        let written = self.write_entries(packer, origin, keep_free);

        // The written entries return to the queue only now, so that none is written twice.
        for (order, entry) in written {
            let transmissions = order.transmissions() + 1;
            if transmissions >= max_transmissions.min(SendOrder::MAX_TRANSMISSIONS) {
                on_outcome(entry.ticket, BroadcastOutcome::Sent);
            } else {
                let next_order = SendOrder::new(origin, transmissions, order.len(), order.number());
                self.put(next_order, entry);
            }
        }

        if self.is_empty() {
            // An emptied map keeps one allocation. Free it, because the queue is usually empty.
            self.entries = SortedMap::new();
            self.names = SortedMap::new();
        }
    }

    /// Writes the entries from `origin` that fit into the packet. Removes them from the queue, and returns
    /// them.
    #[inline]
    fn write_entries(
        &mut self,
        packer: &mut Packer<'_>,
        origin: BroadcastOrigin,
        keep_free: usize,
    ) -> Vec<(SendOrder, Entry<T, K, B>)> {
        let mut written = Vec::new();
        // The cursor advances only to skip entries. A written entry leaves the queue, which exposes the next.
        let mut cursor = SendOrder::lowest(origin, 0, LEN_SENTINEL);
        while let Some((&order, _)) = self.entries.iter_from(&cursor).next() {
            let room = packer.room().saturating_sub(keep_free).saturating_sub(PART_OVERHEAD);
            let is_past_origin = order.origin() != origin;
            if is_past_origin || room == 0 {
                break;
            }
            if usize::from(order.len()) > room {
                // Within one transmission count, longer entries come first. Skip to the first entry that is
                // short enough, or else to the next count. `room` fits a `u16`, because it is below a length.
                cursor = SendOrder::lowest(origin, order.transmissions(), room as u16);
                continue;
            }

            let Some(entry) = self.take(order) else { break };
            if !entry.body.write(packer) {
                // The packer has refused the entry after all, so it stays queued for a later packet.
                self.put(order, entry);
                break;
            }
            written.push((order, entry));
        }
        written
    }

    /// Empties the queue and reports every entry as sent. Call this when the node has no peers to send to.
    pub fn finish(&mut self, mut on_outcome: impl FnMut(T, BroadcastOutcome)) {
        self.bytes = 0;
        self.room = [0; 2];
        self.names = SortedMap::new();
        for (_, entry) in std::mem::take(&mut self.entries) {
            on_outcome(entry.ticket, BroadcastOutcome::Sent);
        }
    }

    fn put(&mut self, order: SendOrder, entry: Entry<T, K, B>) {
        let len = usize::from(order.len());
        self.bytes += len;
        self.room[order.origin() as usize] += len + PART_OVERHEAD;

        if let Some(name) = &entry.name {
            self.names.insert(name.clone(), order);
        }
        self.entries.insert(order, entry);
    }

    fn take(&mut self, order: SendOrder) -> Option<Entry<T, K, B>> {
        let entry = self.entries.remove(&order)?;
        if let Some(name) = &entry.name {
            self.names.remove(name);
        }

        let len = usize::from(order.len());
        self.bytes -= len;
        self.room[order.origin() as usize] -= len + PART_OVERHEAD;
        Some(entry)
    }

    /// Describes the next broadcast from `origin` that would be sent. Returns its transmission count, its
    /// length in bytes, and its sequence number in the queue.
    pub fn first(&self, origin: BroadcastOrigin) -> Option<(u32, usize, u64)> {
        let start = SendOrder::lowest(origin, 0, LEN_SENTINEL);
        let (&order, _) = self.entries.iter_from(&start).next()?;
        if order.origin() != origin {
            return None;
        }
        Some((order.transmissions(), order.len().into(), order.number()))
    }

    /// Returns the packet space that all entries from `origin` need, in bytes.
    pub fn room(&self, origin: BroadcastOrigin) -> usize {
        self.room[origin as usize]
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns `true` if the queue is empty.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the total size of all entries, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the maximum size of one broadcast, in bytes.
    pub fn max_len(&self) -> usize {
        self.max_len
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::packet::header::Envelope;

    fn queue() -> BroadcastQueue<u32> {
        BroadcastQueue::new(100, 10_000, 1000)
    }

    fn text(text: &str) -> Bytes {
        Bytes::copy_from_slice(text.as_bytes())
    }

    struct Packet {
        messages: Vec<String>,
        /// The tickets of the entries that have left the queue, with their outcomes.
        outcomes: Vec<(u32, BroadcastOutcome)>,
    }

    /// Fills a packet that has `room` bytes for messages.
    fn packet(queue: &mut BroadcastQueue<u32>, room: usize, max_transmissions: u32) -> Packet {
        let envelope = Envelope::new("").unwrap();
        let mut buffer = vec![0; room + 3];
        let mut packer = Packer::new(&envelope, &mut buffer);
        let mut outcomes = Vec::new();
        for origin in [BroadcastOrigin::Own, BroadcastOrigin::Forwarded] {
            queue.fill(&mut packer, origin, 0, max_transmissions, |ticket, outcome| {
                outcomes.push((ticket, outcome));
            });
        }

        let mut messages = Vec::new();
        if let Some(bytes) = packer.finish() {
            for part in envelope.parts(&bytes).unwrap() {
                let message = str::from_utf8(part.unwrap()).unwrap();
                messages.push(message.to_owned());
            }
        }
        Packet { messages, outcomes }
    }

    #[test]
    fn broadcasts_go_least_sent_first_then_longest_then_newest() {
        let mut queue = queue();
        for (i, s) in ["old", "longer", "new"].into_iter().enumerate() {
            queue.push(BroadcastOrigin::Own, None, text(s), i as u32, |_, _| {}).unwrap();
        }
        assert_eq!(packet(&mut queue, 1000, 9).messages, ["longer", "new", "old"]);
        queue.push(BroadcastOrigin::Own, None, text("x"), 9, |_, _| {}).unwrap();
        assert_eq!(packet(&mut queue, 1000, 9).messages, ["x", "longer", "new", "old"]);
    }

    #[test]
    fn fill_adds_each_fitting_entry_once() {
        let mut queue = queue();
        for s in ["1234567890", "12345678", "123", "12"] {
            queue.push(BroadcastOrigin::Own, None, text(s), 0, |_, _| {}).unwrap();
        }
        // The first entry uses 12 of the 20 bytes. The second needs 10 and is skipped. The third uses 5,
        // which leaves 3.
        assert_eq!(packet(&mut queue, 20, 9).messages, ["1234567890", "123"]);
        assert_eq!(
            packet(&mut queue, 20, 9).messages,
            ["12345678", "12", "123"],
            "unsent entries come first"
        );
        assert_eq!(queue.len(), 4);
    }

    #[test]
    fn an_entry_is_done_after_its_transmissions() {
        let mut queue = queue();
        queue.push(BroadcastOrigin::Own, None, text("a"), 7, |_, _| {}).unwrap();
        assert_eq!(packet(&mut queue, 100, 3).outcomes, []);
        assert_eq!(packet(&mut queue, 100, 3).outcomes, []);
        assert_eq!(packet(&mut queue, 100, 3).outcomes, [(7, BroadcastOutcome::Sent)]);
        assert_eq!(packet(&mut queue, 100, 3).messages, Vec::<String>::new());
        assert_eq!((queue.len(), queue.bytes()), (0, 0));
    }

    #[test]
    fn a_name_has_one_entry_which_is_the_newest() {
        let mut queue = queue();
        let mut ended = Vec::new();
        for i in 0..3 {
            queue
                .push(BroadcastOrigin::Own, Some("x".into()), text(&format!("v{i}")), i, |t, e| {
                    ended.push((t, e));
                })
                .unwrap();
        }
        queue.push(BroadcastOrigin::Own, Some("y".into()), text("w"), 3, |_, _| {}).unwrap();
        assert_eq!(ended, [(0, BroadcastOutcome::Replaced), (1, BroadcastOutcome::Replaced)]);
        assert_eq!(packet(&mut queue, 100, 9).messages, ["v2", "w"]);
        queue.invalidate("x", |t, e| assert_eq!((t, e), (2, BroadcastOutcome::Replaced)));
        assert_eq!(packet(&mut queue, 100, 9).messages, ["w"]);
    }

    #[test]
    fn an_entry_never_takes_the_place_of_another() {
        let mut queue = queue();
        queue.push(BroadcastOrigin::Own, Some("a".into()), text("x"), 0, |_, _| {}).unwrap();
        // The entry is sent once and requeued. HashiCorp's memberlist restarts its numbering here, because
        // the queue is briefly empty.
        packet(&mut queue, 100, 9);
        queue.push(BroadcastOrigin::Own, Some("b".into()), text("y"), 1, |_, _| {}).unwrap();
        packet(&mut queue, 3, 9);
        assert_eq!(queue.len(), 2);
        let mut sent = packet(&mut queue, 100, 9).messages;
        sent.sort();
        assert_eq!(sent, ["x", "y"]);
    }

    #[test]
    fn oversized_broadcast_is_rejected() {
        let mut queue = queue();
        let error = queue.push(BroadcastOrigin::Own, None, vec![0; 1001].into(), 0, |_, _| {}).unwrap_err();
        assert_eq!(error, TooLarge { len: 1001, max: 1000 });
        assert!(queue.is_empty());
    }

    #[test]
    fn largest_broadcasts_may_fill_the_queue() {
        let mut queue = queue();
        let mut pruned = Vec::new();
        for ticket in 0..10 {
            let largest = vec![0; 1000].into();
            queue.push(BroadcastOrigin::Own, None, largest, ticket, |ticket, _| pruned.push(ticket)).unwrap();
        }
        assert_eq!(queue.bytes(), 10_000);

        queue.push(BroadcastOrigin::Own, None, text("x"), 10, |ticket, _| pruned.push(ticket)).unwrap();
        assert_eq!(pruned, [0]);
    }

    #[test]
    fn full_queue_drops_the_most_transmitted_entry() {
        let mut queue: BroadcastQueue<_> = BroadcastQueue::new(3, 10, 10);
        let mut ended = Vec::new();
        queue.push(BroadcastOrigin::Own, None, text("sent"), 0, |_, _| {}).unwrap();
        packet(&mut queue, 100, 9);
        for (i, s) in ["aa", "bb", "cc"].into_iter().enumerate() {
            queue.push(BroadcastOrigin::Own, None, text(s), 1 + i as u32, |t, e| ended.push((t, e))).unwrap();
        }
        assert_eq!(ended, [(0, BroadcastOutcome::Pruned)]);
        queue.push(BroadcastOrigin::Own, None, text("123456789"), 9, |t, e| ended.push((t, e))).unwrap();
        assert_eq!((queue.len(), queue.bytes()), (1, 9));
        assert_eq!(ended.len(), 4);
    }

    #[test]
    fn own_broadcasts_go_before_forwarded_ones_however_often_sent() {
        let mut queue = queue();
        queue.push(BroadcastOrigin::Own, None, text("own"), 0, |_, _| {}).unwrap();
        packet(&mut queue, 100, 9);
        queue.push(BroadcastOrigin::Forwarded, None, text("forwarded"), 1, |_, _| {}).unwrap();
        assert_eq!(queue.first(BroadcastOrigin::Own), Some((1, 3, 0)));
        assert_eq!(queue.first(BroadcastOrigin::Forwarded), Some((0, 9, 1)));
        assert_eq!((queue.room(BroadcastOrigin::Own), queue.room(BroadcastOrigin::Forwarded)), (5, 11));
        assert_eq!(packet(&mut queue, 11, 9).messages, ["own"], "only one of the two fits");
        assert_eq!(packet(&mut queue, 100, 9).messages, ["own", "forwarded"]);
    }

    #[test]
    fn forwarded_broadcasts_never_push_out_own_ones() {
        let mut queue: BroadcastQueue<_> = BroadcastQueue::new(2, 10, 10);
        let mut ended = Vec::new();
        for (source, ticket) in [
            (BroadcastOrigin::Own, 0),
            (BroadcastOrigin::Forwarded, 1),
            (BroadcastOrigin::Own, 2),
            (BroadcastOrigin::Forwarded, 3),
            (BroadcastOrigin::Own, 4),
        ] {
            queue.push(source, None, text("x"), ticket, |t, e| ended.push((t, e))).unwrap();
        }
        assert_eq!(
            ended,
            [(1, BroadcastOutcome::Pruned), (3, BroadcastOutcome::Pruned), (0, BroadcastOutcome::Pruned)]
        );
        assert_eq!(
            (queue.len(), queue.room(BroadcastOrigin::Own), queue.room(BroadcastOrigin::Forwarded)),
            (2, 6, 0)
        );
    }

    #[test]
    fn forwarded_broadcast_pushes_out_an_older_forwarded_one() {
        let mut queue: BroadcastQueue<_> = BroadcastQueue::new(2, 10, 10);
        let mut pruned = Vec::new();
        for ticket in 0..3 {
            queue
                .push(BroadcastOrigin::Forwarded, None, text("x"), ticket, |ticket, _| pruned.push(ticket))
                .unwrap();
        }
        assert_eq!(pruned, [0]);
    }
}
