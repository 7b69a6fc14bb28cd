//! Tracks broadcasts that were announced to this node but have not arrived.
//!
//! The payload is often still in flight, so the node waits briefly. It then requests the payload from each
//! announcing member in turn.

use std::time::{Duration, Instant};

use smallvec::SmallVec;

use crate::internal::SortedMap;
use crate::membership::NodeId;
use crate::util::timer_queue::TimerQueue;
use crate::wire::relay::BroadcastId;

/// Maximum number of missing broadcasts to track.
const MAX_MISSING: usize = 4096;

/// Maximum number of members that are remembered as having a particular missing broadcast.
const MAX_ANNOUNCERS: usize = 8;

/// How many times a missing broadcast is requested from each member that announced it. Requests are repeated
/// because packets can be lost.
const REQUESTS_PER_ANNOUNCER: usize = 3;

/// The broadcasts that were announced to this node but have not arrived.
#[derive(Debug)]
pub struct MissingBroadcasts {
    timeout: Duration,
    missing: SortedMap<BroadcastId, Missing>,
    /// The time of the next request for each missing broadcast.
    due: TimerQueue<BroadcastId>,
}

#[derive(Debug, Default)]
struct Missing {
    /// The members that have announced the broadcast. The list is never empty.
    announcers: SmallVec<NodeId, 2>,
    /// Number of requests that have been sent for the broadcast.
    requests: usize,
}

impl MissingBroadcasts {
    /// Creates an empty set of missing broadcasts. After a broadcast is announced, this node waits `timeout`
    /// for it to arrive. The node waits the same time after each request for the broadcast.
    pub fn new(timeout: Duration) -> Self {
        Self { timeout, missing: SortedMap::new(), due: TimerQueue::default() }
    }

    /// Records that `announcer` has the broadcast `id`, which this node is missing.
    pub fn note(&mut self, id: BroadcastId, announcer: &NodeId, now: Instant) {
        if !self.missing.contains_key(&id) {
            if self.missing.len() >= MAX_MISSING {
                return;
            }
            // Wait before requesting the broadcast, because its sender may be about to retry the relay.
            self.due.set(id.clone(), now + self.timeout);
        }

        let Missing { announcers, .. } = self.missing.entry(id).or_default();
        if announcers.len() < MAX_ANNOUNCERS && !announcers.contains(announcer) {
            announcers.push(announcer.clone());
        }
    }

    /// Returns the time at which the next request for a missing broadcast is due.
    pub fn next_due(&self) -> Option<Instant> {
        self.due.next_due()
    }

    /// Requests the missing broadcasts whose timeout has expired.
    ///
    /// For each request, this calls `send_request` with two arguments: a member that has the broadcast, and
    /// the broadcast's ID. `is_received` must return `true` if a broadcast has already arrived. Such a
    /// broadcast is not requested.
    pub fn request(
        &mut self,
        now: Instant,
        is_received: impl Fn(&BroadcastId) -> bool,
        mut send_request: impl FnMut(&NodeId, BroadcastId),
    ) {
        while let Some(id) = self.due.pop_due(now) {
            let Some(missing) = self.missing.get_mut(&id) else { continue };
            let max_requests = REQUESTS_PER_ANNOUNCER * missing.announcers.len();
            if is_received(&id) || missing.requests >= max_requests {
                self.missing.remove(&id);
                continue;
            }

            let announcer = &missing.announcers[missing.requests % missing.announcers.len()];
            send_request(announcer, id.clone());
            missing.requests += 1;
            self.due.set(id, now + self.timeout);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(100);

    fn id(number: u64) -> BroadcastId {
        BroadcastId { origin: NodeId::new("origin", 3), number }
    }

    #[test]
    fn missing_broadcast_is_requested_from_each_member_that_has_it() {
        let (mut missing, start) = (MissingBroadcasts::new(TIMEOUT), Instant::now());
        for (number, announcer) in [(1, "a"), (1, "b"), (2, "a"), (1, "a")] {
            missing.note(id(number), &NodeId::new(announcer, 1), start);
        }
        let mut asked = Vec::new();
        for round in 0..20 {
            // The second broadcast arrives after its first request.
            missing.request(
                start + TIMEOUT * round + TIMEOUT / 2,
                |id| id.number == 2 && round > 1,
                |peer, id| {
                    asked.push((round, peer.name().to_owned(), id.number));
                },
            );
        }
        let expected =
            [(1, "a", 1), (1, "a", 2), (2, "b", 1), (3, "a", 1), (4, "b", 1), (5, "a", 1), (6, "b", 1)];
        assert_eq!(asked, expected.map(|(round, peer, number)| (round, peer.to_owned(), number)));
        assert_eq!((missing.missing.len(), missing.next_due()), (0, None));
    }

    #[test]
    fn missing_broadcasts_and_their_senders_are_bounded() {
        let (mut missing, now) = (MissingBroadcasts::new(TIMEOUT), Instant::now());
        for number in 0..2 * MAX_MISSING as u64 {
            missing.note(id(number), &NodeId::new("a", 1), now);
            missing.note(id(0), &NodeId::new("b", number), now);
        }
        assert_eq!(
            (missing.missing.len(), missing.missing.get(&id(0)).unwrap().announcers.len()),
            (MAX_MISSING, MAX_ANNOUNCERS)
        );
    }
}
