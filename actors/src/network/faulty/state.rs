//! The rules of a faulty network, and the streams to which they apply.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};
use std::time::Duration;

use memberlist_protocol::internal::{SortedMap, lock};
use memberlist_protocol::membership::{NodeId, canonical};
use tokio::sync::Notify;
use tokio::time::sleep;

use super::FaultStats;
use super::datagrams::EndpointQueue;
use super::wire::SendBuffer;
use crate::network::link::{Link, LinkHistory};
use crate::network::random::SeededRng;

/// Maximum number of dropped streams that stay open in order to send their buffered bytes.
const MAX_LINGERING: usize = 256;

/// The direction of traffic, from the node's point of view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Direction {
    /// Traffic from this node to the peer.
    To = 0,
    /// Traffic from the peer to this node.
    From = 1,
}

impl Direction {
    pub(super) const BOTH: [Self; 2] = [Self::To, Self::From];
}

/// The faults that are injected into one direction of traffic.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Rules {
    pub(super) link: Link,
    /// If true, streams stall and dials wait, but datagrams pass.
    pub(super) paused: bool,
    /// The rate limit of each stream, in bytes per second.
    pub(super) rate: Option<NonZeroU64>,
}

impl Default for Rules {
    fn default() -> Self {
        Self { link: Link::clear(), paused: false, rate: None }
    }
}

impl Rules {
    /// Returns true if streams are stalled in this direction.
    pub(super) fn hold_streams(&self) -> bool {
        self.link.cut || self.link.mute || self.paused
    }

    fn hold_dials(&self) -> bool {
        self.link.cut || self.paused
    }

    /// Returns true if stream chunks are delayed.
    pub(super) fn delay_streams(&self) -> bool {
        self.link.latency != Link::clear().latency
    }
}

/// A limit on how many more bytes a stream may transfer in one direction. It also specifies what is closed
/// when the limit is reached: that direction only, or the whole stream.
#[derive(Clone, Copy, Debug)]
pub(super) struct ByteBudget {
    pub(super) left: u64,
    pub(super) ends: CloseScope,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CloseScope {
    Direction,
    Stream,
}

/// The wakers of the tasks that are waiting on an endpoint or a stream, one per direction.
#[derive(Debug, Default)]
pub(super) struct Wakers {
    /// True if I/O on the stream must check the fault rules. If false, I/O goes directly to the inner stream.
    pub(super) has_faults: AtomicBool,
    waiting: Mutex<[Option<Waker>; 2]>,
}

impl Wakers {
    pub(super) fn wait(&self, direction: Direction, cx: &Context<'_>) {
        let mut waiting = lock(&self.waiting);
        match &mut waiting[direction as usize] {
            Some(known) => known.clone_from(cx.waker()),
            none => *none = Some(cx.waker().clone()),
        }
    }

    /// Wakes the task that is waiting for I/O in the direction opposite to `than`.
    pub(super) fn wake_other(&self, than: Direction) {
        let mut waiting = lock(&self.waiting);
        let woken = waiting[1 - than as usize].take();
        drop(waiting);
        woken.into_iter().for_each(Waker::wake);
    }

    pub(super) fn wake(&self) {
        let woken = std::mem::take(&mut *lock(&self.waiting));
        woken.into_iter().flatten().for_each(Waker::wake);
    }
}

/// A stream that is open, or whose last bytes are still in flight.
pub(super) struct OpenStream {
    pub(super) peer: Option<SocketAddr>,
    seen: Option<SocketAddr>,
    pub(super) slot: Arc<Wakers>,
    pub(super) reset: bool,
    pub(super) budgets: [Option<ByteBudget>; 2],
}

/// A snapshot of the faults that apply to one direction of a stream.
#[derive(Clone, Debug, Default)]
pub(super) struct StreamFaults {
    pub(super) rules: Rules,
    pub(super) reset: bool,
    pub(super) budget: Option<ByteBudget>,
    /// True if all stream traffic from the peer is blocked.
    pub(super) is_inbound_blocked: bool,
}

/// The fault rules, and the endpoints and streams to which they apply.
#[derive(Default)]
pub(super) struct FaultState {
    pub(super) random: SeededRng,
    /// The default fault rules for each direction. They apply to peers that have no rules of their own.
    all: [Rules; 2],
    peers: SortedMap<SocketAddr, [Rules; 2]>,
    /// The last known address of each peer for which a fault was set by `NodeId`.
    pub(super) named: SortedMap<NodeId, SocketAddr>,
    pub(super) streams: SortedMap<u64, OpenStream>,
    seen: SortedMap<SocketAddr, u64>,
    pub(super) endpoints: SortedMap<u64, EndpointQueue>,
    /// The datagram history for each peer and direction. Burst loss and replay need this history because they
    /// depend on earlier datagrams.
    pub(super) histories: SortedMap<(SocketAddr, Direction), LinkHistory>,
    lingering: VecDeque<SendBuffer>,
    pub(super) stats: FaultStats,
    numbers: u64,
}

/// The faults of one node, shared by its endpoints, its streams and the `Faults` handles.
pub(super) struct FaultTable {
    /// True if any fault is set. Also true while previously delayed or blocked traffic is still pending.
    /// While this is false, traffic passes through without locking the fault state.
    pub(super) active: AtomicBool,
    state: Mutex<FaultState>,
    changed: Notify,
}

impl std::fmt::Debug for FaultTable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FaultTable").field("active", &self.active).finish_non_exhaustive()
    }
}

impl FaultTable {
    pub(super) fn new(seed: u64) -> Self {
        let state = FaultState { random: SeededRng::new(seed), ..FaultState::default() };
        Self { active: AtomicBool::new(false), state: Mutex::new(state), changed: Notify::new() }
    }

    pub(super) fn with<R>(&self, act: impl FnOnce(&mut FaultState) -> R) -> R {
        act(&mut lock(&self.state))
    }

    /// Returns a random delay for one stream chunk.
    pub(super) fn delay(&self, rules: &Rules) -> Duration {
        if !rules.delay_streams() {
            return Duration::ZERO;
        }
        self.with(|state| state.random.between(rules.link.latency.clone()))
    }

    /// Calls `act` to modify the fault state, and then wakes all tasks that are waiting on the network.
    pub(super) fn change<R>(&self, act: impl FnOnce(&mut FaultState) -> R) -> R {
        let (result, slots, over) = self.with(|state| {
            let result = act(state);
            self.active.store(state.is_active(), Relaxed);
            let mut slots = state.endpoint_slots();
            for open in state.streams.values() {
                open.slot.has_faults.store(true, Relaxed);
                slots.push(open.slot.clone());
            }
            (result, slots, state.remove_finished_lingering())
        });
        self.changed.notify_waiters();
        slots.iter().for_each(|slot| slot.wake());
        drop(over);
        result
    }

    /// Waits until the predicate `free` returns true for the fault state.
    async fn until(&self, free: impl Fn(&FaultState) -> bool) {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            if self.with(|state| free(state)) {
                return;
            }
            changed.await;
        }
    }

    /// Waits until no fault blocks dials to `peer`, and then sleeps for the latency configured for
    /// `direction`. A fault in either direction blocks a dial, because a dial needs both a request and a
    /// response.
    pub(super) async fn wait_for_dial(&self, peer: SocketAddr, direction: Direction) {
        if !self.active.load(Relaxed) {
            return;
        }
        let free = |state: &FaultState| {
            let rules = state.rules(Some(peer));
            !rules[0].hold_dials() && !rules[1].hold_dials()
        };
        self.until(free).await;
        let rules = self.with(|state| state.rules(Some(peer))[direction as usize].clone());
        if rules.delay_streams() {
            sleep(self.delay(&rules)).await;
        }
    }

    /// Records which peer an accepted stream belongs to. Then waits until no fault blocks incoming streams
    /// from that peer.
    pub(super) async fn register_peer(&self, seen: SocketAddr, peer: SocketAddr) {
        let peer = canonical(peer);
        self.with(|state| state.identify_peer(canonical(seen), peer));
        if self.active.load(Relaxed) {
            self.until(|state| !state.rules(Some(peer))[Direction::From as usize].hold_streams()).await;
        }
    }

    /// Sends the buffered bytes of streams that were dropped before all of their data had been sent.
    pub(super) fn run_lingering(&self, cx: &mut Context<'_>) {
        let mut wires = self.with(|state| std::mem::take(&mut state.lingering));
        if wires.is_empty() {
            return;
        }
        wires.retain_mut(|wire| !wire.poll_finished(self, cx));
        let evicted = self.with(|state| {
            // Streams that were dropped in the meantime go to the back of the queue.
            wires.append(&mut state.lingering);
            state.lingering = wires;
            let evicted = state.evict_lingering();
            self.active.store(state.is_active(), Relaxed);
            evicted
        });
        drop(evicted);
    }

    /// Keeps a dropped stream until its remaining bytes have been sent.
    pub(super) fn linger(&self, wire: SendBuffer) {
        let (evicted, slots) = self.with(|state| {
            state.lingering.push_back(wire);
            self.active.store(true, Relaxed);
            (state.evict_lingering(), state.endpoint_slots())
        });
        drop(evicted);
        slots.iter().for_each(|slot| slot.wake());
    }
}

impl FaultState {
    fn is_active(&self) -> bool {
        let clear = Rules::default();
        self.all.iter().chain(self.peers.values().flatten()).any(|rules| *rules != clear)
            || self.endpoints.values().any(|queue| !queue.is_empty())
            || !self.lingering.is_empty()
    }

    fn endpoint_slots(&self) -> Vec<Arc<Wakers>> {
        self.endpoints.values().map(|bound| bound.slot.clone()).collect()
    }

    pub(super) fn number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    /// Returns the fault rules for a peer, one set per direction. Pass `None` if the peer has not been
    /// identified yet.
    pub(super) fn rules(&self, peer: Option<SocketAddr>) -> &[Rules; 2] {
        peer.and_then(|peer| self.peers.get(&peer)).unwrap_or(&self.all)
    }

    /// Changes the fault rules for a peer, or the default rules if `peer` is `None`.
    pub(super) fn set(
        &mut self,
        peer: Option<SocketAddr>,
        ways: &[Direction],
        mut change: impl FnMut(&mut Rules),
    ) {
        let rules = match peer {
            Some(peer) => self.peers.entry(peer).or_insert_with(|| self.all.clone()),
            None => &mut self.all,
        };
        ways.iter().for_each(|way| change(&mut rules[*way as usize]));
        // While the default rules have no faults, fault-free entries are redundant.
        if self.all == <[Rules; 2]>::default() {
            let all = &self.all;
            self.peers.retain(|_, rules| rules != all);
        }
    }

    /// Removes all faults.
    pub(super) fn clear(&mut self) {
        self.all = Default::default();
        self.peers.clear();
        self.histories.clear();
    }

    pub(super) fn open(
        &mut self,
        peer: Option<SocketAddr>,
        seen: Option<SocketAddr>,
        slot: Arc<Wakers>,
    ) -> u64 {
        let id = self.number();
        slot.has_faults.store(self.is_active(), Relaxed);
        if let Some(seen) = seen {
            self.seen.insert(seen, id);
        }
        self.streams.insert(id, OpenStream { peer, seen, slot, reset: false, budgets: [None; 2] });
        id
    }

    pub(super) fn close(&mut self, id: u64) {
        if let Some(open) = self.streams.remove(&id)
            && let Some(seen) = open.seen
            && self.seen.get(&seen) == Some(&id)
        {
            self.seen.remove(&seen);
        }
    }

    fn identify_peer(&mut self, seen: SocketAddr, peer: SocketAddr) {
        let active = self.is_active();
        if let Some(open) = self.seen.get(&seen).and_then(|id| self.streams.get_mut(id)) {
            open.peer = Some(peer);
            open.slot.has_faults.fetch_or(active, Relaxed);
        }
    }

    pub(super) fn faults(&self, id: u64, direction: Direction) -> StreamFaults {
        let Some(open) = self.streams.get(&id) else { return StreamFaults::default() };
        let rules = self.rules(open.peer);
        StreamFaults {
            rules: rules[direction as usize].clone(),
            reset: open.reset,
            budget: open.budgets[direction as usize],
            is_inbound_blocked: rules[Direction::From as usize].hold_streams(),
        }
    }

    /// Deducts `len` transferred bytes from the stream's remaining byte limit in `direction`. Does nothing if
    /// the stream has no byte limit.
    pub(super) fn carried(&mut self, id: u64, direction: Direction, len: usize) {
        if let Some(open) = self.streams.get_mut(&id)
            && let Some(budget) = &mut open.budgets[direction as usize]
        {
            budget.left = budget.left.saturating_sub(len as u64);
        }
    }

    /// Lets a stream bypass the fault checks again if no faults apply to it.
    pub(super) fn enable_fast_path(&self, id: u64) {
        let clear = Rules::default();
        if let Some(open) = self.streams.get(&id)
            && !open.reset
            && open.budgets.iter().all(Option::is_none)
            && self.rules(open.peer).iter().all(|rules| *rules == clear)
        {
            open.slot.has_faults.store(false, Relaxed);
        }
    }

    /// Returns the streams to or from `peer`, or all streams if `peer` is `None`.
    pub(super) fn streams_with(&mut self, peer: Option<SocketAddr>) -> impl Iterator<Item = &mut OpenStream> {
        self.streams.values_mut().filter(move |open| peer.is_none() || open.peer == peer)
    }

    /// Removes and returns the dropped streams that have sent all their bytes. The caller must release the
    /// fault state's lock before dropping the returned streams, so that they are not closed under that lock.
    fn remove_finished_lingering(&mut self) -> Vec<SendBuffer> {
        let Self { streams, lingering, all, peers, .. } = self;
        let mut over = Vec::new();
        for wire in std::mem::take(lingering) {
            let peer = streams.get(&wire.id).and_then(|open| open.peer);
            let rules = peer.and_then(|peer| peers.get(&peer)).unwrap_or(all);
            let held = rules[Direction::To as usize].hold_streams();
            if held || wire.has_unsent() { lingering.push_back(wire) } else { over.push(wire) }
        }
        over.iter().for_each(|wire| self.close(wire.id));
        over
    }

    /// Removes the oldest dropped streams in excess of [`MAX_LINGERING`].
    fn evict_lingering(&mut self) -> Vec<SendBuffer> {
        let more = self.lingering.len().saturating_sub(MAX_LINGERING);
        let evicted: Vec<_> = self.lingering.drain(..more).collect();
        evicted.iter().for_each(|wire| self.close(wire.id));
        self.stats.forgotten += more as u64;
        evicted
    }
}
