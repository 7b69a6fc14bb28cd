//! Decides whether a node has found its cluster. Readiness, keyed actors, singletons, jobs and shared values all
//! follow this decision.
//!
//! A node either finds a running cluster, or *founds* (creates) a new one. A node that decides too early founds a
//! second, empty cluster, with which a rollout then replaces the real one. A node that never decides blocks a first
//! start. The decision uses these terms:
//!
//! - A node's *group* is the node and the members that it sees. The group *holds* the seeds that belong to it.
//! - A group that was never ready has a *claim* to found the cluster if it holds more than half of the seeds, or if all
//!   other seeds are gone.
//! - A searching node runs a *join check* with each peer that it joins. The peer's *report* states whether the peer was
//!   ever ready, and whether it can dial the node's advertised address.

use std::time::Duration;

#[cfg(test)]
mod tests;

/// How long a node searches before it founds a cluster on uncertain evidence. The period exceeds the longest
/// pause between two searches, so nodes that start together find each other first.
pub(crate) const SEARCH_PERIOD: Duration = Duration::from_secs(15);

/// Whether a node has found its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Decision {
    /// The node is unready, and takes no work yet.
    #[default]
    Searching,
    /// Running nodes refuse the node's group, or cannot dial the node. The node is unready, and takes no work.
    Refused,
    /// The node may become ready.
    Found(Basis),
}

/// The reason why a node counts as having found its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Basis {
    /// The node has nothing to search for.
    NoSeeds,
    /// An operator has declared that the node may become ready without its seeds.
    Bootstrap,
    /// A peer has found the cluster before.
    ReadyPeer,
    /// The group holds more than half of the seeds.
    MostSeeds,
    /// No seed outside the group is running.
    OthersGone,
    /// The node was a member before its restart, and no node outside its group responds. It may be cut off.
    RejoinFile,
}

/// The latest knowledge about a seed's address, or about a name without addresses. If several variants apply, the
/// first one counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Contact {
    /// A node at the address does not admit this node.
    Refuses,
    /// The address leads to this node.
    Own,
    /// A node at the address has admitted this node.
    Admits,
    /// The port is closed, or the name does not exist.
    Gone,
    /// A searching node at the address dials this node, but no node can dial it.
    OneWay,
    /// Something accepts connections, but does not complete a join. That may be a proxy without a backend, or
    /// HashiCorp's memberlist with another key.
    HangsUp,
    /// Nothing responds. A dead host and a partition look the same.
    Silent,
    /// The lookup has failed, so the seed's addresses are unknown.
    Unresolved,
}

/// The progress of a peer's own search. The numbers are sent in join checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerStatus {
    Searching = 0,
    /// One of the peer's seeds refuses it.
    Refused = 1,
    WasReady = 2,
}

/// The result of a peer's attempt to dial this node's advertised address. The numbers are sent in join checks. Among
/// several results, the greatest counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Dial {
    /// The peer cannot be asked, or had no free stream.
    Unknown = 0,
    Failed = 1,
    Succeeded = 2,
}

/// A peer's responses in a join check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PeerReport {
    pub(crate) status: PeerStatus,
    pub(crate) dial: Dial,
}

/// How far the node can trust that its list of seeds is complete.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SeedList {
    /// The node has no seed source. The addresses of the application's latest `join` stand in for seeds.
    #[default]
    None,
    /// The list does not depend on DNS, or the resolver is trusted to list all running nodes.
    Exact,
    /// DNS may not list all running nodes yet.
    MayLag,
}

/// Everything on which the decision depends.
#[derive(Clone, Debug, Default)]
pub(crate) struct Knowledge {
    pub(crate) seed_list: SeedList,
    pub(crate) seeds: Vec<Contact>,
    /// The members in the rejoin file.
    pub(crate) former_members: Vec<Contact>,
    pub(crate) peers: Vec<PeerReport>,
    /// Whether any seed source has yet to finish its first search.
    pub(crate) has_untried_source: bool,
    /// Whether a peer is still to report.
    pub(crate) awaits_report: bool,
    pub(crate) is_bootstrapped: bool,
    /// The length of the search, without the time for which the group has had its [claim](Self::founding_claim).
    pub(crate) searched_for: Duration,
    /// The time for which the searches have confirmed the group's claim.
    pub(crate) claimed_for: Duration,
}

/// Returns the decision that follows `previous`.
pub(crate) fn decide(previous: Decision, knowledge: &Knowledge) -> Decision {
    match previous {
        // Shared values trust a rejoin file less than any other basis, so a better basis replaces it.
        Decision::Found(Basis::RejoinFile) => match evaluate(knowledge) {
            Some(Decision::Found(basis)) => Decision::Found(basis),
            _ => previous,
        },
        // `NoSeeds` is not final, because the application may still call `join`.
        Decision::Found(Basis::NoSeeds) | Decision::Searching | Decision::Refused => {
            evaluate(knowledge).unwrap_or(previous)
        }
        // Any other basis is final, because a broken replica among the seeds must not make the healthy ones unready.
        Decision::Found(_) => previous,
    }
}

/// Applies the first rule that matches. Returns `None` if the decision must wait for reports that are due.
fn evaluate(knowledge: &Knowledge) -> Option<Decision> {
    // These rules need no further reports. A node without seed sources searches only after a failed `join`.
    let has_nothing_to_find = knowledge.seed_list == SeedList::None
        && (knowledge.seeds.contains(&Contact::Admits) || knowledge.is_only_seed());
    if has_nothing_to_find {
        return Some(Decision::Found(Basis::NoSeeds));
    }
    if knowledge.best_dial_by_ready_peer() == Dial::Succeeded {
        return Some(Decision::Found(Basis::ReadyPeer));
    }
    if knowledge.is_bootstrapped && !knowledge.has_untried_source {
        return Some(Decision::Found(Basis::Bootstrap));
    }

    // A ready peer that has not confirmed the address suffices only if no report shows that the address is broken.
    if knowledge.awaits_report {
        return None;
    }
    if knowledge.is_undialable() {
        return Some(Decision::Refused);
    }
    if knowledge.has_peer(PeerStatus::WasReady) {
        return Some(Decision::Found(Basis::ReadyPeer));
    }

    // No peer was ever ready. The group may found the cluster, but only after it has tried all sources.
    if knowledge.has_untried_source {
        return Some(Decision::Searching);
    }
    if knowledge.is_group_refused() {
        return Some(Decision::Refused);
    }
    if let Some(claim) = knowledge.founding_claim()
        && knowledge.claimed_for >= claim.wait
    {
        return Some(Decision::Found(claim.basis));
    }

    // After `SEARCH_PERIOD`, a node with members in its rejoin file counts as having found the cluster. That excludes
    // a node whose seed hangs up, because that seed may belong to the running cluster.
    let relies_on_rejoin_file = knowledge.searched_for >= SEARCH_PERIOD
        && !knowledge.former_members.is_empty()
        && !knowledge.has_contact(Contact::HangsUp);
    Some(if relies_on_rejoin_file { Decision::Found(Basis::RejoinFile) } else { Decision::Searching })
}

impl Decision {
    pub(crate) fn is_found(self) -> bool {
        matches!(self, Self::Found(_))
    }
}

/// The right of a group that was never ready to found the cluster.
#[derive(Clone, Copy)]
pub(crate) struct FoundingClaim {
    pub(crate) basis: Basis,
    /// How long the claim must last before it takes effect.
    pub(crate) wait: Duration,
}

/// The numbers of seeds on which a [`FoundingClaim`] depends.
struct SeedCounts {
    total: usize,
    /// This node, and the seeds that have admitted it.
    reached: usize,
    /// The seeds in the group: those that were reached, and those that can only dial this node.
    held: usize,
    gone: usize,
}

impl Knowledge {
    /// Returns the group's claim to found the cluster, if it has one.
    pub(crate) fn founding_claim(&self) -> Option<FoundingClaim> {
        if self.seed_list == SeedList::None || self.is_group_refused() {
            return None;
        }

        let SeedCounts { total, reached, held, gone } = self.count_seeds();
        if held * 2 > total {
            // The claim is immediate only if the list is complete, and the majority needs no one-way peers. A node that
            // cannot dial its peers may be the broken one, so it lets them found the cluster first.
            let is_certain = self.seed_list == SeedList::Exact && reached * 2 > total;
            let wait = if is_certain { Duration::ZERO } else { SEARCH_PERIOD };
            return Some(FoundingClaim { basis: Basis::MostSeeds, wait });
        }

        // Seeds that are gone prove nothing if the list may be misspelt or partial. The list is trusted if it includes
        // the group, which running peers would then contact, or if the members in the rejoin file are gone too.
        let is_list_trusted = held > 0 || self.are_former_members_gone();
        let are_others_gone = is_list_trusted && held + gone == total;
        are_others_gone.then_some(FoundingClaim { basis: Basis::OthersGone, wait: SEARCH_PERIOD })
    }

    /// Counts the seeds. If they cannot name another node, counts the members in the rejoin file instead. That file is
    /// only the second choice, because the addresses of former containers stay silent.
    fn count_seeds(&self) -> SeedCounts {
        let uses_rejoin_file =
            self.seeds.is_empty() || (self.seed_list == SeedList::Exact && self.is_only_seed());
        let contacts = if uses_rejoin_file { &self.former_members } else { &self.seeds };
        let count = |wanted| contacts.iter().filter(|contact| **contact == wanted).count();

        let mut total = contacts.len();
        let mut reached = count(Contact::Own) + count(Contact::Admits);
        if uses_rejoin_file {
            // The file does not list this node.
            total += 1;
            reached += 1;
        }
        SeedCounts { total, reached, held: reached + count(Contact::OneWay), gone: count(Contact::Gone) }
    }

    /// Returns whether the searches suggest that no other node runs.
    pub(crate) fn shows_no_other_node(&self) -> bool {
        let is_absent =
            |contact: &Contact| matches!(contact, Contact::Own | Contact::Gone | Contact::Unresolved);
        !self.has_untried_source
            && self.peers.is_empty()
            && self.seeds.iter().chain(&self.former_members).all(is_absent)
    }

    /// Returns whether peers have failed to dial this node. A firewall may admit the other new nodes but not the
    /// cluster, so the reports of ready peers take precedence.
    pub(crate) fn is_undialable(&self) -> bool {
        match self.best_dial_by_ready_peer() {
            Dial::Succeeded => false,
            Dial::Failed => true,
            Dial::Unknown => self.best_dial() == Dial::Failed,
        }
    }

    /// Returns the best result among all peers, because one success proves that the address works.
    pub(crate) fn best_dial(&self) -> Dial {
        self.peers.iter().map(|peer| peer.dial).max().unwrap_or(Dial::Unknown)
    }

    fn best_dial_by_ready_peer(&self) -> Dial {
        let ready_peers = self.peers.iter().filter(|peer| peer.status == PeerStatus::WasReady);
        ready_peers.map(|peer| peer.dial).max().unwrap_or(Dial::Unknown)
    }

    pub(crate) fn is_group_refused(&self) -> bool {
        self.has_contact(Contact::Refuses) || self.has_peer(PeerStatus::Refused)
    }

    pub(crate) fn has_contact(&self, contact: Contact) -> bool {
        self.seeds.contains(&contact) || self.former_members.contains(&contact)
    }

    pub(crate) fn has_peer(&self, status: PeerStatus) -> bool {
        self.peers.iter().any(|peer| peer.status == status)
    }

    /// Returns whether no seed leads to another node. That includes an empty list.
    pub(crate) fn is_only_seed(&self) -> bool {
        self.seeds.iter().all(|seed| *seed == Contact::Own)
    }

    fn are_former_members_gone(&self) -> bool {
        !self.former_members.is_empty() && self.former_members.iter().all(|member| *member == Contact::Gone)
    }
}
