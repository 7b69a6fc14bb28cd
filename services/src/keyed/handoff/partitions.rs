//! Remembers which hosts were recently cut off from this host. A host with a store of kept states learns here that it
//! may be on the minority side of a partition. Used only in best-effort placement.
//!
//! A node that peers have declared dead refutes that by raising its *incarnation*. A higher incarnation is therefore
//! the sign that this node has returned from a partition.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use actix_memberlist::internal::with_view;
use actix_memberlist::{Cluster, MemberState, NodeId, View, WeakCluster};

use super::slot::STATE_RETENTION;
use crate::placement::versions::Offer;

/// How long a host that has lost all its peers at once acknowledges no change of a kept state. Afterwards it
/// assumes that the peers have crashed, because it would otherwise be unavailable for good.
const MINORITY_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a host that returns from a partition waits for the hosts that it has lost. They may have crashed.
const REUNION_TIMEOUT: Duration = Duration::from_secs(2);

/// The number of hosts that are remembered. It is far more than the number of hosts that slots are meant for.
const MAX_LOST: usize = 256;

/// The hosts as this host saw them when one of them was declared dead.
#[derive(Clone, Copy)]
pub(crate) struct Split {
    /// Whether fewer than half of the hosts were reachable.
    is_outnumbered: bool,
    /// Whether more than half of the hosts were reachable.
    has_majority: bool,
    /// The incarnation of this node.
    incarnation: u32,
}

impl Split {
    pub(crate) fn of(node: &Cluster, offers: &[Offer]) -> Self {
        let view = node.view();
        let is_reachable = |offer: &&Offer| state_of(&view, &offer.host.node()) == Some(MemberState::Alive);
        // An isolated node declares its first peer dead before it suspects the last.
        let reachable =
            if node.is_in_touch() { offers.iter().filter(is_reachable).count().max(1) } else { 1 };

        Self {
            is_outnumbered: offers.len() > 2 * reachable,
            has_majority: offers.len() < 2 * reachable,
            incarnation: view.local().incarnation,
        }
    }
}

/// A host whose node was declared dead.
struct LostHost {
    node: NodeId,
    died_at: Instant,
    split: Split,
    returned_at: Option<Instant>,
}

/// Returns `None` if the view does not contain this instance of the node.
fn state_of(view: &View, node: &NodeId) -> Option<MemberState> {
    view.get(node.name()).filter(|member| member.id == *node).map(|member| member.state)
}

#[derive(Default)]
pub(crate) struct Partitions {
    /// The most recently lost host comes first.
    lost_hosts: VecDeque<LostHost>,
    /// The incarnation with which this node has lost the majority. Peers that have declared the node dead send it
    /// requests again only after it has raised its incarnation.
    cut_off_incarnation: Option<u32>,
    /// Until when this host waits for the lost hosts, after it has raised that incarnation.
    reunion_deadline: Option<Instant>,
}

impl Partitions {
    /// Records that the node of a host was declared dead.
    pub(crate) fn record_loss(&mut self, node: NodeId, split: Split, now: Instant) {
        self.lost_hosts.retain(|lost| lost.node != node);
        self.lost_hosts.push_front(LostHost { node, died_at: now, split, returned_at: None });
        self.lost_hosts.truncate(MAX_LOST);
        if !split.has_majority {
            self.cut_off_incarnation.get_or_insert(split.incarnation);
        }
    }

    /// Notes the hosts that have returned. Forgets the hosts that cannot return, or can no longer have states
    /// from the partition.
    pub(crate) fn follow(&mut self, view: &View, now: Instant) {
        self.lost_hosts.retain_mut(|lost| match state_of(view, &lost.node) {
            None | Some(MemberState::Left) => false,
            Some(MemberState::Dead) => true,
            Some(_) => {
                let returned_at = *lost.returned_at.get_or_insert(now);
                now < returned_at + STATE_RETENTION
            }
        });
    }

    /// Returns whether this node has refuted its death since it lost the majority. Its peers may then have newer
    /// states.
    pub(crate) fn has_returned(&self, node: &WeakCluster) -> bool {
        let Some(cut_off_incarnation) = self.cut_off_incarnation else { return false };
        let Some(node) = node.upgrade() else { return true };
        with_view(&node, |view| view.local().incarnation) != cut_off_incarnation
    }

    /// Returns whether a request comes from the other side of a partition. Such a request was held up in the
    /// network. Its caller has given up, and the other side may have changed the key since.
    pub(crate) fn is_from_other_side(&self, node: &WeakCluster, sender: &NodeId) -> bool {
        if self.cut_off_incarnation.is_none() {
            return false;
        }
        let Some(node) = node.upgrade() else { return false };
        with_view(&node, |view| state_of(view, sender).is_some_and(MemberState::is_gone))
    }

    /// Returns whether this host must not serve yet, because it has returned from a partition and may not know
    /// the stores of the other side. The first call after the return starts that wait. The call that ends the wait
    /// also resets [`has_returned`](Self::has_returned).
    pub(crate) fn awaits_reunion(&mut self, node: &Cluster, knows_all_hosts: bool, now: Instant) -> bool {
        if !self.has_returned(&node.downgrade()) {
            return false;
        }

        let Some(deadline) = self.reunion_deadline else {
            self.reunion_deadline = Some(now + REUNION_TIMEOUT);
            return true;
        };
        let is_reunited = knows_all_hosts && self.lost_hosts.iter().all(|lost| lost.returned_at.is_some());
        if !is_reunited && now < deadline {
            return true;
        }

        // A change of tags raises the incarnation too, so a node that is still alone keeps watching.
        let view = node.view();
        let is_alone = view.alive_count() == 1;
        self.cut_off_incarnation = is_alone.then(|| view.local().incarnation);
        self.reunion_deadline = None;
        false
    }

    fn outnumbered_since(&self) -> Option<Instant> {
        let lost =
            self.lost_hosts.iter().find(|lost| lost.split.is_outnumbered && lost.returned_at.is_none())?;
        Some(lost.died_at)
    }

    /// Returns whether most hosts are gone, and may be serving on the other side of a partition.
    pub(crate) fn is_outnumbered(&self) -> bool {
        self.outnumbered_since().is_some()
    }

    pub(crate) fn is_newly_outnumbered(&self, now: Instant) -> bool {
        self.outnumbered_since().is_some_and(|since| now < since + MINORITY_TIMEOUT)
    }

    /// Returns whether this host and `peer` may have been on different sides of a partition that has just healed.
    pub(crate) fn was_split_from(&self, peer: &NodeId) -> bool {
        let is_other_side = |lost: &LostHost| lost.returned_at.is_some() && !lost.split.has_majority;
        self.lost_hosts.iter().any(|lost| lost.node == *peer || is_other_side(lost))
    }
}
