//! The rules of a faulty network, and the streams to which they apply.
//!
//! Endpoints and streams have a *fast path*: while no fault concerns them, they pass traffic to the inner network
//! without locking this state.
//!
//! A stream *lingers* if the node drops it while a fault is still holding back its last bytes or its close. Its
//! [`SendBuffer`] is then kept here until those have been sent.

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

/// The direction of traffic, from the node's point of view. It is the index into each array that has one element
/// per direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Direction {
    /// Traffic from this node to the peer.
    Outbound = 0,
    /// Traffic from the peer to this node.
    Inbound = 1,
}

impl Direction {
    pub(super) const BOTH: [Self; 2] = [Self::Outbound, Self::Inbound];

    pub(super) fn opposite(self) -> Self {
        match self {
            Self::Outbound => Self::Inbound,
            Self::Inbound => Self::Outbound,
        }
    }
}

/// The faults that are injected into one direction of traffic.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Rules {
    pub(super) link: Link,
    /// If true, streams stall and dials wait, but datagrams pass.
    pub(super) is_paused: bool,
    /// The rate limit of each stream, in bytes per second.
    pub(super) rate: Option<NonZeroU64>,
}

impl Default for Rules {
    fn default() -> Self {
        Self { link: Link::fault_free(), is_paused: false, rate: None }
    }
}

impl Rules {
    pub(super) fn blocks_streams(&self) -> bool {
        self.link.cut || self.link.mute || self.is_paused
    }

    fn blocks_dials(&self) -> bool {
        self.link.cut || self.is_paused
    }

    pub(super) fn has_latency(&self) -> bool {
        self.link.latency != Link::fault_free().latency
    }

    fn is_fault_free(&self) -> bool {
        *self == Self::default()
    }
}

/// A limit on how many more bytes a stream may transfer in one direction.
#[derive(Clone, Copy, Debug)]
pub(super) struct ByteBudget {
    pub(super) remaining: u64,
    /// The part of the stream that is closed when no bytes remain.
    pub(super) scope: CloseScope,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CloseScope {
    Direction,
    Stream,
}

/// The wakers of the tasks that are waiting on an endpoint or a stream, one per direction.
#[derive(Debug, Default)]
pub(super) struct Wakers {
    /// True if I/O on the stream must check the fault rules. If false, I/O takes the fast path.
    pub(super) has_faults: AtomicBool,
    waiting: Mutex<[Option<Waker>; 2]>,
}

impl Wakers {
    pub(super) fn register(&self, direction: Direction, cx: &Context<'_>) {
        let mut waiting = lock(&self.waiting);
        let slot = &mut waiting[direction as usize];
        match slot {
            Some(waker) => waker.clone_from(cx.waker()),
            None => *slot = Some(cx.waker().clone()),
        }
    }

    pub(super) fn wake(&self, direction: Direction) {
        let waker = lock(&self.waiting)[direction as usize].take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    pub(super) fn wake_both(&self) {
        let wakers = std::mem::take(&mut *lock(&self.waiting));
        for waker in wakers.into_iter().flatten() {
            waker.wake();
        }
    }
}

/// How a stream was opened.
#[derive(Clone, Copy)]
pub(super) enum Origin {
    Dialled { peer: SocketAddr },
    Accepted { source: SocketAddr },
}

/// A stream that is open, or whose last bytes are still in flight.
pub(super) struct OpenStream {
    /// The peer's advertised address, or `None` if the peer of an accepted stream has not been identified yet.
    peer: Option<SocketAddr>,
    origin: Origin,
    wakers: Arc<Wakers>,
    pub(super) is_reset: bool,
    /// For each direction, the bytes that may still pass before a fault closes it. `None` means no limit.
    pub(super) budgets: [Option<ByteBudget>; 2],
}

/// A snapshot of the faults that apply to one direction of a stream.
#[derive(Clone, Debug, Default)]
pub(super) struct StreamFaults {
    pub(super) rules: Rules,
    pub(super) is_reset: bool,
    pub(super) budget: Option<ByteBudget>,
    /// True if all stream traffic from the peer is blocked.
    pub(super) is_inbound_blocked: bool,
}

/// The faults of one node, shared by its endpoints, its streams and the `Faults` handles.
pub(super) struct FaultTable {
    /// True if any fault is set. Also true while previously delayed or blocked traffic is still pending.
    /// While this is false, datagrams and dials take the fast path.
    pub(super) is_active: AtomicBool,
    state: Mutex<FaultState>,
    changed: Notify,
}

impl std::fmt::Debug for FaultTable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FaultTable").field("active", &self.is_active).finish_non_exhaustive()
    }
}

impl FaultTable {
    pub(super) fn new(seed: u64) -> Self {
        let state = FaultState { random: SeededRng::new(seed), ..FaultState::default() };
        Self { is_active: AtomicBool::new(false), state: Mutex::new(state), changed: Notify::new() }
    }

    pub(super) fn with_state<R>(&self, action: impl FnOnce(&mut FaultState) -> R) -> R {
        action(&mut lock(&self.state))
    }

    /// Returns a random delay for one stream chunk.
    pub(super) fn draw_delay(&self, rules: &Rules) -> Duration {
        if !rules.has_latency() {
            return Duration::ZERO;
        }
        self.with_state(|state| state.random.between(rules.link.latency.clone()))
    }

    /// Calls `modify` on the fault state, and makes the change take effect: wakes all tasks that are waiting on the
    /// network, and closes the lingering streams that no fault holds back any more.
    pub(super) fn change<R>(&self, modify: impl FnOnce(&mut FaultState) -> R) -> R {
        let mut state = lock(&self.state);
        let result = modify(&mut state);
        self.is_active.store(state.is_active(), Relaxed);

        // Every stream leaves the fast path. A stream returns to it once it finds that no fault concerns it.
        let mut all_wakers = state.endpoint_wakers();
        for stream in state.streams.values() {
            stream.wakers.has_faults.store(true, Relaxed);
            all_wakers.push(stream.wakers.clone());
        }
        let finished_streams = state.remove_finished_lingering();
        drop(state);

        self.changed.notify_waiters();
        for wakers in &all_wakers {
            wakers.wake_both();
        }
        // Dropping a stream closes it, which must not happen under the lock.
        drop(finished_streams);
        result
    }

    async fn wait_until(&self, condition: impl Fn(&FaultState) -> bool) {
        loop {
            // Subscribe before checking, so that a change in between is not missed.
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            if self.with_state(|state| condition(state)) {
                return;
            }
            changed.await;
        }
    }

    /// Waits until no fault blocks dials to `peer`, and then sleeps for the latency configured for
    /// `direction`. A fault in either direction blocks a dial, because a dial needs both a request and a
    /// response.
    pub(super) async fn wait_for_dial(&self, peer: SocketAddr, direction: Direction) {
        if !self.is_active.load(Relaxed) {
            return;
        }

        let can_dial = |state: &FaultState| {
            let [outbound, inbound] = state.rules_per_direction(Some(peer));
            !outbound.blocks_dials() && !inbound.blocks_dials()
        };
        self.wait_until(can_dial).await;

        let rules = self.with_state(|state| state.rules(Some(peer), direction).clone());
        if rules.has_latency() {
            sleep(self.draw_delay(&rules)).await;
        }
    }

    /// Records that the stream accepted from `source` belongs to `peer`. Then waits until no fault blocks incoming
    /// streams from that peer.
    pub(super) async fn register_peer(&self, source: SocketAddr, peer: SocketAddr) {
        let peer = canonical(peer);
        self.with_state(|state| state.identify_peer(canonical(source), peer));

        if self.is_active.load(Relaxed) {
            let can_receive =
                |state: &FaultState| !state.rules(Some(peer), Direction::Inbound).blocks_streams();
            self.wait_until(can_receive).await;
        }
    }

    /// Keeps a dropped stream until its remaining bytes have been sent.
    pub(super) fn linger(&self, buffer: SendBuffer) {
        let mut state = lock(&self.state);
        state.lingering.push_back(buffer);
        self.is_active.store(true, Relaxed);
        let evicted = state.evict_lingering();
        let endpoint_wakers = state.endpoint_wakers();
        drop(state);

        drop(evicted);
        // The endpoints send the bytes of lingering streams when they are polled.
        for wakers in &endpoint_wakers {
            wakers.wake_both();
        }
    }

    /// Sends the buffered bytes of lingering streams, and closes the streams that have finished.
    pub(super) fn send_lingering(&self, cx: &mut Context<'_>) {
        // The streams are taken out of the state, because sending locks the state.
        let mut lingering = self.with_state(|state| std::mem::take(&mut state.lingering));
        if lingering.is_empty() {
            return;
        }
        lingering.retain_mut(|buffer| buffer.poll_finish(self, cx).is_pending());

        // Streams that were dropped in the meantime go to the back of the queue.
        let mut state = lock(&self.state);
        lingering.append(&mut state.lingering);
        state.lingering = lingering;
        let evicted = state.evict_lingering();
        self.is_active.store(state.is_active(), Relaxed);
        drop(state);

        drop(evicted);
    }
}

/// The fault rules, and the endpoints and streams to which they apply.
#[derive(Default)]
pub(super) struct FaultState {
    pub(super) random: SeededRng,
    /// The fault rules for peers that have no entry in `peer_rules`.
    default_rules: [Rules; 2],
    peer_rules: SortedMap<SocketAddr, [Rules; 2]>,
    /// The last known address of each peer for which a fault was set by `NodeId`.
    pub(super) last_known_addrs: SortedMap<NodeId, SocketAddr>,
    /// The open and the lingering streams, by ID.
    streams: SortedMap<u64, OpenStream>,
    /// The ID of each accepted stream, by source address.
    accepted_streams: SortedMap<SocketAddr, u64>,
    /// The bound endpoints, by ID.
    pub(super) endpoints: SortedMap<u64, EndpointQueue>,
    /// The datagram history for each peer and direction. Burst loss and replay need this history because they
    /// depend on earlier datagrams.
    pub(super) histories: SortedMap<(SocketAddr, Direction), LinkHistory>,
    /// The lingering streams, oldest first.
    lingering: VecDeque<SendBuffer>,
    pub(super) stats: FaultStats,
    last_id: u64,
}

impl FaultState {
    /// Computes the value of [`FaultTable::is_active`].
    fn is_active(&self) -> bool {
        let peer_rules = self.peer_rules.values().flatten();
        let mut all_rules = self.default_rules.iter().chain(peer_rules);
        all_rules.any(|rules| !rules.is_fault_free())
            || self.endpoints.values().any(|queue| !queue.is_empty())
            || !self.lingering.is_empty()
    }

    fn endpoint_wakers(&self) -> Vec<Arc<Wakers>> {
        self.endpoints.values().map(|queue| queue.wakers.clone()).collect()
    }

    /// Returns a new ID for an endpoint, a stream or a delayed datagram.
    pub(super) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Returns the fault rules for a peer. Pass `None` if the peer has not been identified yet.
    pub(super) fn rules(&self, peer: Option<SocketAddr>, direction: Direction) -> &Rules {
        &self.rules_per_direction(peer)[direction as usize]
    }

    fn rules_per_direction(&self, peer: Option<SocketAddr>) -> &[Rules; 2] {
        peer.and_then(|peer| self.peer_rules.get(&peer)).unwrap_or(&self.default_rules)
    }

    /// Changes the fault rules for a peer, or the default rules if `peer` is `None`.
    pub(super) fn change_rules(
        &mut self,
        peer: Option<SocketAddr>,
        directions: &[Direction],
        mut modify: impl FnMut(&mut Rules),
    ) {
        let rules = match peer {
            Some(peer) => self.peer_rules.entry(peer).or_insert_with(|| self.default_rules.clone()),
            None => &mut self.default_rules,
        };
        for &direction in directions {
            modify(&mut rules[direction as usize]);
        }

        // While the default rules have no faults, fault-free entries are redundant. Otherwise they must stay,
        // because they exempt their peers from the default rules.
        if self.default_rules.iter().all(Rules::is_fault_free) {
            self.peer_rules.retain(|_, rules| *rules != self.default_rules);
        }
    }

    /// Removes all faults.
    pub(super) fn clear(&mut self) {
        self.default_rules = Default::default();
        self.peer_rules.clear();
        self.histories.clear();
    }

    /// Registers a stream, and returns its ID.
    pub(super) fn add_stream(&mut self, origin: Origin, wakers: Arc<Wakers>) -> u64 {
        let id = self.next_id();
        wakers.has_faults.store(self.is_active(), Relaxed);

        let peer = match origin {
            Origin::Dialled { peer } => Some(peer),
            Origin::Accepted { source } => {
                self.accepted_streams.insert(source, id);
                None
            }
        };
        self.streams.insert(id, OpenStream { peer, origin, wakers, is_reset: false, budgets: [None; 2] });
        id
    }

    pub(super) fn remove_stream(&mut self, id: u64) {
        let Some(stream) = self.streams.remove(&id) else { return };

        // A later stream may have reused the source address.
        if let Origin::Accepted { source } = stream.origin
            && self.accepted_streams.get(&source) == Some(&id)
        {
            self.accepted_streams.remove(&source);
        }
    }

    /// Assigns the stream that was accepted from `source` to `peer`, whose rules apply to it from now on.
    fn identify_peer(&mut self, source: SocketAddr, peer: SocketAddr) {
        let is_active = self.is_active();
        let Some(id) = self.accepted_streams.get(&source) else { return };
        let Some(stream) = self.streams.get_mut(id) else { return };

        stream.peer = Some(peer);
        // The stream may have entered the fast path under the default rules, so it must check the rules again.
        stream.wakers.has_faults.fetch_or(is_active, Relaxed);
    }

    pub(super) fn stream_faults(&self, id: u64, direction: Direction) -> StreamFaults {
        let Some(stream) = self.streams.get(&id) else { return StreamFaults::default() };
        let rules = self.rules_per_direction(stream.peer);
        StreamFaults {
            rules: rules[direction as usize].clone(),
            is_reset: stream.is_reset,
            budget: stream.budgets[direction as usize],
            is_inbound_blocked: rules[Direction::Inbound as usize].blocks_streams(),
        }
    }

    /// Deducts `len` transferred bytes from the stream's budget in `direction`, if it has one.
    pub(super) fn charge_budget(&mut self, id: u64, direction: Direction, len: usize) {
        if let Some(stream) = self.streams.get_mut(&id)
            && let Some(budget) = &mut stream.budgets[direction as usize]
        {
            budget.remaining = budget.remaining.saturating_sub(len as u64);
        }
    }

    /// Lets a stream bypass the fault checks again if no faults apply to it.
    pub(super) fn enable_fast_path(&self, id: u64) {
        let Some(stream) = self.streams.get(&id) else { return };
        let is_fault_free = !stream.is_reset
            && stream.budgets.iter().all(Option::is_none)
            && self.rules_per_direction(stream.peer).iter().all(Rules::is_fault_free);
        if is_fault_free {
            stream.wakers.has_faults.store(false, Relaxed);
        }
    }

    /// Calls `modify` on each stream to or from `peer`, or on all streams if `peer` is `None`. Returns the number
    /// of those streams.
    pub(super) fn change_streams(
        &mut self,
        peer: Option<SocketAddr>,
        modify: impl Fn(&mut OpenStream),
    ) -> usize {
        let mut count = 0;
        for stream in self.streams.values_mut() {
            if peer.is_none() || stream.peer == peer {
                modify(stream);
                count += 1;
            }
        }
        count
    }

    /// Removes and returns the lingering streams that have sent all their bytes. The caller must release the
    /// fault state's lock before dropping the returned streams, so that they are not closed under that lock.
    fn remove_finished_lingering(&mut self) -> Vec<SendBuffer> {
        let mut finished = Vec::new();
        for buffer in std::mem::take(&mut self.lingering) {
            let peer = self.streams.get(&buffer.stream_id).and_then(|stream| stream.peer);
            let is_blocked = self.rules(peer, Direction::Outbound).blocks_streams();
            if is_blocked || buffer.has_unsent() {
                self.lingering.push_back(buffer);
            } else {
                finished.push(buffer);
            }
        }

        for buffer in &finished {
            self.remove_stream(buffer.stream_id);
        }
        finished
    }

    /// Removes and returns the oldest lingering streams in excess of [`MAX_LINGERING`]. As with
    /// [`Self::remove_finished_lingering`], the caller must release the lock before dropping them.
    fn evict_lingering(&mut self) -> Vec<SendBuffer> {
        let excess = self.lingering.len().saturating_sub(MAX_LINGERING);
        let evicted: Vec<_> = self.lingering.drain(..excess).collect();
        for buffer in &evicted {
            self.remove_stream(buffer.stream_id);
        }
        self.stats.forgotten += excess as u64;
        evicted
    }
}
