//! A publisher's state for one hub.

use std::collections::VecDeque;

use actix_memberlist::internal::{at_handler, unlogged, view_changes, with_view};
use actix_memberlist::{Cluster, NodeId, Peer, SendError, Sent, TraceContext};
use bytes::Bytes;
use tokio::sync::oneshot;

use super::kept::KeepsLast;
use super::publication::Position;
use super::reach::{Delivery, Published, SentLater};
use crate::registry::entry::Entry;

/// A function that sends an already encoded [`Publication`](super::publication::Publication) of the topic's message
/// type.
pub(super) type SendEncoded = fn(&Peer, Bytes) -> Result<Sent, SendError>;

/// A message that is being published, with the settings of its topic.
pub(super) struct NewMessage<'a> {
    pub(super) position: Position,
    /// The encoded pieces. Only a large message has more than one.
    pub(super) pieces: &'a [Bytes],
    pub(super) trace: Option<TraceContext>,
    /// The number of messages that the topic retains.
    pub(super) retained_count: u64,
    pub(super) send_encoded: SendEncoded,
}

/// The state of a hub that is catching up. New messages for the hub are held back, in order, until it has
/// caught up.
#[derive(Default)]
pub(super) struct CatchUpState {
    /// The sequence number of the next message to replay to the hub. `None` until the hub's node has reported
    /// how long the hub has been open.
    pub(super) next_number: Option<u64>,
    /// Whether a catch-up task is running.
    pub(super) has_task: bool,
    /// The sequence number of each message that is held back for this hub, with the channel that reports the
    /// result to its pending `publish` call.
    pub(super) held_back: VecDeque<(u64, oneshot::Sender<SentLater>)>,
}

impl CatchUpState {
    /// Creates the catch-up state for a hub that needs all messages from `next_number` onwards.
    pub(super) fn starting_at(next_number: u64) -> Self {
        Self { next_number: Some(next_number), ..Self::default() }
    }

    /// Fails the pending `publish` calls whose messages have a sequence number below `first_number`, because those
    /// messages are no longer buffered.
    pub(super) fn fail_messages_before(&mut self, first_number: u64) {
        while self.held_back.front().is_some_and(|(number, _)| *number < first_number)
            && let Some((_, caller)) = self.held_back.pop_front()
        {
            let _ = caller.send(Err(SendError::Full));
        }
    }

    /// Passes the delivery futures of a replayed message to the `publish` call that is waiting for them. There is one
    /// future per piece of the message.
    pub(super) fn report_sent(&mut self, sent_number: u64, deliveries: Vec<Sent>) {
        self.fail_messages_before(sent_number);
        if self.held_back.front().is_some_and(|(number, _)| *number == sent_number)
            && let Some((_, caller)) = self.held_back.pop_front()
        {
            let _ = caller.send(Ok(deliveries));
        }
    }
}

/// A hub to which this publisher sends messages. The hub's node has subscribers, or had subscribers when it
/// was declared dead.
pub(super) struct Destination {
    pub(super) node: NodeId,
    /// The hub's registration number.
    pub(super) hub_number: u64,
    /// The sequence number of the first message that this hub should receive.
    pub(super) first_number: u64,
    /// The sequence number of the first message published after the hub opened.
    pub(super) first_live_number: u64,
    /// `false` while the hub's node is dead.
    pub(super) is_present: bool,
    /// Whether a notice must be sent to the hub.
    pub(super) needs_notice: bool,
    /// Whether messages may have been lost since the last notice.
    pub(super) may_have_lost: bool,
    /// The sequence number of the first message since the last notice that could not be queued for the hub.
    pub(super) first_lost_number: Option<u64>,
    /// Created on first use.
    peer: Option<Peer>,
    /// The latest membership view in which the hub's node was found reachable, as a count of [`view_changes`].
    reachable_in_revision: Option<u64>,
    /// The progress of replaying the messages that were published before this node knew of the hub. `None`
    /// once the hub has caught up.
    pub(super) catch_up: Option<CatchUpState>,
    /// Whether the hub supports [`KeepsLast`].
    pub(super) supports_retention: bool,
    /// Whether [`KeepsLast`] has been sent to the hub.
    pub(super) knows_retention: bool,
}

impl Destination {
    /// Creates the destination for a `hub` that gets the messages from `first_number` onwards.
    pub(super) fn new(hub: &Entry, first_number: u64) -> Self {
        Self {
            node: hub.node.clone(),
            hub_number: hub.number,
            first_number,
            first_live_number: first_number,
            is_present: true,
            // The notice tells the hub the first sequence number.
            needs_notice: true,
            may_have_lost: false,
            first_lost_number: None,
            peer: None,
            reachable_in_revision: None,
            catch_up: None,
            // A hub announces this support with the label of its registry entry.
            supports_retention: hub.record.label.is_some(),
            knows_retention: false,
        }
    }

    pub(super) fn is_hub(&self, node: &NodeId, hub_number: u64) -> bool {
        self.node == *node && self.hub_number == hub_number
    }

    /// Returns whether the hub is waiting for a notice or a replay.
    pub(super) fn needs_sync(&self) -> bool {
        self.is_present && (self.needs_notice || self.catch_up.is_some())
    }

    pub(super) fn mark_possible_loss(&mut self) {
        self.may_have_lost = true;
        self.needs_notice = true;
    }

    /// Starts the hub's sequence again for a new instance of this node. The sequence starts at `next_number`, or at
    /// the first lost message, so that the hub learns of that loss.
    pub(super) fn restart_sequence(&mut self, next_number: u64) {
        self.first_number = self.first_lost_number.take().unwrap_or(next_number);
        self.first_live_number = self.first_number;
        self.needs_notice = true;
        self.knows_retention = false;
        if let Some(catch_up) = &mut self.catch_up {
            catch_up.next_number = Some(self.first_number);
        }
    }

    /// Returns whether the hub's node is unreachable. A reachable node is checked again only after the view changes.
    #[inline]
    pub(super) fn is_unreachable(&mut self, node: &Cluster) -> bool {
        // The revision is read before the view, so that a concurrent change causes another check.
        let revision = view_changes(node);
        if self.reachable_in_revision == Some(revision) {
            return false;
        }

        let is_unreachable = with_view(node, |view| view.is_unreachable(self.node.name()));
        if !is_unreachable {
            self.reachable_in_revision = Some(revision);
        }
        is_unreachable
    }

    /// Queues a new message for the hub, or holds it back if the hub is catching up. If a `report` is given, it will
    /// wait for the delivery.
    #[inline]
    pub(super) fn queue(
        &mut self,
        node: &Cluster,
        message: &NewMessage<'_>,
        mut report: Option<&mut Published>,
    ) -> Result<(), SendError> {
        if let Some(catch_up) = &mut self.catch_up {
            let (sender, receiver) = oneshot::channel();
            catch_up.held_back.push_back((message.position.number, sender));
            if let Some(report) = report {
                report.wait_for(&self.node, Delivery::Later(receiver));
            }
            return Ok(());
        }

        self.send_keeps_last(node, message.position.epoch, message.retained_count)?;
        for (index, piece) in message.pieces.iter().enumerate() {
            let is_last_piece = index + 1 == message.pieces.len();
            // Subscribers get the message in the span of its last piece.
            let trace = if is_last_piece { message.trace } else { None };
            let sent = self.send(node, message.send_encoded, piece.clone(), trace)?;
            if let Some(report) = &mut report {
                report.wait_for(&self.node, Delivery::Sent { sent, is_last_piece });
            }
        }
        Ok(())
    }

    /// Sends [`KeepsLast`] to ask the hub to retain the last `count` messages, unless that request was
    /// already sent.
    pub(super) fn send_keeps_last(
        &mut self,
        node: &Cluster,
        epoch: u64,
        count: u64,
    ) -> Result<(), SendError> {
        if count > 0 && self.supports_retention && !self.knows_retention {
            let request = KeepsLast { epoch, count, first: self.first_number, live: self.first_live_number };
            // The delivery is not awaited. If the link drops the request, `knows_retention` is cleared again.
            drop(self.peer(node)?.send(&request)?);
            self.knows_retention = true;
        }
        Ok(())
    }

    /// Sends a published message, or one piece of a large message, to the hub.
    pub(super) fn send(
        &mut self,
        node: &Cluster,
        send_encoded: SendEncoded,
        bytes: Bytes,
        trace: Option<TraceContext>,
    ) -> Result<Sent, SendError> {
        let peer = self.peer(node)?;
        if trace.is_some() {
            send_encoded(&peer.with_trace_context(trace), bytes)
        } else {
            send_encoded(peer, bytes)
        }
    }

    /// Returns a handle that sends to the hub.
    pub(super) fn peer(&mut self, node: &Cluster) -> Result<&Peer, SendError> {
        if self.peer.is_none() {
            let is_local = node.view().local().id == self.node;
            let peer = if is_local { Some(node.loopback()) } else { node.peer(&self.node) };
            // Notices are not traced, and a message has the context of its `publish` call.
            self.peer =
                peer.map(|peer| at_handler(&unlogged(peer), self.hub_number).with_trace_context(None));
        }
        self.peer.as_ref().ok_or(SendError::Gone)
    }
}
