//! The actor that replicates the registry. It broadcasts local changes and pulls missing entries from peers.
//!
//! ```text
//!   register, drop ──► changes ──► broadcast ──► apply ──┬─► done
//!                                                        └─► gap in the sequence: pull from the sender
//!   push/pull ──► digest of versions by node ──► the peer is ahead: pull from the peer
//!   a member returns ──► pull from a returned member, and announce the version if it may have missed a change
//! ```

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::internal::{
    LibraryHandlers, broadcast_now, now, start_supervisor, update_registry_metrics,
};
use actix_memberlist::supervisor::{Child, Event, RestartPolicy, Supervisor};
use actix_memberlist::{
    AskError, BeforeLeave, Cause, Cluster, Export, MemberEvent, Merge, NodeId, NotSent, PeerMessage, Pinged,
    Replay, SendError, SharedState, Stopped, View, from_bytes, to_bytes,
};
use serde::{Deserialize, Serialize};

use super::availability;
use super::entry::Ended;
use super::inner::Inner;
use super::replica::{Event as Happened, NodeVersion, Registry, Transition, Update};

mod broadcast;
mod known;
mod past_claims;
#[cfg(test)]
pub(crate) mod released;
mod upkeep;

use self::broadcast::{Changes, announce_if_missed, broadcast_changes};
pub use self::known::NotKnown;
use self::past_claims::PullClaims;
use self::upkeep::yield_after;

/// The interval between two ticks, in which the replication actor does its periodic work.
const TICK_INTERVAL: Duration = Duration::from_millis(250);

/// The maximum time that startup waits for the registry entries of peers, in ticks.
const STARTUP_TICKS: u32 = 12;

/// The number of ticks to wait for a new member to announce its registry entries. After that, this node pulls
/// the entries itself.
const ANNOUNCE_TICKS: u32 = 3;

/// A joining member that has been running for longer may come from the other side of a partition.
const MAX_JOIN_TIME: Duration = Duration::from_secs(5);

/// The timeout for a registry replication request to a peer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A request for the registry updates that the sender is missing. The request covers the nodes listed in
/// `known`, or all nodes if `of_all` is set.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Missing")]
#[peer_message(kind = "services.pull/1")]
pub(crate) struct Pull {
    known: Vec<NodeVersion>,
    of_all: bool,
}

#[derive(MessageResponse, Serialize, Deserialize)]
pub(crate) struct Missing {
    updates: Vec<Update>,
    more: bool,
}

/// The version of the sender's copy of each node's registry entries. This digest is included in every
/// push/pull exchange.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "services.digest/1")]
struct Digest(Vec<NodeVersion>);

/// Asks a node how long one of its topic hubs has been open. The field is the hub's registration number.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Option<Duration>")]
#[peer_message(kind = "services.open_for/1")]
pub(crate) struct OpenFor(pub(crate) u64);

/// Starts the actor that replicates the registry. The actor runs on the node's thread.
pub(crate) fn start(inner: &Arc<Inner>) -> Result<(), Stopped> {
    let node = inner.node.upgrade().ok_or(Stopped)?;
    let (inner, weak) = (inner.clone(), node.downgrade());
    // Create the guard outside the task, because the task may be dropped before its first poll.
    let end = ShutdownGuard(inner.clone());
    node.spawn(async move {
        let _end = end;
        // Restart without limit. If the registry ended on a running node, peers would keep its entries and
        // claims.
        let policy = RestartPolicy::forever();
        let Some(node) = weak.upgrade() else { return };
        let supervisor = start_supervisor(&node, policy, |event| match event {
            Event::Restarted { panic, .. } | Event::TaskPanicked { panic, .. } => {
                tracing::error!(%panic, "service registry panicked; restarting");
            }
            event => tracing::error!(?event, "service registry supervisor reported an event"),
        });
        let exchange = supervise(&supervisor, &inner);
        let subscribed = subscribe(&node, &exchange);
        drop(node);
        if subscribed.is_ok() {
            let reason = supervisor.ended().await;
            tracing::error!(?reason, "service registry stopped because its supervisor ended");
        }
    })
}

/// A guard that ends all watches, pending waits and registrations when it is dropped at node shutdown.
struct ShutdownGuard(Arc<Inner>);

impl Drop for ShutdownGuard {
    fn drop(&mut self) {
        let mut state = self.0.write();
        state.closed = true;
        state.watchers.close();
        let (ends, own) = (std::mem::take(&mut state.ends), std::mem::take(&mut state.own));
        drop(state);
        self.0.started_up.send_replace(true);
        self.0.complete.send_replace(true);
        drop((ends, own));
    }
}

fn supervise(supervisor: &Supervisor, inner: &Arc<Inner>) -> Addr<Exchange> {
    let inner = Arc::downgrade(inner);
    supervisor.supervise("services", 64, move || Exchange { inner: inner.clone(), ..Exchange::default() })
}

fn subscribe(node: &Cluster, exchange: &Addr<Exchange>) -> Result<(), Stopped> {
    let library = LibraryHandlers(node);
    library.serve_from::<Changes>(exchange.clone().recipient())?.detach();
    library.serve::<Pull>(exchange.clone().recipient())?.detach();
    library.serve_from::<known::HasChanges>(exchange.clone().recipient())?.detach();
    library.serve::<PullClaims>(exchange.clone().recipient())?.detach();
    library.serve::<OpenFor>(exchange.clone().recipient())?.detach();
    node.subscribe(exchange.clone().recipient(), Replay::Snapshot)?.detach();
    node.before_leave(exchange.clone().recipient());
    node.subscribe_pings(exchange.clone().recipient())?.detach();
    // The HashiCorp wire protocol has no typed messages, and its single shared state belongs to the
    // application.
    if !matches!(broadcast_now(node, &Changes { first: 1, changes: Vec::new() }), Err(SendError::Untyped(_)))
    {
        node.share(exchange.clone())?.detach();
    }
    Ok(())
}

#[derive(Default)]
pub(crate) struct Exchange {
    inner: Weak<Inner>,
    /// Whether a pull request is in flight. `catching_up` is also set if the request is a catch-up after this
    /// node lost contact with its peers.
    pulling: bool,
    catching_up: bool,
    ticks: u32,
    /// The number of consecutive ticks with at least one unconfirmed member. A member is unconfirmed until
    /// this node knows that its copy of the member's registry entries is up to date.
    unconfirmed_ticks: u32,
    /// Whether the next slice of [`settle`](Self::settle) is scheduled. `is_withdrawing` is the same for
    /// [`withdraw_stopped`](Self::withdraw_stopped).
    is_settling: bool,
    is_withdrawing: bool,
    /// Set when a suspected or dead member is alive again. Holds that member and the time at which contact
    /// was lost (the earliest time, if several members have returned). On the next tick, this node asks the
    /// member which claims have ended since that time.
    away: Option<(NodeId, Instant)>,
}

impl Actor for Exchange {
    type Context = Context<Self>;
}

impl Supervised for Exchange {}

impl Child for Exchange {
    fn boot(&mut self, ctx: &mut Context<Self>) {
        ctx.run_later(TICK_INTERVAL, Self::tick);
        self.settle(ctx);
        if let Some(inner) = self.inner.upgrade() {
            ctx.spawn(availability::watch(inner.clone()).into_actor(self));
            ctx.spawn(broadcast_changes(inner).into_actor(self));
        }
    }
}

impl Exchange {
    fn tick(&mut self, ctx: &mut Context<Self>) {
        let Some(inner) = self.inner.upgrade() else { return };
        self.ticks += 1;
        let state = inner.read();
        let size =
            [state.registry.len(), state.registry.bytes(), state.registry.max_bytes].map(|size| size as u64);
        let alone = state.registry.members() <= 1;
        self.unconfirmed_ticks =
            if state.registry.unconfirmed().is_empty() { 0 } else { self.unconfirmed_ticks + 1 };
        drop(state);
        if !self.is_withdrawing {
            self.withdraw_stopped(0, ctx);
        }
        if self.ticks.is_multiple_of(40) {
            inner.write().forget(now());
        }
        let Some(node) = inner.node.upgrade().filter(Cluster::is_running) else { return ctx.stop() };
        update_registry_metrics(&node, |metrics| [metrics.entries, metrics.bytes, metrics.budget] = size);
        // A node that is still trying to join does not count as alone.
        let is_first = || node.join_state().is_ready();
        if alone && (self.ticks >= STARTUP_TICKS || self.ticks > 1 && is_first()) {
            self.complete(true);
        }
        if self.ticks >= STARTUP_TICKS {
            inner.started_up.send_if_modified(|ready| !std::mem::replace(ready, true));
        }
        if let Some((returned, since)) = self.away.take() {
            self.pull_claims(&returned, Some(since), ctx);
        }
        self.catch_up(&inner, ctx);
        availability::update_mark(&inner);
        inner.extensions.iter().for_each(|extension| extension.on_tick(&node));
        self.pull(None, ctx);
        ctx.run_later(TICK_INTERVAL, Self::tick);
    }

    /// Pulls all registry entries from a peer. Called when this node regains contact with the cluster,
    /// because it missed all broadcasts while it was disconnected.
    fn catch_up(&mut self, inner: &Inner, ctx: &mut Context<Self>) {
        if self.pulling {
            return;
        }
        self.catching_up = false;
        if inner.is_up_to_date() || !inner.node.upgrade().is_some_and(|node| node.is_in_touch()) {
            return;
        }
        let state = inner.read();
        let others: Vec<NodeId> = state.registry.digest().iter().map(NodeVersion::id).collect();
        let others: Vec<_> = others.into_iter().filter(|id| *id != state.id).collect();
        drop(state);
        match others.get(self.ticks as usize % others.len().max(1)) {
            Some(other) => {
                self.catching_up = true;
                self.pull(Some(other), ctx);
            }
            // No peer has registered anything.
            None => {
                inner.read().report(&Transition::Reconnected);
                inner.behind.store(false, Relaxed);
            }
        }
    }

    /// Records whether this node has received the registry entries of all peers. When the flag changes to
    /// `true`, wakes the tasks that are waiting for those entries.
    fn complete(&self, is_complete: bool) {
        let Some(inner) = self.inner.upgrade() else { return };
        // A claim that is not visible yet could be taken. A later tick completes the registry.
        if is_complete && !inner.read().registry.shows_all_members() {
            return;
        }
        if inner.complete.send_if_modified(|complete| std::mem::replace(complete, is_complete) != is_complete)
            && is_complete
        {
            inner.started_up.send_replace(true);
            inner.read().notify_all_claimants();
        }
    }

    /// Pulls any missing registry entries from a peer. If given, `first` is a peer that is known to have
    /// newer entries than this node.
    fn pull(&mut self, first: Option<&NodeId>, ctx: &mut Context<Self>) {
        let Some(inner) = self.inner.upgrade().filter(|_| !self.pulling) else { return };
        let Some(node) = inner.node.upgrade() else { return };
        let state = inner.read();
        let (incomplete, unconfirmed) = (state.registry.incomplete(), state.registry.unconfirmed());
        let everything = !*inner.complete.borrow();
        if everything && incomplete.is_empty() && unconfirmed.is_empty() && state.registry.members() > 1 {
            drop(state);
            // Every member has either sent its entries or has no registry.
            return self.complete(true);
        }
        // Spread the requests, so that not all nodes pull from the same peer.
        let any = |nodes: &[NodeId]| {
            let at = (state.id.run() ^ u64::from(self.ticks)) as usize % nodes.len().max(1);
            nodes.get(at).cloned()
        };
        let of_all = everything || first.is_some();
        let about = if incomplete.is_empty() { &unconfirmed } else { &incomplete };
        let asks = of_all || !incomplete.is_empty() || self.unconfirmed_ticks >= ANNOUNCE_TICKS;
        let Some(to) = first.cloned().or_else(|| any(about)).filter(|_| asks) else { return };
        let known = if of_all { state.registry.all_known() } else { state.registry.known(about) };
        // A response that covers all nodes also covers the unconfirmed nodes.
        let about = if of_all { unconfirmed } else { about.clone() };
        let announced = state.registry.announced(&to);
        drop(state);
        let Some(peer) = node.peer(&to) else { return };
        let pull = Pull { known, of_all };
        self.pulling = true;
        let answered = async move { peer.ask(&pull, REQUEST_TIMEOUT).await }.into_actor(self);
        ctx.spawn(
            answered.map(move |answer, this, ctx| this.answered((&to, announced), &about, answer, ctx)),
        );
    }

    fn answered(
        &mut self,
        (from, announced): (&NodeId, u64),
        about: &[NodeId],
        answer: Result<Missing, AskError>,
        ctx: &mut Context<Self>,
    ) {
        self.pulling = false;
        let Some(inner) = self.inner.upgrade() else { return };
        let was_unconfirmed = inner.read().registry.unconfirmed().contains(from);
        match answer {
            Ok(Missing { updates, more }) => {
                let own = inner.read().id.clone();
                let made_progress = inner.change(|registry, events| {
                    let mut made_progress = false;
                    for update in updates.into_iter().filter(|update| update.id() != own) {
                        made_progress |= registry.update(update, events);
                    }
                    if !more {
                        about.iter().for_each(|node| registry.confirm(node, events));
                    } else if !made_progress {
                        // The peer has sent its own entries, but is still missing the entries of other nodes.
                        registry.confirm(from, events);
                    }
                    made_progress
                });
                match (more, made_progress) {
                    (true, true) => self.pull(Some(from), ctx),
                    // Try another peer without waiting for the next tick.
                    (true, false) if was_unconfirmed => self.pull(None, ctx),
                    (true, false) => {}
                    (false, _) => {
                        inner.change(|registry, _| registry.has_all_of(from, announced));
                        if std::mem::take(&mut self.catching_up) {
                            inner.read().report(&Transition::Reconnected);
                            inner.behind.store(false, Relaxed);
                        }
                        if !*inner.complete.borrow() {
                            self.pull_claims(from, None, ctx);
                        }
                    }
                }
            }
            // The peer has no registry, or the wire protocol has no typed messages.
            Err(
                AskError::NotSent(NotSent::Never(Cause::NoHandler)) | AskError::Send(SendError::Untyped(_)),
            ) => {
                inner.change(|registry, events| registry.confirm(from, events));
                if was_unconfirmed {
                    self.pull(None, ctx);
                }
            }
            // The next tick retries with another peer.
            Err(error) => tracing::debug!(%from, %error, "failed to pull registry entries"),
        }
    }

    fn change<T>(&self, change: impl FnOnce(&mut Registry, &mut Vec<Happened>) -> T) -> Option<T> {
        self.inner.upgrade().map(|inner| inner.change(change))
    }
}

impl Handler<Pull> for Exchange {
    type Result = Missing;
    fn handle(&mut self, m: Pull, ctx: &mut Context<Self>) -> Missing {
        let Some(inner) = self.inner.upgrade() else { return Missing { updates: Vec::new(), more: true } };
        let (updates, more) = inner.read().registry.missing(&m.known, m.of_all);
        yield_after(updates.iter().map(Update::len).sum(), ctx);
        // A node whose own registry is incomplete must not report the response as complete.
        Missing { updates, more: more || m.of_all && !*inner.complete.borrow() }
    }
}

impl Handler<MemberEvent> for Exchange {
    type Result = ();
    fn handle(&mut self, event: MemberEvent, ctx: &mut Context<Self>) {
        let Some(inner) = self.inner.upgrade() else { return };
        let at = now();
        let Some(own) = inner.node.upgrade().map(|node| node.view().local().id.clone()) else { return };
        if own != inner.read().id {
            let mut state = inner.write();
            let removed = state.become_instance(own.clone());
            inner.finish(state, removed);
        }
        let Some(view) = inner.node.upgrade().map(|node| node.view()) else { return };
        let change = inner.write().reachability.apply_event(&event, &view, at);
        if let Some(since) = change.returned
            && let Some(member) = event.member()
        {
            let since = self.away.take().map_or(since, |(_, known)| known.min(since));
            self.away = Some((member.id.clone(), since));
            announce_if_missed(&inner, &member.id);
        }
        let was_alone = inner.read().registry.members() <= 1;
        // Until the startup is over, there are no subscribers.
        if let MemberEvent::Joined { member, .. } = &event
            && *inner.started_up.borrow()
            && let Some((node, started)) = inner.node.upgrade().zip(member.started())
            && node.now().duration_since(started).is_ok_and(|age| age > MAX_JOIN_TIME)
        {
            inner.read().report(&Transition::Reconnected);
        }
        match event {
            MemberEvent::Snapshot(view) => {
                inner.change(|registry, events| {
                    let gone = registry.present_nodes().filter(|id| **id != own && !is_present(&view, id));
                    let gone: Vec<_> = gone.cloned().collect();
                    gone.iter().for_each(|id| registry.gone(id, Ended::NodeDead, at, events));
                    view.alive().for_each(|member| registry.present(&member.id, at, events));
                });
                let mut state = inner.write();
                view.alive()
                    .for_each(|member| state.set_unreachable(&member.id, view.is_unreachable(member.name())));
            }
            // The local entries stay in the local registry while this node is not a member.
            event if event.member().is_some_and(|member| member.name() == own.name()) => {}
            MemberEvent::Left { member, .. } => {
                inner.change(|registry, events| registry.gone(&member.id, Ended::NodeLeft, at, events));
            }
            MemberEvent::Dead { member, .. } => {
                inner.change(|registry, events| registry.gone(&member.id, Ended::NodeDead, at, events));
            }
            MemberEvent::Joined { member, .. } | MemberEvent::Refuted { member, .. } => {
                inner.change(|registry, events| registry.present(&member.id, at, events));
                inner.write().set_unreachable(&member.id, false);
            }
            MemberEvent::Unreachable { member, .. } => inner.write().set_unreachable(&member.id, true),
            // This may be a new suspicion, after a refutation that this node missed.
            MemberEvent::Suspected { member, .. } => inner.write().set_unreachable(&member.id, false),
            _ => {}
        }
        if let Some(since) = change.partitioned_since {
            inner.renumber_claims(since);
        }
        self.settle(ctx);
        // The first peers have appeared, and they do not have this node's entries yet.
        if was_alone && inner.read().registry.members() > 1 {
            self.complete(false);
            let mut state = inner.write();
            (state.unsent, state.announces) = (1, true);
            inner.finish(state, Vec::new());
            self.pull(None, ctx);
        }
    }
}

fn is_present(view: &View, id: &NodeId) -> bool {
    view.get(id.name()).is_some_and(|member| member.id == *id && member.state.is_present())
}

impl Handler<BeforeLeave> for Exchange {
    type Result = ResponseActFuture<Self, ()>;
    fn handle(&mut self, leave: BeforeLeave, _: &mut Context<Self>) -> Self::Result {
        let inner = self.inner.upgrade();
        let stopped = async move {
            let Some(inner) = inner else { return };
            let node = inner.read().id.clone();
            for extension in inner.extensions.iter() {
                extension.before_leave(node.clone(), leave).await;
            }
        };
        Box::pin(stopped.into_actor(self))
    }
}

impl Handler<Pinged> for Exchange {
    type Result = ();
    fn handle(&mut self, pinged: Pinged, _: &mut Context<Self>) {
        if let Some(inner) = self.inner.upgrade() {
            let mut state = inner.write();
            state.reachability.answered(&pinged.member.id, now());
            let known = state.round_trips.entry(pinged.member.id.clone()).or_insert(pinged.rtt);
            *known = (*known * 7 + pinged.rtt) / 8;
        }
    }
}

impl Handler<OpenFor> for Exchange {
    type Result = Option<Duration>;
    fn handle(&mut self, OpenFor(hub): OpenFor, _: &mut Context<Self>) -> Option<Duration> {
        let inner = self.inner.upgrade()?;
        inner.read().own.get(&hub).map(|own| now().saturating_duration_since(own.since))
    }
}

impl SharedState for Exchange {
    const KEY: &'static str = "services/1";
}

impl Handler<Export> for Exchange {
    type Result = MessageResult<Export>;
    fn handle(&mut self, _: Export, _: &mut Context<Self>) -> Self::Result {
        let digest = self.inner.upgrade().map(|inner| inner.read().registry.digest());
        let digest = digest.filter(|digest| !digest.is_empty());
        MessageResult(digest.and_then(|digest| to_bytes(&Digest(digest)).ok()).unwrap_or_default())
    }
}

impl Handler<Merge> for Exchange {
    type Result = ();
    fn handle(&mut self, merge: Merge, ctx: &mut Context<Self>) {
        let Ok(Digest(theirs)) = from_bytes(&merge.state) else { return };
        let Some(own) = self.inner.upgrade().map(|inner| inner.read().id.clone()) else { return };
        // No peer can have a newer version of this node's own entries.
        let theirs: Vec<_> = theirs.into_iter().filter(|known| known.id() != own).collect();
        if self.change(|registry, _| registry.is_behind(&theirs)) == Some(true) {
            self.pull(Some(&merge.from), ctx);
        }
    }
}
