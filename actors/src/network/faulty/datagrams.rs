//! The faults of datagrams: which are dropped, which come twice, and which are held up until their time.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use memberlist_protocol::membership::canonical;
use smallvec::SmallVec;
use tokio::time::Instant;

use super::state::{Direction, FaultState, Slot};
use crate::network::link::{Fate, LinkHistory};

/// The most datagrams that are held up at one endpoint, both ways together.
const MAX_LATE: usize = 4096;

/// The datagrams of one endpoint that are held up, and those that have arrived since.
pub(super) struct EndpointQueue {
    pub(super) slot: Arc<Slot>,
    /// Those that are held up, by the time at which they are due, with the address of the peer.
    late: BTreeMap<(Instant, u64), (Direction, Bytes, SocketAddr)>,
    ready: VecDeque<(Bytes, SocketAddr)>,
}

impl EndpointQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.late.is_empty() && self.ready.is_empty()
    }
}

impl FaultState {
    pub(super) fn bind(&mut self, slot: Arc<Slot>) -> u64 {
        let id = self.number();
        self.endpoints.insert(id, EndpointQueue { slot, late: BTreeMap::new(), ready: VecDeque::new() });
        id
    }

    /// Applies the faults to a datagram. Returns what goes on at once, and holds back what is delayed.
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
        let Fate::Arrives(arrivals) = link.carry(datagram, history, &mut self.chance) else {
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
            if bound.late.len() + bound.ready.len() >= MAX_LATE {
                self.stats.overflowed += 1;
                continue;
            }
            bound.late.insert((Instant::now() + delay, number), (direction, payload, peer));
            self.stats.delayed += 1;
        }
        now
    }

    /// Applies the faults to a datagram that has arrived. Returns the one to be read now.
    pub(super) fn receive(&mut self, id: u64, datagram: &[u8], from: SocketAddr) -> Option<Bytes> {
        let mut now = self.pass(id, Direction::From, datagram, from).into_iter();
        let first = now.next();
        if let Some(bound) = self.endpoints.get_mut(&id) {
            let room = MAX_LATE.saturating_sub(bound.ready.len());
            bound.ready.extend(now.take(room).map(|datagram| (datagram, from)));
        }
        first
    }

    /// The delayed datagrams that an endpoint has to send now, and the time at which the next one is due.
    pub(super) fn late(&mut self, id: u64, now: Instant) -> (Vec<(Bytes, SocketAddr)>, Option<Instant>) {
        let mut out = Vec::new();
        let Some(bound) = self.endpoints.get_mut(&id) else { return (out, None) };
        while let Some(first) = bound.late.first_entry()
            && first.key().0 <= now
        {
            match first.remove() {
                (Direction::To, datagram, to) => out.push((datagram, to)),
                (Direction::From, datagram, from) => bound.ready.push_back((datagram, from)),
            }
        }
        (out, bound.late.first_key_value().map(|((due, _), _)| *due))
    }

    /// Whether a delayed datagram has arrived by now.
    pub(super) fn has_ready(&self, id: u64) -> bool {
        self.endpoints.get(&id).is_some_and(|bound| !bound.ready.is_empty())
    }

    pub(super) fn take_ready(&mut self, id: u64) -> Option<(Bytes, SocketAddr)> {
        self.endpoints.get_mut(&id)?.ready.pop_front()
    }
}
