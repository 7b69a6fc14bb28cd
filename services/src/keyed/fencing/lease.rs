//! The lease of a host in fenced placement, and the rules for proposing a new placement.
//!
//! The lease store holds the placement as a list of hosts. Each write raises its `version`.
//!
//! A host's lease starts when the host *sent* its last successful lease store call. Before a peer takes over
//! one of that host's slots, the peer waits slightly longer than a lease. That wait starts when the peer
//! *received* the new placement.
//!
//! The host sent its call before the lease store changed, and the peer received its response after the
//! change. Their clocks therefore need not be synchronized.
//!
//! The wait lasts 1.02 lease durations, unless the host releases the slot earlier. On Linux, time during
//! which the machine is suspended counts towards both the lease and the new owner's wait.

use std::time::{Duration, Instant};

use actix_memberlist::internal::SortedSet;

use crate::placement::hashing::HostId;
use crate::placement::versions::{Offer, Placement, Rule, VersionHistory};

/// Determines the safety margin for clock drift. Before peers take over a host's slots, they wait for the
/// host's lease duration plus `lease / DRIFT_DIVISOR`.
const DRIFT_DIVISOR: u32 = 50;

/// The maximum delay before a host proposes a new placement. The delay starts when the set of ready hosts
/// changes.
///
/// Hosts write to the lease store in turn. The first host waits for one such delay, the second host for two,
/// and so on.
const MAX_PROPOSAL_DELAY: Duration = Duration::from_secs(1);

/// Each change of the ready hosts restarts the proposal delay. The total wait is limited to this number of delays.
const MAX_DELAYS: u32 = 5;

/// The time at which a lease store call was sent, and the lease store version that the host knew at that
/// time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallStart {
    sent_at: Instant,
    /// The highest lease store version that the host had seen when it sent the call.
    known_version: u64,
}

/// The effect of a lease store response on the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Renewal {
    /// The lease store's response does not renew the lease. Either it arrived too late, or the host has
    /// already processed a newer response.
    Late,
    /// The lease store has lost writes: it returned an older version, or a different placement for a known
    /// version. The lease ends, because the lease store may reuse version numbers.
    WentBack,
    /// The lease begins or is extended.
    Granted,
}

/// What a host knows about the readiness and reachability of the hosts in its group.
pub(crate) struct PeerView<'a> {
    /// The hosts that are ready to own slots, sorted.
    pub(crate) offers: &'a [Offer],
    /// The number of hosts in the placement whose nodes are suspected, dead or unknown.
    pub(crate) unreachable: usize,
    /// Whether each host in the placement has been replaced, or its node has left or restarted. If so, none of
    /// those hosts will update the placement.
    pub(crate) is_abandoned: bool,
    /// Whether this node has had recent contact with its peers, or has no peers.
    pub(crate) is_in_touch: bool,
    /// Whether this node is the only live member.
    pub(crate) is_alone: bool,
}

/// A host's lease, and the placement that it last read from the lease store.
pub(crate) struct Lease {
    pub(crate) length: Duration,
    rule: Rule,
    /// The lease store version of `placement`.
    pub(crate) version: u64,
    pub(crate) placement: Placement,
    /// When the lease expires, or `None` if the host has no lease.
    pub(crate) end: Option<Instant>,
    /// For each recent version, the time at which the leases of all earlier versions have expired.
    versions: VersionHistory,
    /// When this host first saw the current lease store version, or when the lease began if that is later.
    version_seen_at: Instant,
    /// When this host first noticed a difference between the placement's hosts and the ready hosts. `None` if
    /// the placement is up to date.
    differs_since: Option<Instant>,
    /// When the set of ready hosts last changed.
    offers_changed_at: Instant,
    /// When this lease began.
    granted_at: Instant,
    /// The hosts in the placement that are known to have announced their readiness. A host is added when its
    /// announcement appears in the local registry.
    offered: SortedSet<HostId>,
}

impl Lease {
    pub(crate) fn new(length: Duration, rule: Rule, now: Instant) -> Self {
        Self {
            length,
            rule,
            version: 0,
            placement: Placement::default(),
            end: None,
            versions: VersionHistory::default(),
            version_seen_at: now,
            differs_since: None,
            offers_changed_at: now,
            granted_at: now,
            offered: SortedSet::new(),
        }
    }

    pub(crate) fn start_call(&self, now: Instant) -> CallStart {
        CallStart { sent_at: now, known_version: self.version }
    }

    /// Ends the lease if it has expired. Returns whether this call ended it.
    pub(crate) fn expire(&mut self, now: Instant) -> bool {
        self.end.take_if(|end| *end <= now).is_some()
    }

    /// Updates the lease and the placement from a lease store response. [`expire`](Self::expire) must be
    /// called before this method.
    pub(crate) fn renew(
        &mut self,
        call: CallStart,
        version: u64,
        placement: Placement,
        now: Instant,
    ) -> Renewal {
        // The store has lost writes if it returns less than was known when the call began.
        let is_version_reused = version == self.version && placement != self.placement;
        if version < call.known_version || is_version_reused {
            self.end = None;
            return Renewal::WentBack;
        }

        let end = call.sent_at + self.length;
        // An older version is harmless if only a concurrent call has raised `self.version`.
        if version < self.version || end <= now {
            return Renewal::Late;
        }

        if self.end.is_none() {
            self.granted_at = now;
            self.version_seen_at = now;
            self.differs_since = None;
        }
        if version > self.version {
            self.adopt_version(version, placement, now);
        }
        // Responses can arrive out of order, and must not shorten the lease. `None` is lower than any time.
        self.end = self.end.max(Some(end));
        Renewal::Granted
    }

    fn adopt_version(&mut self, version: u64, placement: Placement, now: Instant) {
        let longest_lease = placement.longest_lease();
        let earlier_leases_end = now + longest_lease + longest_lease / DRIFT_DIVISOR;
        self.versions.record(version, earlier_leases_end);
        self.version_seen_at = now;

        let has_same_hosts = placement.listed().eq(self.placement.listed());
        if !has_same_hosts {
            self.differs_since = None;
        }
        self.version = version;
        self.placement = placement;
    }

    /// Returns the oldest lease store version that may still be in use. A version is in use until all leases
    /// granted under it have expired.
    pub(crate) fn oldest_in_use(&mut self, now: Instant) -> u64 {
        self.versions.effective_version(now).max(self.placement.oldest)
    }

    /// Returns the next time at which the lease expires or [`oldest_in_use`](Self::oldest_in_use) increases.
    pub(crate) fn next_change(&self) -> Option<Instant> {
        [self.end, self.versions.next()].into_iter().flatten().min()
    }

    pub(crate) fn offers_changed(&mut self, now: Instant) {
        self.offers_changed_at = now;
    }

    /// Returns the placement that this host should write to the lease store now, or `None` if no write is
    /// due. The placement lists the hosts that are ready to own slots.
    ///
    /// Hosts in the current placement take turns to write, in list order. To take its turn, a host must be
    /// able to reach at least half of the listed hosts. These hosts also rewrite an unchanged list as a
    /// heartbeat. Other hosts may write only after that heartbeat stops.
    ///
    /// Both sides of a partition may be able to reach the lease store. These rules keep the two sides from
    /// taking slots from each other.
    pub(crate) fn proposal(
        &mut self,
        local_host: &HostId,
        peer_view: &PeerView<'_>,
        now: Instant,
    ) -> Option<Placement> {
        let oldest = self.oldest_in_use(now);
        let offers = self.expected_offers(local_host, peer_view.offers, oldest);
        let due = self.proposal_time(local_host, &offers, peer_view, now)?;
        if now < due || !peer_view.is_in_touch {
            return None;
        }
        Some(self.next_placement(&offers, now))
    }

    /// Returns when it is this host's turn to write the list `offers`, or `None` if the host must not write it.
    fn proposal_time(
        &mut self,
        local_host: &HostId,
        offers: &[Offer],
        peer_view: &PeerView<'_>,
        now: Instant,
    ) -> Option<Instant> {
        let turn_among_offers = offers.iter().position(|offer| offer.host == *local_host)? as u32;
        // `None` means that the list is up to date. The cases that write no heartbeat then return early with `?`.
        let change_time = self.change_time(offers, now);
        let delay = self.proposal_delay();

        // No listed host will write again, so there is no heartbeat to wait for.
        if peer_view.is_abandoned {
            if peer_view.is_alone {
                return Some(now);
            }
            return Some(change_time? + delay * turn_among_offers);
        }

        let reaches_half = peer_view.unreachable * 2 <= self.placement.listed().count();
        if reaches_half && let Some(turn) = self.turn_among_listed(local_host, offers) {
            // After a lease store outage, the other hosts need time to renew their offers. A host without a lease
            // reads the store five times per lease duration.
            let offers_restored = self.granted_at + self.length / 5 + delay;
            let next_heartbeat = self.version_seen_at + self.length * 2 / 3;
            let first_turn = match change_time {
                Some(change_time) => change_time.max(offers_restored),
                None => next_heartbeat,
            };
            return Some(first_turn + delay * turn);
        }

        // This host is unlisted or in a minority, so it waits until the heartbeat has stopped.
        let heartbeat_timeout = self.version_seen_at + self.placement.longest_lease() * 2;
        let first_turn = change_time?.max(heartbeat_timeout);
        Some(first_turn + delay * turn_among_offers)
    }

    /// Returns the earliest time at which the host list may change to `offers`, or `None` if it already equals them.
    /// Also records since when they differ.
    fn change_time(&mut self, offers: &[Offer], now: Instant) -> Option<Instant> {
        if self.placement.lists_exactly(offers) {
            self.differs_since = None;
            return None;
        }

        let differs_since = *self.differs_since.get_or_insert(now);
        let delay = self.proposal_delay();
        let after_last_change = differs_since.max(self.offers_changed_at) + delay;
        let at_latest = differs_since + delay * MAX_DELAYS;
        Some(after_last_change.min(at_latest))
    }

    /// Returns the delay before the first turn, and between two turns.
    fn proposal_delay(&self) -> Duration {
        MAX_PROPOSAL_DELAY.min(self.length / 5)
    }

    /// Returns this host's position among the listed hosts that still have an offer.
    fn turn_among_listed(&self, local_host: &HostId, offers: &[Offer]) -> Option<u32> {
        let mut ready = self.placement.listed().filter(|offer| offers.binary_search(offer).is_ok());
        let position = ready.position(|offer| offer.host == *local_host)?;
        Some(position as u32)
    }

    /// Returns the sorted list of hosts for the next placement. The list contains the hosts that are known to
    /// be ready.
    ///
    /// The list also keeps a recently added host whose readiness announcement has not reached the local
    /// registry yet. Dropping such a host would move its slots back to their previous owners. Those owners
    /// may run an older release that cannot read the actor states.
    fn expected_offers(&mut self, local_host: &HostId, offers: &[Offer], oldest: u64) -> Vec<Offer> {
        let mut offers = self.placement.without_resigned(offers, oldest);
        self.offered.retain(|host| self.placement.lists(host));
        self.offered.extend(offers.iter().map(|offer| offer.host.clone()));

        let recently_added = self.placement.newer_than(local_host, oldest);
        let unannounced = recently_added.filter(|offer| !self.offered.contains(&offer.host));
        offers.extend(unannounced.cloned());
        offers.sort();
        offers
    }

    /// Returns the next placement that a leaving host should write to the lease store, if any. The first
    /// write removes the host from the placement's host list. Once `is_drained` is true, a second write
    /// records that the host has released its slots.
    ///
    /// The `unresponsive` hosts are removed too, unless they are the majority. In that case, this host may be
    /// the one that is cut off.
    pub(crate) fn resignation(
        &mut self,
        local_host: &HostId,
        offers: &[Offer],
        unresponsive: &[HostId],
        is_drained: bool,
        now: Instant,
    ) -> Option<Placement> {
        let listed_count = self.placement.listed().count();
        let unresponsive_count =
            self.placement.listed().filter(|offer| unresponsive.contains(&offer.host)).count();
        let skipped = if unresponsive_count * 2 <= listed_count { unresponsive } else { &[] };
        let successors = self.successors(local_host, offers, skipped, now);

        let is_listed = self.placement.lists(local_host);
        // A successor would add itself only after a delay, which may exceed the deadline of the leave.
        let must_list_successor = !is_drained && listed_count == 0 && !successors.is_empty();
        let must_record_release = is_drained && self.placement.waits_for(local_host);
        if !is_listed && !must_list_successor && !must_record_release {
            return None;
        }

        let mut placement = self.next_placement(&successors, now);
        let has_released = !is_listed && is_drained;
        placement.resign(local_host, has_released);
        // Peers still see the offers of these hosts, and would otherwise list them again within a second.
        for host in skipped {
            let has_released = false;
            placement.resign(host, has_released);
        }
        Some(placement)
    }

    /// Returns the sorted list of the hosts that take over when this host resigns.
    fn successors(
        &mut self,
        local_host: &HostId,
        offers: &[Offer],
        skipped: &[HostId],
        now: Instant,
    ) -> Vec<Offer> {
        let is_candidate = |offer: &&Offer| offer.host != *local_host && !skipped.contains(&offer.host);
        let mut successors: Vec<_> = self.placement.listed().filter(is_candidate).cloned().collect();

        // The other listed hosts may all be leaving too.
        let is_any_ready = successors.iter().any(|listed| offers.contains(listed));
        if !is_any_ready {
            let oldest = self.oldest_in_use(now);
            let ready = self.placement.without_resigned(offers, oldest);
            successors.extend(ready.iter().filter(is_candidate).cloned());
        }

        successors.sort();
        successors.dedup();
        successors
    }

    /// Returns the placement without this host. Unlike after a resignation, the host may return immediately.
    pub(crate) fn withdrawal(&mut self, local_host: &HostId, now: Instant) -> Placement {
        let others: Vec<_> =
            self.placement.listed().filter(|offer| offer.host != *local_host).cloned().collect();
        self.next_placement(&others, now)
    }

    fn next_placement(&mut self, offers: &[Offer], now: Instant) -> Placement {
        let oldest = self.oldest_in_use(now);
        let version = self.version + 1;
        let mut placement = self.placement.next(version, offers, oldest);
        if self.rule == Rule::Seniority {
            placement.prefer_new_hosts(version);
        }
        placement
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::versions::tests::{host, offers};

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns a lease with four hosts, whose first lease store call started at `start` and took one second.
    fn granted(start: Instant) -> Lease {
        let mut lease = Lease::new(SECOND * 5, Rule::Hashed, start);
        let placement = Placement::default().next(1, &offers(0..4), 0);
        let call = lease.start_call(start);
        assert_eq!(lease.renew(call, 1, placement, start + SECOND), Renewal::Granted);
        lease
    }

    #[test]
    fn own_lease_starts_at_the_request_and_peer_leases_at_the_response() {
        let start = Instant::now();
        let mut lease = granted(start);
        assert_eq!(lease.end, Some(start + SECOND * 5));
        assert_eq!([6099, 6100].map(|ms| lease.oldest_in_use(start + Duration::from_millis(ms))), [0, 1]);
    }

    #[test]
    fn lower_lease_store_number_ends_the_lease_unless_the_read_was_overtaken() {
        let start = Instant::now();
        let mut lease = granted(start);
        let early = Lease::new(SECOND * 5, Rule::Hashed, start).start_call(start);
        assert_eq!(lease.renew(early, 0, Placement::default(), start + SECOND), Renewal::Late);
        let later = lease.start_call(start + SECOND);
        assert_eq!(lease.renew(later, 0, Placement::default(), start + SECOND), Renewal::WentBack);
        assert_eq!(lease.end, None);
    }

    #[test]
    fn hosts_propose_in_turn_and_a_minority_waits_two_leases() {
        let start = Instant::now();
        let first_proposal = |index: usize, ready: &[usize], unreachable| {
            let mut lease = granted(start);
            let offers = offers(ready.iter().copied());
            let peer_view = PeerView {
                offers: &offers,
                unreachable,
                is_abandoned: false,
                is_in_touch: true,
                is_alone: false,
            };
            (1..20).find(|at| lease.proposal(&host(index), &peer_view, start + SECOND * *at).is_some())
        };
        assert_eq!([2, 3].map(|index| first_proposal(index, &[2, 3], 2)), [Some(3), Some(4)]);
        assert_eq!(first_proposal(3, &[3], 3), Some(11));
        assert_eq!(first_proposal(7, &[7], 0), Some(11), "the host is not listed");
    }
}
