//! The neighbour probe. In addition to a random member, a node pings one fixed neighbour in every probe
//! interval. A failed member therefore misses a ping within one interval. With random selection alone, that
//! can take five intervals.
//!
//! Members are paired in [ring](crate::gossip::ring) order: the first with the second, the third with the
//! fourth, and so on. One ping and its ack prove to each partner that the other is alive. The receiver of a
//! ping therefore sends a ping of its own only if its partner's next ping is overdue.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use super::{Detector, ProbeKind, member_at};
use crate::gossip::ring::{Places, place};
use crate::membership::{Member, MemberState, Name, View};
use crate::wire::message::Ping;

/// Caches which member is this node's probe partner on the ring. Suspects are never chosen, because they are
/// already being monitored.
#[derive(Debug, Default)]
pub(super) struct Neighbour {
    /// Revision of the membership view from which the cached ring neighbour was computed.
    rev: Option<u64>,
    /// The name of the neighbour.
    name: Option<Name>,
    /// The name of the next member on the ring.
    successor: Option<Name>,
    /// The alive peers, sorted by their place on the ring.
    living: Places,
}

impl Neighbour {
    /// Returns the local node's neighbour in `view`.
    pub(super) fn of(&mut self, view: &View) -> Option<Arc<Member>> {
        self.refresh(view);
        let name = self.name.as_ref()?;
        view.get(name).cloned()
    }

    /// Returns the next member on the ring. When a member joins or leaves, half of the cluster gets new
    /// neighbours, but only one node gets a new successor.
    pub(super) fn successor(&mut self, view: &View) -> Option<Arc<Member>> {
        self.refresh(view);
        let name = self.successor.as_ref()?;
        view.get(name).cloned()
    }

    /// Returns `true` if the cache is up to date and names `name` as the neighbour.
    fn is_cached(&self, name: &Name, view: &View) -> bool {
        self.rev == Some(view.rev()) && self.name.as_ref() == Some(name)
    }

    /// Recomputes the neighbour and the successor if the membership has changed.
    fn refresh(&mut self, view: &View) {
        if self.rev == Some(view.rev()) {
            return;
        }
        self.living.update(view, |member| member.state == MemberState::Alive);
        let local_place = place(&view.local().id);
        let local_rank = self.living.rank(local_place);

        // The list omits the local node, so the successor is at the local node's rank. The ring wraps around.
        let successor = self.living.get(local_rank).or(self.living.first());
        self.successor = successor.map(|(_, member)| member.id.shared_name().clone());
        self.name = neighbour_name(local_rank, &self.living);

        self.rev = Some(view.rev());
        self.living.free_if_small();
    }
}

/// Returns the name of the neighbour of the local node, which has `local_rank` peers before it on the ring.
fn neighbour_name(local_rank: usize, peers: &Places) -> Option<Name> {
    if peers.is_empty() {
        return None;
    }

    let rank = neighbour_rank(local_rank, peers.len() + 1);
    // `peers` omits the local node, so the members after it are one index earlier.
    let index = if rank > local_rank { rank - 1 } else { rank };
    let (_, neighbour) = &peers[index];
    Some(neighbour.id.shared_name().clone())
}

/// Returns the rank of the member that the member at `rank` probes. A rank is an index in ring order.
fn neighbour_rank(rank: usize, member_count: usize) -> usize {
    // With an odd number of members, the last three probe each other in a cycle.
    let is_in_cycle = member_count % 2 == 1 && rank + 3 >= member_count;
    if is_in_cycle {
        let is_last = rank + 1 == member_count;
        return if is_last { rank - 2 } else { rank + 1 };
    }

    let is_first_of_pair = rank.is_multiple_of(2);
    if is_first_of_pair { rank + 1 } else { rank - 1 }
}

impl Detector {
    /// Records a ping received from the address `from`.
    ///
    /// A ping from the ring neighbour proves that the neighbour is alive. This node then postpones its own
    /// probe until the neighbour's next ping is overdue. [`Detector::due`] may therefore return a later time
    /// afterwards.
    pub fn pinged_by(&mut self, ping: &Ping, from: SocketAddr, view: &View, now: Instant) {
        let is_neighbour = self.neighbour.is_cached(ping.from.shared_name(), view);
        if !is_neighbour || member_at(view, &ping.from, from).is_none() {
            return;
        }

        let mut postponed_until = now + self.config.probe_interval + self.ack_timeout();
        // Only an ack proves that peers can receive packets from this node. The node needs an ack at least
        // once per `frozen_limit` to be sure that it has not been declared dead.
        if let Some(last_acked) = self.last_acked_ping
            && let Some(frozen_limit) = self.config.frozen_limit()
        {
            // The ping must leave one probe timeout earlier, so that its ack arrives within the limit.
            let latest_ping = last_acked + frozen_limit.saturating_sub(self.config.probe_timeout);
            postponed_until = postponed_until.min(latest_ping);
        }

        if let Some(next_probe) = &mut self.next_probe[ProbeKind::Neighbour as usize] {
            *next_probe = postponed_until.max(*next_probe);
        }
    }
}
