//! Delivers broadcasts over streams to members that cannot be reached over UDP in one or both directions.
//!
//! Gossip does not reach such a member. In a large cluster, each node probes the member only rarely, so no
//! single node can be responsible for it. However, if every node that ever detected the problem kept
//! streaming broadcasts to the member, the member would receive hundreds of copies of each.
//!
//! Instead, a node that detects the problem, whether it sent or received the probe, streams broadcasts to the
//! member for [`SPAN`] probe intervals. The node also sends the broadcasts of the preceding [`SPAN`]
//! intervals. On average, the member probes one node and is probed by one node per interval. Some node is
//! therefore always streaming to it, and it receives about 4 × [`SPAN`] copies of each broadcast regardless
//! of cluster size. The fallback expires automatically once UDP works again.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::config::Config;
use crate::internal::SortedMap;
use crate::membership::NodeId;
use crate::wire::relay::BroadcastId;

/// How long a broadcast is retained, in probe intervals. This is also how long the stream fallback lasts. The
/// fallback sends broadcasts to a member over streams, and starts when a node detects that UDP to or from
/// that member is failing.
///
/// Four intervals are enough for two reasons. Gossip reaches nearly all members within one or two intervals.
/// In addition, some node detects a persistent UDP failure about once per interval.
pub const SPAN: u32 = 4;

/// Maximum number of members to which a node sends broadcasts over streams at the same time. A node typically
/// discovers at most two members with failing UDP per probe interval: the member that it probes, and the
/// member that probes it.
const MAX_MEMBERS: usize = 64;

/// Tracks the members that receive broadcasts over streams, and retains recent broadcasts. Peers may also
/// request the retained broadcasts. `T` is the broadcast type.
#[derive(Debug)]
pub struct StreamFallback<T> {
    /// The duration of [`SPAN`] probe intervals.
    span: Duration,
    max_entries: usize,
    max_bytes: usize,
    /// The retained broadcasts, oldest first.
    recent: VecDeque<RecentBroadcast<T>>,
    /// Serial number of the first entry in `recent`. Serial numbers count all broadcasts that were ever
    /// retained, including those that have since been discarded.
    first_number: u64,
    /// The serial number of each retained broadcast.
    numbers: SortedMap<BroadcastId, u64>,
    /// Total size of the retained broadcasts, in bytes.
    bytes: usize,
    /// The members that currently receive broadcasts over streams.
    members: SortedMap<NodeId, FallbackMember>,
}

#[derive(Debug)]
struct RecentBroadcast<T> {
    id: BroadcastId,
    /// Whether this node is already responsible for relaying the broadcast to a segment of the ring.
    has_segment: bool,
    /// The time at which the broadcast is discarded.
    until: Instant,
    len: usize,
    /// The name by which a newer broadcast can replace this broadcast.
    name: Option<Arc<str>>,
    /// The broadcast itself, or `None` if a newer broadcast has replaced it.
    broadcast: Option<T>,
}

#[derive(Debug)]
struct FallbackMember {
    /// The time at which the fallback ends.
    until: Instant,
    /// Serial number of the next retained broadcast to send to the member over a stream.
    next: u64,
}

impl<T> StreamFallback<T> {
    /// Creates an empty stream fallback. If probing is disabled, the fallback is inactive: it neither retains
    /// broadcasts nor streams them to any member.
    pub fn new(config: &Config) -> Self {
        Self {
            span: config.probe_interval * SPAN,
            max_entries: config.max_user_broadcasts,
            max_bytes: config.max_user_broadcast_bytes,
            recent: VecDeque::new(),
            first_number: 0,
            numbers: SortedMap::new(),
            bytes: 0,
            members: SortedMap::new(),
        }
    }

    /// Retains a broadcast of `len` bytes for [`SPAN`] probe intervals. Evicts the oldest broadcasts if the
    /// buffer is full.
    pub fn keep(&mut self, id: BroadcastId, name: Option<Arc<str>>, broadcast: T, len: usize, now: Instant) {
        self.expire(now);
        while !self.recent.is_empty() && !self.has_room(len) {
            self.discard_oldest();
        }

        let number = self.next_number();
        self.numbers.insert(id.clone(), number);
        self.bytes += len;
        self.recent.push_back(RecentBroadcast {
            id,
            has_segment: false,
            until: now + self.span,
            len,
            name,
            broadcast: Some(broadcast),
        });
    }

    fn has_room(&self, len: usize) -> bool {
        self.recent.len() < self.max_entries && self.bytes + len <= self.max_bytes
    }

    /// Returns the serial number that the next retained broadcast will get.
    fn next_number(&self) -> u64 {
        self.first_number + self.recent.len() as u64
    }

    /// Returns the index of the broadcast `id` in `recent`.
    fn index_of(&self, id: &BroadcastId) -> Option<usize> {
        let number = self.numbers.get(id)?;
        let index = number.checked_sub(self.first_number)?;
        Some(index as usize)
    }

    /// Returns the broadcast `id` if it is still retained.
    pub fn get(&self, id: &BroadcastId) -> Option<&T> {
        let index = self.index_of(id)?;
        self.recent.get(index)?.broadcast.as_ref()
    }

    /// Returns `true` if this node is responsible for relaying the broadcast `id` to a segment of the ring.
    pub(crate) fn has_segment(&self, id: &BroadcastId) -> bool {
        let Some(index) = self.index_of(id) else { return false };
        self.recent.get(index).is_some_and(|entry| entry.has_segment)
    }

    /// Makes this node responsible for relaying the broadcast `id` to a segment of the ring. Returns `false`
    /// if the node is already responsible for a segment, or if the broadcast is not retained.
    ///
    /// A node accepts only one segment per broadcast. If it relayed a broadcast twice, every member below it
    /// in the relay tree would relay the duplicate too.
    pub fn take_on(&mut self, id: &BroadcastId) -> bool {
        let Some(index) = self.index_of(id) else { return false };
        let Some(entry) = self.recent.get_mut(index) else { return false };
        let is_first_segment = !entry.has_segment;
        entry.has_segment = true;
        is_first_segment
    }

    /// Drops the broadcasts whose name is `name` or is listed in `replaces`, and returns their IDs.
    pub fn invalidate(&mut self, name: Option<&str>, replaces: &[String]) -> Vec<BroadcastId> {
        let mut replaced = Vec::new();
        if name.is_none() && replaces.is_empty() {
            return replaced;
        }

        for entry in &mut self.recent {
            let Some(entry_name) = entry.name.as_deref() else { continue };
            let is_replaced = name == Some(entry_name) || replaces.iter().any(|listed| listed == entry_name);
            // The entry stays in place, because serial numbers are converted to indices.
            if is_replaced && entry.broadcast.is_some() {
                entry.broadcast = None;
                replaced.push(entry.id.clone());
            }
        }
        replaced
    }

    /// Starts sending broadcasts to `member` over streams, because UDP to or from that member is failing. The
    /// fallback lasts for [`SPAN`] probe intervals.
    pub fn add_member(&mut self, member: NodeId, now: Instant) {
        self.expire(now);
        if self.members.len() >= MAX_MEMBERS && !self.members.contains_key(&member) {
            self.remove_member_that_expires_first();
        }

        // A new member starts at serial number 0, and so gets all retained broadcasts. A member that is
        // already listed keeps its progress, and only gets a later deadline.
        let until = now + self.span;
        let fallback = self.members.entry(member).or_insert(FallbackMember { until, next: 0 });
        fallback.until = until;
    }

    fn remove_member_that_expires_first(&mut self) {
        let earliest = self.members.iter().min_by_key(|(_, fallback)| fallback.until);
        let Some(member) = earliest.map(|(member, _)| member.clone()) else { return };
        self.members.remove(&member);
    }

    /// Catches up the members with failing UDP, which receive broadcasts over streams. For each such member,
    /// calls `send` once per retained broadcast that the member has not been sent yet.
    pub fn send_missing(&mut self, now: Instant, mut send: impl FnMut(&NodeId, &T)) {
        self.expire(now);

        let next_number = self.next_number();
        for (member, fallback) in &mut self.members {
            let first_unsent = fallback.next.saturating_sub(self.first_number) as usize;
            for entry in self.recent.range(first_unsent..) {
                if let Some(broadcast) = &entry.broadcast {
                    send(member, broadcast);
                }
            }
            fallback.next = next_number;
        }
    }

    /// Returns the time of the next expiry. Either a retained broadcast expires then, or this node stops
    /// streaming broadcasts to a member.
    pub fn next_due(&self) -> Option<Instant> {
        let member_deadlines = self.members.values().map(|fallback| fallback.until);
        let broadcast_deadline = self.recent.front().map(|oldest| oldest.until);
        member_deadlines.chain(broadcast_deadline).min()
    }

    /// Discards the broadcasts that have expired, and stops streaming to members whose fallback period has
    /// ended.
    pub fn expire(&mut self, now: Instant) {
        while self.recent.front().is_some_and(|oldest| oldest.until <= now) {
            self.discard_oldest();
        }
        if self.recent.is_empty() {
            // An emptied queue would keep its allocation.
            self.recent = VecDeque::new();
        }

        self.members.retain(|_, fallback| fallback.until > now);
    }

    fn discard_oldest(&mut self) {
        let Some(oldest) = self.recent.pop_front() else { return };
        // If the same ID was retained again, `numbers` refers to the later entry.
        if self.numbers.get(&oldest.id) == Some(&self.first_number) {
            self.numbers.remove(&oldest.id);
        }
        self.first_number += 1;
        self.bytes -= oldest.len;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(name: &str) -> NodeId {
        NodeId::new(name, 1)
    }

    fn number(number: u32) -> BroadcastId {
        BroadcastId { origin: id("origin"), number: number.into() }
    }

    impl StreamFallback<u32> {
        fn put(&mut self, name: Option<Arc<str>>, broadcast: u32, len: usize, now: Instant) {
            self.keep(number(broadcast), name, broadcast, len, now);
        }
    }

    /// Returns the broadcasts that are sent at `now`, each with the name of its receiver.
    fn streamed(fallback: &mut StreamFallback<u32>, now: Instant) -> Vec<(String, u32)> {
        let mut sent = Vec::new();
        fallback.send_missing(now, |member, broadcast| sent.push((member.name().to_owned(), *broadcast)));
        sent
    }

    fn sent_to(member: &str, broadcasts: &[u32]) -> Vec<(String, u32)> {
        broadcasts.iter().map(|broadcast| (member.to_owned(), *broadcast)).collect()
    }

    #[test]
    fn member_served_over_streams_gets_each_recent_broadcast_once() {
        let (mut fallback, start) = (StreamFallback::new(&Config::lan()), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        for second in 0..6 {
            fallback.put(None, second as u32, 10, at(second));
        }
        assert_eq!(streamed(&mut fallback, at(5)), [], "no member needs the fallback");
        fallback.add_member(id("x"), at(5));
        assert_eq!(streamed(&mut fallback, at(5)), sent_to("x", &[2, 3, 4, 5]));
        fallback.put(None, 6, 10, at(6));
        assert_eq!(streamed(&mut fallback, at(6)), sent_to("x", &[6]));
        fallback.add_member(id("x"), at(8));
        fallback.put(None, 7, 10, at(11));
        assert_eq!(streamed(&mut fallback, at(11)), sent_to("x", &[7]));
        fallback.put(None, 8, 10, at(12));
        assert_eq!(streamed(&mut fallback, at(12)), [], "the member has expired");
    }

    #[test]
    fn fallback_keeps_nothing_once_all_is_quiet() {
        let (mut fallback, start) = (StreamFallback::new(&Config::lan()), Instant::now());
        fallback.put(None, 1, 10, start);
        fallback.add_member(id("x"), start + Duration::from_secs(1));
        fallback.expire(start + Duration::from_secs(5));
        assert_eq!((fallback.members.len(), fallback.bytes, fallback.recent.capacity()), (0, 0, 0));
    }

    #[test]
    fn replaced_broadcast_is_not_sent_over_streams() {
        let (mut fallback, now) = (StreamFallback::new(&Config::lan()), Instant::now());
        for (name, broadcast) in [(Some("a"), 1), (Some("b"), 2), (None, 3), (Some("c"), 4)] {
            fallback.put(name.map(Arc::from), broadcast, 10, now);
        }
        assert_eq!(fallback.invalidate(Some("a"), &[]), [number(1)]);
        assert_eq!(fallback.invalidate(None, &["a".to_owned(), "b".to_owned()]), [number(2)]);
        fallback.add_member(id("x"), now);
        assert_eq!(streamed(&mut fallback, now), sent_to("x", &[3, 4]));
    }

    #[test]
    fn kept_broadcast_is_found_by_id_and_has_at_most_one_segment() {
        let (mut recent, start) = (StreamFallback::new(&Config::lan()), Instant::now());
        let second = Duration::from_secs(1);
        for n in 0..10 {
            let name = (n == 9).then(|| "a".into());
            recent.put(name, n, 10, start + second * (n / 5));
        }
        assert_eq!((recent.get(&number(3)), recent.get(&number(10))), (Some(&3), None));
        assert_eq!([3, 3, 4, 10].map(|n| recent.take_on(&number(n))), [true, false, true, false]);
        assert_eq!([3, 5, 10].map(|n| recent.has_segment(&number(n))), [true, false, false]);
        recent.expire(start + 4 * second);
        assert_eq!([3, 7].map(|n| recent.get(&number(n)).copied()), [None, Some(7)]);
        assert!(!recent.take_on(&number(4)) && recent.take_on(&number(7)));
        assert_eq!(recent.invalidate(Some("a"), &[]), [number(9)]);
        assert_eq!((recent.get(&number(9)), recent.numbers.len()), (None, 5));
    }

    #[test]
    fn retained_broadcasts_are_bounded() {
        let config = Config { max_user_broadcasts: 16, max_user_broadcast_bytes: 65_536, ..Config::lan() };
        let mut fallback = StreamFallback::new(&config);
        let now = Instant::now();
        for n in 0..100 {
            fallback.put(None, n, 10, now);
        }
        assert_eq!((fallback.recent.len(), fallback.bytes), (16, 160));

        for n in 0..5 {
            fallback.put(None, n, 30_000, now);
        }
        assert_eq!((fallback.recent.len(), fallback.bytes), (2, 60_000));
    }

    #[test]
    fn members_served_over_streams_are_bounded() {
        let mut fallback = StreamFallback::<u32>::new(&Config::lan());
        let now = Instant::now();
        for n in 0..1000 {
            fallback.add_member(id(&n.to_string()), now + Duration::from_millis(n));
        }
        assert_eq!(fallback.members.len(), MAX_MEMBERS);
        assert!(fallback.members.contains_key(&id("999")), "the most recently added members are kept");
    }
}
