//! Finds out when subscribers may have missed messages that no publisher can report any more. This module does no
//! I/O and reads no clock.
//!
//! A leaving node sends [`Finished`] to each peer that has got all of its messages. Any other departure may have
//! lost messages. So may a partition, because a publisher on the other side may have left before it healed.

use std::collections::{BTreeMap, VecDeque};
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

/// The last message of a leaving node.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "services.finished/1")]
pub(super) enum Finished {
    /// The sender has delivered all messages to the receiver's hubs that it knows.
    Delivered {
        /// The sender knows no hub with a higher registration number.
        last_hub: u64,
        /// The time since the sender last published to any topic, or `None` if it never has.
        idle: Option<Duration>,
    },
    /// The sender has published again, after it closed its links.
    Revoked,
}

/// A set of local hubs that may have missed messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Doubted {
    after_number: u64,
    opened_by: Instant,
}

impl Doubted {
    pub(super) fn includes(self, number: u64, opened: Instant) -> bool {
        number > self.after_number && opened <= self.opened_by
    }

    fn union(self, other: Self) -> Self {
        Self {
            after_number: self.after_number.min(other.after_number),
            opened_by: self.opened_by.max(other.opened_by),
        }
    }
}

#[derive(Default)]
pub(super) struct Departures {
    /// The nodes that have finished, with the time of their report and the hubs that it does not cover.
    finished: BTreeMap<NodeId, (Instant, Option<Doubted>)>,
    /// The times of the events that may have lost messages, each with the node whose `Finished` would prove otherwise.
    doubts: VecDeque<(Instant, Option<NodeId>)>,
    /// Whether a member was declared dead after the last join. The next join may then be the end of a partition.
    has_lost_member: bool,
}

impl Departures {
    pub(super) fn finish(&mut self, from: NodeId, finished: Finished, now: Instant) {
        self.finished.retain(|_, (at, _)| now < *at + FINISHED_VALIDITY);
        match finished {
            Finished::Delivered { last_hub, idle } if self.finished.len() < MAX_FINISHED => {
                let last_published = idle.and_then(|idle| now.checked_sub(idle));
                let unknown = last_published.map(|opened_by| Doubted { after_number: last_hub, opened_by });
                self.finished.insert(from, (now, unknown));
            }
            Finished::Revoked if self.doubts.len() < MAX_FINISHED => self.doubts.push_back((now, None)),
            _ => {}
        }
    }

    pub(super) fn apply(&mut self, transition: &Transition, now: Instant) {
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
        self.doubts.push_back((now, publisher));
    }

    pub(super) fn has_doubts(&self) -> bool {
        !self.doubts.is_empty()
    }

    /// Returns the hubs that must report a possible loss now.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<Doubted> {
        let count = self.doubts.partition_point(|(since, _)| now >= *since + GRACE);
        let doubted = self.doubts.drain(..count).filter_map(|(since, publisher)| {
            let finished = publisher.and_then(|node| self.finished.remove(&node));
            match finished.filter(|(at, _)| since < *at + FINISHED_VALIDITY) {
                Some((_, unknown)) => unknown,
                None => Some(Doubted { after_number: 0, opened_by: since }),
            }
        });
        doubted.reduce(Doubted::union)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leave_affects_only_unknown_hubs_that_were_open_at_the_last_message() {
        let (mut departures, opened, node) = (Departures::default(), Instant::now(), NodeId::new("a", 1));
        let now = opened + Duration::from_secs(10);
        let delivered = |last_hub, idle: Option<u64>| {
            Some(Finished::Delivered { last_hub, idle: idle.map(Duration::from_secs) })
        };
        let reports =
            [None, delivered(6, Some(9)), delivered(7, Some(9)), delivered(6, Some(11)), delivered(6, None)];
        let is_doubted = reports.map(|finished| {
            departures.apply(&Transition::Gone(node.clone(), Ended::NodeLeft), now);
            assert_eq!(departures.take_due(now), None);
            finished.into_iter().for_each(|finished| departures.finish(node.clone(), finished, now));
            departures.take_due(now + GRACE).is_some_and(|doubted| doubted.includes(7, opened))
        });
        assert_eq!(is_doubted, [true, true, false, false, false]);
    }

    #[test]
    fn first_join_after_a_death_may_end_a_partition() {
        let (mut departures, now) = (Departures::default(), Instant::now());
        let dead = Transition::Gone(NodeId::new("a", 1), Ended::NodeDead);
        let doubts =
            [Transition::Joined, dead, Transition::Joined, Transition::Joined, Transition::Reconnected].map(
                |transition| {
                    departures.apply(&transition, now);
                    departures.take_due(now + GRACE).is_some()
                },
            );
        assert_eq!(doubts, [false, true, true, false, true]);
    }
}
