//! Finds out when subscribers may have missed messages that no publisher can report any more. This module does no
//! I/O and reads no clock.
//!
//! A leaving node sends [`Finished`] to each peer that has got all of its messages. Any other departure may have
//! lost messages. So may a partition, because a publisher on the other side may have left before it healed.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use actix::Message;
use actix_memberlist::{NodeId, PeerMessage};
use serde::{Deserialize, Serialize};

use crate::registry::entry::Ended;
use crate::registry::replica::Transition;

/// How long a node waits for `Finished` after the sender's departure, because datagrams can overtake each other.
const GRACE: Duration = Duration::from_millis(250);

/// How long `Finished` is valid if its sender does not leave after all.
const FINISHED_VALIDITY: Duration = Duration::from_secs(30);

/// The maximum number of `Finished` messages that are stored. Further messages only cause a needless `Missed`.
const MAX_FINISHED: usize = 4096;

/// Reports that the leaving sender has delivered all messages to the receiver's hubs with registration numbers up to
/// this number. The sender does not know any later hubs. Zero revokes an earlier `Finished`, because the sender has
/// published after it closed its links.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "services.finished/1")]
pub(super) struct Finished(pub(super) u64);

/// A reason to doubt that the hubs up to the registration number `last_hub` have got all messages.
struct Doubt {
    since: Instant,
    /// The node whose `Finished` would remove the doubt.
    publisher: Option<NodeId>,
    last_hub: u64,
}

#[derive(Default)]
pub(super) struct Departures {
    finished: BTreeMap<NodeId, (u64, Instant)>,
    doubts: VecDeque<Doubt>,
    /// Whether a member was declared dead after the last join. The next join may then be the end of a partition.
    has_lost_member: bool,
}

impl Departures {
    pub(super) fn finish(&mut self, from: NodeId, Finished(last_hub): Finished, now: Instant) {
        self.finished.retain(|_, (_, at)| now < *at + FINISHED_VALIDITY);
        if last_hub == 0 && self.doubts.len() < MAX_FINISHED {
            self.doubts.push_back(Doubt { since: now, publisher: None, last_hub: u64::MAX });
        } else if self.finished.len() < MAX_FINISHED {
            self.finished.insert(from, (last_hub, now));
        }
    }

    /// Records a change to the membership. `last_hub` is at least the registration number of each local hub.
    pub(super) fn apply(&mut self, transition: &Transition, last_hub: u64, now: Instant) {
        let publisher = match transition {
            Transition::Gone(node, why) => {
                self.has_lost_member |= *why == Ended::NodeDead && !self.finished.contains_key(node);
                Some(node.clone())
            }
            Transition::Joined if !self.has_lost_member => return,
            Transition::Joined | Transition::Reconnected => {
                self.has_lost_member = false;
                None
            }
        };
        self.doubts.push_back(Doubt { since: now, publisher, last_hub });
    }

    pub(super) fn has_doubts(&self) -> bool {
        !self.doubts.is_empty()
    }

    /// Returns the registration numbers of the hubs that must report a possible loss now.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<RangeInclusive<u64>> {
        let (mut first, mut last) = (u64::MAX, 0);
        while self.doubts.front().is_some_and(|doubt| now >= doubt.since + GRACE)
            && let Some(doubt) = self.doubts.pop_front()
        {
            let finished = doubt.publisher.and_then(|node| self.finished.remove(&node));
            let complete =
                finished.filter(|(_, at)| doubt.since < *at + FINISHED_VALIDITY).map_or(0, |(hub, _)| hub);
            if complete < doubt.last_hub {
                (first, last) = (first.min(complete + 1), last.max(doubt.last_hub));
            }
        }
        (first <= last).then_some(first..=last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_hubs_that_a_leaving_publisher_did_not_know_are_in_doubt() {
        let (mut departures, now) = (Departures::default(), Instant::now());
        for (run, known, expected) in [(1, None, Some(1..=9)), (2, Some(7), Some(8..=9)), (3, Some(9), None)]
        {
            let node = NodeId::new("a", run);
            departures.apply(&Transition::Gone(node.clone(), Ended::NodeLeft), 9, now);
            assert_eq!(departures.take_due(now), None);
            known.into_iter().for_each(|known| departures.finish(node.clone(), Finished(known), now));
            assert_eq!(departures.take_due(now + GRACE), expected);
        }
    }

    #[test]
    fn first_join_after_a_death_may_end_a_partition() {
        let (mut departures, now) = (Departures::default(), Instant::now());
        let dead = Transition::Gone(NodeId::new("a", 1), Ended::NodeDead);
        let doubts =
            [Transition::Joined, dead, Transition::Joined, Transition::Joined, Transition::Reconnected].map(
                |transition| {
                    departures.apply(&transition, 1, now);
                    departures.take_due(now + GRACE).is_some()
                },
            );
        assert_eq!(doubts, [false, true, true, false, true]);
    }
}
