//! Decides which holder is at fault when a synced copy of a map refuses the writes of another synced copy.
//!
//! The copy that is at fault becomes unsynced, so that flushes no longer fail because of it. A refusal alone
//! proves nothing, because the writer may be the one with the wrong clock or the unusual budget. The synced
//! holders therefore vote, and at most one side of a disagreement gives way.
//!
//! The copy becomes unsynced if more holders have a higher limit, or the writer's clock, than agree with this
//! copy. In a tie, the copy gives way if its clock was set since it last agreed with a peer. For limits, and
//! for a clock that never agreed, the copy that was synced later gives way.

use std::cmp::Ordering;

use memberlist_protocol::internal::lock;
use memberlist_protocol::membership::NodeId;
use rand::seq::IteratorRandom;

use super::budget::Writer;
use super::clocks::ClockSkew;
use super::holders::{MAX_DIRECT, Presence};
use super::pull::GREETING_TIMEOUT;
use super::replication::{Fill, Replication};
use super::wire::{GetLimits, Limits};
use crate::public_types::{MissingReason, SyncState};
use crate::runtime::{LogLine, join_all, log, logs};

/// The outcome of a vote among the synced holders, including this node.
struct Votes {
    for_this_copy: usize,
    against: usize,
    /// Whether a holder that votes against this copy was synced before it.
    is_opponent_older: bool,
}

impl Replication {
    pub(super) fn limits(&self) -> Limits {
        Limits {
            max_bytes: self.replica.limit(Writer::Peer) as u64,
            max_message: self.node.shared.max_message() as u64,
            clock: self.replica.now(),
        }
    }

    /// Makes this copy unsynced if it has refused the writes of the synced peer `from` through its own fault.
    pub(super) async fn lose_sync_if_at_fault(
        &self,
        from: &NodeId,
        skew: Option<ClockSkew>,
        reason: MissingReason,
    ) {
        if self.is_at_fault(skew, reason).await && self.fill.replace(Fill::Incomplete) == Fill::Complete {
            self.replica.set_sync_state(SyncState::Unsynced);
            self.search.borrow_mut().job.reset_backoff();
            let (name, peer) = (&*self.replica.name, logs::node(from));
            let line = LogLine::MapUnsynced.of(self.subject());
            log!(
                self.node.core, line, warn, name, %peer, %reason,
                "a shared value is no longer synced because it refuses a holder's writes"
            );
        }
    }

    async fn is_at_fault(&self, skew: Option<ClockSkew>, reason: MissingReason) -> bool {
        let (votes, has_clock_changed) = match (reason, skew) {
            (MissingReason::Full, _) => {
                (self.vote(&|own, other| Some(other.max_bytes > own.max_bytes)).await, None)
            }
            (MissingReason::TooLarge, _) => {
                (self.vote(&|own, other| Some(other.max_message > own.max_message)).await, None)
            }
            (MissingReason::Deferred | MissingReason::Expired, Some(skew)) => (
                self.vote(&|own, other| skew.sides_with_peer(own.clock, other.clock)).await,
                skew.is_from_own_step,
            ),
            _ => return false,
        };
        match votes.against.cmp(&votes.for_this_copy) {
            Ordering::Greater => true,
            // The side that has changed is more likely to be wrong.
            Ordering::Equal => has_clock_changed.unwrap_or(votes.is_opponent_older),
            Ordering::Less => false,
        }
    }

    /// Asks the synced holders for their limits. `is_against` gets this node's limits and those of a holder,
    /// and returns `None` if that holder abstains.
    async fn vote(&self, is_against: &dyn Fn(&Limits, &Limits) -> Option<bool>) -> Votes {
        let mut voters: Vec<_> = {
            let holders = self.holders.borrow();
            let reachable = holders.all.iter().filter(|(_, holder)| holder.presence == Presence::Reachable);
            let voters =
                reachable.map(|(id, holder)| (id.clone(), holder.reports_sync, holder.was_synced_first));
            voters.sample(&mut *lock(&self.node.core.shared_rng), MAX_DIRECT)
        };
        // A holder that cannot be asked gives no reason to give way.
        let earlier_releases = voters.extract_if(.., |(_, can_ask, _)| !*can_ask).count();
        let mut votes = Votes { for_this_copy: 1 + earlier_releases, against: 0, is_opponent_older: false };
        let request = GetLimits { name: self.name() };
        let ask = async |(id, _, is_older): &(NodeId, bool, bool)| {
            let other = self.node.messaging.ask(id, &request, GREETING_TIMEOUT).await.ok()??;
            Some((is_against(&self.limits(), &other)?, *is_older))
        };
        for (is_against, is_older) in join_all(voters.iter().map(&ask)).await.into_iter().flatten() {
            votes.against += usize::from(is_against);
            votes.for_this_copy += usize::from(!is_against);
            votes.is_opponent_older |= is_against && is_older;
        }
        votes
    }
}
