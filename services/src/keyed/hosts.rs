//! The hosts of a name as the registry has them.
//!
//! A host has one entry for as long as it runs, and a second one, its offer, while it is ready to own
//! slots. One that leaves, or cannot read the register, withdraws the offer and can still be asked.

use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::{Cluster, Peer};

use super::placement::{HostId, MAX_LEASE, Offer, Rule};
use crate::entry::{Entry, HOST, OFFER, Record, Role};
use crate::state::State;

/// What a host runs, and under which promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hosting {
    ByView,
    Numbered,
    Job,
}

impl Hosting {
    pub(super) fn rule(self) -> Rule {
        if self == Self::Job { Rule::Seniority } else { Rule::Hashed }
    }

    pub(super) fn label(self) -> &'static str {
        match self {
            Self::ByView => "view",
            Self::Numbered => "numbered",
            Self::Job => "job",
        }
    }

    /// The entry of a host.
    pub(super) fn record(self, name: &Arc<str>) -> Record {
        Record { name: name.clone(), kind: HOST.into(), label: Some(self.label().into()), role: Role::Hub }
    }

    /// The entry of a host of keyed actors of that name on this node, if there is one.
    pub(super) fn own(self, state: &State, name: &str) -> Option<Arc<Entry>> {
        self.entries(state, name).find(|entry| entry.node == state.id && self != Self::Job).cloned()
    }

    fn entries<'s>(self, state: &'s State, name: &str) -> impl Iterator<Item = &'s Arc<Entry>> {
        state
            .registry
            .of_name(name)
            .iter()
            .filter(move |entry| entry.kind() == HOST && entry.label() == self.label())
    }

    /// A host of keyed actors of that name that has the other promise, if there is one.
    pub(super) fn with_other_mode(self, state: &State, name: &str) -> Option<Arc<Entry>> {
        let other = match self {
            Self::ByView => Self::Numbered,
            Self::Numbered => Self::ByView,
            Self::Job => return None,
        };
        other.entries(state, name).next().cloned()
    }
}

/// The entry of an offer.
pub(super) fn offer_record(name: &Arc<str>, host: &HostId, lease: Duration) -> Record {
    let label = format!("{} {}", host.number, lease.as_millis());
    Record { name: name.clone(), kind: OFFER.into(), label: Some(label.into()), role: Role::Hub }
}

/// The way to a host on any node, this one included.
pub(super) fn peer_of(node: &Cluster, host: &HostId) -> Option<Peer> {
    let id = host.node();
    let peer = if id == node.view().local().id { Some(node.loopback()) } else { node.peer(&id) };
    peer.map(|peer| peer.at(host.number))
}

/// The hosts of a name, and the offers of those that are ready. Both are sorted.
#[derive(Default)]
pub(super) struct Hosts {
    pub(super) all: Vec<HostId>,
    pub(super) offers: Vec<Offer>,
}

impl Hosts {
    /// Those of the name that are of one of these kinds.
    pub(super) fn read(state: &State, name: &str, kinds: &[Hosting]) -> Self {
        let hosts = kinds.iter().flat_map(|kind| kind.entries(state, name));
        let mut all: Vec<_> = hosts.map(|entry| HostId::new(&entry.node, entry.number)).collect();
        all.sort();
        let offer = |entry: &Arc<Entry>| {
            let (number, lease) = entry.label().split_once(' ')?;
            let host = HostId::new(&entry.node, number.parse().ok()?);
            let lease = Duration::from_millis(lease.parse::<u32>().ok()?.into()).min(MAX_LEASE);
            all.binary_search(&host).is_ok().then_some(Offer { host, lease })
        };
        let mut offers: Vec<_> = state
            .registry
            .of_name(name)
            .iter()
            .filter(|entry| entry.kind() == OFFER)
            .filter_map(offer)
            .collect();
        offers.sort();
        offers.dedup_by(|a, b| a.host == b.host);
        Self { all, offers }
    }
}
