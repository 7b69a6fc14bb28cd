//! Finds out when subscribers may have missed messages that no publisher can report any more. This module does no
//! I/O and reads no clock.
//!
//! A leaving node sends [`Finished`] to each peer that has got all of its messages. Any other departure may have
//! lost messages. So may a partition, because a publisher on the other side may have left before it healed.
//!
//! The result is a set of local hubs. Hubs that open later have higher registration numbers.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use actix::Message;
use actix_memberlist::{NodeId, PeerMessage};
use serde::{Deserialize, Serialize};

use crate::registry::entry::Ended;
use crate::registry::replica::Transition;

/// How long a node waits for `Finished` after the sender's departure, because datagrams can overtake each other.
const GRACE_PERIOD: Duration = Duration::from_millis(250);

/// How long `Finished` is valid if its sender does not leave after all.
const FINISHED_VALIDITY: Duration = Duration::from_secs(30);

/// The maximum number of `Finished` messages that are stored. Further messages only cause a needless `Missed`.
const MAX_FINISHED: usize = 4096;

/// The last message of a leaving node.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(library, kind = "services.finished/1")]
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

/// A set of local hubs that may have missed messages. It includes each hub that meets both conditions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AffectedHubs {
    /// The hub's registration number is higher than this number.
    after_number: u64,
    /// The hub opened at or before this time.
    opened_by: Instant,
}

impl AffectedHubs {
    pub(super) fn includes(self, hub_number: u64, opened_at: Instant) -> bool {
        hub_number > self.after_number && opened_at <= self.opened_by
    }

    /// Returns the smallest set of this form that includes both sets.
    fn union(self, other: Self) -> Self {
        Self {
            after_number: self.after_number.min(other.after_number),
            opened_by: self.opened_by.max(other.opened_by),
        }
    }
}

#[derive(Default)]
pub(super) struct Departures {
    /// The reports of the nodes that have sent [`Finished::Delivered`].
    reports: BTreeMap<NodeId, Report>,
    /// The events that are waiting for their grace period to end, oldest first.
    possible_losses: VecDeque<PossibleLoss>,
    /// Whether a member was declared dead after the last join. The next join may then be the end of a partition.
    has_lost_member: bool,
}

/// A leaving node's report that it has delivered all its messages.
struct Report {
    received_at: Instant,
    /// The hubs that the report does not cover, because they were open at the sender's last message but the sender did
    /// not know them. `None` if the sender has never published.
    unknown_hubs: Option<AffectedHubs>,
}

impl Report {
    fn is_valid_at(&self, time: Instant) -> bool {
        time < self.received_at + FINISHED_VALIDITY
    }
}

/// An event that may have lost messages.
struct PossibleLoss {
    time: Instant,
    /// The node whose report would prove that nothing was lost, or `None` if no report can prove that.
    publisher: Option<NodeId>,
}

impl Departures {
    /// Records a leaving node's report, or its revocation. At [`MAX_FINISHED`], the message is ignored.
    pub(super) fn on_finished(&mut self, from: NodeId, finished: Finished, now: Instant) {
        self.reports.retain(|_, report| report.is_valid_at(now));
        match finished {
            Finished::Delivered { last_hub, idle } if self.reports.len() < MAX_FINISHED => {
                let last_published = idle.and_then(|idle| now.checked_sub(idle));
                let unknown_hubs =
                    last_published.map(|opened_by| AffectedHubs { after_number: last_hub, opened_by });
                self.reports.insert(from, Report { received_at: now, unknown_hubs });
            }
            Finished::Revoked if self.possible_losses.len() < MAX_FINISHED => {
                // No report can excuse a loss without a publisher, so the sender's report need not be removed.
                self.possible_losses.push_back(PossibleLoss { time: now, publisher: None });
            }
            _ => {}
        }
    }

    /// Records a possible loss if a member is gone, or if a partition may have ended.
    pub(super) fn on_member(&mut self, transition: &Transition, now: Instant) {
        match transition {
            Transition::Gone(node, reason) => {
                // A node that has sent a report was leaving, so its death is no sign of a partition.
                if *reason == Ended::NodeDead && !self.reports.contains_key(node) {
                    self.has_lost_member = true;
                }
                self.possible_losses.push_back(PossibleLoss { time: now, publisher: Some(node.clone()) });
            }
            Transition::Joined if !self.has_lost_member => {}
            // A partition may have ended.
            Transition::Joined | Transition::Reconnected => {
                self.has_lost_member = false;
                self.possible_losses.push_back(PossibleLoss { time: now, publisher: None });
            }
        }
    }

    pub(super) fn has_possible_losses(&self) -> bool {
        !self.possible_losses.is_empty()
    }

    /// Removes the events whose grace period has ended, and returns the hubs that must report a possible loss now.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<AffectedHubs> {
        let due_count = self.possible_losses.partition_point(|loss| now >= loss.time + GRACE_PERIOD);

        let mut all_affected: Option<AffectedHubs> = None;
        for loss in self.possible_losses.drain(..due_count) {
            let report = loss.publisher.and_then(|node| self.reports.remove(&node));
            let affected = match report {
                Some(report) if report.is_valid_at(loss.time) => report.unknown_hubs,
                // Without a valid report, all hubs that were open at that time are affected.
                _ => Some(AffectedHubs { after_number: 0, opened_by: loss.time }),
            };
            if let Some(affected) = affected {
                all_affected = Some(all_affected.map_or(affected, |earlier| earlier.union(affected)));
            }
        }
        all_affected
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delivered(last_hub: u64, idle_secs: Option<u64>) -> Option<Finished> {
        Some(Finished::Delivered { last_hub, idle: idle_secs.map(Duration::from_secs) })
    }

    #[test]
    fn leave_affects_only_unknown_hubs_that_were_open_at_the_last_message() {
        let mut departures = Departures::default();
        let node = NodeId::new("a", 1);
        let opened_at = Instant::now();
        let now = opened_at + Duration::from_secs(10);

        let reports =
            [None, delivered(6, Some(9)), delivered(7, Some(9)), delivered(6, Some(11)), delivered(6, None)];
        let is_affected = reports.map(|report| {
            departures.on_member(&Transition::Gone(node.clone(), Ended::NodeLeft), now);
            assert_eq!(departures.take_due(now), None);
            if let Some(finished) = report {
                departures.on_finished(node.clone(), finished, now);
            }
            departures.take_due(now + GRACE_PERIOD).is_some_and(|hubs| hubs.includes(7, opened_at))
        });
        assert_eq!(is_affected, [true, true, false, false, false]);
    }

    #[test]
    fn first_join_after_a_death_may_end_a_partition() {
        let mut departures = Departures::default();
        let now = Instant::now();

        let dead = Transition::Gone(NodeId::new("a", 1), Ended::NodeDead);
        let transitions =
            [Transition::Joined, dead, Transition::Joined, Transition::Joined, Transition::Reconnected];
        let is_possible_loss = transitions.map(|transition| {
            departures.on_member(&transition, now);
            departures.take_due(now + GRACE_PERIOD).is_some()
        });
        assert_eq!(is_possible_loss, [false, true, true, false, true]);
    }
}
