//! Drops, duplicates and delays datagrams.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use memberlist_protocol::internal::SortedMap;
use memberlist_protocol::membership::canonical;
use smallvec::SmallVec;
use tokio::time::Instant;

use super::state::{Direction, FaultState, Wakers};
use crate::network::link::{Fate, LinkHistory};

/// Maximum number of delayed datagrams per endpoint, in both directions combined.
const MAX_DELAYED: usize = 4096;

/// The delayed datagrams of one endpoint, and the datagrams that are ready to be read.
pub(super) struct EndpointQueue {
    pub(super) slot: Arc<Wakers>,
    /// The delayed datagrams, each with its direction and peer address, ordered by delivery time.
    late: SortedMap<(Instant, u64), (Direction, Bytes, SocketAddr)>,
    ready: VecDeque<(Bytes, SocketAddr)>,
}

impl EndpointQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.late.is_empty() && self.ready.is_empty()
    }
}

impl FaultState {
    pub(super) fn bind(&mut self, slot: Arc<Wakers>) -> u64 {
        let id = self.number();
        self.endpoints.insert(id, EndpointQueue { slot, late: SortedMap::new(), ready: VecDeque::new() });
        id
    }

    /// Applies the configured faults to a datagram. Returns the datagrams to deliver immediately, including
    /// any duplicates. Delayed datagrams are queued instead.
    pub(super) fn pass(
        &mut self,
        id: u64,
        direction: Direction,
        datagram: &[u8],
        peer: SocketAddr,
    ) -> SmallVec<[Bytes; 2]> {
        let (place, mut now) = (canonical(peer), SmallVec::new());
        let link = self.rules(Some(place))[direction as usize].link.clone();
        if link.cut {
            self.stats.cut += 1;
            return now;
        }
        let mut none = LinkHistory::default();
        let history = if link.has_history() {
            self.histories.entry((place, direction)).or_default()
        } else {
            &mut none
        };
        let Fate::Arrives(arrivals) = link.carry(datagram, history, &mut self.random) else {
            self.stats.lost += 1;
            return now;
        };
        self.stats.duplicated += u64::from(arrivals.is_duplicated);
        for (delay, payload) in arrivals.datagrams {
            if delay.is_zero() {
                now.push(payload);
                continue;
            }
            let number = self.number();
            let Some(bound) = self.endpoints.get_mut(&id) else { return now };
            if bound.late.len() + bound.ready.len() >= MAX_DELAYED {
                self.stats.overflowed += 1;
                continue;
            }
            bound.late.insert((Instant::now() + delay, number), (direction, payload, peer));
            self.stats.delayed += 1;
        }
        now
    }

    /// Applies the configured faults to an incoming datagram. Returns `None` if the datagram was dropped or
    /// delayed, and otherwise returns the bytes that the node should read.
    pub(super) fn receive(&mut self, id: u64, datagram: &[u8], from: SocketAddr) -> Option<Bytes> {
        let mut now = self.pass(id, Direction::From, datagram, from).into_iter();
        let first = now.next();
        if let Some(bound) = self.endpoints.get_mut(&id) {
            let room = MAX_DELAYED.saturating_sub(bound.ready.len());
            bound.ready.extend(now.take(room).map(|datagram| (datagram, from)));
        }
        first
    }

    /// Returns the outgoing datagrams whose delay has elapsed, together with the next delivery time. Also
    /// releases incoming datagrams for reading if their delay has elapsed.
    pub(super) fn late(&mut self, id: u64, now: Instant) -> (Vec<(Bytes, SocketAddr)>, Option<Instant>) {
        let mut out = Vec::new();
        let Some(bound) = self.endpoints.get_mut(&id) else { return (out, None) };
        while bound.late.first_key_value().is_some_and(|((due, _), _)| *due <= now)
            && let Some((_, first)) = bound.late.pop_first()
        {
            match first {
                (Direction::To, datagram, to) => out.push((datagram, to)),
                (Direction::From, datagram, from) => bound.ready.push_back((datagram, from)),
            }
        }
        (out, bound.late.first_key_value().map(|((due, _), _)| *due))
    }

    /// Returns true if a delayed datagram is ready to be read.
    pub(super) fn has_ready(&self, id: u64) -> bool {
        self.endpoints.get(&id).is_some_and(|bound| !bound.ready.is_empty())
    }

    pub(super) fn take_ready(&mut self, id: u64) -> Option<(Bytes, SocketAddr)> {
        self.endpoints.get_mut(&id)?.ready.pop_front()
    }
}
