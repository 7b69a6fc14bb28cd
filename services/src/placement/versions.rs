//! The current and recent versions of a placement.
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
    /// The first placement version that includes the host.
    from: u64,
    /// The first later version that does not include the host, or `None` while the host is listed.
    until: Option<u64>,
    /// Whether the host removed itself from the placement's host list, as opposed to being removed by a peer.
    has_resigned: bool,
    /// Whether the host has recorded that all its actors have stopped.
    has_released: bool,
}

impl Listed {
    fn new(offer: Offer, version: u64) -> Self {
        Self { offer, from: version, until: None, has_resigned: false, has_released: false }
    }

    fn is_current(&self) -> bool {
        self.until.is_none()
    }

    fn is_in_version(&self, version: u64) -> bool {
        self.from <= version && self.until.is_none_or(|until| version < until)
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
        self.current_entries().map(|listed| &listed.offer)
    }

    fn current_entries(&self) -> impl Iterator<Item = &Listed> {
        self.hosts.iter().filter(|listed| listed.is_current())
    }

    pub(crate) fn lists(&self, host: &HostId) -> bool {
        self.listed().any(|offer| offer.host == *host)
    }

    /// Returns the currently listed hosts that were added to the placement after `host`. Hosts that were
    /// added in or before placement version `oldest` are excluded.
    pub(crate) fn newer_than(&self, host: &HostId, oldest: u64) -> impl Iterator<Item = &Offer> {
        // If `host` is not listed, no host counts as newer.
        let host_entry = self.current_entries().find(|listed| listed.offer.host == *host);
        let added_in = host_entry.map_or(u64::MAX, |listed| listed.from);

        let threshold = added_in.max(oldest);
        self.current_entries().filter(move |listed| listed.from > threshold).map(|listed| &listed.offer)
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
        self.hosts
            .iter()
            .find(|listed| listed.offer.host == period.host && listed.is_in_version(period.from))
            .is_some_and(|listed| listed.has_released)
    }

    /// Returns the longest lease among the hosts that may still be running actors.
    pub(crate) fn longest_lease(&self) -> Duration {
        self.hosts.iter().map(|listed| listed.offer.lease).max().unwrap_or_default()
    }

    /// Returns the placement that follows this one. It has the given `version` and lists the hosts in `offers`,
    /// which the caller must have sorted. Hosts that were removed in or before version `oldest` are forgotten.
    pub(crate) fn next(&self, version: u64, offers: &[Offer], oldest: u64) -> Self {
        let oldest = oldest.max(self.oldest);
        let mut hosts = self.hosts.clone();
        hosts.retain(|listed| listed.until.is_none_or(|until| until > oldest));

        for listed in &mut hosts {
            let is_offered = offers.binary_search(&listed.offer).is_ok();
            if listed.is_current() && !is_offered {
                listed.until = Some(version);
            }
        }

        let already_listed: SortedSet<_> = self.listed().collect();
        let new_offers = offers.iter().filter(|offer| !already_listed.contains(offer));
        hosts.extend(new_offers.map(|offer| Listed::new(offer.clone(), version)));
        Self { oldest, hosts }
    }

    /// Reorders a singleton's host list so that new hosts take over the singleton first. The hosts added in
    /// placement `version` are moved directly behind the singleton's current or most recent owner.
    /// During a rolling deploy, the singleton then moves only once, to a new replica. Otherwise it would move
    /// to each old replica in turn.
    ///
    /// The reordering does not change who owned the singleton in earlier placement versions.
    pub(crate) fn prefer_new_hosts(&mut self, version: u64) {
        let new_count = self.hosts.iter().filter(|listed| listed.from == version).count();
        let owner_index = self.hosts.iter().position(|listed| listed.is_in_version(version - 1));
        if let Some(owner_index) = owner_index {
            // `next` has appended the new hosts, so the rotation brings them to the front of this part.
            self.hosts[owner_index + 1..].rotate_right(new_count);
        }
    }

    /// Records that `host` has removed itself from the placement's host list. `has_released` indicates
    /// whether all of that host's actors have stopped. Changes only the entries in which `host` is no longer listed,
    /// so call this after [`next`](Self::next) has removed the host.
    pub(crate) fn resign(&mut self, host: &HostId, has_released: bool) {
        for listed in &mut self.hosts {
            if listed.offer.host == *host && !listed.is_current() {
                listed.has_resigned = true;
                listed.has_released |= has_released;
            }
        }
    }

    /// Returns the ready hosts in `offers`, except those that withdrew from the placement after version
    /// `oldest`. The registry lags behind the lease store, so it may still show a withdrawn host as ready.
    pub(crate) fn without_resigned(&self, offers: &[Offer], oldest: u64) -> Vec<Offer> {
        let resigned: SortedSet<_> = self
            .hosts
            .iter()
            .filter(|listed| listed.has_resigned && listed.until.is_some_and(|until| until > oldest))
            .map(|listed| &listed.offer.host)
            .collect();
        offers.iter().filter(|offer| !resigned.contains(&offer.host)).cloned().collect()
    }

    /// Checks a placement that was read from the lease store at `version`. Returns `false` if the placement
    /// refers to a later version, or if a host's lease exceeds `MAX_LEASE`.
    pub(crate) fn is_valid(&self, version: u64) -> bool {
        let is_valid = |listed: &Listed| {
            let last_change = listed.until.unwrap_or(listed.from);
            last_change <= version && listed.offer.lease <= MAX_LEASE
        };
        self.oldest <= version && self.hosts.iter().all(is_valid)
    }

    /// Computes the slot owners for every placement version from [`oldest`](Self::oldest) onwards.
    pub(crate) fn owners(&self, rule: Rule) -> Owners {
        // An assignment begins at the oldest version, and at each later version that adds or removes a host.
        let changes = self.hosts.iter().flat_map(|listed| [Some(listed.from), listed.until]).flatten();
        let first_versions: SortedSet<u64> =
            changes.map(|version| version.max(self.oldest)).chain([self.oldest]).collect();

        let assignments = first_versions.iter().map(|&version| self.assignment(version, rule));
        Owners { assignments: assignments.collect() }
    }

    fn assignment(&self, version: u64, rule: Rule) -> Assignment {
        let entries = self.hosts.iter().filter(|listed| listed.is_in_version(version));
        let hosts = entries.map(|listed| &listed.offer.host);
        let hosts = match rule {
            Rule::Hashed => Rendezvous::new(hosts),
            Rule::Seniority => Rendezvous::new(hosts.take(1)),
        };
        Assignment { from: version, hosts }
    }
}

/// The history of slot ownership.
pub(crate) struct Owners {
    /// One entry for each placement version in which the set of hosts changed, oldest first.
    assignments: Vec<Assignment>,
}

/// The hosts that own the slots, starting with the placement version `from`.
struct Assignment {
    from: u64,
    hosts: Rendezvous,
}

impl Owners {
    /// Returns the current owner of a slot.
    pub(crate) fn current(&self, slot: Slot) -> Option<&HostId> {
        self.assignments.last()?.hosts.owner(slot)
    }

    /// Returns who owned a slot before the most recent change of hosts, as a list of ownership periods,
    /// oldest first.
    pub(crate) fn previous(&self, slot: Slot) -> impl Iterator<Item = OwnershipPeriod> {
        let successors = self.assignments.iter().skip(1);
        self.assignments.iter().zip(successors).filter_map(move |(assignment, successor)| {
            let host = assignment.hosts.owner(slot)?.clone();
            Some(OwnershipPeriod { host, from: assignment.from, until: successor.from })
        })
    }
}

/// Tracks when each recent placement version takes full effect. A version takes full effect once no host can
/// still be acting on an earlier version.
#[derive(Default)]
pub(crate) struct VersionHistory {
    /// The versions that have not taken full effect yet, oldest first.
    pending: VecDeque<PendingVersion>,
    /// The latest version that has taken full effect.
    effective_version: u64,
}

struct PendingVersion {
    version: u64,
    effective_at: Instant,
}

impl VersionHistory {
    /// Records that a placement version takes full effect at the time `effective_at`. From then on, no older
    /// version is in use.
    pub(crate) fn record(&mut self, version: u64, effective_at: Instant) {
        self.pending.push_back(PendingVersion { version, effective_at });
    }

    /// Returns the oldest placement version that a host may still be acting on at the time `now`.
    pub(crate) fn effective_version(&mut self, now: Instant) -> u64 {
        while let Some(oldest) = self.pending.front()
            && oldest.effective_at <= now
        {
            self.effective_version = oldest.version;
            self.pending.pop_front();
        }
        self.effective_version
    }

    /// Returns the next time at which the result of `effective_version` will increase, if any.
    pub(crate) fn next(&self) -> Option<Instant> {
        self.pending.front().map(|oldest| oldest.effective_at)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use actix_memberlist::NodeId;

    use super::*;
    use crate::placement::hashing::slot_of;

    pub(crate) fn host(index: usize) -> HostId {
        let name = format!("n{index:03}");
        HostId::new(&NodeId::new(name.as_str(), 1), 1)
    }

    pub(crate) fn offers(hosts: impl IntoIterator<Item = usize>) -> Vec<Offer> {
        hosts.into_iter().map(|index| Offer { host: host(index), lease: Duration::from_secs(5) }).collect()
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
            |slot: &Slot| owners.previous(*slot).last().unwrap().host != *owners.current(*slot).unwrap();
        let moved: Vec<_> = (0..SLOTS).filter(has_moved).collect();
        assert!((80..125).contains(&moved.len()), "{}", moved.len());
        assert!(moved.iter().all(|slot| owners.current(*slot) == Some(&host(9))));
    }

    #[test]
    fn placement_keeps_previous_owners_until_their_leases_expire() {
        let first = Placement::default().next(1, &offers([0]), 0);
        let third = first.next(2, &offers([1]), 0).next(3, &offers([2]), 1);
        let former = |placement: &Placement| -> Vec<_> {
            placement.owners(Rule::Hashed).previous(7).map(|period| (period.host, period.until)).collect()
        };
        assert_eq!(former(&third), [(host(0), 2), (host(1), 3)]);
        assert_eq!(former(&third.next(4, &offers([2]), 2)), [(host(1), 3)]);
        assert_eq!(former(&third.next(4, &offers([2]), 3)), []);
    }

    #[test]
    fn singleton_stays_with_its_owner_and_then_moves_to_the_newest_host() {
        let mut placement = Placement::default();
        let mut owners = Vec::new();
        let lists: [&[usize]; 6] = [&[5], &[1, 5], &[1, 5, 7], &[1, 7], &[1, 2, 7], &[1, 2, 3]];
        for (number, hosts) in (1..).zip(lists) {
            placement = placement.next(number, &offers(hosts.iter().copied()), 0);
            placement.prefer_new_hosts(number);
            owners.push(placement.owners(Rule::Seniority).current(0).cloned());
        }
        assert_eq!(owners, [5, 5, 5, 7, 7, 3].map(|owner| Some(host(owner))));
        let former: Vec<_> =
            placement.owners(Rule::Seniority).previous(0).map(|period| period.host).collect();
        assert_eq!(former, [5, 5, 5, 7, 7].map(host));
    }
}
