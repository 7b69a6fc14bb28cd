//! The background work for all topics of a node. It runs on the node's thread, and yields after each *slice* of a
//! limited number of topics. The work consists of these parts:
//!
//! - Send notices and replays to hubs that have missed messages.
//! - Notify the local subscribers when a peer's departure may have lost messages.
//! - Free old messages and unused topics.
//! - When this node leaves, confirm to its peers that they have got all messages.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use actix_memberlist::internal::{
    LibraryHandlers, LinkObserver, lock, now, observe_links, serve_in_place, spawn_supervised,
};
use actix_memberlist::peer_messages::FromPeer;
use actix_memberlist::{Cluster, NodeId, PeerMessage, Stopped, channel};
use futures_util::future::OptionFuture;
use tokio::task::yield_now;
use tokio::time::timeout;

use super::TopicKey;
use super::behind::sync_hubs;
use super::common::Common;
use super::departures::{AffectedHubs, Finished};
use super::handoff;
use super::hub::MAX_MERGE_AGE;
use super::kept::KeepsLast;
use super::merge::{Ages, GetAges, wall_clock};
use super::node_topics::NodeTopics;
use super::publication::{AnyMessage, Publication};
use super::publisher::Publisher;
use crate::registry::shared::Registry;

/// The number of topics in one slice.
const SLICE: usize = 256;

/// How long a slice waits for a peer that does not acknowledge its notices.
const NOTICE_TIMEOUT: Duration = Duration::from_millis(50);

/// A leaving node sends no [`Finished`] if it would have to examine more losses and retries than this.
const MAX_EXAMINED_AT_LEAVE: usize = 16 * SLICE;

/// The number of the handler for messages that are addressed to the node itself, and not to a registration.
pub(super) const DEFAULT_HANDLER: u64 = 0;

/// Starts the background work, which ends with the node.
pub(crate) fn start(registry: &Arc<Registry>, node: &Cluster) -> Result<(), Stopped> {
    let observer = Observer { registry: Arc::downgrade(registry) };
    observe_links(node, Box::new(observer));
    handoff::start(registry, node)?;

    let services = Arc::downgrade(registry);
    let on_finished = move |FromPeer { from, msg }| {
        if let Some(registry) = services.upgrade() {
            lock(&NodeTopics::of(&registry).departures).on_finished(from, msg, now());
        }
    };
    serve_in_place(node, DEFAULT_HANDLER, on_finished)?.detach();

    let services = registry.clone();
    spawn_supervised(node, "topics", move || Box::pin(run(services.clone())))?;
    let services = registry.clone();
    spawn_supervised(node, "topics", move || Box::pin(serve_ages(services.clone())))
}

/// Responds to the hubs that ask when this node published its retained messages.
async fn serve_ages(registry: Arc<Registry>) {
    let (recipient, mut requests) = channel::<GetAges>();
    let Some(node) = registry.node.upgrade() else { return };
    let Ok(_subscription) = LibraryHandlers(&node).serve(recipient) else { return };
    // This task must not keep the node running.
    drop(node);

    while let Some((request, responder)) = requests.recv().await {
        responder.send(ages(&registry, &request));
        tokio::task::coop::consume_budget().await;
    }
}

fn ages(registry: &Registry, request: &GetAges) -> Option<Ages> {
    let publisher = NodeTopics::of(registry).publishers().get(&request.topic, &request.kind).cloned()?;
    let node = registry.node.upgrade()?;
    publisher.ages(wall_clock(&node))
}

async fn run(registry: Arc<Registry>) {
    let topics = NodeTopics::of(&registry);
    loop {
        topics.has_work.notified().await;

        // Each pass handles only the work that exists now, so that new losses cannot delay the later steps.
        let loss_count = lock(&topics.losses).len();
        for handled in 1..=loss_count {
            handle_next_loss(&registry);
            if handled.is_multiple_of(SLICE) {
                yield_now().await;
            }
        }
        run_retries(&registry).await;

        let had_departures = lock(&topics.departures).has_possible_losses();
        let affected_hubs = lock(&topics.departures).take_due(now());
        let are_departures_due = had_departures && !lock(&topics.departures).has_possible_losses();
        if topics.has_new_heir.swap(false, Relaxed) || are_departures_due {
            fetch_for_new_hubs(&registry);
        }
        if let Some(affected_hubs) = affected_hubs {
            report_possible_loss(topics, affected_hubs).await;
        }

        let needs_sweep = topics.needs_sweep.swap(false, Relaxed);
        if needs_sweep {
            sweep(&registry).await;
        }
    }
}

/// Lets the new hubs ask the heirs again, because a publisher may have left before it knew those hubs, or a hub may
/// have opened before this node joined.
fn fetch_for_new_hubs(registry: &Arc<Registry>) {
    let now = now();
    for open in NodeTopics::of(registry).hubs().open.values() {
        if now < open.opened_at + MAX_MERGE_AGE {
            open.hub.clone().fetch_inherited(registry);
        }
    }
}

/// Schedules a notice for one hub to which a link has lost a message.
fn handle_next_loss(registry: &Registry) {
    let topics = NodeTopics::of(registry);
    let Some((hub_node, hub_number)) = lock(&topics.losses).pop_first() else { return };
    let Some(hub) = registry.read().table.get(&hub_node, hub_number).cloned() else { return };
    let Some(publisher) = topics.publishers().get(&hub.record.name, hub.kind()).cloned() else { return };
    publisher.mark_lost(&hub_node, hub_number);
}

/// Sends the notices that are due, and starts the replays. Each slice waits for its last notice, so that notices do
/// not fill the queue that published messages need.
async fn run_retries(registry: &Registry) {
    let common = NodeTopics::of(registry).publishers().common.clone();
    let mut last_notice = None;
    for handled in 1..=common.retry_count() {
        if let Some(publisher) = Publisher::next_retry(&common)
            && let Some(node) = registry.node.upgrade()
        {
            last_notice = sync_hubs(&publisher, &node).or(last_notice);
        }

        if handled.is_multiple_of(SLICE) {
            yield_now().await;
            let delivery = OptionFuture::from(last_notice.take());
            let _ = timeout(NOTICE_TIMEOUT, delivery).await;
        }
    }
}

/// Notifies the subscribers of the `affected` hubs that they may have missed messages.
async fn report_possible_loss(topics: &NodeTopics, affected: AffectedHubs) {
    let mut start = Unbounded;
    loop {
        // Collect the slice first, so that the subscribers are notified without the lock. `last_key` is set only after
        // a full slice, because more hubs may follow then.
        let mut hubs = Vec::new();
        let mut last_key = None;
        for (visited, (key, open)) in (1..=SLICE).zip(topics.hubs().open.range((start, Unbounded))) {
            if affected.includes(open.number, open.opened_at) {
                hubs.push(open.hub.clone());
            }
            if visited == SLICE {
                last_key = Some(key.clone());
            }
        }

        for hub in &hubs {
            hub.report_possible_loss();
        }

        let Some(last_key) = last_key else { return };
        start = Excluded(last_key);
        yield_now().await;
    }
}

/// Frees the publishers' old messages and unused topics. If the messages still use too much memory, drops those of
/// the topics that have been idle longest.
async fn sweep(registry: &Registry) {
    let topics = NodeTopics::of(registry);
    let is_memory_short = topics.publishers().is_memory_short();

    // The sweep also sorts the topics by their last use, in case an eviction is needed afterwards. The second part of
    // the key separates the topics that were last used at the same time.
    let mut by_last_use = BTreeMap::new();
    let mut add_eviction_candidate = |topic: &TopicKey, last_use| {
        if is_memory_short {
            by_last_use.insert((last_use, by_last_use.len()), topic.clone());
        }
    };

    let mut last_key = None;
    loop {
        last_key = {
            let state = registry.read();
            topics.publishers().forget_unused(&state.table, last_key, SLICE, &mut add_eviction_candidate)
        };
        if last_key.is_none() {
            break;
        }
        yield_now().await;
    }

    evict_while_memory_is_short(topics, by_last_use.into_values()).await;
}

/// Drops the messages of the `candidates` in their order, for as long as memory is short.
async fn evict_while_memory_is_short(topics: &NodeTopics, candidates: impl Iterator<Item = TopicKey>) {
    let mut work_since_yield = 0;
    for topic in candidates {
        work_since_yield += topics.publishers().evict_if_memory_is_short(&topic);
        if work_since_yield >= SLICE {
            work_since_yield = 0;
            yield_now().await;
        }
    }
}

/// Receives the events of the node's links, which are the reliable channels to its peers.
struct Observer {
    registry: Weak<Registry>,
}

impl LinkObserver for Observer {
    /// Called when a link has lost a message. If the message was for a hub, the background task sends a notice later.
    fn on_lost(&self, peer: &NodeId, kind: &'static str, hub_number: u64) {
        let is_for_hub = kind == Publication::<AnyMessage>::KIND || kind == KeepsLast::KIND;
        if is_for_hub && let Some(registry) = self.registry.upgrade() {
            lock(&NodeTopics::of(&registry).losses).insert((peer.clone(), hub_number));
        }
    }

    /// Called when this node is leaving and has closed its links. Sends [`Finished`] to the peers whose hubs have got
    /// all messages. The other peers assume that messages were lost.
    fn after_drain(&self, unfinished: &[NodeId]) {
        let Some(registry) = self.registry.upgrade() else { return };
        let Some(node) = registry.node.upgrade() else { return };
        let topics = NodeTopics::of(&registry);
        if !topics.publishers().are_topics_used() {
            return;
        }

        let common = topics.publishers().common.clone();
        let Some(incomplete) = incomplete_peers(topics, &common, unfinished) else { return };

        for peer in &node.peers() {
            let has_all_messages = incomplete.binary_search(peer.id()).is_err();
            if has_all_messages {
                // A hub's number is the version of the registry change that created it.
                let last_hub = registry.read().table.version(peer.id());
                let _ = peer.cast(&Finished::Delivered { last_hub, idle: common.idle_time() });
            }
        }
    }
}

/// Returns a sorted list of the peers whose hubs may lack messages. It includes the `unfinished` peers, whose queued
/// messages were abandoned. Returns `None` if there is too much to examine.
fn incomplete_peers(
    topics: &NodeTopics,
    common: &Common<Publisher>,
    unfinished: &[NodeId],
) -> Option<Vec<NodeId>> {
    let losses = lock(&topics.losses);
    if losses.len() + common.retry_count() > MAX_EXAMINED_AT_LEAVE {
        return None;
    }
    let mut peers: Vec<_> = losses.iter().map(|(node, _)| node).chain(unfinished).cloned().collect();
    drop(losses);

    for publisher in &common.all_retries() {
        peers.extend(publisher.incomplete_nodes());
    }
    peers.sort_unstable();
    Some(peers)
}
