//! Which host has which slot, now and in the last seconds.
//!
//! A placement lists each host with the numbers from and until which it takes part. The owners of
//! all slots follow from that alone, for the present number and for each earlier one whose owners may
//! still be at work. So a node that has missed some numbers knows whom to wait for all the same.

use std::collections::{BTreeSet, VecDeque};
use std::hash::Hasher;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix_memberlist::NodeId;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

/// The number of slots into which the keys of a name are divided.
pub(super) const SLOTS: u16 = 1024;

/// The longest lease.
pub(super) const MAX_LEASE: Duration = Duration::from_secs(86_400);

/// The number of a slot.
pub(super) type Slot = u16;

/// A hash that is the same on all nodes and in all versions.
fn hash(text: &str) -> u64 {
    let mut hasher = SipHasher13::new();
    hasher.write(text.as_bytes());
    hasher.finish()
}

pub(super) fn slot_of(key: &str) -> Slot {
    (hash(key) % u64::from(SLOTS)) as Slot
}

/// One start of the hosting of a name, on one instance of a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct HostId {
    name: Arc<str>,
    run: u64,
    /// The number of its handlers on its node.
    pub(super) number: u64,
}

impl HostId {
    pub(super) fn new(node: &NodeId, number: u64) -> Self {
        Self { name: node.name().into(), run: node.run(), number }
    }

    pub(super) fn node(&self) -> NodeId {
        NodeId::new(&*self.name, self.run)
    }
}

/// Hosts among which slots are divided by rendezvous hashing. Only the names of their nodes count, so
/// a node that is restarted gets the same slots again.
#[derive(Default)]
pub(super) struct Rendezvous(Vec<(u64, HostId)>);

impl Rendezvous {
    pub(super) fn new<'h>(hosts: impl IntoIterator<Item = &'h HostId>) -> Self {
        Self(hosts.into_iter().map(|host| (hash(&host.name), host.clone())).collect())
    }

    pub(super) fn owner(&self, slot: Slot) -> Option<&HostId> {
        // The last step of SplitMix64.
        let weight = |name: u64| {
            let mixed = name.wrapping_add(u64::from(slot).wrapping_mul(0x9e37_79b9_7f4a_7c15));
            let mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
            mixed ^ mixed >> 31
        };
        self.0.iter().max_by_key(|(name, host)| (weight(*name), host)).map(|(_, host)| host)
    }
}

/// How slots are given to hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    /// [`SLOTS`] slots, spread over all hosts: for keyed actors.
    Hashed,
    /// One slot, for the first host on the list: for a job.
    Seniority,
}

impl Rule {
    pub(super) fn slots(self) -> Slot {
        if self == Self::Hashed { SLOTS } else { 1 }
    }
}

/// A host that is ready to own slots.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Offer {
    pub(super) host: HostId,
    /// How long the host works on after it has asked the register. Others wait that long for it.
    pub(super) lease: Duration,
}

/// One time of a host on the list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Listed {
    offer: Offer,
    /// The first number with the host, and the first one without it.
    from: u64,
    until: Option<u64>,
    /// Whether the host has taken itself off the list.
    has_resigned: bool,
    /// Whether the host has said that all its actors have stopped.
    has_released: bool,
}

impl Listed {
    fn is_at(&self, number: u64) -> bool {
        self.from <= number && self.until.is_none_or(|until| number < until)
    }
}

/// The time for which a host owned a slot: from one number to just before another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct OwnershipPeriod {
    pub(super) host: HostId,
    pub(super) from: u64,
    pub(super) until: u64,
}

/// The hosts of a name, now and lately. It is the value in the register.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Placement {
    /// The leases of all numbers before this one have ended.
    pub(super) oldest: u64,
    /// In the order in which they were listed, except that a job's new hosts follow its owner.
    hosts: Vec<Listed>,
}

impl Placement {
    /// The hosts that are listed now, in the order of the list.
    pub(super) fn listed(&self) -> impl Iterator<Item = &Offer> {
        self.hosts.iter().filter(|listed| listed.until.is_none()).map(|listed| &listed.offer)
    }

    pub(super) fn lists(&self, host: &HostId) -> bool {
        self.listed().any(|offer| offer.host == *host)
    }

    /// The hosts that were listed after `host`, and after the number `oldest`.
    pub(super) fn newer_than(&self, host: &HostId, oldest: u64) -> impl Iterator<Item = &Offer> {
        let current = self.hosts.iter().filter(|listed| listed.until.is_none());
        let own =
            current.clone().find(|listed| listed.offer.host == *host).map_or(u64::MAX, |listed| listed.from);
        current.filter(move |listed| listed.from > own.max(oldest)).map(|listed| &listed.offer)
    }

    /// Whether exactly these hosts are listed. `offers` is sorted.
    pub(super) fn lists_exactly(&self, offers: &[Offer]) -> bool {
        self.listed().count() == offers.len()
            && self.listed().all(|offer| offers.binary_search(offer).is_ok())
    }

    /// Whether both say the same about each host.
    pub(super) fn has_hosts_of(&self, other: &Self) -> bool {
        self.hosts == other.hosts
    }

    /// Whether others may have to wait for a host: it is listed or was, and has not released all.
    pub(super) fn waits_for(&self, host: &HostId) -> bool {
        self.hosts.iter().any(|listed| listed.offer.host == *host && !listed.has_released)
    }

    /// Whether an ownership period has ended by its host's own word.
    pub(super) fn is_released(&self, period: &OwnershipPeriod) -> bool {
        let is_it = |listed: &&Listed| listed.offer.host == period.host && listed.is_at(period.from);
        self.hosts.iter().find(is_it).is_some_and(|listed| listed.has_released)
    }

    /// The longest lease of the hosts that may be at work.
    pub(super) fn longest_lease(&self) -> Duration {
        self.hosts.iter().map(|listed| listed.offer.lease).max().unwrap_or_default()
    }

    /// The placement for the number `number`, with these hosts. `offers` is sorted.
    pub(super) fn next(&self, number: u64, offers: &[Offer], oldest: u64) -> Self {
        let oldest = oldest.max(self.oldest);
        let mut hosts = self.hosts.clone();
        hosts.retain(|listed| listed.until.is_none_or(|until| until > oldest));
        for listed in hosts.iter_mut().filter(|listed| offers.binary_search(&listed.offer).is_err()) {
            listed.until.get_or_insert(number);
        }
        let stay: BTreeSet<_> = self.listed().collect();
        let new = offers.iter().filter(|offer| !stay.contains(offer));
        hosts.extend(new.map(|offer| Listed {
            offer: offer.clone(),
            from: number,
            until: None,
            has_resigned: false,
            has_released: false,
        }));
        Self { oldest, hosts }
    }

    /// Moves the hosts that were added under `number` directly behind the job's owner, or its last owner. A rolling
    /// deploy then moves the job once, and not to each replica that is stopped next. No earlier owner changes, and
    /// version 0.1.2 reads the list in the same way.
    pub(super) fn prefer_new_hosts(&mut self, number: u64) {
        let new = self.hosts.iter().filter(|listed| listed.from == number).count();
        if let Some(owner) = self.hosts.iter().position(|listed| listed.is_at(number - 1)) {
            self.hosts[owner + 1..].rotate_right(new);
        }
    }

    /// Notes that a host has taken itself off the list, and whether it has stopped all its actors.
    pub(super) fn resign(&mut self, host: &HostId, has_released: bool) {
        for listed in
            self.hosts.iter_mut().filter(|listed| listed.offer.host == *host && listed.until.is_some())
        {
            listed.has_resigned = true;
            listed.has_released |= has_released;
        }
    }

    /// The offers without those of hosts that have resigned since the number `oldest`: the register is
    /// faster than the registry, which may still have them.
    pub(super) fn without_resigned(&self, offers: &[Offer], oldest: u64) -> Vec<Offer> {
        let resigned = self.hosts.iter().filter(|listed| listed.has_resigned && listed.until > Some(oldest));
        let resigned: BTreeSet<_> = resigned.map(|listed| &listed.offer.host).collect();
        offers.iter().filter(|offer| !resigned.contains(&offer.host)).cloned().collect()
    }

    /// Whether a host can have written this under that number.
    pub(super) fn is_valid(&self, number: u64) -> bool {
        let is_valid = |listed: &Listed| {
            listed.until.unwrap_or(listed.from) <= number && listed.offer.lease <= MAX_LEASE
        };
        self.oldest <= number && self.hosts.iter().all(is_valid)
    }

    /// The owners from [`oldest`](Self::oldest) on.
    pub(super) fn owners(&self, rule: Rule) -> Owners {
        let changes = self.hosts.iter().flat_map(|listed| [Some(listed.from), listed.until]).flatten();
        let changes: BTreeSet<u64> = changes.chain([0]).map(|number| number.max(self.oldest)).collect();
        let at = |number: u64| {
            let hosts =
                self.hosts.iter().filter(|listed| listed.is_at(number)).map(|listed| &listed.offer.host);
            Rendezvous::new(hosts.take(if rule == Rule::Hashed { usize::MAX } else { 1 }))
        };
        Owners(changes.into_iter().map(|number| (number, at(number))).collect())
    }
}

/// The hosts of each number at which they have changed.
pub(super) struct Owners(Vec<(u64, Rendezvous)>);

impl Owners {
    pub(super) fn now(&self, slot: Slot) -> Option<&HostId> {
        self.0.last()?.1.owner(slot)
    }

    /// The ownership periods of a slot before the last change of hosts, oldest first.
    pub(super) fn before(&self, slot: Slot) -> impl Iterator<Item = OwnershipPeriod> {
        self.0.iter().zip(self.0.iter().skip(1)).filter_map(move |((from, hosts), (until, _))| {
            Some(OwnershipPeriod { host: hosts.owner(slot)?.clone(), from: *from, until: *until })
        })
    }
}

/// When a node has first seen each of the last numbers.
#[derive(Default)]
pub(super) struct Seen {
    numbers: VecDeque<(u64, Instant)>,
    /// The highest number that was seen long enough ago.
    passed: u64,
}

impl Seen {
    /// Notes a number that will have passed at that time.
    pub(super) fn note(&mut self, number: u64, passes: Instant) {
        self.numbers.push_back((number, passes));
    }

    /// The highest number that was seen so long ago that nobody works by an earlier one.
    pub(super) fn passed(&mut self, now: Instant) -> u64 {
        while let Some((number, _)) = self.numbers.front().filter(|(_, passes)| *passes <= now) {
            self.passed = *number;
            self.numbers.pop_front();
        }
        self.passed
    }

    /// The time at which the next number passes.
    pub(super) fn next(&self) -> Option<Instant> {
        self.numbers.front().map(|(_, passes)| *passes)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::keyed) fn host(i: usize) -> HostId {
        HostId::new(&NodeId::new(format!("n{i:03}").as_str(), 1), 1)
    }

    pub(in crate::keyed) fn offers(hosts: impl IntoIterator<Item = usize>) -> Vec<Offer> {
        hosts.into_iter().map(|i| Offer { host: host(i), lease: Duration::from_secs(5) }).collect()
    }

    #[test]
    fn slots_and_owners_are_those_of_every_other_version() {
        assert_eq!(["", "user-42", "ä"].map(slot_of), [812, 162, 796]);
        let hosts: Vec<_> = (0..10).map(host).collect();
        let owner = |slot| hosts.iter().position(|host| Some(host) == Rendezvous::new(&hosts).owner(slot));
        assert_eq!([0, 1, 2, 1023].map(owner), [4, 8, 6, 0].map(Some));
    }

    #[test]
    fn host_that_comes_takes_about_its_share_and_no_other_slot_moves() {
        let nine = Placement::default().next(1, &offers(0..9), 1);
        let owners = nine.next(2, &offers(0..10), 1).owners(Rule::Hashed);
        let has_moved =
            |slot: &Slot| owners.before(*slot).last().unwrap().host != *owners.now(*slot).unwrap();
        let moved: Vec<_> = (0..SLOTS).filter(has_moved).collect();
        assert!((80..125).contains(&moved.len()), "{}", moved.len());
        assert!(moved.iter().all(|slot| owners.now(*slot) == Some(&host(9))));
    }

    #[test]
    fn placement_has_former_owners_until_their_leases_have_ended() {
        let first = Placement::default().next(1, &offers([0]), 0);
        let third = first.next(2, &offers([1]), 0).next(3, &offers([2]), 1);
        let former = |placement: &Placement| -> Vec<_> {
            placement.owners(Rule::Hashed).before(7).map(|period| (period.host, period.until)).collect()
        };
        assert_eq!(former(&third), [(host(0), 2), (host(1), 3)]);
        assert_eq!(former(&third.next(4, &offers([2]), 2)), [(host(1), 3)]);
        assert_eq!(former(&third.next(4, &offers([2]), 3)), []);
    }

    #[test]
    fn job_stays_with_its_owner_and_then_moves_to_the_newest_host() {
        let mut placement = Placement::default();
        let mut owners = Vec::new();
        let lists: [&[usize]; 6] = [&[5], &[1, 5], &[1, 5, 7], &[1, 7], &[1, 2, 7], &[1, 2, 3]];
        for (number, hosts) in (1..).zip(lists) {
            placement = placement.next(number, &offers(hosts.iter().copied()), 0);
            placement.prefer_new_hosts(number);
            owners.push(placement.owners(Rule::Seniority).now(0).cloned());
        }
        assert_eq!(owners, [5, 5, 5, 7, 7, 3].map(|owner| Some(host(owner))));
        let former: Vec<_> = placement.owners(Rule::Seniority).before(0).map(|period| period.host).collect();
        assert_eq!(former, [5, 5, 5, 7, 7].map(host));
    }
}
