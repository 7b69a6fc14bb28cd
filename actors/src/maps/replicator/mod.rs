//! The **Replicator** actor runs the [`Replication`] of each open map, and serves the requests of peers.
//!
//! The actor only schedules work. Network and disk requests run as tasks, and each task schedules another turn when it
//! finishes. Each turn starts all outstanding work, so no work is lost if the actor or a task panics.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use actix::{Actor, Context, Handler, StreamHandler};
use memberlist_protocol::internal::SortedMap;
use memberlist_protocol::membership::Name;

use crate::context::actor_messages::ToReplicator;
use crate::metrics::actor_names::REPLICATOR;
use crate::public_types::{FlushReport, MemberEvent};
use crate::runtime::{ResponseSender, Timer, Wakeup, Wakeups, after, join_all};
use crate::supervisor::Child;

mod handoff;
mod health;
pub(crate) mod peer_call;
mod replication;
mod serving;

use self::handoff::HandoffReason;
use self::replication::Replication;
use super::context::MapsContext;
use super::job::Turn;
use super::local_map::contents::Phase;
use super::pushing::broadcasts::Broadcasts;

/// The state of Replicator, which survives a restart of the actor.
#[derive(Default)]
pub(crate) struct ReplicatorState {
    /// The open maps, keyed by their `map_id`.
    maps: SortedMap<u64, ScheduledMap>,
    ids_by_name: SortedMap<Name, u64>,
    broadcasts: Broadcasts,
}

struct ScheduledMap {
    map: Rc<Replication>,
    /// When the map needs its next turn, even if nothing changes in the meantime.
    next_turn: Option<Instant>,
}

/// The actor that schedules replication for all maps.
pub(crate) struct Replicator {
    node: Rc<MapsContext>,
    state: Rc<RefCell<ReplicatorState>>,
    timer: Timer,
    /// A lock that ensures that only one page of map entries is built at a time. A page is a batch of entries
    /// that is sent to a peer.
    page_lock: Rc<tokio::sync::Mutex<()>>,
}

impl Replicator {
    pub(crate) fn new(node: Rc<MapsContext>, state: Rc<RefCell<ReplicatorState>>) -> Self {
        Self { node, state, timer: Timer::default(), page_lock: Rc::default() }
    }

    fn on_message(&self, message: ToReplicator) {
        match message {
            ToReplicator::RunTurn { map_id } => self.run_turn(map_id),
            ToReplicator::Flush { map_id, timeout, responder } => {
                let flush = async move |map: &Replication| map.flusher.flush(after(timeout)).await;
                self.spawn_request("flush", map_id, responder, flush);
            }
            ToReplicator::Refresh { map_id, timeout, responder } => {
                let refresh = async move |map: &Replication| map.search.refresh(after(timeout)).await;
                self.spawn_request("refresh", map_id, responder, refresh);
            }
            ToReplicator::LookUp { map_id, keys, responder } => {
                let look_up = async |map: &Replication| map.puller.eviction.look_up(keys).await;
                self.spawn_request("lookup", map_id, responder, look_up);
            }
            ToReplicator::Close { map_id, timeout, responder } => self.close(map_id, timeout, responder),
            ToReplicator::HandOver { timeout, responder } => self.hand_over(timeout, responder),
        }
    }

    fn get(&self, map_id: u64) -> Option<Rc<Replication>> {
        self.state.borrow().maps.get(&map_id).map(|scheduled| scheduled.map.clone())
    }

    /// Returns the named map if it is loaded and has not been closed.
    fn find(&self, name: &str) -> Option<Rc<Replication>> {
        let map_id = *self.state.borrow().ids_by_name.get(name)?;
        self.get(map_id).filter(|map| map.saver.is_loaded() && !map.core.local.is_closed())
    }

    /// Returns the maps that have not been closed.
    fn maps(&self) -> Vec<Rc<Replication>> {
        let state = self.state.borrow();
        let maps = state.maps.values().map(|scheduled| &scheduled.map);
        maps.filter(|map| !map.core.local.is_closed()).cloned().collect()
    }

    /// Starts replicating newly opened maps.
    fn add_new_maps(&self) {
        let state = &mut *self.state.borrow_mut();
        for local_map in self.node.local_maps.all() {
            state.ids_by_name.insert(local_map.name.clone(), local_map.map_id);
            state.maps.entry(local_map.map_id).or_insert_with(|| {
                let map = Replication::new(self.node.clone(), local_map);
                ScheduledMap { map: Rc::new(map), next_turn: None }
            });
        }
    }

    /// Starts the work that is due for a map, or forgets the map if it has been closed.
    fn run_turn(&self, map_id: u64) {
        // A newly opened map makes itself known by requesting its first turn.
        if self.get(map_id).is_none() {
            self.add_new_maps();
        }
        let Some(map) = self.get(map_id) else { return };

        let state = &mut *self.state.borrow_mut();
        if map.core.local.is_closed() {
            state.maps.remove(&map_id);
            state.ids_by_name.retain(|_, id| *id != map_id);
            return;
        }

        let mut turn = Turn::begin();
        // During a burst the map stays marked as scheduled, so that its writers do not wake this thread.
        let is_postponed = map.postpone_during_burst(&mut turn);
        if !is_postponed {
            // Do this before reading the log, so that any later write schedules another turn.
            map.core.local.begin_turn();
            state.broadcasts.enqueue_if_needed(&map.pusher);
            map.advance(&mut turn);
        }
        state.maps.insert(map_id, ScheduledMap { map, next_turn: turn.next });
    }

    /// Spawns `task` to serve a request from a map handle, such as a flush. Sends the result
    /// through `responder`. Closing the map or dropping the receiver of `responder` cancels the task.
    fn spawn_request<T: 'static>(
        &self,
        task_name: &'static str,
        map_id: u64,
        mut responder: ResponseSender<T>,
        task: impl AsyncFnOnce(&Replication) -> T + 'static,
    ) {
        let Some(map) = self.get(map_id) else { return };
        self.node.local.spawn(task_name, async move {
            let response = tokio::select! {
                biased;
                () = responder.closed() => None,
                response = map.core.unless_closed(task(&map)) => response,
            };
            if let Some(response) = response {
                let _ = responder.send(response);
            }
        });
    }

    /// Rejects further writes to a map, hands the map off to another member, and then frees it.
    fn close(&self, map_id: u64, within: Duration, responder: ResponseSender<FlushReport>) {
        let Some(map) = self.get(map_id) else { return };
        if map.core.local.is_closed() {
            return;
        }
        map.core.local.update(|contents, _| contents.phase = Phase::Closing);

        let state = self.state.clone();
        self.node.local.spawn("close", async move {
            send_last_broadcasts(&state, std::slice::from_ref(&map)).await;
            let handoff = map.core.unless_closed(map.hand_over(within, HandoffReason::Close)).await;
            if let Some(handoff) = handoff {
                map.core.node.local_maps.remove(&map.core.local);
                let _ = responder.send(handoff.report);
            }
        });
    }

    /// Hands off all maps because the node is leaving. Responds with the names of the maps that will be lost.
    fn hand_over(&self, within: Duration, responder: ResponseSender<Vec<String>>) {
        let mut maps = self.maps();
        maps.retain(|map| map.saver.is_loaded());

        let state = self.state.clone();
        self.node.local.spawn("hand-over", async move {
            send_last_broadcasts(&state, &maps).await;
            let handoffs = maps.iter().map(async |map| {
                let handoff = map.core.unless_closed(map.hand_over(within, HandoffReason::Leave)).await?;
                handoff.is_lost.then(|| map.core.name())
            });
            let lost_names = join_all(handoffs).await.into_iter().flatten().collect();
            let _ = responder.send(lost_names);
        });
    }

    /// Runs the turns and the broadcast round that are due, and then sets the actor's timer to the earliest
    /// remaining deadline.
    fn tick(&self) {
        let mut turn = Turn::begin();
        for map_id in self.due_map_ids(turn.now) {
            self.node.core.hooks.fail_point(REPLICATOR, "tick");
            self.run_turn(map_id);
        }

        let state = &mut *self.state.borrow_mut();
        state.broadcasts.advance(&self.node.messaging, &mut turn);

        let map_deadlines = state.maps.values().filter_map(|scheduled| scheduled.next_turn);
        let earliest_deadline = map_deadlines.chain(turn.next).min();
        self.timer.set(earliest_deadline);
    }

    fn due_map_ids(&self, now: Instant) -> Vec<u64> {
        let state = self.state.borrow();
        state
            .maps
            .iter()
            .filter(|(_, scheduled)| scheduled.next_turn.is_some_and(|time| time <= now))
            .map(|(map_id, _)| *map_id)
            .collect()
    }
}

/// Immediately broadcasts the unsent writes of `maps`, without waiting for the next broadcast round.
async fn send_last_broadcasts(state: &RefCell<ReplicatorState>, maps: &[Rc<Replication>]) {
    for map in maps {
        state.borrow_mut().broadcasts.enqueue_if_needed(&map.pusher);
    }

    // A round has a limited size, so a map may need several rounds. Other tasks run between them.
    for map in maps {
        while state.borrow().broadcasts.is_queued(&map.pusher) {
            state.borrow_mut().broadcasts.send_round(&map.core.node.messaging);
            if state.borrow().broadcasts.is_queued(&map.pusher) {
                tokio::task::yield_now().await;
            }
        }
    }
}

impl Actor for Replicator {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        // Before a restart, the actor may have missed a turn or a member event. `begin_turn` forgets a request for a
        // turn that may have been lost, so that `schedule` sends a new one.
        for local_map in self.node.local_maps.all() {
            local_map.begin_turn();
            local_map.schedule();
        }
        for map in &self.maps() {
            map.search.ask_all_members();
        }

        let inbox = self.node.shared.mailboxes.replicator.clone();
        let wakeups = Wakeups::new(inbox, self.timer.clone(), None);
        Self::add_stream(wakeups, ctx);
    }
}

impl actix::Supervised for Replicator {}

impl Child for Replicator {}

impl StreamHandler<Wakeup> for Replicator {
    fn handle(&mut self, _: Wakeup, _: &mut Context<Self>) {
        let inbox = &self.node.shared.mailboxes.replicator;
        self.node.core.turn(REPLICATOR, inbox, |message| self.on_message(message));
        self.tick();
    }
}

impl Handler<MemberEvent> for Replicator {
    type Result = ();

    fn handle(&mut self, event: MemberEvent, _: &mut Context<Self>) {
        for map in self.maps() {
            match &event {
                MemberEvent::Joined { member, .. } => {
                    let is_this_node = member.id == self.node.core.view.borrow().local().id;
                    if !is_this_node {
                        map.search.ask_member(&member.id);
                    }
                }
                MemberEvent::Left { member, .. } | MemberEvent::Dead { member, .. } => {
                    map.search.stop_asking(&member.id);
                }
                // A snapshot replaces missed events.
                MemberEvent::Snapshot(_) => map.search.ask_all_members(),
                _ => {}
            }
            map.core.local.schedule();
        }
    }
}
