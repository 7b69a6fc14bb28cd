//! The actor that replicates the registry. It broadcasts local changes and pulls missing entries from peers.
//!
//! ```text
//!   register, drop ──► changes ──► broadcast ──► apply ──┬─► done
//!                                                        └─► gap in the sequence: pull from the sender
//!   push/pull ──► digest of versions by node ──► the peer is ahead: pull from the peer
//!   a member returns ──► pull from a returned member, and announce the version if it may have missed a change
//! ```
//!
//! Each node numbers the changes to its own entries, and the latest number is the *version* of those entries. A
//! push/pull is the periodic state exchange of the membership protocol. This file uses these further terms:
//!
//! - A member is *unconfirmed* until this node knows that its copy of the member's entries is up to date.
//! - A member is *incomplete* if this node knows that its copy lacks some of the member's changes.
//! - The registry is *complete* once this node has received the entries of all peers, after it has started or joined.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::delegate_hooks::Pinged;
use actix_memberlist::internal::{
    LibraryHandlers, broadcast_now, now, spawn, start_supervisor, update_registry_metrics,
};
use actix_memberlist::supervisor::{Child, Event, RestartPolicy, Supervisor};
use actix_memberlist::{
    AskError, BeforeLeave, Cause, Cluster, Export, Member, MemberEvent, Merge, NodeId, NotSent, PeerMessage,
    Replay, SendError, SharedState, Stopped, View, from_bytes, to_bytes,
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::availability;
use super::entry::Ended;
use super::replica::{NodeVersion, Transition, Update};
use super::shared::Registry;
use super::state::State;

mod broadcast;
mod known;
mod past_claims;
mod path_test;
#[cfg(test)]
pub(crate) mod released;
mod upkeep;

use self::broadcast::{Changes, announce_if_missed, broadcast_changes};
pub use self::known::NotKnown;
use self::past_claims::PullClaims;
pub(crate) use self::path_test::test_path;
use self::upkeep::yield_if_many;

/// The interval between two ticks, in which the replication actor does its periodic work.
const TICK_INTERVAL: Duration = Duration::from_millis(250);

/// The maximum time that startup waits for the registry entries of peers, in ticks.
const STARTUP_TICKS: u32 = 12;

/// The number of ticks to wait for a new member to announce its registry entries. After that, this node pulls
/// the entries itself.
const ANNOUNCE_TICKS: u32 = 3;

/// The number of ticks between two removals of expired and unused state.
const FORGET_TICKS: u32 = 40;

/// The capacity of the replication actor's mailbox, in messages.
const MAILBOX_CAPACITY: usize = 64;

/// A joining member that has been running for longer than this may come from the other side of a partition.
const MAX_JOIN_TIME: Duration = Duration::from_secs(5);

/// The timeout for a registry replication request to a peer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A request for the registry updates that the sender is missing. The request covers the nodes listed in
/// `known`, or all nodes if `of_all` is set.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Missing")]
#[peer_message(library, kind = "services.pull/1")]
pub(crate) struct Pull {
    known: Vec<NodeVersion>,
    of_all: bool,
}

/// The response to a [`Pull`].
#[derive(MessageResponse, Serialize, Deserialize)]
pub(crate) struct Missing {
    updates: Vec<Update>,
    /// Whether the requesting node may still lack entries after it has applied `updates`.
    more: bool,
}

/// The version of the sender's copy of each node's registry entries. This digest is included in every
/// push/pull exchange.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(library, kind = "services.digest/1")]
struct Digest(Vec<NodeVersion>);

/// Asks a node how long one of its topic hubs has been open. The field is the hub's registration number.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Option<Duration>")]
#[peer_message(library, kind = "services.open_for/1")]
pub(crate) struct OpenFor(pub(crate) u64);

/// Starts the actor that replicates the registry. The actor runs on the node's thread.
pub(crate) fn start(registry: &Arc<Registry>) -> Result<(), Stopped> {
    let node = registry.node.upgrade().ok_or(Stopped)?;
    let registry = registry.clone();

    // Create the guard outside the task, because the task may be dropped before its first poll.
    let shutdown_guard = ShutdownGuard { registry: registry.clone() };
    spawn(&node, async move {
        let _shutdown_guard = shutdown_guard;
        let Some(node) = registry.node.upgrade() else { return };

        // Restart without limit. If the registry ended on a running node, peers would keep its entries and
        // claims.
        let supervisor = start_supervisor(&node, RestartPolicy::forever(), log_supervisor_event);
        let exchange = supervise(&supervisor, &registry);
        let subscribed = subscribe(&node, &exchange);
        drop(node);

        if subscribed.is_ok() {
            let reason = supervisor.ended().await;
            tracing::error!(?reason, "service registry stopped because its supervisor ended");
        }
    })
}

fn log_supervisor_event(event: Event) {
    match event {
        Event::Restarted { panic, .. } | Event::TaskPanicked { panic, .. } => {
            tracing::error!(%panic, "service registry panicked; restarting");
        }
        event => tracing::error!(?event, "service registry supervisor reported an event"),
    }
}

/// A guard that ends all watches, pending waits and registrations when it is dropped at node shutdown.
struct ShutdownGuard {
    registry: Arc<Registry>,
}

impl Drop for ShutdownGuard {
    fn drop(&mut self) {
        let mut state = self.registry.write();
        state.is_closed = true;
        state.watchers.close();
        let end_waiters = std::mem::take(&mut state.end_waiters);
        let local_actors = std::mem::take(&mut state.local_actors);
        drop(state);

        // No task may keep waiting for a startup that will never finish.
        self.registry.has_started_up.send_replace(true);
        self.registry.is_complete.send_replace(true);
        drop(end_waiters);
        // Dropping an actor runs application code, so the lock must have been released.
        drop(local_actors);
    }
}

fn supervise(supervisor: &Supervisor, registry: &Arc<Registry>) -> Addr<Exchange> {
    let registry = Arc::downgrade(registry);
    let create = move || Exchange { registry: registry.clone(), ..Exchange::default() };
    supervisor.supervise("services", MAILBOX_CAPACITY, create)
}

/// Subscribes the actor to the messages of peers and to the events of the node.
fn subscribe(node: &Cluster, exchange: &Addr<Exchange>) -> Result<(), Stopped> {
    let library = LibraryHandlers(node);
    library.serve_from::<Changes>(exchange.clone().recipient())?.detach();
    library.serve::<Pull>(exchange.clone().recipient())?.detach();
    library.serve_from::<known::HasChanges>(exchange.clone().recipient())?.detach();
    library.serve_from::<path_test::PathTest>(exchange.clone().recipient())?.detach();
    library.serve::<PullClaims>(exchange.clone().recipient())?.detach();
    library.serve::<OpenFor>(exchange.clone().recipient())?.detach();

    node.subscribe(exchange.clone().recipient(), Replay::Snapshot)?.detach();
    library.before_leave(exchange.clone().recipient());
    node.subscribe_pings(exchange.clone().recipient())?.detach();

    // An empty broadcast announces this node to its peers. It also reveals the HashiCorp wire protocol, which has
    // no typed messages, and whose single shared state belongs to the application.
    let announcement = Changes { first: 1, changes: Vec::new() };
    let is_untyped = matches!(broadcast_now(node, &announcement), Err(SendError::Untyped(_)));
    if !is_untyped {
        library.share(exchange.clone())?.detach();
    }
    Ok(())
}

#[derive(Default)]
pub(crate) struct Exchange {
    registry: Weak<Registry>,
    /// Whether a pull request is in flight.
    is_pulling: bool,
    /// Whether the pull requests are a [catch-up](Self::catch_up) after this node lost contact with its peers.
    is_catching_up: bool,
    ticks: u32,
    /// The number of consecutive ticks with at least one unconfirmed member.
    unconfirmed_ticks: u32,
    /// Whether the next slice of [`settle`](Self::settle) is scheduled.
    is_settling: bool,
    /// Whether the next slice of [`withdraw_stopped`](Self::withdraw_stopped) is scheduled.
    is_withdrawing: bool,
    /// On the next tick, this node asks this member which claims have ended while there was no contact.
    returned_member: Option<ReturnedMember>,
}

/// A member that is alive again after it was suspected or dead.
struct ReturnedMember {
    id: NodeId,
    /// When contact was lost. If several members have returned since the last tick, this is the earliest time.
    lost_since: Instant,
}

/// The members whose entries this node may lack.
struct OutdatedMembers {
    incomplete: Vec<NodeId>,
    unconfirmed: Vec<NodeId>,
}

/// The details of a [`Pull`] that this node needs in order to apply the response.
struct PendingPull {
    peer: NodeId,
    /// The highest announced version of the peer's own entries, at the time of the request.
    announced_version: u64,
    /// The members that a final response confirms.
    members_to_confirm: Vec<NodeId>,
}

impl Actor for Exchange {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        ctx.run_later(TICK_INTERVAL, Self::tick);
        self.settle(ctx);
        if let Some(registry) = self.registry.upgrade() {
            ctx.spawn(availability::watch(registry.clone()).into_actor(self));
            ctx.spawn(broadcast_changes(registry).into_actor(self));
        }
    }
}

impl Supervised for Exchange {}

impl Child for Exchange {}

impl Exchange {
    /// Does the periodic work: cleans up, publishes the metrics, advances the startup, and pulls what is missing.
    fn tick(&mut self, ctx: &mut Context<Self>) {
        let Some(registry) = self.registry.upgrade() else { return };
        self.ticks += 1;

        let state = registry.read();
        let entries = state.table.len();
        let bytes = state.table.bytes();
        let max_bytes = state.table.max_bytes;
        let is_alone = state.table.member_count() <= 1;
        let has_unconfirmed = !state.table.unconfirmed().is_empty();
        drop(state);
        self.unconfirmed_ticks = if has_unconfirmed { self.unconfirmed_ticks + 1 } else { 0 };

        if !self.is_withdrawing {
            let first_number = 0;
            self.withdraw_stopped(first_number, ctx);
        }
        if self.ticks.is_multiple_of(FORGET_TICKS) {
            registry.write().forget_unused(now());
        }

        let Some(node) = registry.node.upgrade().filter(Cluster::is_running) else {
            ctx.stop();
            return;
        };
        update_registry_metrics(&node, |metrics| {
            metrics.entries = entries as u64;
            metrics.bytes = bytes as u64;
            metrics.budget = max_bytes as u64;
        });

        self.advance_startup(&registry, &node, is_alone);

        if let Some(member) = self.returned_member.take() {
            self.pull_claims(&member.id, Some(member.lost_since), ctx);
        }
        self.catch_up(&registry, ctx);

        availability::update_mark(&registry);
        for extension in registry.extensions.iter() {
            extension.on_tick(&node);
        }

        self.pull(None, ctx);
        ctx.run_later(TICK_INTERVAL, Self::tick);
    }

    /// Completes the registry of a node that is alone, and lets `Services::start` return after [`STARTUP_TICKS`]
    /// even if the registry is not complete.
    fn advance_startup(&self, registry: &Registry, node: &Cluster, is_alone: bool) {
        // A node without peers has no entries to wait for, unless it is still trying to join.
        let has_startup_timed_out = self.ticks >= STARTUP_TICKS;
        let is_done_joining = || self.ticks > 1 && node.join_state().is_ready();
        if is_alone && (has_startup_timed_out || is_done_joining()) {
            self.try_mark_complete();
        }
        if has_startup_timed_out {
            set_flag(&registry.has_started_up);
        }
    }

    /// Pulls all registry entries from a peer if this node has regained contact with the cluster, because it
    /// missed all broadcasts while it was disconnected.
    fn catch_up(&mut self, registry: &Registry, ctx: &mut Context<Self>) {
        if self.is_pulling {
            return;
        }
        // No request is in flight, so any earlier attempt is over.
        self.is_catching_up = false;

        // An attempt needs contact with the peers. `is_up_to_date` comes first, because it records a loss of contact.
        if registry.is_up_to_date() || !registry.is_in_touch() {
            return;
        }

        let state = registry.read();
        let digest = state.table.digest();
        let peers: Vec<NodeId> = digest.iter().map(NodeVersion::id).filter(|id| *id != state.id).collect();
        drop(state);

        if peers.is_empty() {
            // No peer has registered anything.
            finish_catch_up(registry);
            return;
        }

        // The peer varies by tick, so that one unresponsive peer cannot prevent the catch-up.
        let peer = &peers[self.ticks as usize % peers.len()];
        self.is_catching_up = true;
        self.pull(Some(peer), ctx);
    }

    /// Records that this node has received the registry entries of all peers, and wakes the tasks that are waiting
    /// for those entries. Does nothing until the entries of all members are visible.
    fn try_mark_complete(&self) {
        let Some(registry) = self.registry.upgrade() else { return };
        // While a claim is not visible yet, its name would appear to be free. A later tick completes the registry.
        if !registry.read().table.shows_all_members() {
            return;
        }

        let has_changed = set_flag(&registry.is_complete);
        if has_changed {
            registry.has_started_up.send_replace(true);
            registry.read().wake_all_standbys();
        }
    }

    /// Pulls any missing registry entries from a peer, or marks the registry as complete if none are missing. If
    /// given, `newer_peer` is a peer that is known to have newer entries than this node.
    fn pull(&mut self, newer_peer: Option<&NodeId>, ctx: &mut Context<Self>) {
        if self.is_pulling {
            return;
        }
        let Some(registry) = self.registry.upgrade() else { return };
        let Some(node) = registry.node.upgrade() else { return };

        let state = registry.read();
        let incomplete = state.table.incomplete();
        let unconfirmed = state.table.unconfirmed();
        let is_complete = *registry.is_complete.borrow();

        // The registry is complete when every peer has either sent its entries or has no registry.
        let lacks_nothing = incomplete.is_empty() && unconfirmed.is_empty();
        if !is_complete && lacks_nothing && state.table.member_count() > 1 {
            drop(state);
            self.try_mark_complete();
            return;
        }

        let covers_all_nodes = !is_complete || newer_peer.is_some();
        let planned =
            self.plan_pull(&state, OutdatedMembers { incomplete, unconfirmed }, newer_peer, covers_all_nodes);
        drop(state);

        if let Some((request, pending)) = planned {
            self.send_pull(&node, request, pending, ctx);
        }
    }

    /// Decides which entries to request from which peer. Returns `None` if no pull is needed yet, or if there is no
    /// peer to ask.
    fn plan_pull(
        &self,
        state: &State,
        OutdatedMembers { incomplete, unconfirmed }: OutdatedMembers,
        newer_peer: Option<&NodeId>,
        covers_all_nodes: bool,
    ) -> Option<(Pull, PendingPull)> {
        // An unconfirmed member alone causes no pull at first, because it usually announces its entries itself.
        let is_announcement_overdue = self.unconfirmed_ticks >= ANNOUNCE_TICKS;
        let needs_pull = covers_all_nodes || !incomplete.is_empty() || is_announcement_overdue;
        if !needs_pull {
            return None;
        }

        // Members that are known to lack changes take precedence over those that are only unconfirmed.
        let outdated = if incomplete.is_empty() { &unconfirmed } else { &incomplete };
        let peer = newer_peer.or_else(|| self.choose_peer(&state.id, outdated))?.clone();

        let (known, members_to_confirm) = if covers_all_nodes {
            (state.table.all_versions(), unconfirmed)
        } else {
            (state.table.versions_of(outdated), outdated.clone())
        };
        let announced_version = state.table.announced_version(&peer);

        let request = Pull { known, of_all: covers_all_nodes };
        let pending = PendingPull { peer, announced_version, members_to_confirm };
        Some((request, pending))
    }

    /// Chooses the peer for a pull. The choice varies by node and by tick, so that not all nodes pull from the same
    /// peer.
    fn choose_peer<'a>(&self, local_id: &NodeId, peers: &'a [NodeId]) -> Option<&'a NodeId> {
        let offset = (local_id.run() ^ u64::from(self.ticks)) as usize;
        peers.get(offset % peers.len().max(1))
    }

    fn send_pull(&mut self, node: &Cluster, request: Pull, pending: PendingPull, ctx: &mut Context<Self>) {
        let Some(peer) = node.peer(&pending.peer) else { return };
        self.is_pulling = true;
        let response = async move { peer.ask(&request, REQUEST_TIMEOUT).await }.into_actor(self);
        ctx.spawn(response.map(move |response, this, ctx| this.on_pull_response(&pending, response, ctx)));
    }

    /// Applies the response to a pull. The next pull follows immediately only if this one has made progress, by
    /// changing the registry or by confirming the peer. Otherwise the next tick retries.
    fn on_pull_response(
        &mut self,
        pull: &PendingPull,
        response: Result<Missing, AskError>,
        ctx: &mut Context<Self>,
    ) {
        self.is_pulling = false;
        let Some(registry) = self.registry.upgrade() else { return };
        // This must be read before the response confirms the peer.
        let was_unconfirmed = registry.read().table.unconfirmed().contains(&pull.peer);

        match response {
            Ok(response) => {
                let has_more = response.more;
                let has_changed = apply_response(&registry, pull, response);
                if !has_more {
                    self.finish_pull(&registry, pull, ctx);
                } else if has_changed {
                    // Fetch the next page from the same peer.
                    self.pull(Some(&pull.peer), ctx);
                } else if was_unconfirmed {
                    // The peer lacks the remaining entries too, so try another peer.
                    self.pull(None, ctx);
                }
            }
            // The peer has no registry, or the wire protocol has no typed messages.
            Err(
                AskError::NotSent(NotSent::Never(Cause::NoHandler)) | AskError::Send(SendError::Untyped(_)),
            ) => {
                registry.change(|table, events| table.confirm(&pull.peer, events));
                if was_unconfirmed {
                    self.pull(None, ctx);
                }
            }
            // The next tick retries with another peer.
            Err(error) => tracing::debug!(from = %pull.peer, %error, "failed to pull registry entries"),
        }
    }

    /// Called when a peer has sent everything that this node requested.
    fn finish_pull(&mut self, registry: &Registry, pull: &PendingPull, ctx: &mut Context<Self>) {
        registry.change(|table, _| table.record_final_response(&pull.peer, pull.announced_version));
        if self.is_catching_up {
            self.is_catching_up = false;
            finish_catch_up(registry);
        }
        // The registry becomes complete when the ended claims have arrived too.
        if !*registry.is_complete.borrow() {
            self.pull_claims(&pull.peer, None, ctx);
        }
    }
}

/// Sets a flag, and wakes its receivers only if it was unset. Returns whether the flag has changed.
fn set_flag(flag: &watch::Sender<bool>) -> bool {
    flag.send_if_modified(|is_set| !std::mem::replace(is_set, true))
}

/// Clears a flag, and wakes its receivers only if it was set.
fn clear_flag(flag: &watch::Sender<bool>) {
    flag.send_if_modified(|is_set| std::mem::replace(is_set, false));
}

/// Notifies the extensions that this node has reconnected, and records that it has all changes again.
fn finish_catch_up(registry: &Registry) {
    registry.read().report_transition(&Transition::Reconnected);
    registry.is_behind.store(false, Relaxed);
}

/// Applies the updates in the response to a pull, and confirms the members whose copies are now up to date. Returns
/// whether any update has changed the registry.
fn apply_response(registry: &Registry, pull: &PendingPull, response: Missing) -> bool {
    let local_id = registry.read().id.clone();
    registry.change(|table, events| {
        let mut has_changed = false;
        for update in response.updates {
            if update.id() != local_id {
                has_changed |= table.apply_update(update, events);
            }
        }

        if !response.more {
            for member in &pull.members_to_confirm {
                table.confirm(member, events);
            }
        } else if !has_changed {
            // The peer has sent its own entries, but is still missing the entries of other nodes.
            table.confirm(&pull.peer, events);
        }
        has_changed
    })
}

impl Handler<Pull> for Exchange {
    type Result = Missing;
    fn handle(&mut self, request: Pull, ctx: &mut Context<Self>) -> Missing {
        let Some(registry) = self.registry.upgrade() else {
            return Missing { updates: Vec::new(), more: true };
        };
        let (updates, has_more) = registry.read().table.missing_updates(&request.known, request.of_all);
        yield_if_many(updates.iter().map(Update::len).sum(), ctx);

        // A node whose own registry is incomplete must not report the response as complete.
        let more = has_more || (request.of_all && !*registry.is_complete.borrow());
        Missing { updates, more }
    }
}

impl Handler<MemberEvent> for Exchange {
    type Result = ();
    fn handle(&mut self, event: MemberEvent, ctx: &mut Context<Self>) {
        let Some(registry) = self.registry.upgrade() else { return };
        let now = now();
        let local_id = registry.node.upgrade().map(|node| node.view().local().id.clone());
        let Some(local_id) = local_id else { return };
        switch_instance_if_needed(&registry, &local_id);

        let Some(view) = registry.node.upgrade().map(|node| node.view()) else { return };
        let change = registry.write().reachability.apply_event(&event, &view, now);

        // A lost member has returned, and each side may have missed the other's changes.
        if let Some(lost_since) = change.was_lost_since
            && let Some(member) = event.member()
        {
            self.record_return(&member.id, lost_since);
            announce_if_missed(&registry, &member.id);
        }

        // This must be read before the event adds a member to the registry.
        let was_alone = registry.read().table.member_count() <= 1;
        if let MemberEvent::Joined { member, .. } = &event {
            report_if_reconnected(&registry, member);
        }
        apply_member_event(&registry, &event, &local_id, now);

        // The claims that this node has made on the minority side of a partition must lose to the majority's.
        if let Some(since) = change.partitioned_since {
            registry.renumber_claims(since);
        }
        self.settle(ctx);

        if was_alone && registry.read().table.member_count() > 1 {
            self.on_first_peers(&registry, ctx);
        }
    }
}

impl Exchange {
    /// Makes the next tick ask `member` for the ended claims. That one request also covers the time for which any
    /// other returned member was lost.
    fn record_return(&mut self, member: &NodeId, mut lost_since: Instant) {
        if let Some(earlier) = &self.returned_member {
            lost_since = lost_since.min(earlier.lost_since);
        }
        self.returned_member = Some(ReturnedMember { id: member.clone(), lost_since });
    }

    /// Exchanges entries with the first peers of a node that was alone. Neither side has the other's entries yet.
    fn on_first_peers(&mut self, registry: &Registry, ctx: &mut Context<Self>) {
        clear_flag(&registry.is_complete);

        let mut state = registry.write();
        state.restart_broadcasts();
        registry.finish_change(state, Vec::new());

        self.pull(None, ctx);
    }
}

/// Moves the local entries to `local_id` if this node has left and joined again as a new instance.
fn switch_instance_if_needed(registry: &Registry, local_id: &NodeId) {
    if *local_id == registry.read().id {
        return;
    }
    let mut state = registry.write();
    let removed = state.become_instance(local_id.clone());
    registry.finish_change(state, removed);
}

/// Notifies the extensions if a joining member may come from the other side of a partition.
fn report_if_reconnected(registry: &Registry, member: &Member) {
    // Until the startup is over, there are no topic subscribers that could have missed messages.
    if !*registry.has_started_up.borrow() {
        return;
    }
    let Some(node) = registry.node.upgrade() else { return };
    let Some(started) = member.started() else { return };

    let uptime = node.now().duration_since(started);
    if uptime.is_ok_and(|uptime| uptime > MAX_JOIN_TIME) {
        registry.read().report_transition(&Transition::Reconnected);
    }
}

/// Shows or hides the entries of a peer, and records whether the peer is unreachable.
fn apply_member_event(registry: &Registry, event: &MemberEvent, local_id: &NodeId, now: Instant) {
    match event {
        MemberEvent::Snapshot(view) => apply_view(registry, view, local_id, now),
        // The local entries stay in the local registry while this node is not a member.
        _ if event.member().is_some_and(|member| member.name() == local_id.name()) => {}
        MemberEvent::Left { member, .. } => {
            registry.change(|table, events| table.mark_gone(&member.id, Ended::NodeLeft, now, events));
        }
        MemberEvent::Dead { member, .. } => {
            registry.change(|table, events| table.mark_gone(&member.id, Ended::NodeDead, now, events));
        }
        MemberEvent::Joined { member, .. } | MemberEvent::Refuted { member, .. } => {
            registry.change(|table, events| table.mark_present(&member.id, now, events));
            registry.write().set_unreachable(&member.id, false);
        }
        MemberEvent::Unreachable { member, .. } => registry.write().set_unreachable(&member.id, true),
        // This may be a new suspicion, after a refutation that this node missed.
        MemberEvent::Suspected { member, .. } => registry.write().set_unreachable(&member.id, false),
        _ => {}
    }
}

/// Makes the registry's members match a snapshot of the membership.
fn apply_view(registry: &Registry, view: &View, local_id: &NodeId, now: Instant) {
    registry.change(|table, events| {
        let peers = table.present_nodes().filter(|id| *id != local_id);
        let gone: Vec<NodeId> = peers.filter(|id| !is_present(view, id)).cloned().collect();
        for id in &gone {
            table.mark_gone(id, Ended::NodeDead, now, events);
        }
        for member in view.alive() {
            table.mark_present(&member.id, now, events);
        }
    });

    let mut state = registry.write();
    for member in view.alive() {
        state.set_unreachable(&member.id, view.is_unreachable(member.name()));
    }
}

fn is_present(view: &View, id: &NodeId) -> bool {
    view.get(id.name()).is_some_and(|member| member.id == *id && member.state.is_present())
}

impl Handler<BeforeLeave> for Exchange {
    type Result = ResponseActFuture<Self, ()>;
    fn handle(&mut self, leave: BeforeLeave, _: &mut Context<Self>) -> Self::Result {
        let registry = self.registry.upgrade();
        let notify_extensions = async move {
            let Some(registry) = registry else { return };
            let local_id = registry.read().id.clone();
            for extension in registry.extensions.iter() {
                extension.before_leave(local_id.clone(), leave).await;
            }
        };
        Box::pin(notify_extensions.into_actor(self))
    }
}

impl Handler<Pinged> for Exchange {
    type Result = ();
    fn handle(&mut self, ping: Pinged, _: &mut Context<Self>) {
        let Some(registry) = self.registry.upgrade() else { return };
        let mut state = registry.write();
        state.reachability.record_response(&ping.member.id, now());

        // This is a moving average, in which the new sample has a weight of one eighth.
        let average = state.round_trips.entry(ping.member.id.clone()).or_insert(ping.rtt);
        *average = (*average * 7 + ping.rtt) / 8;
    }
}

impl Handler<OpenFor> for Exchange {
    type Result = Option<Duration>;
    fn handle(&mut self, OpenFor(number): OpenFor, _: &mut Context<Self>) -> Option<Duration> {
        let registry = self.registry.upgrade()?;
        let state = registry.read();
        let hub = state.local_actors.get(&number)?;
        Some(now().saturating_duration_since(hub.registered_at))
    }
}

impl SharedState for Exchange {
    const KEY: &'static str = "services/1";
}

impl Handler<Export> for Exchange {
    type Result = MessageResult<Export>;
    fn handle(&mut self, _: Export, _: &mut Context<Self>) -> Self::Result {
        MessageResult(self.encode_digest().unwrap_or_default())
    }
}

impl Exchange {
    /// Returns the encoded [`Digest`], or `None` if no member has registered anything.
    fn encode_digest(&self) -> Option<Bytes> {
        let registry = self.registry.upgrade()?;
        let versions = registry.read().table.digest();
        if versions.is_empty() {
            return None;
        }
        to_bytes(&Digest(versions)).ok()
    }
}

impl Handler<Merge> for Exchange {
    type Result = ();
    fn handle(&mut self, merge: Merge, ctx: &mut Context<Self>) {
        let Ok(Digest(mut versions)) = from_bytes(&merge.state) else { return };
        let Some(registry) = self.registry.upgrade() else { return };

        // No peer can have a newer version of this node's own entries.
        let local_id = registry.read().id.clone();
        versions.retain(|version| version.id() != local_id);

        let is_behind = registry.change(|table, _| table.record_digest(&versions));
        if is_behind {
            self.pull(Some(&merge.from), ctx);
        }
    }
}
