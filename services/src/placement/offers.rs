//! The registry entries that describe the hosts of a named group of keyed actors.
//!
//! A host has one entry for as long as it runs, and its offer is a second entry. A host that is leaving, is
//! [outranked](crate::eligibility) or cannot read the lease store withdraws its offer, but still responds to requests.

use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::internal::at_handler;
use actix_memberlist::{Cluster, NodeId, Peer};

use super::hashing::HostId;
use super::stores::ListedStore;
use super::versions::{MAX_LEASE, Offer, Rule};
use crate::registry::entry::{Entry, HOST, OFFER, Record, Role};
use crate::registry::state::State;

/// The type of a host, which determines what the host runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hosting {
    /// Keyed actors with best-effort placement, which follows each node's view of the cluster.
    BestEffort,
    /// Keyed actors with fenced placement, which the lease store decides.
    Fenced,
    /// A fenced singleton, which may in turn run a scheduled job.
    Singleton,
}

impl Hosting {
    pub(crate) fn rule(self) -> Rule {
        match self {
            Self::BestEffort | Self::Fenced => Rule::Hashed,
            Self::Singleton => Rule::Seniority,
        }
    }

    /// Returns the label of the host's registry entry.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::BestEffort => "view",
            Self::Fenced => "numbered",
            Self::Singleton => "job",
        }
    }

    /// Returns the registry record for a host.
    pub(crate) fn record(self, name: &Arc<str>) -> Record {
        Record { name: name.clone(), kind: HOST.into(), label: Some(self.label().into()), role: Role::Hub }
    }

    /// Returns the registry entry of the host that already runs the keyed actors of `name` on this node, if
    /// any. Always returns `None` for a singleton.
    pub(crate) fn local_entry(self, state: &State, name: &str) -> Option<Arc<Entry>> {
        if self == Self::Singleton {
            return None;
        }
        self.entries(state, name).find(|entry| entry.node == state.id).cloned()
    }

    /// Returns the registry entries of the hosts of `name` that have this type.
    fn entries<'s>(self, state: &'s State, name: &str) -> impl Iterator<Item = &'s Arc<Entry>> {
        let entries = state.table.of_name(name);
        entries.filter(move |entry| entry.kind() == HOST && entry.label() == self.label())
    }

    /// Looks for a host of `name` that uses a different placement mode than `self`, and returns its registry
    /// entry.
    pub(crate) fn with_other_mode(self, state: &State, name: &str) -> Option<Arc<Entry>> {
        let other = match self {
            Self::BestEffort => Self::Fenced,
            Self::Fenced => Self::BestEffort,
            Self::Singleton => return None,
        };
        other.entries(state, name).next().cloned()
    }
}

/// Returns the registry record with which a host announces that it is ready to own slots.
pub(crate) fn offer_record(name: &Arc<str>, host: &HostId, lease: Duration) -> Record {
    let label = format!("{} {}", host.number, lease.as_millis());
    Record { name: name.clone(), kind: OFFER.into(), label: Some(label.into()), role: Role::Hub }
}

/// Parses an entry that [`offer_record`] has created. Returns `None` if its label is malformed.
fn parse_offer(entry: &Entry) -> Option<Offer> {
    let (host_number, lease_millis) = entry.label().split_once(' ')?;
    let host = HostId::new(&entry.node, host_number.parse().ok()?);
    let lease_millis: u32 = lease_millis.parse().ok()?;
    let lease = Duration::from_millis(lease_millis.into()).min(MAX_LEASE);
    Some(Offer { host, lease })
}

/// Returns a peer handle that addresses a host, which may be on this node.
pub(crate) fn peer_of(node: &Cluster, host: &HostId) -> Option<Peer> {
    let peer = peer_or_loopback(node, &host.node())?;
    Some(at_handler(&peer, host.number))
}

/// Returns a peer handle for the node `id`, which may be this node.
pub(crate) fn peer_or_loopback(node: &Cluster, id: &NodeId) -> Option<Peer> {
    if let Some(peer) = node.peer(id) {
        return Some(peer);
    }
    let loopback = node.loopback();
    (loopback.id() == id).then_some(loopback)
}

/// All hosts of a named group of keyed actors, and the subset that is ready to own slots. All lists are
/// sorted.
#[derive(Default)]
pub(crate) struct Hosts {
    pub(crate) all: Vec<HostId>,
    pub(crate) offers: Vec<Offer>,
    /// The stores, which keep copies of the actors' states.
    pub(crate) stores: Vec<ListedStore>,
    /// The hosts whose nodes have no store.
    pub(crate) without_store: Vec<HostId>,
}

impl Hosts {
    /// Reads the hosts of `name` from the registry. Only hosts whose type is listed in `kinds` are included.
    pub(crate) fn read(state: &State, name: &str, kinds: &[Hosting]) -> Self {
        let hosts = kinds.iter().flat_map(|kind| kind.entries(state, name));
        let mut all: Vec<_> = hosts.map(|entry| HostId::new(&entry.node, entry.number)).collect();
        all.sort();

        let mut offers: Vec<_> = state
            .table
            .of_name(name)
            .filter(|entry| entry.kind() == OFFER)
            .filter_map(|entry| parse_offer(entry))
            .filter(|offer| all.binary_search(&offer.host).is_ok())
            .collect();
        offers.sort();
        offers.dedup_by(|offer, previous| offer.host == previous.host);

        let stores = ListedStore::read_all(state, name);
        let lacks_store = |host: &&HostId| !stores.iter().any(|store| store.id.is_on_same_node(host));
        let without_store = all.iter().filter(lacks_store).cloned().collect();
        Self { all, offers, stores, without_store }
    }

    /// Returns the stores on other nodes than that of `host`.
    pub(crate) fn other_stores(&self, host: &HostId) -> impl Iterator<Item = &ListedStore> {
        self.stores.iter().filter(|store| !store.id.is_on_same_node(host))
    }

    /// Returns whether a host on the same node as `store` has an offer.
    pub(crate) fn has_offer_beside(&self, store: &HostId) -> bool {
        self.offers.iter().any(|offer| offer.host.is_on_same_node(store))
    }

    pub(crate) fn has_offer(&self, host: &HostId) -> bool {
        self.offers.binary_search_by(|offer| offer.host.cmp(host)).is_ok()
    }

    /// Returns whether `host` has stopped, and its node runs a newer host. A missing entry alone proves nothing,
    /// because the entry may not have arrived yet.
    pub(crate) fn is_replaced(&self, host: &HostId) -> bool {
        let is_listed = self.all.binary_search(host).is_ok();
        let is_newer = |other: &HostId| other.is_on_same_node(host) && other.number > host.number;
        !is_listed && self.all.iter().any(is_newer)
    }

    /// Returns the nodes other than `local_node` that offer to own slots.
    pub(crate) fn competitors(&self, local_node: &NodeId) -> Vec<NodeId> {
        self.offers.iter().map(|offer| offer.host.node()).filter(|node| node != local_node).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_is_replaced_only_if_it_is_gone_and_its_node_has_a_newer_host() {
        let host = |name, number| HostId::new(&NodeId::new(name, 1), number);
        let is_replaced_among = |all| Hosts { all, ..Hosts::default() }.is_replaced(&host("a", 5));

        assert!(is_replaced_among(vec![host("a", 6)]));
        assert!(!is_replaced_among(vec![host("a", 4)]));
        assert!(!is_replaced_among(vec![host("a", 5), host("a", 6)]));
        assert!(!is_replaced_among(vec![host("b", 6)]));
    }
}
