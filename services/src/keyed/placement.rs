//! The current and recent assignment of slots to hosts.
//!
//! A placement lists each host with the range of placement numbers in which it takes part. This list alone
//! determines the owner of every slot, for the current number and for each earlier number whose owners may
//! still be running actors. A node that has missed some numbers therefore still knows which hosts to wait
//! for.

use std::collections::{BTreeSet, VecDeque};
use std::hash::Hasher;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix_memberlist::NodeId;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

/// The number of slots into which the keys of a name are divided.
pub(super) const SLOTS: u16 = 1024;

/// The maximum lease duration.
pub(super) const MAX_LEASE: Duration = Duration::from_secs(86_400);

/// The index of a slot.
pub(super) type Slot = u16;

/// Returns a hash that is stable across nodes and versions.
fn hash(text: &str) -> u64 {
    let mut hasher = SipHasher13::new();
    hasher.write(text.as_bytes());
    hasher.finish()
}

pub(super) fn slot_of(key: &str) -> Slot {
    (hash(key) % u64::from(SLOTS)) as Slot
}

/// Identifies one start of a host on one node instance.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct HostId {
    name: Arc<str>,
    run: u64,
    /// The registration number that addresses the host's handlers.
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

/// Assigns slots to hosts by rendezvous hashing. Only the node names are hashed, so a restarted node gets the
/// same slots again.
#[derive(Default)]
pub(super) struct Rendezvous(Vec<(u64, HostId)>);

impl Rendezvous {
    pub(super) fn new<'h>(hosts: impl IntoIterator<Item = &'h HostId>) -> Self {
        Self(hosts.into_iter().map(|host| (hash(&host.name), host.clone())).collect())
    }

    pub(super) fn owner(&self, slot: Slot) -> Option<&HostId> {
        // The SplitMix64 finalizer.
        let weight = |name: u64| {
            let mixed = name.wrapping_add(u64::from(slot).wrapping_mul(0x9e37_79b9_7f4a_7c15));
            let mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
            mixed ^ mixed >> 31
        };
        self.0.iter().max_by_key(|(name, host)| (weight(*name), host)).map(|(_, host)| host)
    }
}

/// The strategy for assigning slots to hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    /// Keyed actors: [`SLOTS`] slots are spread over all hosts.
    Hashed,
    /// Jobs: a single slot belongs to the first host in the list.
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
    /// How long the host keeps running actors after it starts a register call. Peers wait this long before
    /// they take over its slots.
    pub(super) lease: Duration,
}

/// One period during which a host is listed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Listed {
    offer: Offer,
    /// The first placement number that includes the host, and the first that no longer includes it.
    from: u64,
    until: Option<u64>,
    /// Whether the host removed itself from the list.
    has_resigned: bool,
    /// Whether the host has recorded that all its actors have stopped.
    has_released: bool,
}

impl Listed {
    fn is_at(&self, number: u64) -> bool {
        self.from <= number && self.until.is_none_or(|until| number < until)
    }
}

/// The placement numbers `from..until` during which a host owned a slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct OwnershipPeriod {
    pub(super) host: HostId,
    pub(super) from: u64,
    pub(super) until: u64,
}

/// The current and recent hosts of a name. This is the value stored in the register.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Placement {
    /// All leases under lower placement numbers have expired.
    pub(super) oldest: u64,
    /// The hosts in the order in which they were added, except that a job's new hosts directly follow its
    /// owner.
    hosts: Vec<Listed>,
}

impl Placement {
    /// Returns the currently listed hosts, in list order.
    pub(super) fn listed(&self) -> impl Iterator<Item = &Offer> {
        self.hosts.iter().filter(|listed| listed.until.is_none()).map(|listed| &listed.offer)
    }

    pub(super) fn lists(&self, host: &HostId) -> bool {
        self.listed().any(|offer| offer.host == *host)
    }

    /// Returns the hosts that were added after `host` and after the placement number `oldest`.
    pub(super) fn newer_than(&self, host: &HostId, oldest: u64) -> impl Iterator<Item = &Offer> {
        let current = self.hosts.iter().filter(|listed| listed.until.is_none());
        let own =
            current.clone().find(|listed| listed.offer.host == *host).map_or(u64::MAX, |listed| listed.from);
        current.filter(move |listed| listed.from > own.max(oldest)).map(|listed| &listed.offer)
    }

    /// Returns whether exactly these hosts are listed. `offers` must be sorted.
    pub(super) fn lists_exactly(&self, offers: &[Offer]) -> bool {
        self.listed().count() == offers.len()
            && self.listed().all(|offer| offers.binary_search(offer).is_ok())
    }

    /// Returns whether both placements have identical host lists.
    pub(super) fn has_hosts_of(&self, other: &Self) -> bool {
        self.hosts == other.hosts
    }

    /// Returns whether peers may have to wait for a host, because it is or was listed and has not released
    /// all its slots.
    pub(super) fn waits_for(&self, host: &HostId) -> bool {
        self.hosts.iter().any(|listed| listed.offer.host == *host && !listed.has_released)
    }

    /// Returns whether the host of an ownership period has recorded the release of its slots.
    pub(super) fn is_released(&self, period: &OwnershipPeriod) -> bool {
        let is_it = |listed: &&Listed| listed.offer.host == period.host && listed.is_at(period.from);
        self.hosts.iter().find(is_it).is_some_and(|listed| listed.has_released)
    }

    /// Returns the longest lease among the hosts that may still be running actors.
    pub(super) fn longest_lease(&self) -> Duration {
        self.hosts.iter().map(|listed| listed.offer.lease).max().unwrap_or_default()
    }

    /// Returns the placement with the given number and hosts. `offers` must be sorted.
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

    /// Records that a host has removed itself from the list, and whether all its actors have stopped.
    pub(super) fn resign(&mut self, host: &HostId, has_released: bool) {
        for listed in
            self.hosts.iter_mut().filter(|listed| listed.offer.host == *host && listed.until.is_some())
        {
            listed.has_resigned = true;
            listed.has_released |= has_released;
        }
    }

    /// Returns the offers, excluding hosts that have resigned since the placement number `oldest`. The
    /// registry lags behind the register, and may still contain their offers.
    pub(super) fn without_resigned(&self, offers: &[Offer], oldest: u64) -> Vec<Offer> {
        let resigned = self.hosts.iter().filter(|listed| listed.has_resigned && listed.until > Some(oldest));
        let resigned: BTreeSet<_> = resigned.map(|listed| &listed.offer.host).collect();
        offers.iter().filter(|offer| !resigned.contains(&offer.host)).cloned().collect()
    }

    /// Returns whether this placement is consistent with the register number under which it is stored.
    pub(super) fn is_valid(&self, number: u64) -> bool {
        let is_valid = |listed: &Listed| {
            listed.until.unwrap_or(listed.from) <= number && listed.offer.lease <= MAX_LEASE
        };
        self.oldest <= number && self.hosts.iter().all(is_valid)
    }

    /// Returns the owners for all placement numbers from [`oldest`](Self::oldest) onwards.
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

/// The hosts at each placement number at which they changed.
pub(super) struct Owners(Vec<(u64, Rendezvous)>);

impl Owners {
    pub(super) fn now(&self, slot: Slot) -> Option<&HostId> {
        self.0.last()?.1.owner(slot)
    }

    /// Returns the ownership periods of a slot before the last change of hosts, oldest first.
    pub(super) fn before(&self, slot: Slot) -> impl Iterator<Item = OwnershipPeriod> {
        self.0.iter().zip(self.0.iter().skip(1)).filter_map(move |((from, hosts), (until, _))| {
            Some(OwnershipPeriod { host: hosts.owner(slot)?.clone(), from: *from, until: *until })
        })
    }
}

/// Tracks when each recent placement number takes full effect, which is when no host can still be acting on
/// an earlier number.
#[derive(Default)]
pub(super) struct NumberHistory {
    numbers: VecDeque<(u64, Instant)>,
    /// The highest number that has taken full effect.
    passed: u64,
}

impl NumberHistory {
    /// Records that `number` takes full effect at the time `passes`.
    pub(super) fn note(&mut self, number: u64, passes: Instant) {
        self.numbers.push_back((number, passes));
    }

    /// Returns the highest number that has taken full effect.
    pub(super) fn passed(&mut self, now: Instant) -> u64 {
        while let Some((number, _)) = self.numbers.front().filter(|(_, passes)| *passes <= now) {
            self.passed = *number;
            self.numbers.pop_front();
        }
        self.passed
    }

    /// Returns the time at which the next number takes full effect.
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
    fn slots_and_owners_are_stable_across_versions() {
        assert_eq!(["", "user-42", "ä"].map(slot_of), [812, 162, 796]);
        let hosts: Vec<_> = (0..10).map(host).collect();
        let owner = |slot| hosts.iter().position(|host| Some(host) == Rendezvous::new(&hosts).owner(slot));
        assert_eq!([0, 1, 2, 1023].map(owner), [4, 8, 6, 0].map(Some));
    }

    #[test]
    fn new_host_takes_about_its_share_and_no_other_slot_moves() {
        let nine = Placement::default().next(1, &offers(0..9), 1);
        let owners = nine.next(2, &offers(0..10), 1).owners(Rule::Hashed);
        let has_moved =
            |slot: &Slot| owners.before(*slot).last().unwrap().host != *owners.now(*slot).unwrap();
        let moved: Vec<_> = (0..SLOTS).filter(has_moved).collect();
        assert!((80..125).contains(&moved.len()), "{}", moved.len());
        assert!(moved.iter().all(|slot| owners.now(*slot) == Some(&host(9))));
    }

    #[test]
    fn placement_keeps_previous_owners_until_their_leases_expire() {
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
