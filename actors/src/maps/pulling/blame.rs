//! Decides which side is at fault when a synced copy of a map refuses the writes of another synced copy.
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

use super::GREETING_TIMEOUT;
use super::clocks::ClockSkew;
use crate::maps::holders::MAX_DIRECT_HOLDERS;
use crate::maps::map_core::MapCore;
use crate::maps::wire::{GetLimits, Limits};
use crate::public_types::MissingReason;
use crate::runtime::join_all;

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

impl Votes {
    fn blame_this_copy(&self, dispute: Dispute) -> bool {
        match self.against.cmp(&self.for_this_copy) {
            Ordering::Greater => true,
            Ordering::Less => false,
            // The side that has changed is more likely to be wrong.
            Ordering::Equal => match dispute {
                Dispute::Clock(ClockSkew { is_from_local_step: Some(was_clock_set), .. }) => was_clock_set,
                // This node's clock has never agreed with a peer, so it is unknown whether the clock was set.
                Dispute::Clock(_) => self.is_opponent_older,
                Dispute::Budget | Dispute::MessageSize => self.is_opponent_older,
            },
        }
    }
}

/// Returns whether this copy has refused the writes of a synced peer through its own fault.
pub(super) async fn is_at_fault(map: &MapCore, skew: Option<ClockSkew>, reason: MissingReason) -> bool {
    let dispute = match (reason, skew) {
        (MissingReason::Full, _) => Dispute::Budget,
        (MissingReason::TooLarge, _) => Dispute::MessageSize,
        (MissingReason::Deferred | MissingReason::Expired, Some(skew)) => Dispute::Clock(skew),
        _ => return false,
    };
    vote(map, dispute).await.blame_this_copy(dispute)
}

/// Asks the synced holders for their limits, and counts their votes.
async fn vote(map: &MapCore, dispute: Dispute) -> Votes {
    let voters = sample_voters(map);
    // This node votes for its own copy.
    let mut votes = Votes { for_this_copy: 1, against: 0, is_opponent_older: false };

    let request = GetLimits { name: map.name() };
    let responses = join_all(voters.iter().map(|voter| ask_voter(map, voter, &request, dispute))).await;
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
fn sample_voters(map: &MapCore) -> Vec<Voter> {
    let holders = map.holders.borrow();
    let voters =
        holders.reachable().map(|(id, holder)| Voter { id: id.clone(), is_older: holder.was_synced_first });
    voters.sample(&mut *lock(&map.node.core.shared_rng), MAX_DIRECT_HOLDERS)
}

/// Returns whether `voter` votes against this copy. Returns `None` if it abstains, is unsynced or does not respond.
async fn ask_voter(map: &MapCore, voter: &Voter, request: &GetLimits, dispute: Dispute) -> Option<bool> {
    let response = map.node.messaging.ask(&voter.id, request, GREETING_TIMEOUT).await;
    let Ok(Some(voter_limits)) = response else { return None };
    dispute.votes_against(&map.limits(), &voter_limits)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn votes(for_this_copy: usize, against: usize, is_opponent_older: bool) -> Votes {
        Votes { for_this_copy, against, is_opponent_older }
    }

    fn clock_dispute(is_from_local_step: Option<bool>) -> Dispute {
        Dispute::Clock(ClockSkew { peer_offset: 100, tolerance: 10, is_from_local_step })
    }

    #[test]
    fn majority_decides_which_copy_gives_way() {
        assert!(votes(1, 2, false).blame_this_copy(Dispute::Budget));
        assert!(!votes(2, 1, true).blame_this_copy(Dispute::Budget));
    }

    #[test]
    fn newer_copy_gives_way_in_a_tie() {
        for dispute in [Dispute::Budget, Dispute::MessageSize, clock_dispute(None)] {
            assert!(votes(1, 1, true).blame_this_copy(dispute));
            assert!(!votes(1, 1, false).blame_this_copy(dispute));
        }
    }

    #[test]
    fn copy_whose_clock_was_set_gives_way_in_a_tie() {
        assert!(votes(1, 1, false).blame_this_copy(clock_dispute(Some(true))));
        assert!(!votes(1, 1, true).blame_this_copy(clock_dispute(Some(false))));
    }

    #[test]
    fn holder_votes_against_a_lower_limit_or_a_clock_that_differs_from_its_own() {
        let local = Limits { max_bytes: 50, max_message: 50, clock: 1000 };
        let vote = |dispute: Dispute, voter| dispute.votes_against(&local, &voter);
        assert_eq!(vote(Dispute::Budget, Limits { max_bytes: 51, ..local }), Some(true));
        assert_eq!(vote(Dispute::Budget, Limits { max_message: 51, ..local }), Some(false));
        assert_eq!(vote(Dispute::MessageSize, Limits { max_message: 51, ..local }), Some(true));
        assert_eq!(vote(Dispute::MessageSize, Limits { max_bytes: 51, ..local }), Some(false));

        let clock_votes =
            [1010, 1011, 1089, 1090].map(|clock| vote(clock_dispute(None), Limits { clock, ..local }));
        assert_eq!(clock_votes, [Some(false), None, None, Some(true)]);
    }
}
