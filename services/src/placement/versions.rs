//! The current and recent assignment of slots to hosts.
//!
//! Each version of a placement has a number. A placement lists each host together with the range of versions
//! that include the host. This list alone determines the owner of every slot in the current version. It also
//! determines the owners in recent versions, which matters because those owners may still be running actors.
//! A node that has missed some versions therefore still knows which hosts to wait for.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use actix_memberlist::internal::SortedSet;
use serde::{Deserialize, Serialize};

use super::hashing::{HostId, Rendezvous, SLOTS, Slot};

/// The maximum lease duration.
pub(crate) const MAX_LEASE: Duration = Duration::from_secs(86_400);

/// The strategy for assigning slots to hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// Spreads [`SLOTS`] slots over all hosts by hashing. Used for keyed actors.
    Hashed,
    /// Uses a single slot, and assigns it to the first host in the placement's host list. Used for singletons.
    Seniority,
}

impl Rule {
    pub(crate) fn slots(self) -> Slot {
        if self == Self::Hashed { SLOTS } else { 1 }
    }
}

/// A host's announcement that it is ready to own slots.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Offer {
    pub(crate) host: HostId,
    /// The host's lease duration. After the host sends a successful lease store call, it may keep running
    /// actors for this long. Peers wait this long before they take over its slots.
    pub(crate) lease: Duration,
}

/// An entry in a placement's host list. It records one host, and the contiguous range of placement versions
/// that include that host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Listed {
    offer: Offer,
    /// The first placement version that includes the host. The `until` field holds the first later version
    /// that does not include the host.
    from: u64,
    until: Option<u64>,
    /// Whether the host removed itself from the placement's host list, as opposed to being removed by a peer.
    has_resigned: bool,
    /// Whether the host has recorded that all its actors have stopped.
    has_released: bool,
}

impl Listed {
    fn is_at(&self, number: u64) -> bool {
        self.from <= number && self.until.is_none_or(|until| number < until)
    }
}

/// A host together with the range of placement versions, `from..until`, in which it owned a slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OwnershipPeriod {
    pub(crate) host: HostId,
    pub(crate) from: u64,
    pub(crate) until: u64,
}

/// The hosts that currently share a group of keyed actors or a singleton, plus the hosts that did so
/// recently. In fenced placement, this is the value stored in the lease store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Placement {
    /// The oldest placement version that may still be in use. All leases granted under earlier versions have
    /// expired.
    pub(crate) oldest: u64,
    /// The hosts, in the order in which they were added. For a singleton, new hosts are instead inserted
    /// directly after the singleton's current owner.
    hosts: Vec<Listed>,
}

impl Placement {
    /// Returns the currently listed hosts, in list order.
    pub(crate) fn listed(&self) -> impl Iterator<Item = &Offer> {
        self.hosts.iter().filter(|listed| listed.until.is_none()).map(|listed| &listed.offer)
    }

    pub(crate) fn lists(&self, host: &HostId) -> bool {
        self.listed().any(|offer| offer.host == *host)
    }

    /// Returns the currently listed hosts that were added to the placement after `host`. Hosts that were
    /// added in or before placement version `oldest` are excluded.
    pub(crate) fn newer_than(&self, host: &HostId, oldest: u64) -> impl Iterator<Item = &Offer> {
        let current = self.hosts.iter().filter(|listed| listed.until.is_none());
        let own =
            current.clone().find(|listed| listed.offer.host == *host).map_or(u64::MAX, |listed| listed.from);
        current.filter(move |listed| listed.from > own.max(oldest)).map(|listed| &listed.offer)
    }

    /// Returns whether the placement currently lists exactly the hosts in `offers`, which the caller must
    /// have sorted.
    pub(crate) fn lists_exactly(&self, offers: &[Offer]) -> bool {
        self.listed().count() == offers.len()
            && self.listed().all(|offer| offers.binary_search(offer).is_ok())
    }

    /// Returns whether both placements have identical host lists.
    pub(crate) fn has_hosts_of(&self, other: &Self) -> bool {
        self.hosts == other.hosts
    }

    /// Returns whether peers may have to wait for `host` before taking over slots. This is the case if both
    /// of these conditions hold:
    ///
    /// - The placement lists the host, or listed it recently.
    /// - The host has not recorded the release of its slots.
    pub(crate) fn waits_for(&self, host: &HostId) -> bool {
        self.hosts.iter().any(|listed| listed.offer.host == *host && !listed.has_released)
    }

    /// Returns whether the host named in `period` has released its slots, according to this placement.
    pub(crate) fn is_released(&self, period: &OwnershipPeriod) -> bool {
        let is_it = |listed: &&Listed| listed.offer.host == period.host && listed.is_at(period.from);
        self.hosts.iter().find(is_it).is_some_and(|listed| listed.has_released)
    }

    /// Returns the longest lease among the hosts that may still be running actors.
    pub(crate) fn longest_lease(&self) -> Duration {
        self.hosts.iter().map(|listed| listed.offer.lease).max().unwrap_or_default()
    }

    /// Returns the placement that follows this one. It has version `number` and lists the hosts in `offers`,
    /// which the caller must have sorted.
    pub(crate) fn next(&self, number: u64, offers: &[Offer], oldest: u64) -> Self {
        let oldest = oldest.max(self.oldest);
        let mut hosts = self.hosts.clone();
        hosts.retain(|listed| listed.until.is_none_or(|until| until > oldest));
        for listed in hosts.iter_mut().filter(|listed| offers.binary_search(&listed.offer).is_err()) {
            listed.until.get_or_insert(number);
        }
        let stay: SortedSet<_> = self.listed().collect();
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

    /// Reorders a singleton's host list so that new hosts take over the singleton first. The hosts added in
    /// placement version `number` are moved directly behind the singleton's current or most recent owner.
    /// During a rolling deploy, the singleton then moves only once, to a new replica. Otherwise it would move
    /// to each old replica in turn.
    ///
    /// The reordering does not change who owned the singleton in earlier placement versions. Nodes that run
    /// version 0.1.2 of this library interpret the list in the same way.
    pub(crate) fn prefer_new_hosts(&mut self, number: u64) {
        let new = self.hosts.iter().filter(|listed| listed.from == number).count();
        if let Some(owner) = self.hosts.iter().position(|listed| listed.is_at(number - 1)) {
            self.hosts[owner + 1..].rotate_right(new);
        }
    }

    /// Records that `host` has removed itself from the placement's host list. `has_released` indicates
    /// whether all of that host's actors have stopped.
    pub(crate) fn resign(&mut self, host: &HostId, has_released: bool) {
        for listed in
            self.hosts.iter_mut().filter(|listed| listed.offer.host == *host && listed.until.is_some())
        {
            listed.has_resigned = true;
            listed.has_released |= has_released;
        }
    }

    /// Returns the ready hosts in `offers`, except those that withdrew from the placement after version
    /// `oldest`. The registry lags behind the lease store, so it may still show a withdrawn host as ready.
    pub(crate) fn without_resigned(&self, offers: &[Offer], oldest: u64) -> Vec<Offer> {
        let resigned = self.hosts.iter().filter(|listed| listed.has_resigned && listed.until > Some(oldest));
        let resigned: SortedSet<_> = resigned.map(|listed| &listed.offer.host).collect();
        offers.iter().filter(|offer| !resigned.contains(&offer.host)).cloned().collect()
    }

    /// Checks a placement that was read from the lease store at version `number`. Returns `false` if the
    /// placement refers to a later version, or if a host's lease exceeds `MAX_LEASE`.
    pub(crate) fn is_valid(&self, number: u64) -> bool {
        let is_valid = |listed: &Listed| {
            listed.until.unwrap_or(listed.from) <= number && listed.offer.lease <= MAX_LEASE
        };
        self.oldest <= number && self.hosts.iter().all(is_valid)
    }

    /// Computes the slot owners for every placement version from [`oldest`](Self::oldest) onwards.
    pub(crate) fn owners(&self, rule: Rule) -> Owners {
        let changes = self.hosts.iter().flat_map(|listed| [Some(listed.from), listed.until]).flatten();
        let changes: SortedSet<u64> = changes.chain([0]).map(|number| number.max(self.oldest)).collect();
        let at = |number: u64| {
            let hosts =
                self.hosts.iter().filter(|listed| listed.is_at(number)).map(|listed| &listed.offer.host);
            Rendezvous::new(hosts.take(if rule == Rule::Hashed { usize::MAX } else { 1 }))
        };
        Owners(changes.iter().copied().map(|number| (number, at(number))).collect())
    }
}

/// The history of slot ownership. It has one entry for each placement version in which the set of hosts
/// changed.
pub(crate) struct Owners(Vec<(u64, Rendezvous)>);

impl Owners {
    pub(crate) fn now(&self, slot: Slot) -> Option<&HostId> {
        self.0.last()?.1.owner(slot)
    }

    /// Returns who owned a slot before the most recent change of hosts, as a list of ownership periods,
    /// oldest first.
    pub(crate) fn before(&self, slot: Slot) -> impl Iterator<Item = OwnershipPeriod> {
        self.0.iter().zip(self.0.iter().skip(1)).filter_map(move |((from, hosts), (until, _))| {
            Some(OwnershipPeriod { host: hosts.owner(slot)?.clone(), from: *from, until: *until })
        })
    }
}

/// Tracks when each recent placement version takes full effect. A version takes full effect once no host can
/// still be acting on an earlier version.
#[derive(Default)]
pub(crate) struct NumberHistory {
    numbers: VecDeque<(u64, Instant)>,
    /// The latest placement version that has taken full effect, meaning that no host can still be acting on
    /// an earlier version.
    passed: u64,
}

impl NumberHistory {
    /// Records that placement version `number` takes full effect at the time `passes`. From then on, no older
    /// version is in use.
    pub(crate) fn note(&mut self, number: u64, passes: Instant) {
        self.numbers.push_back((number, passes));
    }

    /// Returns the oldest placement version that a host may still be acting on at the time `now`.
    pub(crate) fn passed(&mut self, now: Instant) -> u64 {
        while let Some((number, _)) = self.numbers.front().filter(|(_, passes)| *passes <= now) {
            self.passed = *number;
            self.numbers.pop_front();
        }
        self.passed
    }

    /// Returns the next time at which the result of `passed` will increase, if any.
    pub(crate) fn next(&self) -> Option<Instant> {
        self.numbers.front().map(|(_, passes)| *passes)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use actix_memberlist::NodeId;

    use super::*;
    use crate::placement::hashing::slot_of;

    pub(crate) fn host(i: usize) -> HostId {
        HostId::new(&NodeId::new(format!("n{i:03}").as_str(), 1), 1)
    }

    pub(crate) fn offers(hosts: impl IntoIterator<Item = usize>) -> Vec<Offer> {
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
