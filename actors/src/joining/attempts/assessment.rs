//! Diagnoses whether a node has joined its cluster, and if not, why not. The [`JoinHealth`] is derived from the
//! [`Decision`], and from the results of the latest attempts to join the seeds.

use std::time::Duration;

use memberlist_protocol::internal::{SortedMap, SortedSet};
use memberlist_protocol::membership::{MemberState, View};

use super::{Attempts, AttemptsState};
use crate::joining::decision::{Basis, Contact, Decision};
use crate::joining::health::{JoinHealth, OddSide, START_PERIOD};
use crate::public_types::{JoinError, Refusal};
use crate::runtime::{Core, now};

impl Attempts {
    pub(crate) fn health(&self, core: &Core, view: &View) -> JoinHealth {
        self.lock_and_decide().health(core, view)
    }

    /// Returns whether the node is starting, or has found its cluster so recently that it may still be loading.
    pub(crate) fn is_new(&self, core: &Core) -> bool {
        let state = self.lock_and_decide();
        let is_recent = state.found_at.is_some_and(|found_at| now() < found_at + START_PERIOD);
        is_recent || state.health(core, &core.view()) == JoinHealth::Starting
    }
}

impl AttemptsState {
    pub(super) fn health(&self, core: &Core, view: &View) -> JoinHealth {
        if view.local().state.is_gone() {
            return JoinHealth::Left;
        }
        if self.unreachability().is_some() {
            return JoinHealth::Unreachable;
        }

        match self.decision {
            Decision::Found(_) if view.alive_count() > 1 => JoinHealth::Healthy,
            Decision::Found(_) if self.history.was_joined => self.health_of_last_member(core, view),
            // A lone node that relies on its rejoin file may be cut off, so it is diagnosed like a searching node.
            Decision::Found(Basis::RejoinFile) | Decision::Searching => self.health_of_search(core),
            // The node has never joined a peer, and is a cluster of its own.
            Decision::Found(_) => JoinHealth::Healthy,
            Decision::Refused => self.health_of_refused_node(view),
        }
    }

    /// Diagnoses a node that has joined its cluster earlier, and has no peers now.
    fn health_of_last_member(&self, core: &Core, view: &View) -> JoinHealth {
        if view.count(MemberState::Dead) > 0 {
            return JoinHealth::PeersDead;
        }

        // The view lists no dead peers. Either the peers have left, or they have been dead for so long that they were
        // removed. Failing seeds are a fault only in the second case.
        let have_peers_left = self.history.have_all_left || view.count(MemberState::Left) > 0;
        let has_failed_seeds = self.all_results().any(|result| !result.failed_seeds.is_empty());
        if has_failed_seeds && !have_peers_left { self.seeds_down(core) } else { JoinHealth::Healthy }
    }

    /// Diagnoses a node that has not reached its cluster, although no seed refuses it.
    fn health_of_search(&self, core: &Core) -> JoinHealth {
        let uptime = Duration::from_millis(core.clock.read());
        let waits_to_create_cluster =
            !self.knowledge.has_untried_source && self.knowledge.founding_claim().is_some();
        if self.has_seeds() && (uptime < START_PERIOD || waits_to_create_cluster) {
            return JoinHealth::Starting;
        }

        // If the seeds include this node, its own name resolves, and an unknown name only means that a seed is down.
        let has_unknown_name = self.seed_results().any(|result| result.unknown_names > 0);
        let is_listed_as_seed = self.knowledge.has_contact(Contact::Own);
        let is_misspelt = has_unknown_name && !is_listed_as_seed && !self.has_dns_failure();
        if is_misspelt { JoinHealth::NotInDns } else { self.seeds_down(core) }
    }

    pub(super) fn has_dns_failure(&self) -> bool {
        self.seed_results().any(|result| result.has_dns_failure)
    }

    fn seeds_down(&self, core: &Core) -> JoinHealth {
        if self.has_dns_failure() {
            return JoinHealth::DnsFails;
        }

        let failures = self.seed_results().flat_map(|result| result.failed_addrs(core.config.count_refusals));
        let distinct_addrs: SortedSet<_> = failures.map(|(addr, _)| addr).collect();
        JoinHealth::SeedsDown(distinct_addrs.iter().copied().collect())
    }

    /// Diagnoses a refusal as precisely as possible: a taken name, an old release, a setting that differs, or any other
    /// reason.
    fn health_of_refused_node(&self, view: &View) -> JoinHealth {
        let mut refusals: SortedMap<_, _> = self.all_results().flat_map(|result| result.refusals()).collect();
        // A seed that objects to the name has accepted all other settings.
        if refusals.values().any(|error| **error == JoinError::Refused(Refusal::NameTaken)) {
            return JoinHealth::NameTaken;
        }
        for error in refusals.values() {
            if let JoinError::Refused(Refusal::TooOld(name)) = error {
                return JoinHealth::TooOld(name.clone());
            }
        }

        // Keep only the refusals that are due to a setting. A seed that is a member by now has been corrected since
        // this node's latest search.
        let is_member = |addr| view.alive().any(|member| member.addr == addr);
        refusals.retain(|addr, error| describe_mismatch(error).is_some() && !is_member(*addr));
        let Some(reason) = refusals.values().find_map(|error| describe_mismatch(error)) else {
            return JoinHealth::Refused;
        };

        let odd_side = self.odd_side(view, refusals.len());
        let seeds = refusals.keys().copied().collect();
        JoinHealth::Mismatch { odd_side, seeds, why: reason }
    }

    /// Returns the side whose settings are probably wrong: this node and its peers, or the seeds that refuse it.
    fn odd_side(&self, view: &View, refusing_seeds: usize) -> OddSide {
        // A side that includes none of its seeds must adapt to them, whatever its size.
        let includes_seed =
            self.knowledge.has_contact(Contact::Own) || self.knowledge.has_contact(Contact::Admits);
        if !includes_seed && !self.knowledge.seeds.is_empty() {
            return OddSide::Own;
        }
        OddSide::by_size(view.alive_count(), refusing_seeds)
    }
}

/// Describes the setting that differs, if that is the reason for the error.
fn describe_mismatch(error: &JoinError) -> Option<String> {
    match error {
        JoinError::Refused(refusal @ (Refusal::Key | Refusal::Label | Refusal::Version | Refusal::Wire)) => {
            Some(refusal.to_string())
        }
        JoinError::Tls(..) => Some(error.to_string()),
        _ => None,
    }
}
