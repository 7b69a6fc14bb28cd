//! Retained messages, which a hub replays to new local subscribers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use actix::Message;
use actix_memberlist::{NodeId, PeerMessage};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::publication::Position;
use super::recent::Recent;

/// The label that a hub puts in its registry entry to announce that it supports the [`KeepsLast`] message.
pub(super) const RETAINS_LABEL: &str = "keeps";

/// Asks a hub to retain the publisher's last `count` messages. The publisher retains the same number of
/// messages itself.
#[derive(Clone, Copy, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "services.keeps_last/1")]
pub(super) struct KeepsLast {
    pub(super) epoch: u64,
    pub(super) count: u64,
    /// The sequence number of the first message that the hub will receive.
    pub(super) first: u64,
    /// The sequence number of the first message published after the hub opened.
    pub(super) live: u64,
}

/// The retained messages of one topic, by publishing node.
#[derive(Default)]
pub(super) struct Kept {
    by_node: BTreeMap<NodeId, KeptOfNode>,
    /// The total size of the retained messages in all local hubs, in bytes.
    total: Arc<AtomicUsize>,
    /// The arrival time of the latest message. No two messages have the same time, so that their order is defined.
    latest: Option<Instant>,
}

struct KeptOfNode {
    notice: KeepsLast,
    /// The sequence number of the next message expected from this publisher.
    next: u64,
    messages: Recent,
}

/// A retained message, together with the number of messages that were lost directly before it.
pub(super) struct KeptMessage<'a> {
    pub(super) from: &'a NodeId,
    pub(super) missed: u64,
    /// The encoded message, or `None` if this item only reports missing messages at the end of the sequence.
    pub(super) bytes: Option<&'a Bytes>,
    at: Option<Instant>,
}

impl Kept {
    pub(super) fn new(total: Arc<AtomicUsize>) -> Self {
        Self { by_node: BTreeMap::new(), total, latest: None }
    }

    /// Handles a publisher's notice that it retains its most recent messages. This hub then retains them too.
    pub(super) fn apply(&mut self, from: NodeId, notice: KeepsLast) {
        let new = || KeptOfNode { notice, next: notice.first, messages: Recent::new(self.total.clone()) };
        let known = self.by_node.entry(from).or_insert_with(new);
        if known.notice.epoch != notice.epoch {
            *known = new();
        }
        known.notice.count = notice.count;
        known.messages.keep(usize::try_from(notice.count).unwrap_or(usize::MAX));
    }

    /// Returns whether a message was published before the hub opened, or `None` if its publisher does not
    /// retain messages.
    pub(super) fn keeps(&self, from: &NodeId, at: Position) -> Option<bool> {
        let known = self.by_node.get(from).filter(|known| known.notice.epoch == at.epoch);
        known.map(|known| at.number < known.notice.live)
    }

    /// Returns whether a publisher has replayed its retained messages. `next` is the sequence number that the hub
    /// expects from that publisher.
    pub(super) fn is_replayed(&self, from: &NodeId, next: Option<u64>) -> bool {
        self.by_node.get(from).is_some_and(|known| next.unwrap_or(known.notice.first) >= known.notice.live)
    }

    /// Adds a publisher's next message. If `message` is `None`, records the message as missing.
    pub(super) fn add(&mut self, from: &NodeId, at: Position, message: Option<Bytes>) {
        let Some(known) = self.by_node.get_mut(from).filter(|known| known.notice.epoch == at.epoch) else {
            return;
        };
        known.next = known.next.max(at.number.saturating_add(1));
        if let Some(message) = message {
            let now = Instant::now();
            let arrival = self.latest.map_or(now, |latest| now.max(latest + Duration::from_micros(1)));
            self.latest = Some(arrival);
            known.messages.push(at.number, arrival, vec![message], None);
            known.messages.trim();
        }
    }

    /// Returns all retained messages in order of arrival.
    pub(super) fn all(&self) -> Vec<KeptMessage<'_>> {
        let mut all = Vec::new();
        for (from, known) in &self.by_node {
            let mut next = known.notice.first.max(known.next.saturating_sub(known.notice.count));
            for piece in known.messages.from(next) {
                let missed = piece.number - next;
                all.push(KeptMessage { from, missed, bytes: Some(&piece.bytes), at: Some(piece.at) });
                next = piece.number + 1;
            }
            if next < known.next {
                all.push(KeptMessage { from, missed: known.next - next, bytes: None, at: None });
            }
        }
        // The sort is stable, and each publisher's messages are already in order.
        all.sort_by_key(|message| (message.at.is_none(), message.at));
        all
    }

    /// Discards the retained messages of nodes for which `is_known` returns `false`.
    pub(super) fn forget(&mut self, is_known: impl Fn(&NodeId) -> bool) {
        self.by_node.retain(|node, _| is_known(node));
    }
}
