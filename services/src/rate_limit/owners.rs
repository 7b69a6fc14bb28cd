//! The owner of each slot of a rate limiter.

use std::sync::Arc;

use actix_memberlist::internal::at_handler;
use actix_memberlist::{Cluster, MemberState, NodeId, Peer, View};

use super::gcra::Nanos;
use crate::placement::hashing::{SLOTS, hash, weight};
use crate::registry::entry::{Entry, HOST, Record, Role};
use crate::registry::state::State;

/// The label of the registry entry with which a replica offers to own slots.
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
    state.table.of_name(name).filter(|entry| entry.kind() == HOST && entry.label() == LABEL)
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
    // The number 0 is reserved for the handler that `Cluster::serve` registers.
    hash(name).max(1)
}

/// A replica that offers to own slots.
pub(super) struct Host {
    id: NodeId,
    /// `None` for this node.
    peer: Option<Peer>,
}

impl Host {
    fn is_local(&self) -> bool {
        self.peer.is_none()
    }

    /// Returns `true` unless the view shows this instance as alive, or as having left.
    fn has_failed(&self, view: &View) -> bool {
        let member = view.get(self.id.name()).filter(|member| member.id == self.id);
        !member.is_some_and(|member| matches!(member.state, MemberState::Alive | MemberState::Left))
    }
}

/// A table that is computed once for each change of the hosts, so that a check needs only a lookup.
#[derive(Default)]
pub(super) struct Owners {
    hosts: Vec<Host>,
    /// The index of each slot's host. Empty if there is no host.
    by_slot: Vec<usize>,
    /// The end of the time in which each slot is orphaned, if it ever was.
    orphaned_until: Vec<Option<Nanos>>,
    /// The end of this node's [`TAKEOVER`].
    takeover_until: Nanos,
}

impl Owners {
    /// Returns the `hosts` that are this node or its peers.
    pub(super) fn reachable(node: &Cluster, name: &str, hosts: Vec<NodeId>) -> Vec<Host> {
        let local_id = node.view().local().id.clone();
        let mut reachable = Vec::new();
        for id in hosts {
            if id == local_id {
                reachable.push(Host { id, peer: None });
            } else if let Some(peer) = node.peer(&id) {
                reachable.push(Host { id, peer: Some(at_handler(&peer, handler_number(name))) });
            }
        }
        reachable
    }

    /// Returns the table for a new set of `hosts`. The slots of the hosts that have crashed become orphaned, and this
    /// node's takeover begins unless it was a host already.
    pub(super) fn next(&self, hosts: Vec<Host>, view: &View, now: Nanos) -> Self {
        // Rendezvous hashing: the host with the highest weight owns a slot.
        let name_hashes: Vec<_> = hosts.iter().map(|host| hash(host.id.name())).collect();
        let owner_of = |slot| (0..hosts.len()).max_by_key(|index| weight(name_hashes[*index], slot));
        let by_slot = (0..SLOTS).filter_map(owner_of).collect();

        let is_removed = |old: &Host| hosts.iter().all(|host| host.id != old.id);
        let has_crashed = |old: &Host| old.has_failed(view) && is_removed(old);
        let crashed: Vec<bool> = self.hosts.iter().map(has_crashed).collect();
        let orphaned_until = (0..SLOTS).zip(&self.by_slot).map(|(slot, &old_owner)| {
            if crashed[old_owner] { Some(now + ORPHANED_FOR) } else { self.orphaned_until(slot) }
        });

        let was_host = self.hosts.iter().any(Host::is_local);
        let takeover_until = if was_host { self.takeover_until } else { now + TAKEOVER };
        Self { hosts, by_slot, orphaned_until: orphaned_until.collect(), takeover_until }
    }

    pub(super) fn orphaned_until(&self, slot: u16) -> Option<Nanos> {
        *self.orphaned_until.get(usize::from(slot))?
    }

    pub(super) fn has_exactly(&self, hosts: &[Host]) -> bool {
        let current_ids = self.hosts.iter().map(|host| &host.id);
        current_ids.eq(hosts.iter().map(|host| &host.id))
    }

    pub(super) fn count(&self) -> u64 {
        self.hosts.len() as u64
    }

    pub(super) fn peers(&self) -> impl Iterator<Item = &Peer> {
        self.hosts.iter().filter_map(|host| host.peer.as_ref())
    }

    /// Returns the peer that may still have the debts of one of this node's slots, because this node is a new host.
    pub(super) fn predecessor(&self, slot: u16, now: Nanos) -> Option<&Peer> {
        if now >= self.takeover_until {
            return None;
        }
        // Without this node, the peer with the highest weight would own the slot.
        self.peers().max_by_key(|peer| weight(hash(peer.name()), slot))
    }

    /// Returns the peer that owns a slot, or `None` if this node decides for that slot.
    pub(super) fn of(&self, slot: u16) -> Option<&Peer> {
        let index = *self.by_slot.get(usize::from(slot))?;
        self.hosts[index].peer.as_ref()
    }
}
