//! The hash ring along which broadcasts are relayed.
//!
//! A member's position ("place") is a hash of its ID. Each relay assigns its receiver a segment of the ring
//! to deliver the broadcast to. A segment is a hash range rather than a member list, so nodes with slightly
//! different views still agree on it. The ring is derived from the current view, so there is no tree to
//! maintain or repair.

use std::hash::Hasher;
use std::sync::Arc;
use std::time::Duration;

use rand::{Rng, RngExt};
use siphasher::sip::SipHasher13;

use crate::membership::{Member, MemberState, NodeId, View};

mod places;

pub(crate) use places::Places;

/// Default number of parts into which a node splits a ring segment when it relays a broadcast. The node sends
/// the broadcast to one member in each part, and that member relays it to the rest of the part.
const DEFAULT_PARTS: usize = 4;

/// Target number of members in each part of a very large ring segment. To relay a broadcast, a node splits
/// its segment into at most [`MAX_PARTS`] parts.
///
/// Using more parts reduces the number of hops. Only the first few nodes on a broadcast's path have such
/// large segments.
const MEMBERS_PER_PART: usize = 256;

const MAX_PARTS: usize = 16;

/// Number of random candidates to consider when choosing a member to relay a broadcast. The candidate with
/// the lowest round-trip time relays the broadcast within its part of the ring.
const CANDIDATES: usize = 3;

/// Returns a member's position on the ring. All nodes compute the same position.
pub fn place(id: &NodeId) -> u64 {
    let mut hasher = SipHasher13::new();
    hasher.write(&id.run().to_le_bytes());
    hasher.write(id.name().as_bytes());
    hasher.finish()
}

/// The inclusive range of ring positions from `first` to `last`. The range wraps around if `last` is less
/// than `first`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Segment {
    /// The first position in the segment.
    pub first: u64,
    /// The last position in the segment.
    pub last: u64,
}

impl Segment {
    /// Returns the segment that covers every position except `place`.
    pub(crate) fn all_but(place: u64) -> Self {
        Self { first: place.wrapping_add(1), last: place.wrapping_sub(1) }
    }

    /// Returns the segment that covers only the position `place`. A member that is assigned this segment does
    /// not relay the broadcast any further.
    pub fn only(place: u64) -> Self {
        Self { first: place, last: place }
    }

    /// Returns `true` if the segment contains `place`.
    pub fn contains(self, place: u64) -> bool {
        // Distances from `first` are comparable even if the segment wraps around.
        place.wrapping_sub(self.first) <= self.last.wrapping_sub(self.first)
    }

    /// Returns the sides of the segment before and after `place`. An empty side is `None`. If the segment
    /// does not contain `place`, the whole segment is the first side.
    fn sides_of(self, place: u64) -> [Option<Self>; 2] {
        if !self.contains(place) {
            return [Some(self), None];
        }

        let before = Self { first: self.first, last: place.wrapping_sub(1) };
        let after = Self { first: place.wrapping_add(1), last: self.last };
        [(place != self.first).then_some(before), (place != self.last).then_some(after)]
    }
}

/// The alive and suspect peers, sorted by ring position.
#[derive(Debug, Default)]
pub struct Ring {
    /// Revision of the view from which the ring was built.
    rev: Option<u64>,
    /// The local node's position.
    local_place: u64,
    places: Places,
}

impl Ring {
    /// Updates the ring to match `view`.
    pub fn follow(&mut self, view: &View) {
        if self.rev == Some(view.rev()) {
            return;
        }

        self.places.update(view, |member| member.state.is_present());
        self.local_place = place(&view.local().id);
        self.rev = Some(view.rev());
    }

    /// Returns `true` if the ring has at least one peer.
    pub fn has_peers(&self) -> bool {
        !self.places.is_empty()
    }

    /// Returns the local node's position on the hash ring.
    pub fn own(&self) -> u64 {
        self.local_place
    }

    /// Splits a ring segment into parts, none of which contains the local node. If the local node lies within
    /// the segment, the ranges before and after it are split separately. The parts of each range differ in
    /// size by at most one member.
    pub fn split(&self, segment: Segment) -> Vec<Segment> {
        let sides = segment.sides_of(self.local_place);
        let member_counts = sides.map(|side| side.map_or(0, |side| self.count(side)));
        let total_members: usize = member_counts.iter().sum();
        let total_parts = (total_members / MEMBERS_PER_PART).clamp(DEFAULT_PARTS, MAX_PARTS);

        // Each side gets parts in proportion to its members. Rounding up can add one part.
        let mut parts = Vec::with_capacity(total_parts + 1);
        for (side, member_count) in sides.into_iter().zip(member_counts) {
            if let Some(side) = side
                && member_count > 0
            {
                let part_count = (total_parts * member_count).div_ceil(total_members).min(member_count);
                self.split_evenly(side, member_count, part_count, &mut parts);
            }
        }
        parts
    }

    /// Splits a segment of `member_count` members into `part_count` parts, and appends them to `parts`.
    fn split_evenly(
        &self,
        segment: Segment,
        member_count: usize,
        part_count: usize,
        parts: &mut Vec<Segment>,
    ) {
        let mut first = segment.first;
        for part in 1..=part_count {
            // A part ends just before the first member of the next part. The last part ends with the segment.
            let members_so_far = member_count * part / part_count;
            let last = match self.peers_from(segment.first).nth(members_so_far) {
                Some((next_place, _)) if part < part_count => next_place.wrapping_sub(1),
                _ => segment.last,
            };
            parts.push(Segment { first, last });
            first = last.wrapping_add(1);
        }
    }

    /// Chooses the member that relays a broadcast within `segment`.
    ///
    /// Among a few random candidates, the member with the lowest round-trip time wins. A suspect is chosen
    /// only if all candidates are suspect.
    pub fn delegate<R: Rng + ?Sized>(
        &self,
        segment: Segment,
        rng: &mut R,
        rtt: impl Fn(&NodeId) -> Option<Duration>,
    ) -> Option<&Arc<Member>> {
        let count = self.count(segment);
        if count == 0 {
            return None;
        }

        let mut candidates = Vec::with_capacity(CANDIDATES);
        for draw in 0..count.min(CANDIDATES) {
            // In a small segment, every member is a candidate.
            let index = if count <= CANDIDATES { draw } else { rng.random_range(0..count) };
            if let Some((_, member)) = self.peers_from(segment.first).nth(index) {
                candidates.push(member);
            }
        }

        let alive = candidates.iter().copied().filter(|member| member.state == MemberState::Alive);
        nearest(alive, &rtt).or_else(|| nearest(candidates.into_iter(), &rtt))
    }

    /// Chooses a member of `segment` to relay a broadcast in place of the member `unresponsive`. The next
    /// member in ring order is chosen, so repeated calls cycle through the whole segment.
    pub fn substitute(&self, segment: Segment, unresponsive: &NodeId) -> Option<&Arc<Member>> {
        // Search the part of the segment after `unresponsive`, or else start again at the segment's beginning.
        let rest = Segment { first: place(unresponsive).wrapping_add(1), last: segment.last };
        let is_rest_within_segment = segment.contains(rest.first);
        let has_successor = is_rest_within_segment && self.count(rest) > 0;
        let candidates = if has_successor { rest } else { segment };
        if self.count(candidates) == 0 {
            return None;
        }

        let (_, member) = self.peers_from(candidates.first).next()?;
        Some(member)
    }

    /// Returns the number of peers in `segment`.
    pub fn count(&self, segment: Segment) -> usize {
        // The peers are sorted by position, so the segment is the index range `start..end`.
        let start = self.places.rank(segment.first);
        let end = self.places.partition_point(|(place, _)| *place <= segment.last);
        let wraps_around = segment.first > segment.last;
        if wraps_around { self.places.len() - start + end } else { end - start }
    }

    /// Iterates over all peers and their positions in ring order, starting at the position `start`.
    fn peers_from(&self, start: u64) -> impl Iterator<Item = &(u64, Arc<Member>)> {
        let (before, from_start) = self.places.split_at(self.places.rank(start));
        from_start.iter().chain(before)
    }
}

/// Returns the member with the lowest known round-trip time, or the first member if no time is known.
fn nearest<'a>(
    members: impl Iterator<Item = &'a Arc<Member>>,
    rtt: impl Fn(&NodeId) -> Option<Duration>,
) -> Option<&'a Arc<Member>> {
    members.min_by_key(|member| rtt(&member.id).unwrap_or(Duration::MAX))
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::net::SocketAddr;
    use std::time::Instant;

    use rand::SeedableRng;
    use rand::rngs::Xoshiro256PlusPlus;

    use super::*;
    use crate::membership::MemberMap;

    fn member(index: usize) -> Member {
        let id = NodeId::new(format!("n{index}"), 7);
        let addr = SocketAddr::from(([127, 0, 0, 1], index as u16 + 1));
        Member::new(id, addr, 1, Instant::now())
    }

    /// Builds the ring as seen by member `own`.
    fn ring(own: usize, members: impl Iterator<Item = usize>) -> Ring {
        let mut map = MemberMap::new(3);
        for index in members.chain([own]) {
            map.put(Arc::new(member(index)));
        }

        let mut ring = Ring::default();
        ring.follow(&View::new(1, Arc::new(member(own)), map));
        ring
    }

    #[test]
    fn segment_wraps_around_the_ring() {
        let segment = Segment { first: u64::MAX - 1, last: 1 };
        assert_eq!(
            [u64::MAX - 2, u64::MAX - 1, 0, 1, 2].map(|at| segment.contains(at)),
            [false, true, true, true, false]
        );
    }

    #[test]
    fn segment_can_cover_only_one_place_or_all_other_places() {
        for place in [0, 5, u64::MAX] {
            let rest = Segment::all_but(place);
            assert!(
                !rest.contains(place) && rest.contains(place ^ 1) && rest.contains(place.wrapping_sub(1))
            );
            assert!(Segment::only(place).contains(place) && !Segment::only(place).contains(place ^ 1));
        }
    }

    /// Relays a broadcast from member `origin`, where `knows(a, b)` determines whether `a` knows `b`. Returns
    /// the number of copies that each member received, and the number of hops.
    fn relayed(
        member_count: usize,
        origin: usize,
        knows: impl Fn(usize, usize) -> bool,
    ) -> (BTreeMap<usize, usize>, usize) {
        let ring_of = |own| ring(own, (0..member_count).filter(|other| knows(own, *other)));
        let rings: Vec<_> = (0..member_count).map(ring_of).collect();
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(member_count as u64);

        let mut copies = BTreeMap::new();
        let mut rounds = 0;
        let mut senders = vec![(origin, Segment::all_but(rings[origin].own()))];
        while !senders.is_empty() {
            rounds += 1;
            for (sender, segment) in std::mem::take(&mut senders) {
                let ring = &rings[sender];
                for part in ring.split(segment) {
                    let delegate =
                        ring.delegate(part, &mut rng, |_| None).expect("every part contains a member");
                    let receiver: usize = delegate.name()[1..].parse().unwrap();
                    *copies.entry(receiver).or_insert(0) += 1;
                    senders.push((receiver, part));
                }
            }
        }

        // Nothing is sent in the last round.
        (copies, rounds - 1)
    }

    #[test]
    #[ignore = "slow without optimization; .ci/run quick runs it"]
    fn each_member_is_reached_once_and_within_few_hops() {
        for n in (1..40).chain([300, 1000]) {
            let (got, hops) = relayed(n, n / 2, |_, _| true);
            let others: BTreeSet<_> = (0..n).filter(|i| *i != n / 2).collect();
            assert_eq!(got.keys().copied().collect::<BTreeSet<_>>(), others);
            assert!(got.values().all(|times| *times == 1), "{n}: {got:?}");
            assert!(hops <= 1 + (n as f64).log(3.0).ceil() as usize, "{n} members, {hops} hops");
        }
    }

    #[test]
    #[ignore = "slow without optimization; .ci/run quick runs it"]
    fn hop_count_grows_slowly_with_cluster_size() {
        let hops = |n| {
            let (mut ring, mut rng) = (ring(0, 1..n), Xoshiro256PlusPlus::seed_from_u64(1));
            // All members have the same view, so they can share one ring.
            let (mut holders, mut hops) =
                (vec![(ring.local_place, Segment::all_but(ring.local_place), 0_usize)], BTreeMap::new());
            let origin = ring.local_place;
            while let Some((own, segment, hop)) = holders.pop() {
                ring.local_place = own;
                for part in ring.split(segment) {
                    let to = place(&ring.delegate(part, &mut rng, |_| None).unwrap().id);
                    assert!(to != origin && hops.insert(to, hop + 1).is_none());
                    holders.push((to, part, hop + 1));
                }
            }
            assert_eq!(hops.len(), n - 1);
            hops.values().sum::<usize>() as f64 / hops.len() as f64
        };
        let (few, many) = (hops(1000), hops(50_000));
        assert!(many < 1.4 * few, "{few} and {many} hops on average");
    }

    #[test]
    #[ignore = "slow without optimization; .ci/run quick runs it"]
    fn member_missing_in_a_few_views_is_still_reached() {
        // Each member is missing from a few views.
        let (got, _) = relayed(500, 0, |by, of| (by * 31 + of * 17) % 50 != 0);
        assert!(got.len() > 460, "{}", got.len());
        assert!(got.values().sum::<usize>() < 520, "few members receive a duplicate");
    }

    #[test]
    fn segment_is_delegated_to_the_nearest_member() {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        let ring = ring(0, 1..4);
        let all = Segment::all_but(ring.own());
        let rtt = |id: &NodeId| match id.name() {
            "n1" => None,
            name => Some(Duration::from_millis(name[1..].parse().unwrap())),
        };
        assert_eq!(ring.delegate(all, &mut rng, rtt).unwrap().name(), "n2");
        assert!(ring.delegate(Segment::only(5), &mut rng, rtt).is_none());
    }

    #[test]
    fn segment_is_not_delegated_to_a_nearer_suspect() {
        let mut members = MemberMap::new(3);
        for i in 0..3 {
            let mut member = member(i);
            member.state = if i == 1 { MemberState::Suspect } else { MemberState::Alive };
            members.put(Arc::new(member));
        }
        let mut ring = Ring::default();
        ring.follow(&View::new(1, Arc::new(member(0)), members));

        let all = Segment::all_but(ring.own());
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        let rtt = |id: &NodeId| (id.name() == "n1").then_some(Duration::ZERO);
        assert_eq!(ring.delegate(all, &mut rng, rtt).unwrap().name(), "n2");
    }

    #[test]
    fn substitutes_cycle_through_the_segment() {
        let ring = ring(0, 1..20);
        for part in ring.split(Segment::all_but(ring.own())) {
            let inside: BTreeSet<_> =
                (1..20).map(|i| member(i).id).filter(|id| part.contains(place(id))).collect();
            let first = inside.first().unwrap().clone();
            let next = |id: &NodeId| ring.substitute(part, id).map(|member| member.id.clone());
            let turns = std::iter::successors(Some(first), next).take(inside.len());
            assert_eq!(turns.collect::<BTreeSet<_>>(), inside);
        }
        assert!(ring.substitute(Segment::only(5), &member(1).id).is_none());
    }
}
