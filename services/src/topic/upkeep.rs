//! The background work for all topics of a node. It runs on the node's thread, in slices.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use actix_memberlist::internal::{
    LibraryHandlers, LinkObserver, has_version_5, lock, now, observe_links, spawn_supervised,
};
use actix_memberlist::{Cluster, FromPeer, NodeId, Peer, PeerMessage, Stopped, channel};
use futures_util::future::OptionFuture;
use tokio::task::yield_now;
use tokio::time::timeout;

use super::behind::sync_hubs;
use super::departures::{Doubted, Finished};
use super::kept::KeepsLast;
use super::merge::{GetAges, wall_clock};
use super::node_topics::NodeTopics;
use super::publication::{AnyMessage, Publication};
use super::publisher::Publisher;
use crate::registry::inner::Inner;

/// The number of topics in one slice.
const SLICE: usize = 256;

/// How long a slice waits for a peer that does not acknowledge its notices.
const NOTICE_TIMEOUT: Duration = Duration::from_millis(50);

/// Starts the background work, which ends with the node.
pub(crate) fn start(inner: &Arc<Inner>, node: &Cluster) -> Result<(), Stopped> {
    observe_links(node, Box::new(Observer(Arc::downgrade(inner))));
    let services = Arc::downgrade(inner);
    let finish = move |FromPeer { from, msg }| {
        if let Some(inner) = services.upgrade() {
            lock(&NodeTopics::of(&inner).departures).finish(from, msg, now());
        }
    };
    node.serve_in_place(0, finish)?.detach();
    let services = inner.clone();
    spawn_supervised(node, "topics", move || Box::pin(run(services.clone())))?;
    let services = inner.clone();
    spawn_supervised(node, "topics", move || Box::pin(serve_ages(services.clone())))
}

async fn serve_ages(inner: Arc<Inner>) {
    let (recipient, mut requests) = channel::<GetAges>();
    let Some(Ok(_serving)) = inner.node.upgrade().map(|node| LibraryHandlers(&node).serve(recipient)) else {
        return;
    };
    while let Some((request, responder)) = requests.recv().await {
        let publisher = NodeTopics::of(&inner).publishers().get(&request.topic, &request.kind).cloned();
        responder.send(
            publisher
                .zip(inner.node.upgrade())
                .and_then(|(publisher, node)| publisher.ages(wall_clock(&node))),
        );
        tokio::task::coop::consume_budget().await;
    }
}

async fn run(inner: Arc<Inner>) {
    let topics = NodeTopics::of(&inner);
    loop {
        topics.has_work.notified().await;
        let losses = lock(&topics.losses).len();
        for done in 1..=losses {
            mark_lost(&inner);
            if done.is_multiple_of(SLICE) {
                yield_now().await;
            }
        }
        retry(&inner).await;
        let doubted = lock(&topics.departures).take_due(now());
        if let Some(hubs) = doubted {
            report_possible_loss(topics, hubs).await;
        }
        if topics.needs_sweep.swap(false, Relaxed) {
            sweep(&inner).await;
        }
    }
}

/// Sends the notices that are due, and starts the replays. Each slice waits for its last notice, so that notices do
/// not fill the queue that published messages need.
async fn retry(inner: &Inner) {
    let (common, mut last_notice) = (NodeTopics::of(inner).publishers().common.clone(), None);
    for done in 1..=common.retries() {
        if let Some((publisher, node)) = Publisher::next_retry(&common).zip(inner.node.upgrade()) {
            last_notice = sync_hubs(&publisher, &node).or(last_notice);
        }
        if done.is_multiple_of(SLICE) {
            yield_now().await;
            let _ = timeout(NOTICE_TIMEOUT, OptionFuture::from(last_notice.take())).await;
        }
    }
}

/// Schedules a notice for one hub to which a link has lost a message.
fn mark_lost(inner: &Inner) {
    let topics = NodeTopics::of(inner);
    let Some((node, number)) = lock(&topics.losses).pop_first() else { return };
    let Some(hub) = inner.read().registry.get(&node, number).cloned() else { return };
    let publisher = topics.publishers().get(&hub.record.name, hub.kind()).cloned();
    publisher.inspect(|publisher| publisher.mark_lost(&node, number));
}

/// Notifies the subscribers of the `doubted` hubs.
async fn report_possible_loss(topics: &NodeTopics, doubted: Doubted) {
    let mut start = Unbounded;
    loop {
        let slice: Vec<_> = {
            let hubs = topics.hubs();
            let slice = hubs.open.range((start, Unbounded)).take(SLICE);
            slice
                .map(|(topic, open)| {
                    (topic.clone(), doubted.includes(open.number, open.opened).then(|| open.hub.clone()))
                })
                .collect()
        };
        slice.iter().filter_map(|(_, hub)| hub.as_ref()).for_each(|hub| hub.report_possible_loss());
        let Some((last, ..)) = slice.get(SLICE - 1) else { return };
        start = Excluded(last.clone());
        yield_now().await;
    }
}

/// Frees the publishers' old messages and unused topics. If the messages still use too much memory, drops those of
/// the topics that have been idle longest.
async fn sweep(inner: &Inner) {
    let (topics, mut after, mut by_last_use) = (NodeTopics::of(inner), None, BTreeMap::new());
    let is_crowded = topics.publishers().is_crowded();
    loop {
        after = {
            let state = inner.read();
            topics.publishers().forget_unused(&state.registry, after, SLICE, |topic, last_use| {
                if is_crowded {
                    by_last_use.insert((last_use, by_last_use.len()), topic.clone());
                }
            })
        };
        if after.is_none() {
            break;
        }
        yield_now().await;
    }
    let mut work = 0;
    for topic in by_last_use.into_values() {
        work += topics.publishers().evict_if_crowded(&topic);
        if work >= SLICE {
            work = 0;
            yield_now().await;
        }
    }
}

struct Observer(Weak<Inner>);

impl LinkObserver for Observer {
    fn on_lost(&self, peer: &NodeId, kind: &'static str, number: u64) {
        if [Publication::<AnyMessage>::KIND, KeepsLast::KIND].contains(&kind)
            && let Some(inner) = self.0.upgrade()
        {
            lock(&NodeTopics::of(&inner).losses).insert((peer.clone(), number));
        }
    }

    /// Sends [`Finished`] to the peers whose hubs have got all messages.
    fn after_drain(&self, unfinished: &[NodeId]) {
        let Some((inner, node)) =
            self.0.upgrade().and_then(|inner| Some((inner.clone(), inner.node.upgrade()?)))
        else {
            return;
        };
        let topics = NodeTopics::of(&inner);
        if !topics.publishers().are_topics_used() {
            return;
        }
        let common = topics.publishers().common.clone();
        let losses = lock(&topics.losses);
        // Without `Finished`, the peers assume that messages were lost.
        if losses.len() + common.retries() > 16 * SLICE {
            return;
        }
        let mut incomplete: Vec<_> = losses.iter().map(|(node, _)| node).chain(unfinished).cloned().collect();
        drop(losses);
        common.all_retries().iter().for_each(|publisher| incomplete.extend(publisher.incomplete_nodes()));
        incomplete.sort_unstable();
        let is_complete = |peer: &&Peer| has_version_5(peer) && incomplete.binary_search(peer.id()).is_err();
        for peer in node.peers().iter().filter(is_complete) {
            let last_hub = inner.read().registry.version(peer.id());
            let _ = peer.cast(&Finished::Delivered { last_hub, idle: common.idle() });
        }
    }
}
