//! The rules of a faulty network, and the streams to which they apply.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Waker};
use std::time::Duration;

use memberlist_protocol::membership::{NodeId, canonical};
use tokio::sync::Notify;
use tokio::time::sleep;

use super::FaultStats;
use super::datagrams::EndpointQueue;
use super::wire::Wire;
use crate::network::link::{Link, LinkHistory};
use crate::network::random::Chance;

/// The most streams that are kept after they were dropped, while their last bytes are on their way.
const MAX_LINGERING: usize = 256;

/// The direction of traffic, as the node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Direction {
    /// To the peer.
    To = 0,
    /// From the peer.
    From = 1,
}

impl Direction {
    pub(super) const BOTH: [Self; 2] = [Self::To, Self::From];
}

/// The faults of one direction.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Rules {
    pub(super) link: Link,
    /// Whether streams stand still and dials wait, while datagrams pass.
    pub(super) paused: bool,
    /// The rate limit of a stream, in bytes a second.
    pub(super) rate: Option<NonZeroU64>,
}

impl Default for Rules {
    fn default() -> Self {
        Self { link: Link::clear(), paused: false, rate: None }
    }
}

impl Rules {
    /// Whether streams carry nothing in this direction.
    pub(super) fn hold_streams(&self) -> bool {
        self.link.cut || self.link.mute || self.paused
    }

    fn hold_dials(&self) -> bool {
        self.link.cut || self.paused
    }

    /// Whether pieces of streams take time.
    pub(super) fn delay_streams(&self) -> bool {
        self.link.latency != Link::clear().latency
    }
}

/// The number of bytes that a stream still carries in one direction, and what ends after them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Budget {
    pub(super) left: u64,
    pub(super) ends: Ends,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ends {
    Direction,
    Stream,
}

/// The wakers of tasks that wait for an endpoint or a stream, in each direction.
#[derive(Debug, Default)]
pub(super) struct Slot {
    /// Whether a stream has to look at the rules.
    pub(super) touched: AtomicBool,
    waiting: Mutex<[Option<Waker>; 2]>,
}

impl Slot {
    pub(super) fn wait(&self, direction: Direction, cx: &Context<'_>) {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        match &mut waiting[direction as usize] {
            Some(known) => known.clone_from(cx.waker()),
            none => *none = Some(cx.waker().clone()),
        }
    }

    /// Wakes the task that waits for the other direction.
    pub(super) fn wake_other(&self, than: Direction) {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        let woken = waiting[1 - than as usize].take();
        drop(waiting);
        woken.into_iter().for_each(Waker::wake);
    }

    pub(super) fn wake(&self) {
        let woken = std::mem::take(&mut *self.waiting.lock().unwrap_or_else(PoisonError::into_inner));
        woken.into_iter().flatten().for_each(Waker::wake);
    }
}

/// A stream that is open, or whose last bytes are still on their way.
pub(super) struct OpenStream {
    pub(super) peer: Option<SocketAddr>,
    seen: Option<SocketAddr>,
    pub(super) slot: Arc<Slot>,
    pub(super) reset: bool,
    pub(super) budgets: [Option<Budget>; 2],
}

/// The rules of one stream in one direction.
#[derive(Clone, Debug, Default)]
pub(super) struct Look {
    pub(super) rules: Rules,
    pub(super) reset: bool,
    pub(super) budget: Option<Budget>,
    /// Whether nothing of the peer gets through.
    pub(super) deaf: bool,
}

/// The faults, and all that they apply to.
#[derive(Default)]
pub(super) struct FaultState {
    pub(super) chance: Chance,
    /// The rules for peers that have none of their own.
    all: [Rules; 2],
    peers: BTreeMap<SocketAddr, [Rules; 2]>,
    /// The addresses of instances for which faults were set by name.
    pub(super) named: BTreeMap<NodeId, SocketAddr>,
    pub(super) streams: BTreeMap<u64, OpenStream>,
    seen: BTreeMap<SocketAddr, u64>,
    pub(super) endpoints: BTreeMap<u64, EndpointQueue>,
    /// The history of links on which a datagram's fate depends on earlier ones.
    pub(super) histories: BTreeMap<(SocketAddr, Direction), LinkHistory>,
    lingering: VecDeque<Wire>,
    pub(super) stats: FaultStats,
    numbers: u64,
}

/// The faults of one node, which its endpoints, its streams and the handles of tests share.
pub(super) struct FaultTable {
    /// Whether there are any faults. If not, traffic passes without taking the lock.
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
        let state = FaultState { chance: Chance::new(seed), ..FaultState::default() };
        Self { active: AtomicBool::new(false), state: Mutex::new(state), changed: Notify::new() }
    }

    pub(super) fn with<R>(&self, act: impl FnOnce(&mut FaultState) -> R) -> R {
        act(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// The delay of one piece of a stream, by chance.
    pub(super) fn delay(&self, rules: &Rules) -> Duration {
        if !rules.delay_streams() {
            return Duration::ZERO;
        }
        self.with(|state| state.chance.between(rules.link.latency.clone()))
    }

    /// Changes faults, and wakes all tasks that wait for the network.
    pub(super) fn change<R>(&self, act: impl FnOnce(&mut FaultState) -> R) -> R {
        let (result, slots, over) = self.with(|state| {
            let result = act(state);
            self.active.store(state.is_active(), Relaxed);
            let mut slots = state.endpoint_slots();
            for open in state.streams.values() {
                open.slot.touched.store(true, Relaxed);
                slots.push(open.slot.clone());
            }
            (result, slots, state.linger_over())
        });
        self.changed.notify_waiters();
        slots.iter().for_each(|slot| slot.wake());
        drop(over);
        result
    }

    /// Waits until the faults allow something.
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

    /// Waits until the faults let a dial pass in one direction. Both directions have to be open,
    /// for the request and the answer.
    pub(super) async fn way_for_dial(&self, peer: SocketAddr, direction: Direction) {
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

    /// Notes the peer behind an accepted stream, and waits until its bytes get through.
    pub(super) async fn met(&self, seen: SocketAddr, peer: SocketAddr) {
        let peer = canonical(peer);
        self.with(|state| state.meet(canonical(seen), peer));
        if self.active.load(Relaxed) {
            self.until(|state| !state.rules(Some(peer))[Direction::From as usize].hold_streams()).await;
        }
    }

    /// Sends the last bytes of streams that were dropped.
    pub(super) fn run_lingering(&self, cx: &mut Context<'_>) {
        let mut wires = self.with(|state| std::mem::take(&mut state.lingering));
        if wires.is_empty() {
            return;
        }
        wires.retain_mut(|wire| !wire.poll_finished(self, cx));
        let crowded = self.with(|state| {
            // Streams that were dropped meanwhile come behind.
            wires.append(&mut state.lingering);
            state.lingering = wires;
            let crowded = state.crowded();
            self.active.store(state.is_active(), Relaxed);
            crowded
        });
        drop(crowded);
    }

    /// Keeps a stream that was dropped until its last bytes have got through.
    pub(super) fn linger(&self, wire: Wire) {
        let (crowded, slots) = self.with(|state| {
            state.lingering.push_back(wire);
            self.active.store(true, Relaxed);
            (state.crowded(), state.endpoint_slots())
        });
        drop(crowded);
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

    fn endpoint_slots(&self) -> Vec<Arc<Slot>> {
        self.endpoints.values().map(|bound| bound.slot.clone()).collect()
    }

    pub(super) fn number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    /// The rules for a peer, which may not be known yet.
    pub(super) fn rules(&self, peer: Option<SocketAddr>) -> &[Rules; 2] {
        peer.and_then(|peer| self.peers.get(&peer)).unwrap_or(&self.all)
    }

    /// Changes the rules for a peer, or for all.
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
        // Without faults for all, a peer without faults needs no rules of its own.
        if self.all == <[Rules; 2]>::default() {
            let all = &self.all;
            self.peers.retain(|_, rules| rules != all);
        }
    }

    /// Ends all faults.
    pub(super) fn clear(&mut self) {
        self.all = Default::default();
        self.peers.clear();
        self.histories.clear();
    }

    pub(super) fn open(
        &mut self,
        peer: Option<SocketAddr>,
        seen: Option<SocketAddr>,
        slot: Arc<Slot>,
    ) -> u64 {
        let id = self.number();
        slot.touched.store(self.is_active(), Relaxed);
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

    fn meet(&mut self, seen: SocketAddr, peer: SocketAddr) {
        let active = self.is_active();
        if let Some(open) = self.seen.get(&seen).and_then(|id| self.streams.get_mut(id)) {
            open.peer = Some(peer);
            open.slot.touched.fetch_or(active, Relaxed);
        }
    }

    pub(super) fn look(&self, id: u64, direction: Direction) -> Look {
        let Some(open) = self.streams.get(&id) else { return Look::default() };
        let rules = self.rules(open.peer);
        Look {
            rules: rules[direction as usize].clone(),
            reset: open.reset,
            budget: open.budgets[direction as usize],
            deaf: rules[Direction::From as usize].hold_streams(),
        }
    }

    /// Takes bytes that a stream has carried from its budget.
    pub(super) fn carried(&mut self, id: u64, direction: Direction, len: usize) {
        if let Some(open) = self.streams.get_mut(&id)
            && let Some(budget) = &mut open.budgets[direction as usize]
        {
            budget.left = budget.left.saturating_sub(len as u64);
        }
    }

    /// Lets a stream skip the rules, if none apply to it.
    pub(super) fn calm(&self, id: u64) {
        let clear = Rules::default();
        if let Some(open) = self.streams.get(&id)
            && !open.reset
            && open.budgets.iter().all(Option::is_none)
            && self.rules(open.peer).iter().all(|rules| *rules == clear)
        {
            open.slot.touched.store(false, Relaxed);
        }
    }

    /// The streams with a peer, or all.
    pub(super) fn streams_with(&mut self, peer: Option<SocketAddr>) -> impl Iterator<Item = &mut OpenStream> {
        self.streams.values_mut().filter(move |open| peer.is_none() || open.peer == peer)
    }

    /// Removes dropped streams whose last bytes have got through. The caller drops them when it holds no lock.
    fn linger_over(&mut self) -> Vec<Wire> {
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

    /// Removes dropped streams for which there is no room any more.
    fn crowded(&mut self) -> Vec<Wire> {
        let more = self.lingering.len().saturating_sub(MAX_LINGERING);
        let crowded: Vec<_> = self.lingering.drain(..more).collect();
        crowded.iter().for_each(|wire| self.close(wire.id));
        self.stats.forgotten += more as u64;
        crowded
    }
}
