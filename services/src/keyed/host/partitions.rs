//! Remembers which hosts were recently cut off from this host. After a partition, this decides whose state wins
//! for a key that both sides have used. Used only in best-effort placement.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use actix_memberlist::{Cluster, MemberState, NodeId, View};

use crate::keyed::placement::Offer;
use crate::keyed::slot::{STATE_RETENTION, Winner};

/// Hosts that were declared dead within this time of each other count as one side of a partition. An isolated
/// node can need more than a minute to declare all of its peers dead.
const DETECTION_TIME: Duration = Duration::from_secs(120);

/// How long a host that has lost all its peers at once acknowledges no change of a kept state. Afterwards it
/// assumes that the peers have crashed, because it would otherwise be unavailable for good.
const MINORITY_TIMEOUT: Duration = Duration::from_secs(60);

/// The number of hosts that are remembered. It is far more than the number of hosts that slots are meant for.
const MAX_LOST: usize = 256;

/// The hosts as this host saw them when one of them was declared dead.
#[derive(Clone, Copy)]
pub(super) struct Split {
    /// The number of hosts that were alive and not suspected, including this host.
    reachable: usize,
    is_outnumbered: bool,
}

impl Split {
    pub(super) fn of(node: &Cluster, offers: &[Offer]) -> Self {
        let view = node.view();
        let is_reachable = |offer: &&Offer| state_of(&view, &offer.host.node()) == Some(MemberState::Alive);
        // An isolated node declares its first peer dead before it suspects the last.
        let reachable =
            if node.is_in_touch() { offers.iter().filter(is_reachable).count().max(1) } else { 1 };
        Self { reachable, is_outnumbered: offers.len() > 2 * reachable }
    }
}

struct LostHost {
    node: NodeId,
    died: Instant,
    split: Split,
    returned: Option<Instant>,
}

fn state_of(view: &View, node: &NodeId) -> Option<MemberState> {
    view.get(node.name()).filter(|member| member.id == *node).map(|member| member.state)
}

#[derive(Default)]
pub(super) struct Partitions(VecDeque<LostHost>);

impl Partitions {
    /// Records that the node of a host was declared dead.
    pub(super) fn lost(&mut self, node: NodeId, split: Split, now: Instant) {
        self.0.retain(|lost| lost.node != node);
        self.0.push_front(LostHost { node, died: now, split, returned: None });
        self.0.truncate(MAX_LOST);
    }

    /// Notes the hosts that have returned. Forgets the hosts that cannot return, or can no longer have states
    /// from the partition.
    pub(super) fn follow(&mut self, view: &View, now: Instant) {
        self.0.retain_mut(|lost| match state_of(view, &lost.node) {
            None | Some(MemberState::Left) => false,
            Some(MemberState::Dead) => true,
            Some(_) => now < *lost.returned.get_or_insert(now) + STATE_RETENTION,
        });
    }

    fn outnumbered_since(&self) -> Option<Instant> {
        self.0.iter().find(|lost| lost.split.is_outnumbered && lost.returned.is_none()).map(|lost| lost.died)
    }

    /// Returns whether most hosts are gone, and may be serving on the other side of a partition.
    pub(super) fn is_outnumbered(&self) -> bool {
        self.outnumbered_since().is_some()
    }

    pub(super) fn is_newly_outnumbered(&self, now: Instant) -> bool {
        self.outnumbered_since().is_some_and(|since| now < since + MINORITY_TIMEOUT)
    }

    /// Decides a conflict with the states that `sender` hands off. The side with more hosts wins.
    pub(super) fn winner(&self, sender: &NodeId) -> Winner {
        let has_returned = |lost: &&LostHost| lost.returned.is_some() || lost.node == *sender;
        let Some(died) = self.0.iter().find(has_returned).map(|lost| lost.died) else {
            return Winner::Unpaused;
        };
        let is_close = |lost: &&LostHost| lost.died.max(died) - lost.died.min(died) <= DETECTION_TIME;
        // A host that has not returned may have crashed, so it does not count for the other side.
        let returned = self.0.iter().filter(is_close).filter(has_returned).count();
        let was_smaller = |lost: &LostHost| lost.split.is_outnumbered || returned > lost.split.reachable;
        if self.0.iter().filter(is_close).any(was_smaller) {
            Winner::Sender
        } else if self.0.iter().any(|lost| lost.node == *sender) {
            Winner::Receiver
        } else {
            Winner::Unpaused
        }
    }
}
