//! The manual's rule for readiness and its excuses, applied to the true state of the deployment.

use std::time::Duration;

use memberlist_tests::one_way::Blocked;
use memberlist_tests::secs;

use super::campaign::Campaign;
use super::plan::{Defect, DnsFault, SeedList};
use super::replica::Replica;

/// How long replicas search for a running cluster before they found one.
pub const SEARCH_PERIOD: Duration = secs(15);

/// How long a correct configuration may stay unready after its last replica has started and DNS is correct.
pub const READY_TIMEOUT: Duration = secs(60);

impl Campaign {
    /// Returns whether the healthy replicas must become ready without an operator.
    pub fn must_become_ready(&self) -> bool {
        if self.healthy().any(|replica| replica.was_ready) {
            return true;
        }

        // These replicas are now the running cluster, and they report that the healthy replicas are unreachable.
        let mut unable_to_dial = self.group(Some(Defect::Firewall(Blocked::Outbound)));
        if unable_to_dial.any(|replica| replica.was_ready && replica.may_found) {
            return false;
        }

        let has_rejoin_file = self.healthy().any(|replica| replica.has_rejoin_file);
        has_rejoin_file && !self.plan.has_sidecars()
            || self.has_majority(None)
            || self.are_other_seeds_gone(None)
    }

    /// Returns whether `replica` may now become ready without a peer that was ready before.
    pub fn may_found(&self, replica: &Replica) -> bool {
        let defect = replica.defect;
        if self.is_misled_by_dns(replica) {
            return true;
        }
        if self.is_barred(replica) {
            return false;
        }
        replica.has_rejoin_file || self.has_majority(defect) || self.are_other_seeds_gone(defect)
    }

    /// Returns whether `replica` may now be unaware that running seeds would refuse it.
    pub fn may_go_unnoticed(&self, replica: &Replica) -> bool {
        replica.may_found || self.has_no_addresses(replica) || !self.is_barred(replica)
    }

    /// Returns whether DNS leaves `replica` without any seed's address for a whole search period.
    fn has_no_addresses(&self, replica: &Replica) -> bool {
        match self.long_dns_fault() {
            Some(DnsFault::NotFound) => true,
            // A failed lookup does not erase the results of earlier searches.
            Some(DnsFault::Timeout | DnsFault::ServerFailure) => replica.started.elapsed() < secs(1),
            _ => false,
        }
    }

    /// Returns whether a running seed refuses `replica`, or fails to dial it.
    fn is_barred(&self, replica: &Replica) -> bool {
        let is_noticed = |defect: Defect| defect.is_refused() || defect == Defect::UNDIALABLE;
        replica.defect.is_some_and(is_noticed) && self.healthy().any(|healthy| healthy.was_ready)
    }

    /// Returns whether DNS hides running replicas from `replica` for a whole search period.
    pub fn is_misled_by_dns(&self, replica: &Replica) -> bool {
        let knows_own_name = self.plan.has_hosts_file && self.plan.seed_list == SeedList::HostNames;
        if self.plan.dns_delay() >= SEARCH_PERIOD {
            let listed = self.dns.published_hosts();
            let is_hidden = |other: &Replica| other.host != replica.host && !listed.contains(&other.host);
            let can_go_on = knows_own_name || replica.has_rejoin_file || listed.contains(&replica.host);
            return can_go_on && self.replicas.iter().any(is_hidden);
        }

        match self.long_dns_fault() {
            Some(DnsFault::NotFound | DnsFault::Stale) if knows_own_name => true,
            Some(DnsFault::OnlyOwn) => true,
            Some(DnsFault::OnlyOwnRelease) => {
                self.replicas.iter().any(|other| other.defect != replica.defect)
            }
            // A rejoin file lets a replica continue without its seeds.
            Some(DnsFault::Stale) => replica.has_rejoin_file && replica.started.elapsed() < secs(1),
            _ => replica.has_rejoin_file && self.has_no_addresses(replica),
        }
    }

    fn long_dns_fault(&self) -> Option<DnsFault> {
        self.dns.outage().filter(|outage| outage.duration >= SEARCH_PERIOD).map(|outage| outage.fault)
    }

    /// Returns whether the replicas with this defect may found a cluster without a search period.
    pub fn may_found_immediately(&self, defect: Option<Defect>) -> bool {
        self.plan.seed_list == SeedList::Empty
            || self.plan.seed_list == SeedList::Addresses && self.has_majority(defect)
    }

    fn listed_hosts(&self) -> Vec<usize> {
        match self.plan.seed_list {
            SeedList::Service => self.dns.published_hosts(),
            _ => self.first_hosts().collect(),
        }
    }

    /// Returns the listed hosts that run no replica with this defect.
    fn other_seeds(&self, defect: Option<Defect>) -> Vec<usize> {
        let mut hosts = self.listed_hosts();
        hosts.retain(|host| !self.group(defect).any(|replica| replica.host == *host));
        hosts
    }

    fn has_majority(&self, defect: Option<Defect>) -> bool {
        2 * self.other_seeds(defect).len() < self.listed_hosts().len()
    }

    /// Like [`has_majority`](Self::has_majority), but also counts the seeds that can dial the replicas, and cannot be
    /// dialled.
    pub fn has_majority_with_callers(&self, defect: Option<Defect>) -> bool {
        let mut others = self.other_seeds(defect);
        others.retain(|host| !self.group(Some(Defect::UNDIALABLE)).any(|caller| caller.host == *host));
        defect.is_none() && 2 * others.len() < self.listed_hosts().len()
    }

    fn are_other_seeds_gone(&self, defect: Option<Defect>) -> bool {
        let others = self.other_seeds(defect);
        let is_listed = others.len() < self.listed_hosts().len();
        is_listed && others.into_iter().all(|host| self.is_gone(host, defect))
    }

    /// Returns whether a replica with this defect finds an unknown name or a closed port at `host`.
    fn is_gone(&self, host: usize, defect: Option<Defect>) -> bool {
        if self.plan.seed_list == SeedList::HostNames && !self.dns.published_hosts().contains(&host) {
            return true;
        }

        let is_closed = match self.replicas.iter().find(|replica| replica.host == host) {
            Some(other) => [defect, other.defect].contains(&Some(Defect::WrongPort)),
            None => !self.plan.are_idle_hosts_silent,
        };
        is_closed && !self.plan.has_sidecars()
    }
}
