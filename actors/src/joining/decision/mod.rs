//! Decides whether a node has found its cluster. Readiness, keyed actors, singletons, jobs and shared values all
//! follow this decision.
//!
//! A node that decides too early founds a second, empty cluster, with which a rollout then replaces the real one. A
//! node that never decides blocks a first start. A node's *group* is the node and the members that it sees.

use std::time::Duration;

#[cfg(test)]
mod tests;

/// How long a node searches before it founds a cluster on uncertain evidence, or gives up. The period exceeds the
/// longest pause between two searches, so nodes that start together find each other first.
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
    /// The node is unready, but takes work, because no other node may be running. It keeps searching. A node whose
    /// readiness is being checked never gives up.
    GaveUp,
}

/// The reason why a node counts as having found its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Basis {
    /// The node has nothing to search for.
    NoSeeds,
    /// An operator has declared it.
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

/// The result of a peer's attempt to dial this node's advertised address. The numbers are sent in join checks.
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

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SeedList {
    /// The node has no seed source. The addresses of the application's latest `join` stand in for seeds.
    #[default]
    None,
    Exact,
    /// DNS may not list all running nodes yet.
    MayLag,
}

/// Everything on which the decision depends.
#[derive(Clone, Debug, Default)]
pub(crate) struct Knowledge {
    pub(crate) list: SeedList,
    pub(crate) seeds: Vec<Contact>,
    /// The members in the rejoin file.
    pub(crate) former_members: Vec<Contact>,
    pub(crate) peers: Vec<PeerReport>,
    pub(crate) has_untried_source: bool,
    /// Whether a peer is still to report.
    pub(crate) awaits_report: bool,
    pub(crate) is_bootstrapped: bool,
    /// How long running peers may need to find this node, if `MEMBERLIST_JOIN` is set but empty.
    pub(crate) wait_without_seeds: Option<Duration>,
    /// The length of the search, without the time for which the group has had its [claim](Self::claim).
    pub(crate) searched_for: Duration,
    /// The time for which the searches have confirmed the group's claim.
    pub(crate) claimed_for: Duration,
}

/// Returns the decision that follows `previous`.
pub(crate) fn decide(previous: Decision, known: &Knowledge) -> Decision {
    match previous {
        // Shared values trust a rejoin file less than any other basis, so a better basis replaces it.
        Decision::Found(Basis::RejoinFile) => {
            evaluate(known).filter(|decision| decision.is_found()).unwrap_or(previous)
        }
        // Otherwise a broken replica among the seeds could make the healthy replicas unready.
        Decision::Found(basis) if basis != Basis::NoSeeds => previous,
        _ => evaluate(known).unwrap_or(previous),
    }
}

/// Returns `None` if the decision must wait for responses that are due.
fn evaluate(known: &Knowledge) -> Option<Decision> {
    let found = |basis| Some(Decision::Found(basis));
    if known.list == SeedList::None && (known.seeds.contains(&Contact::Admits) || known.is_only_seed()) {
        return found(Basis::NoSeeds);
    }
    if known.dial_by(|status| status == PeerStatus::WasReady) == Dial::Succeeded {
        return found(Basis::ReadyPeer);
    }
    if known.is_bootstrapped && !known.has_untried_source {
        return found(Basis::Bootstrap);
    }

    if known.awaits_report {
        return None;
    }
    if known.is_undialable() {
        return Some(Decision::Refused);
    }
    if known.has_peer(PeerStatus::WasReady) {
        return found(Basis::ReadyPeer);
    }

    if known.has_untried_source {
        return Some(Decision::Searching);
    }
    if known.is_group_refused() {
        return Some(Decision::Refused);
    }
    if let Some(claim) = known.claim().filter(|claim| known.claimed_for >= claim.wait) {
        return found(claim.basis);
    }

    if known.searched_for < SEARCH_PERIOD || known.has_contact(Contact::HangsUp) {
        Some(Decision::Searching)
    } else if known.former_members.is_empty() {
        Some(Decision::GaveUp)
    } else {
        found(Basis::RejoinFile)
    }
}

impl Decision {
    pub(crate) fn is_found(self) -> bool {
        matches!(self, Self::Found(_))
    }

    /// Returns whether the node may host keyed actors, and run singletons and jobs.
    pub fn allows_work(self) -> bool {
        matches!(self, Self::Found(_) | Self::GaveUp)
    }
}

/// The right of a group that was never ready to found the cluster.
#[derive(Clone, Copy)]
pub(crate) struct Claim {
    pub(crate) basis: Basis,
    /// How long the claim must last before it takes effect.
    pub(crate) wait: Duration,
}

impl Knowledge {
    pub(crate) fn claim(&self) -> Option<Claim> {
        if self.list == SeedList::None || self.is_group_refused() {
            return None;
        }

        // The addresses of former containers are silent, so the rejoin file counts only if the seeds cannot name
        // the other nodes.
        let uses_file = self.seeds.is_empty() || self.list == SeedList::Exact && self.is_only_seed();
        let (listed, own) = if uses_file { (&self.former_members, 1) } else { (&self.seeds, 0) };
        let count = |contact| listed.iter().filter(|listed| **listed == contact).count();
        let total = own + listed.len();
        let reached = own + count(Contact::Own) + count(Contact::Admits);
        let held = reached + count(Contact::OneWay);

        if held * 2 > total {
            // A node that cannot dial its peers may be the broken one, so it lets them go first.
            let is_certain = self.list == SeedList::Exact && reached * 2 > total;
            let wait = if is_certain { Duration::ZERO } else { SEARCH_PERIOD };
            return Some(Claim { basis: Basis::MostSeeds, wait: self.wait_for_peers().unwrap_or(wait) });
        }

        // Running peers would contact the group only if it is listed. Any other list may be misspelt or partial.
        let is_listed = held > 0 || self.are_former_members_gone();
        let are_others_gone = is_listed && held + count(Contact::Gone) == total;
        are_others_gone.then_some(Claim { basis: Basis::OthersGone, wait: SEARCH_PERIOD })
    }

    /// Returns how long the node waits to be found, if it has neither seeds nor a rejoin file to search with.
    pub(crate) fn wait_for_peers(&self) -> Option<Duration> {
        self.wait_without_seeds.filter(|_| self.former_members.is_empty())
    }

    /// Returns whether peers have failed to dial this node. A firewall may admit the other new nodes but not the
    /// cluster, so the reports of ready peers take precedence.
    pub(crate) fn is_undialable(&self) -> bool {
        match self.dial_by(|status| status == PeerStatus::WasReady) {
            Dial::Unknown => self.dial_by(|_| true) == Dial::Failed,
            dial => dial == Dial::Failed,
        }
    }

    /// Returns the best result among the selected peers, because one success proves that the address works.
    pub(crate) fn dial_by(&self, is_selected: impl Fn(PeerStatus) -> bool) -> Dial {
        let selected = self.peers.iter().filter(|peer| is_selected(peer.status));
        selected.map(|peer| peer.dial).max().unwrap_or(Dial::Unknown)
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

    pub(crate) fn is_only_seed(&self) -> bool {
        self.seeds.iter().all(|seed| *seed == Contact::Own)
    }

    fn are_former_members_gone(&self) -> bool {
        !self.former_members.is_empty() && self.former_members.iter().all(|member| *member == Contact::Gone)
    }
}
