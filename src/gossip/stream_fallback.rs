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
/// [request](super::missing) the retained broadcasts. `T` is the broadcast type.
#[derive(Debug)]
pub struct StreamFallback<T> {
    span: Duration,
    max_entries: usize,
    max_bytes: usize,
    recent: VecDeque<RecentBroadcast<T>>,
    /// Index of the first entry in `recent`. Indices count all broadcasts that were ever retained, including
    /// those that have since been discarded.
    first: u64,
    /// Maps the ID of each retained broadcast to its index in the sequence of all broadcasts ever retained.
    numbers: SortedMap<BroadcastId, u64>,
    bytes: usize,
    members: SortedMap<NodeId, FallbackMember>,
}

#[derive(Debug)]
struct RecentBroadcast<T> {
    id: BroadcastId,
    /// Whether this node is already responsible for relaying the broadcast to a segment of the ring.
    relayed: bool,
    until: Instant,
    len: usize,
    name: Option<Arc<str>>,
    /// The broadcast itself, or `None` if a newer broadcast has replaced it.
    broadcast: Option<T>,
}

#[derive(Debug)]
struct FallbackMember {
    until: Instant,
    /// Index of the next retained broadcast to send to the member over a stream.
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
            first: 0,
            numbers: SortedMap::new(),
            bytes: 0,
            members: SortedMap::new(),
        }
    }

    /// Retains a broadcast of `len` bytes for [`SPAN`] probe intervals. Evicts the oldest broadcasts if the
    /// buffer is full.
    pub fn keep(&mut self, id: BroadcastId, name: Option<Arc<str>>, broadcast: T, len: usize, now: Instant) {
        self.expire(now);
        let is_full =
            |kept: &Self| kept.recent.len() >= kept.max_entries || kept.bytes + len > kept.max_bytes;
        while is_full(self) && self.forget_first() {}
        self.bytes += len;
        let (until, broadcast) = (now + self.span, Some(broadcast));
        self.numbers.insert(id.clone(), self.first + self.recent.len() as u64);
        self.recent.push_back(RecentBroadcast { id, relayed: false, until, len, name, broadcast });
    }

    /// Returns the broadcast `id` if it is still retained.
    pub fn get(&self, id: &BroadcastId) -> Option<&T> {
        let at = self.numbers.get(id)?.checked_sub(self.first)?;
        self.recent.get(at as usize)?.broadcast.as_ref()
    }

    /// Returns `true` if this node is responsible for relaying the broadcast `id` to a segment of the ring.
    pub fn has_segment(&self, id: &BroadcastId) -> bool {
        let at = self.numbers.get(id).and_then(|number| number.checked_sub(self.first));
        at.and_then(|at| self.recent.get(at as usize)).is_some_and(|recent| recent.relayed)
    }

    /// Makes this node responsible for relaying the broadcast `id` to a segment of the ring. Returns `false`
    /// if the node is already responsible for a segment, or if the broadcast is not retained.
    ///
    /// A node accepts only one segment per broadcast. If it relayed a broadcast twice, every member below it
    /// in the relay tree would relay the duplicate too.
    pub fn take_on(&mut self, id: &BroadcastId) -> bool {
        let at = self.numbers.get(id).and_then(|number| number.checked_sub(self.first));
        let recent = at.and_then(|at| self.recent.get_mut(at as usize));
        recent.is_some_and(|recent| !std::mem::replace(&mut recent.relayed, true))
    }

    /// Drops the broadcasts whose name is `name` or is listed in `replaces`, and returns their IDs.
    pub fn invalidate(&mut self, name: Option<&str>, replaces: &[String]) -> Vec<BroadcastId> {
        let mut replaced = Vec::new();
        if name.is_none() && replaces.is_empty() {
            return replaced;
        }
        for recent in &mut self.recent {
            let old = recent.name.as_deref();
            if old.is_some_and(|old| name == Some(old) || replaces.iter().any(|name| name == old))
                && recent.broadcast.take().is_some()
            {
                replaced.push(recent.id.clone());
            }
        }
        replaced
    }

    /// Starts sending broadcasts to `member` over streams, because UDP to or from that member is failing. The
    /// fallback lasts for [`SPAN`] probe intervals.
    pub fn add_member(&mut self, member: NodeId, now: Instant) {
        self.expire(now);
        if self.members.len() >= MAX_MEMBERS && !self.members.contains_key(&member) {
            let last = self.members.iter().min_by_key(|(_, served)| served.until).map(|(id, _)| id.clone());
            last.and_then(|last| self.members.remove(&last));
        }
        self.members.entry(member).or_insert(FallbackMember { until: now, next: 0 }).until = now + self.span;
    }

    /// Catches up the members with failing UDP, which receive broadcasts over streams. For each such member,
    /// calls `to` once per retained broadcast that the member has not been sent yet.
    pub fn send_missing(&mut self, now: Instant, mut to: impl FnMut(&NodeId, &T)) {
        self.expire(now);
        let next = self.first + self.recent.len() as u64;
        for (member, served) in &mut self.members {
            let given = served.next.saturating_sub(self.first) as usize;
            let missing = self.recent.range(given..).filter_map(|recent| recent.broadcast.as_ref());
            missing.for_each(|broadcast| to(member, broadcast));
            served.next = next;
        }
    }

    /// Returns the time of the next expiry. Either a retained broadcast expires then, or this node stops
    /// streaming broadcasts to a member.
    pub fn next_due(&self) -> Option<Instant> {
        let members = self.members.values().map(|served| served.until);
        members.chain(self.recent.front().map(|recent| recent.until)).min()
    }

    /// Discards the broadcasts that have expired, and stops streaming to members whose fallback period has
    /// ended.
    pub fn expire(&mut self, now: Instant) {
        while self.recent.front().is_some_and(|recent| recent.until <= now) {
            self.forget_first();
        }
        if self.recent.is_empty() {
            self.recent = VecDeque::new();
        }
        self.members.retain(|_, served| served.until > now);
    }

    fn forget_first(&mut self) -> bool {
        let Some(recent) = self.recent.pop_front() else { return false };
        if self.numbers.get(&recent.id) == Some(&self.first) {
            self.numbers.remove(&recent.id);
        }
        self.first += 1;
        self.bytes -= recent.len;
        true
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

    fn given(fallback: &mut StreamFallback<u32>, now: Instant) -> Vec<(String, u32)> {
        let mut given = Vec::new();
        fallback.send_missing(now, |to, broadcast| given.push((to.name().to_owned(), *broadcast)));
        given
    }

    fn of(member: &str, broadcasts: &[u32]) -> Vec<(String, u32)> {
        broadcasts.iter().map(|broadcast| (member.to_owned(), *broadcast)).collect()
    }

    #[test]
    fn member_served_over_streams_gets_each_recent_broadcast_once() {
        let (mut fallback, start) = (StreamFallback::new(&Config::lan()), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        for second in 0..6 {
            fallback.put(None, second as u32, 10, at(second));
        }
        assert_eq!(given(&mut fallback, at(5)), [], "no member needs the fallback");
        fallback.add_member(id("x"), at(5));
        assert_eq!(given(&mut fallback, at(5)), of("x", &[2, 3, 4, 5]));
        fallback.put(None, 6, 10, at(6));
        assert_eq!(given(&mut fallback, at(6)), of("x", &[6]));
        fallback.add_member(id("x"), at(8));
        fallback.put(None, 7, 10, at(11));
        assert_eq!(given(&mut fallback, at(11)), of("x", &[7]));
        fallback.put(None, 8, 10, at(12));
        assert_eq!(given(&mut fallback, at(12)), [], "the member has expired");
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
        fallback.invalidate(Some("a"), &["b".to_owned()]);
        fallback.add_member(id("x"), now);
        assert_eq!(given(&mut fallback, now), of("x", &[3, 4]));
    }

    #[test]
    fn kept_broadcast_is_found_by_id_and_has_at_most_one_segment() {
        let (mut recent, start) = (StreamFallback::new(&Config::lan()), Instant::now());
        let second = Duration::from_secs(1);
        (0..10)
            .for_each(|n| recent.put(Some("a".into()).filter(|_| n == 9), n, 10, start + second * (n / 5)));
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
    fn broadcasts_and_members_are_bounded() {
        let config = Config { max_user_broadcasts: 16, max_user_broadcast_bytes: 65_536, ..Config::lan() };
        let (mut fallback, now) = (StreamFallback::new(&config), Instant::now());
        (0..100).for_each(|n| fallback.put(None, n, 10, now));
        assert_eq!((fallback.recent.len(), fallback.bytes), (16, 160));
        (0..5).for_each(|n| fallback.put(None, n, 30_000, now));
        assert_eq!((fallback.recent.len(), fallback.bytes), (2, 60_000));
        for n in 0..1000 {
            fallback.add_member(id(&n.to_string()), now + Duration::from_millis(n));
        }
        assert_eq!(fallback.members.len(), MAX_MEMBERS);
        assert!(fallback.members.contains_key(&id("999")), "the most recently added members are kept");
    }
}
