//! The owner of each slot of a rate limiter.

use std::sync::Arc;

use actix_memberlist::{Cluster, MemberState, NodeId, Peer, View};

use super::gcra::Nanos;
use crate::placement::hashing::{SLOTS, hash, weight};
use crate::registry::entry::{Entry, HOST, Record, Role};
use crate::registry::state::State;

/// The label of the registry entry with which a replica offers to own slots. Versions up to 0.1.3 ignore it.
const LABEL: &str = "rate limiter";

/// How long the slots of a crashed owner count as orphaned. In this time, all replicas learn of the crash and report
/// their charges to the new owners. That can take several gossip rounds if the loss of a machine has silenced more
/// than one member.
const ORPHANED_FOR: Nanos = 1_000_000_000;

/// How long a new host asks the previous owners of its slots. In this time, they learn of it and transfer their debts.
const TAKEOVER: Nanos = 500_000_000;

pub(super) fn offer(name: &Arc<str>) -> Record {
    Record { name: name.clone(), kind: HOST.into(), label: Some(LABEL.into()), role: Role::Hub }
}

fn offers<'s>(state: &'s State, name: &str) -> impl Iterator<Item = &'s Arc<Entry>> {
    state.registry.of_name(name).filter(|entry| entry.kind() == HOST && entry.label() == LABEL)
}

/// Returns the registration number of this node's offer.
pub(super) fn own_offer(state: &State, name: &str) -> Option<u64> {
    offers(state, name).find(|entry| entry.node == state.id).map(|entry| entry.number)
}

/// Returns the nodes that offer to own slots, sorted.
pub(super) fn hosts(state: &State, name: &str) -> Vec<NodeId> {
    let mut hosts: Vec<_> = offers(state, name).map(|entry| entry.node.clone()).collect();
    hosts.sort();
    hosts.dedup();
    hosts
}

/// Returns the number under which all replicas serve the limiter `name`.
pub(super) fn handler_number(name: &str) -> u64 {
    hash(name).max(1)
}

/// A table that is computed once for each change of the hosts, so that a check needs only a lookup.
#[derive(Default)]
pub(super) struct Owners {
    /// Each host, with its peer handle unless it is this node.
    hosts: Vec<(NodeId, Option<Peer>)>,
    /// The index of each slot's host. Empty if there is no host.
    by_slot: Vec<usize>,
    /// The end of the time in which each slot is orphaned, if it ever was.
    orphaned_until: Vec<Option<Nanos>>,
    /// The end of this node's [`TAKEOVER`].
    takeover_until: Nanos,
}

impl Owners {
    /// Returns the `hosts` that are this node or its peers.
    pub(super) fn reachable(node: &Cluster, name: &str, hosts: Vec<NodeId>) -> Vec<(NodeId, Option<Peer>)> {
        let own = node.view().local().id.clone();
        let with_peer = |id: NodeId| {
            let peer = node.peer(&id).filter(|_| id != own).map(|peer| peer.at(handler_number(name)));
            (peer.is_some() || id == own).then_some((id, peer))
        };
        hosts.into_iter().filter_map(with_peer).collect()
    }

    /// Returns the table that replaces this one.
    pub(super) fn next(&self, hosts: Vec<(NodeId, Option<Peer>)>, view: &View, now: Nanos) -> Self {
        let names: Vec<_> = hosts.iter().map(|(id, _)| hash(id.name())).collect();
        let owner = |slot| (0..names.len()).max_by_key(|index| weight(names[*index], slot));
        let has_crashed = |(id, _): &(NodeId, _)| {
            let state = view.get(id.name()).filter(|member| member.id == *id).map(|member| member.state);
            !matches!(state, Some(MemberState::Alive | MemberState::Left))
                && hosts.iter().all(|(host, _)| host != id)
        };
        let have_crashed: Vec<_> = self.hosts.iter().map(has_crashed).collect();
        let orphaned_until = (0..SLOTS).zip(&self.by_slot).map(|(slot, host)| {
            if have_crashed[*host] { Some(now + ORPHANED_FOR) } else { self.orphaned_until(slot) }
        });
        let was_host = self.hosts.iter().any(|(_, peer)| peer.is_none());
        Self {
            takeover_until: if was_host { self.takeover_until } else { now + TAKEOVER },
            orphaned_until: orphaned_until.collect(),
            by_slot: (0..SLOTS).filter_map(owner).collect(),
            hosts,
        }
    }

    pub(super) fn orphaned_until(&self, slot: u16) -> Option<Nanos> {
        *self.orphaned_until.get(usize::from(slot))?
    }

    pub(super) fn has_exactly(&self, hosts: &[(NodeId, Option<Peer>)]) -> bool {
        self.hosts.iter().map(|(id, _)| id).eq(hosts.iter().map(|(id, _)| id))
    }

    pub(super) fn count(&self) -> u64 {
        self.hosts.len() as u64
    }

    pub(super) fn peers(&self) -> impl Iterator<Item = &Peer> {
        self.hosts.iter().filter_map(|(_, peer)| peer.as_ref())
    }

    /// Returns the peer that may still have the debts of one of this node's slots, because this node is a new host.
    pub(super) fn predecessor(&self, slot: u16, now: Nanos) -> Option<&Peer> {
        if now >= self.takeover_until {
            return None;
        }
        self.peers().max_by_key(|peer| weight(hash(peer.name()), slot))
    }

    /// Returns the peer that owns a slot, or `None` if this node decides for that slot.
    pub(super) fn of(&self, slot: u16) -> Option<&Peer> {
        self.hosts[*self.by_slot.get(usize::from(slot))?].1.as_ref()
    }
}
