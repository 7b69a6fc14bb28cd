//! The **Replicator** actor synchronizes the node's shared maps, sets, cells and counters with other members.
//! A member that has such a value open is called a *holder* of the value. All four types are stored as
//! last-write-wins maps of bytes, so replication runs no application code.
//!
//! ```text
//!   insert ─► replica ─► write log ══ push, or broadcast ══► holders
//!             │  ▲
//!      file ◄─┘  └── pull of differences ◄── when opening, after a push/pull, or on a holder's request
//! ```
//!
//! The actor only schedules work. One scheduling pass over a map is called a *turn*. Network and disk
//! requests run as tasks, and each task schedules another turn when it finishes. Each turn starts all
//! outstanding work, so no work is lost if the actor or a task panics.
//!
//! The modules describe the parts of the protocol:
//!
//! - `search` finds the holders, and `fill` and `blame` decide whether a copy is synced.
//! - `push` and `broadcasts` send writes, and `pull` repairs differences.
//! - `clocks` describes the effects of clock skew, and `history` those of old files.
//! - `eviction` has the additions for the session store.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use actix::{Actor, Context, Handler, StreamHandler};
use memberlist_protocol::internal::SortedMap;
use memberlist_protocol::membership::Name;

use crate::context::actor_messages::ToReplicator;
use crate::metrics::actor_names::REPLICATOR;
use crate::public_types::{FlushReport, MemberEvent};
use crate::runtime::{Reply, Timer, Wakeup, Wakeups, after, join_all};
use crate::supervisor::Child;

mod absences;
mod blame;
mod broadcasts;
mod budget;
mod clocks;
mod contents;
mod context;
mod eviction;
mod file_state;
mod fill;
mod flush;
mod health;
mod history;
mod holders;
mod job;
mod journal;
pub(crate) mod legacy;
mod loading;
mod options;
pub(crate) mod peer_call;
mod pull;
mod push;
mod refresh;
mod replica;
mod replicas;
mod replication;
mod saving;
mod search;
mod serving;
mod transfer;
pub(crate) mod wire;
mod write_log;
mod writes;

use self::broadcasts::Broadcasts;
use self::contents::Phase;
pub(crate) use self::context::MapsNode;
use self::flush::Ending;
use self::job::Turn;
pub use self::options::MapOptions;
pub(crate) use self::replica::{Replica, Status};
pub(crate) use self::replicas::Replicas;
use self::replication::Replication;

/// The state of Replicator, which survives a restart of the actor.
#[derive(Default)]
pub(crate) struct ReplicatorState {
    /// The open maps, keyed by their IDs (`Replica::number`). Each map is stored with the time at which the
    /// actor must next process it.
    maps: SortedMap<u64, (Rc<Replication>, Option<Instant>)>,
    numbers: SortedMap<Name, u64>,
    broadcasts: Broadcasts,
}

/// The actor that schedules replication for all maps.
pub(crate) struct Replicator {
    node: Rc<MapsNode>,
    state: Rc<RefCell<ReplicatorState>>,
    timer: Timer,
    /// A lock that ensures that only one page of map entries is built at a time. A page is a batch of entries
    /// that is sent to a peer.
    pages: Rc<tokio::sync::Mutex<()>>,
}

impl Replicator {
    pub(crate) fn new(node: Rc<MapsNode>, state: Rc<RefCell<ReplicatorState>>) -> Self {
        Self { node, state, timer: Timer::default(), pages: Rc::default() }
    }

    fn on_message(&self, message: ToReplicator) {
        match message {
            ToReplicator::Advance { map } => self.advance(map),
            ToReplicator::Flush { map, within, reply } => self.flush(map, within, reply),
            ToReplicator::Refresh { map, within, reply } => self.refresh(map, within, reply),
            ToReplicator::LookUp { map, keys, reply } => {
                self.report("lookup", map, reply, async |map| map.look_up(keys).await)
            }
            ToReplicator::Close { map, within, reply } => self.close(map, within, reply),
            ToReplicator::HandOver { within, reply } => self.hand_over(within, reply),
        }
    }

    fn get(&self, number: u64) -> Option<Rc<Replication>> {
        self.state.borrow().maps.get(&number).map(|(map, _)| map.clone())
    }

    /// Returns the named map if it is loaded and open.
    fn find(&self, name: &str) -> Option<Rc<Replication>> {
        let number = *self.state.borrow().numbers.get(name)?;
        self.get(number).filter(|map| map.is_loaded() && !map.replica.status.borrow().is_closed)
    }

    fn maps(&self) -> Vec<Rc<Replication>> {
        let state = self.state.borrow();
        let maps = state.maps.values().map(|(map, _)| map);
        maps.filter(|map| !map.replica.status.borrow().is_closed).cloned().collect()
    }

    /// Starts replicating newly opened maps.
    fn add_new_maps(&self) {
        let state = &mut *self.state.borrow_mut();
        for replica in self.node.replicas.all() {
            state.numbers.insert(replica.name.clone(), replica.number);
            let entry = state.maps.entry(replica.number);
            entry.or_insert_with(|| (Rc::new(Replication::new(self.node.clone(), replica)), None));
        }
    }

    fn advance(&self, number: u64) {
        if self.get(number).is_none() {
            self.add_new_maps();
        }
        let Some(map) = self.get(number) else { return };
        let state = &mut *self.state.borrow_mut();
        if map.replica.status.borrow().is_closed {
            state.maps.remove(&number);
            state.numbers.retain(|_, known| *known != number);
            return;
        }
        let mut turn = Turn::begin();
        // During a burst the map stays marked as scheduled, so that its writers do not wake this thread.
        if !map.is_in_burst(&mut turn) {
            // Do this before reading the log, so that any later write schedules another turn.
            map.replica.begin_turn();
            state.broadcasts.consider(&map);
            map.advance(&mut turn);
        }
        state.maps.insert(number, (map, turn.next));
    }

    fn flush(&self, number: u64, within: Duration, reply: Reply<FlushReport>) {
        self.report("flush", number, reply, async move |map| map.flush(after(within)).await);
    }

    fn refresh(&self, number: u64, within: Duration, reply: Reply<FlushReport>) {
        self.report("refresh", number, reply, async move |map| map.refresh(after(within)).await);
    }

    /// Spawns `task` to serve a request from a map handle, such as a flush. Sends the result
    /// through `reply`. Closing the map or dropping the receiver of `reply` cancels the task.
    fn report<T: 'static>(
        &self,
        task_name: &'static str,
        number: u64,
        mut reply: Reply<T>,
        task: impl AsyncFnOnce(&Replication) -> T + 'static,
    ) {
        let Some(map) = self.get(number) else { return };
        self.node.local.spawn(task_name, async move {
            let report = tokio::select! {
                biased;
                () = reply.closed() => None,
                report = map.unless_closed(task(&map)) => report,
            };
            if let Some(report) = report {
                let _ = reply.send(report);
            }
        });
    }

    fn close(&self, number: u64, within: Duration, reply: Reply<FlushReport>) {
        let Some(map) = self.get(number).filter(|map| !map.replica.status.borrow().is_closed) else { return };
        map.replica.update(|contents, _| contents.phase = Phase::Closing);
        let state = self.state.clone();
        self.node.local.spawn("close", async move {
            send_last_broadcasts(&state, std::slice::from_ref(&map)).await;
            if let Some((report, _)) = map.unless_closed(map.hand_over(within, Ending::Close)).await {
                map.node.replicas.remove(&map.replica);
                let _ = reply.send(report);
            }
        });
    }

    fn hand_over(&self, within: Duration, reply: Reply<Vec<String>>) {
        let mut maps = self.maps();
        maps.retain(|map| map.is_loaded());
        let state = self.state.clone();
        self.node.local.spawn("hand-over", async move {
            send_last_broadcasts(&state, &maps).await;
            let lost = join_all(maps.iter().map(async |map| {
                let (_, is_lost) = map.unless_closed(map.hand_over(within, Ending::Leave)).await?;
                is_lost.then(|| map.name())
            }));
            let _ = reply.send(lost.await.into_iter().flatten().collect());
        });
    }

    /// Processes each map whose timer has expired, and then sets the actor's timer to the earliest remaining
    /// deadline.
    fn tick(&self) {
        let mut turn = Turn::begin();
        let is_due =
            |(number, (_, next)): (&u64, &(_, Option<Instant>))| (*next)?.le(&turn.now).then_some(*number);
        let due: Vec<_> = self.state.borrow().maps.iter().filter_map(is_due).collect();
        for number in due {
            self.node.core.hooks.fail_point(REPLICATOR, "tick");
            self.advance(number);
        }
        let state = &mut *self.state.borrow_mut();
        state.broadcasts.advance(&self.node.messaging, &mut turn);
        self.timer.set(state.maps.values().filter_map(|(_, next)| *next).chain(turn.next).min());
    }
}

/// Immediately broadcasts the unsent writes of `maps`, without waiting for the next broadcast round.
async fn send_last_broadcasts(state: &RefCell<ReplicatorState>, maps: &[Rc<Replication>]) {
    maps.iter().for_each(|map| state.borrow_mut().broadcasts.consider(map));
    for map in maps {
        while state.borrow().broadcasts.is_due(map) {
            state.borrow_mut().broadcasts.send_round(&map.node.messaging);
            if state.borrow().broadcasts.is_due(map) {
                tokio::task::yield_now().await;
            }
        }
    }
}

impl Actor for Replicator {
    type Context = Context<Self>;
}

impl actix::Supervised for Replicator {}

impl Child for Replicator {
    fn boot(&mut self, ctx: &mut Context<Self>) {
        // Before a restart, the actor may have missed a turn or a member event.
        for replica in self.node.replicas.all() {
            replica.begin_turn();
            replica.schedule();
        }
        self.maps().iter().for_each(|map| map.ask_all_members());
        Self::add_stream(
            Wakeups::new(self.node.shared.mailboxes.replicator.clone(), self.timer.clone(), None),
            ctx,
        );
    }
}

impl StreamHandler<Wakeup> for Replicator {
    fn handle(&mut self, _: Wakeup, _: &mut Context<Self>) {
        self.node
            .core
            .turn(REPLICATOR, &self.node.shared.mailboxes.replicator, |message| self.on_message(message));
        self.tick();
    }
}

impl Handler<MemberEvent> for Replicator {
    type Result = ();

    fn handle(&mut self, event: MemberEvent, _: &mut Context<Self>) {
        for map in self.maps() {
            match &event {
                MemberEvent::Joined { member, .. }
                    if member.id != self.node.core.view.borrow().local().id =>
                {
                    map.member_joined(&member.id);
                }
                MemberEvent::Left { member, .. } | MemberEvent::Dead { member, .. } => {
                    map.member_gone(&member.id)
                }
                // A snapshot replaces missed events.
                MemberEvent::Snapshot(_) => map.ask_all_members(),
                _ => {}
            }
            map.replica.schedule();
        }
    }
}
