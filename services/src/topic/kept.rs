//! Retained messages, which a hub replays to new local subscribers. A hub retains the latest messages of each publisher
//! that has sent it [`KeepsLast`].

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
#[peer_message(library, kind = "services.keeps_last/1")]
pub(super) struct KeepsLast {
    /// The [epoch](Position::epoch) of the publisher's sequence numbers.
    pub(super) epoch: u64,
    pub(super) count: u64,
    /// The sequence number of the first message that the hub will receive.
    pub(super) first: u64,
    /// The sequence number of the first message published after the hub opened.
    pub(super) live: u64,
}

impl KeepsLast {
    /// Returns whether the publishers that began after this publisher's last message have `count` messages together.
    /// `spans` has the time of the first message and the number of messages of each publisher.
    pub(super) fn is_superseded<T: Ord>(&self, last_time: Option<T>, spans: &[(Option<T>, usize)]) -> bool {
        let later = spans.iter().filter(|(first_time, _)| *first_time > last_time);
        later.map(|(_, len)| *len as u64).sum::<u64>() >= self.count
    }
}

/// The retained messages of one topic.
#[derive(Default)]
pub(super) struct Kept {
    by_publisher: BTreeMap<NodeId, PublisherMessages>,
    /// The total size of the retained messages in all local hubs, in bytes.
    total_bytes: Arc<AtomicUsize>,
    /// The arrival time of the latest message. No two messages have the same time, so that their order is defined.
    last_arrival: Option<Instant>,
}

/// The retained messages of one publisher.
struct PublisherMessages {
    notice: KeepsLast,
    /// The sequence number of the next message expected from this publisher.
    next_number: u64,
    messages: Recent,
}

/// Whether a hub retains a message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Retention {
    /// The publisher does not retain messages.
    Disabled,
    /// The message is retained, and was published before the hub opened.
    Replayed,
    /// The message is retained, and was published after the hub opened.
    Live,
}

/// A retained message, together with the number of messages that were lost directly before it.
pub(super) struct KeptMessage<'a> {
    pub(super) from: &'a NodeId,
    pub(super) missed: u64,
    /// The encoded message, or `None` if this item only reports missing messages at the end of the sequence.
    pub(super) bytes: Option<&'a Bytes>,
    arrival: Option<Instant>,
}

impl Kept {
    pub(super) fn new(total_bytes: Arc<AtomicUsize>) -> Self {
        Self { by_publisher: BTreeMap::new(), total_bytes, last_arrival: None }
    }

    /// Handles a publisher's notice that it retains its most recent messages. This hub then retains them too.
    pub(super) fn apply_notice(&mut self, from: NodeId, notice: KeepsLast) {
        let create = || PublisherMessages {
            notice,
            next_number: notice.first,
            messages: Recent::new(self.total_bytes.clone()),
        };
        let publisher = self.by_publisher.entry(from).or_insert_with(create);
        let has_restarted_numbers = publisher.notice.epoch != notice.epoch;
        if has_restarted_numbers {
            *publisher = create();
        }

        // Within an epoch, a repeated notice changes only the count.
        publisher.notice.count = notice.count;
        let count = usize::try_from(notice.count).unwrap_or(usize::MAX);
        publisher.messages.retain_at_least(count);
    }

    pub(super) fn retention(&self, from: &NodeId, position: Position) -> Retention {
        let Some(publisher) = self.by_publisher.get(from) else { return Retention::Disabled };
        if position.epoch != publisher.notice.epoch {
            Retention::Disabled
        } else if position.number < publisher.notice.live {
            Retention::Replayed
        } else {
            Retention::Live
        }
    }

    /// Returns whether a publisher has replayed its retained messages. `next_number` is the sequence number that the
    /// hub expects from that publisher, or `None` if nothing has arrived yet.
    pub(super) fn is_replayed(&self, from: &NodeId, next_number: Option<u64>) -> bool {
        let Some(publisher) = self.by_publisher.get(from) else { return false };
        next_number.unwrap_or(publisher.notice.first) >= publisher.notice.live
    }

    /// Adds a publisher's next message. If `message` is `None`, records the message as missing.
    pub(super) fn add(&mut self, from: &NodeId, position: Position, message: Option<Bytes>) {
        let Some(publisher) = self.by_publisher.get_mut(from) else { return };
        if position.epoch != publisher.notice.epoch {
            return;
        }
        publisher.next_number = publisher.next_number.max(position.number.saturating_add(1));
        let Some(message) = message else { return };

        // The arrival times must increase strictly, because they order the messages of different publishers.
        let mut arrival = Instant::now();
        if let Some(last_arrival) = self.last_arrival {
            arrival = arrival.max(last_arrival + Duration::from_micros(1));
        }
        self.last_arrival = Some(arrival);

        publisher.messages.push(position.number, arrival, vec![message], None);
        publisher.messages.trim();
    }

    /// Returns all retained messages in order of arrival. The reports of missing messages at the end of a sequence
    /// come last.
    pub(super) fn messages(&self) -> Vec<KeptMessage<'_>> {
        let mut messages = Vec::new();
        for (from, publisher) in &self.by_publisher {
            // A subscriber should get the last `count` messages, but none from before this hub's first message. Any
            // gap in that range counts as missed.
            let oldest_retained = publisher.next_number.saturating_sub(publisher.notice.count);
            let mut expected = oldest_retained.max(publisher.notice.first);
            for piece in publisher.messages.pieces_from(expected) {
                let missed = piece.number - expected;
                messages.push(KeptMessage {
                    from,
                    missed,
                    bytes: Some(&piece.bytes),
                    arrival: Some(piece.time),
                });
                expected = piece.number + 1;
            }

            if expected < publisher.next_number {
                let missed = publisher.next_number - expected;
                messages.push(KeptMessage { from, missed, bytes: None, arrival: None });
            }
        }

        // The first part of the key puts the items without an arrival time last. The sort is stable, and each
        // publisher's messages are already in order.
        messages.sort_by_key(|message| (message.arrival.is_none(), message.arrival));
        messages
    }

    /// Discards the messages of the nodes that are gone, once the messages of other such nodes have superseded them.
    pub(super) fn forget_superseded(&mut self, is_gone: impl Fn(&NodeId) -> bool) {
        let gone = self.by_publisher.iter().filter(|(node, _)| is_gone(node));
        let span =
            |messages: &Recent| (messages.pieces_from(0).next().map(|piece| piece.time), messages.len());
        let spans: Vec<_> = gone.map(|(_, publisher)| span(&publisher.messages)).collect();
        self.by_publisher.retain(|node, publisher| {
            !is_gone(node) || !publisher.notice.is_superseded(publisher.messages.last_time(), &spans)
        });
    }

    pub(super) fn has_publisher(&self, node: &NodeId) -> bool {
        self.by_publisher.contains_key(node)
    }
}
