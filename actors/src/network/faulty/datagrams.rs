//! Applies the faults of a [`Faulty`](super::Faulty) network to datagrams: drops, duplicates and delays them.
//!
//! A delayed datagram waits in the [`EndpointQueue`] of its endpoint. When it is due, an outbound datagram is sent
//! on the inner network, and an inbound datagram becomes readable.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use memberlist_protocol::internal::SortedMap;
use memberlist_protocol::membership::canonical;
use smallvec::SmallVec;
use tokio::time::Instant;

use super::state::{Direction, FaultState, Wakers};
use crate::network::link::{Arrivals, LinkHistory, SendOutcome};

/// Maximum number of delayed datagrams per endpoint, in both directions combined.
const MAX_DELAYED: usize = 4096;

/// The delayed datagrams of one endpoint, and the datagrams that are ready to be read.
pub(super) struct EndpointQueue {
    pub(super) wakers: Arc<Wakers>,
    /// The key is the time at which the datagram is due, and an ID that preserves the order of equal times.
    delayed: SortedMap<(Instant, u64), DelayedDatagram>,
    /// Inbound datagrams that have passed the faults, each with its source address.
    readable: VecDeque<(Bytes, SocketAddr)>,
}

struct DelayedDatagram {
    direction: Direction,
    payload: Bytes,
    peer: SocketAddr,
}

impl EndpointQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.delayed.is_empty() && self.readable.is_empty()
    }

    fn next_due(&self) -> Option<Instant> {
        let (&(due, _id), _datagram) = self.delayed.first_key_value()?;
        Some(due)
    }

    fn pop_due(&mut self, now: Instant) -> Option<DelayedDatagram> {
        if self.next_due()? > now {
            return None;
        }
        self.delayed.pop_first().map(|(_key, datagram)| datagram)
    }
}

impl FaultState {
    /// Registers an endpoint, and returns its ID.
    pub(super) fn add_endpoint(&mut self, wakers: Arc<Wakers>) -> u64 {
        let id = self.next_id();
        let queue = EndpointQueue { wakers, delayed: SortedMap::new(), readable: VecDeque::new() };
        self.endpoints.insert(id, queue);
        id
    }

    /// Applies the configured faults to a datagram. Returns the datagrams to deliver immediately, including
    /// any duplicates. Delayed datagrams are queued instead.
    pub(super) fn apply_faults(
        &mut self,
        endpoint_id: u64,
        direction: Direction,
        datagram: &[u8],
        peer: SocketAddr,
    ) -> SmallVec<Bytes, 2> {
        let Some(arrivals) = self.draw_arrivals(direction, datagram, canonical(peer)) else {
            return SmallVec::new();
        };
        if arrivals.is_duplicated {
            self.stats.duplicated += 1;
        }

        let mut immediate = SmallVec::new();
        for (delay, payload) in arrivals.datagrams {
            if delay.is_zero() {
                immediate.push(payload);
            } else {
                self.queue_delayed(endpoint_id, delay, DelayedDatagram { direction, payload, peer });
            }
        }
        immediate
    }

    /// Randomly decides what arrives when a datagram is sent. If the datagram is dropped, counts the reason and
    /// returns `None`.
    fn draw_arrivals(&mut self, direction: Direction, datagram: &[u8], peer: SocketAddr) -> Option<Arrivals> {
        let link = self.rules(Some(peer), direction).link.clone();
        if link.cut {
            self.stats.cut += 1;
            return None;
        }

        // Only burst loss and replay depend on earlier datagrams, so other links store no history.
        let mut unused_history = LinkHistory::default();
        let history = if link.has_history() {
            self.histories.entry((peer, direction)).or_default()
        } else {
            &mut unused_history
        };
        match link.carry(datagram, history, &mut self.random) {
            SendOutcome::Arrives(arrivals) => Some(arrivals),
            SendOutcome::Lost | SendOutcome::TooLarge => {
                self.stats.lost += 1;
                None
            }
        }
    }

    fn queue_delayed(&mut self, endpoint_id: u64, delay: Duration, datagram: DelayedDatagram) {
        let datagram_id = self.next_id();
        let Some(queue) = self.endpoints.get_mut(&endpoint_id) else { return };
        if queue.delayed.len() + queue.readable.len() >= MAX_DELAYED {
            self.stats.overflowed += 1;
            return;
        }

        let due = Instant::now() + delay;
        queue.delayed.insert((due, datagram_id), datagram);
        self.stats.delayed += 1;
    }

    /// Applies the configured faults to an incoming datagram. Returns `None` if the datagram was dropped or
    /// delayed, and otherwise returns the bytes that the node should read.
    pub(super) fn receive(&mut self, endpoint_id: u64, datagram: &[u8], from: SocketAddr) -> Option<Bytes> {
        let mut immediate = self.apply_faults(endpoint_id, Direction::Inbound, datagram, from).into_iter();
        let first = immediate.next();

        // A duplicate or a replay is kept for the next read.
        if let Some(queue) = self.endpoints.get_mut(&endpoint_id) {
            let free_capacity = MAX_DELAYED.saturating_sub(queue.readable.len());
            for payload in immediate.take(free_capacity) {
                queue.readable.push_back((payload, from));
            }
        }
        first
    }

    /// Releases the datagrams whose delay has elapsed. Inbound datagrams become readable. Returns the outbound
    /// datagrams, each with its destination.
    pub(super) fn release_due(&mut self, endpoint_id: u64, now: Instant) -> Vec<(Bytes, SocketAddr)> {
        let Some(queue) = self.endpoints.get_mut(&endpoint_id) else { return Vec::new() };

        let mut outbound = Vec::new();
        while let Some(DelayedDatagram { direction, payload, peer }) = queue.pop_due(now) {
            match direction {
                Direction::Outbound => outbound.push((payload, peer)),
                Direction::Inbound => queue.readable.push_back((payload, peer)),
            }
        }
        outbound
    }

    /// Returns the time at which the endpoint's next delayed datagram is due.
    pub(super) fn next_due(&self, endpoint_id: u64) -> Option<Instant> {
        self.endpoints.get(&endpoint_id)?.next_due()
    }

    pub(super) fn has_readable(&self, endpoint_id: u64) -> bool {
        self.endpoints.get(&endpoint_id).is_some_and(|queue| !queue.readable.is_empty())
    }

    pub(super) fn take_readable(&mut self, endpoint_id: u64) -> Option<(Bytes, SocketAddr)> {
        self.endpoints.get_mut(&endpoint_id)?.readable.pop_front()
    }
}
