//! Decides which side is at fault when a synced copy of a map refuses the writes of another synced copy. The nodes
//! that have a copy are called *holders*. A copy is *synced* once it has fetched all entries from the other holders.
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

use super::clocks::ClockSkew;
use super::fill::Fill;
use super::pull::GREETING_TIMEOUT;
use super::replication::Replication;
use crate::maps::holders::MAX_DIRECT_HOLDERS;
use crate::maps::local_map::budget::Writer;
use crate::maps::wire::{GetLimits, Limits};
use crate::public_types::{MissingReason, SyncState};
use crate::runtime::{LogLine, join_all, log, logs};

/// The setting because of which this copy has refused writes.
#[derive(Clone, Copy)]
enum Dispute {
    Budget,
    MessageSize,
    Clock(ClockSkew),
}

impl Dispute {
    /// Returns whether a holder with the limits `voter` votes against this copy, or `None` if it abstains.
    fn votes_against(self, local: &Limits, voter: &Limits) -> Option<bool> {
        match self {
            Self::Budget => Some(voter.max_bytes > local.max_bytes),
            Self::MessageSize => Some(voter.max_message > local.max_message),
            Self::Clock(skew) => skew.sides_with_peer(local.clock, voter.clock),
        }
    }
}

struct Voter {
    id: NodeId,
    /// Whether the holder supports [`GetLimits`].
    can_be_asked: bool,
    /// Whether the holder's copy was synced before this copy.
    is_older: bool,
}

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
            max_bytes: self.local_map.limit(Writer::Peer) as u64,
            max_message: self.node.shared.max_message() as u64,
            clock: self.local_map.now(),
        }
    }

    /// Makes this copy unsynced if it has refused the writes of the synced peer `from` through its own fault.
    pub(super) async fn lose_sync_if_at_fault(
        &self,
        from: &NodeId,
        skew: Option<ClockSkew>,
        reason: MissingReason,
    ) {
        let dispute = match (reason, skew) {
            (MissingReason::Full, _) => Dispute::Budget,
            (MissingReason::TooLarge, _) => Dispute::MessageSize,
            (MissingReason::Deferred | MissingReason::Expired, Some(skew)) => Dispute::Clock(skew),
            _ => return,
        };
        if !self.is_at_fault(dispute).await {
            return;
        }

        let old_fill = self.fill.replace(Fill::Incomplete);
        let was_synced = old_fill == Fill::Complete;
        if !was_synced {
            return;
        }
        self.local_map.set_sync_state(SyncState::Unsynced);
        // Only a new search for holders can make the copy synced again.
        self.search.borrow_mut().job.reset_backoff();

        let name = &*self.local_map.name;
        let peer = logs::node(from);
        let line = LogLine::MapUnsynced.of(self.subject());
        log!(
            self.node.core, line, warn, name, %peer, %reason,
            "a shared value is no longer synced because it refuses a holder's writes"
        );
    }

    async fn is_at_fault(&self, dispute: Dispute) -> bool {
        let votes = self.vote(dispute).await;
        match votes.against.cmp(&votes.for_this_copy) {
            Ordering::Greater => true,
            Ordering::Less => false,
            // The side that has changed is more likely to be wrong.
            Ordering::Equal => match dispute {
                Dispute::Clock(ClockSkew { is_from_local_step: Some(was_clock_set), .. }) => was_clock_set,
                // This node's clock has never agreed with a peer, so it is unknown whether the clock was set.
                Dispute::Clock(_) => votes.is_opponent_older,
                Dispute::Budget | Dispute::MessageSize => votes.is_opponent_older,
            },
        }
    }

    /// Asks the synced holders for their limits, and counts their votes.
    async fn vote(&self, dispute: Dispute) -> Votes {
        let mut voters = self.sample_voters();
        let sample_size = voters.len();
        voters.retain(|voter| voter.can_be_asked);
        // A holder that cannot be asked gives no reason to give way, so it votes for this copy, as this node does.
        let unasked_voters = sample_size - voters.len();
        let mut votes = Votes { for_this_copy: 1 + unasked_voters, against: 0, is_opponent_older: false };

        let request = GetLimits { name: self.name() };
        let responses = join_all(voters.iter().map(|voter| self.ask_voter(voter, &request, dispute))).await;
        for (voter, is_against) in voters.iter().zip(responses) {
            match is_against {
                Some(true) => {
                    votes.against += 1;
                    votes.is_opponent_older |= voter.is_older;
                }
                Some(false) => votes.for_this_copy += 1,
                None => {}
            }
        }
        votes
    }

    /// Returns a random sample of the reachable holders.
    fn sample_voters(&self) -> Vec<Voter> {
        let holders = self.holders.borrow();
        let voters = holders.reachable().map(|(id, holder)| Voter {
            id: id.clone(),
            can_be_asked: holder.has_version_5,
            is_older: holder.was_synced_first,
        });
        voters.sample(&mut *lock(&self.node.core.shared_rng), MAX_DIRECT_HOLDERS)
    }

    /// Returns whether `voter` votes against this copy. Returns `None` if it abstains, is unsynced or does not respond.
    async fn ask_voter(&self, voter: &Voter, request: &GetLimits, dispute: Dispute) -> Option<bool> {
        let response = self.node.messaging.ask(&voter.id, request, GREETING_TIMEOUT).await;
        let Ok(Some(voter_limits)) = response else { return None };
        dispute.votes_against(&self.limits(), &voter_limits)
    }
}
