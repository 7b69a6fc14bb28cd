//! A publisher's state for one hub.

use std::collections::VecDeque;

use actix_memberlist::internal::{unlogged, view_changes};
use actix_memberlist::{Cluster, NodeId, Peer, SendError, Sent, TraceContext};
use bytes::Bytes;
use tokio::sync::oneshot;

use super::kept::KeepsLast;
use super::reach::SentLater;
use crate::registry::entry::Entry;

/// A function that sends an already encoded [`Publication`] of the topic's message type.
pub(super) type SendEncoded = fn(&Peer, Bytes) -> Result<Sent, SendError>;

/// The state of a hub that is catching up. New messages for the hub are held back, in order, until it has
/// caught up.
#[derive(Default)]
pub(super) struct CatchUpState {
    /// The sequence number of the next message to replay to the hub. `None` until the hub's node has reported
    /// how long the hub has been open.
    pub(super) next: Option<u64>,
    /// Whether a catch-up task is running.
    pub(super) has_task: bool,
    /// The channels that report delivery results to pending `publish` calls. There is one channel for each
    /// message that is held back for this hub. Each channel is paired with the sequence number of its
    /// message.
    pub(super) waiting: VecDeque<(u64, oneshot::Sender<SentLater>)>,
}

impl CatchUpState {
    /// Creates the catch-up state for a hub that needs all messages from sequence number `next` onwards.
    pub(super) fn from(next: u64) -> Self {
        Self { next: Some(next), ..Self::default() }
    }

    /// Fails the pending `publish` calls whose messages are no longer buffered. These are the messages with a
    /// sequence number below `first`.
    pub(super) fn give_up(&mut self, first: u64) {
        while self.waiting.front().is_some_and(|(number, _)| *number < first)
            && let Some((_, caller)) = self.waiting.pop_front()
        {
            let _ = caller.send(Err(SendError::Full));
        }
    }

    /// Passes the delivery futures of a message to the `publish` call that is waiting for them. `number` is
    /// the message's sequence number. There is one future per piece of the message.
    pub(super) fn report(&mut self, number: u64, sent: Vec<Sent>) {
        self.give_up(number);
        if self.waiting.front().is_some_and(|(waiting, _)| *waiting == number)
            && let Some((_, caller)) = self.waiting.pop_front()
        {
            let _ = caller.send(Ok(sent));
        }
    }
}

/// A hub to which this publisher sends messages. The hub's node has subscribers, or had subscribers when it
/// was declared dead.
pub(super) struct Destination {
    pub(super) node: NodeId,
    /// The hub's registration number.
    pub(super) hub: u64,
    /// The sequence number of the first message that this hub should receive.
    pub(super) first: u64,
    /// The sequence number of the first message published after the hub opened.
    pub(super) live: u64,
    pub(super) is_present: bool,
    /// Whether the hub still needs to be sent the publisher's last sequence number, which lets the hub detect
    /// lost messages.
    pub(super) needs_notice: bool,
    /// Whether messages may have been lost since the last notice.
    pub(super) may_have_lost: bool,
    /// The sequence number of the first message that could not be queued for the hub. Only failures since the
    /// hub was last sent a sequence-number notice are considered.
    pub(super) lost: Option<u64>,
    peer: Option<Peer>,
    /// The latest view in which the hub's node was found reachable, as a count of changes.
    reachable_in: Option<u64>,
    /// The progress of replaying the messages that were published before this node knew of the hub. `None`
    /// once the hub has caught up.
    pub(super) behind: Option<CatchUpState>,
    /// Whether the hub supports [`KeepsLast`].
    pub(super) can_keep: bool,
    /// Whether [`KeepsLast`] has been sent to the hub.
    pub(super) knows_retention: bool,
}

impl Destination {
    /// Creates the destination for a `hub` that gets the messages from the sequence number `first` onwards.
    pub(super) fn new(hub: &Entry, first: u64, behind: Option<CatchUpState>) -> Self {
        Self {
            node: hub.node.clone(),
            hub: hub.number,
            first,
            live: first,
            is_present: true,
            // The notice tells the hub the first sequence number.
            needs_notice: true,
            may_have_lost: false,
            lost: None,
            peer: None,
            reachable_in: None,
            behind,
            can_keep: hub.record.label.is_some(),
            knows_retention: false,
        }
    }

    #[inline]
    pub(super) fn is_unreachable(&mut self, node: &Cluster) -> bool {
        // The count is read before the view, so that a concurrent change causes another check.
        let view = Some(view_changes(node));
        if self.reachable_in != view && !node.with_view(|view| view.is_unreachable(self.node.name())) {
            self.reachable_in = view;
        }
        self.reachable_in != view
    }

    /// Sends [`KeepsLast`] to ask the hub to retain the last `count` messages, unless that request was
    /// already sent.
    pub(super) fn send_keeps_last(
        &mut self,
        node: &Cluster,
        epoch: u64,
        count: u64,
    ) -> Result<(), SendError> {
        if count > 0 && self.can_keep && !self.knows_retention {
            let (first, live) = (self.first, self.live);
            // If the link drops the notice, it is sent again.
            drop(self.peer(node)?.send(&KeepsLast { epoch, count, first, live })?);
            self.knows_retention = true;
        }
        Ok(())
    }

    /// Sends a published message, or one piece of a large message, to the hub.
    pub(super) fn send(
        &mut self,
        node: &Cluster,
        send: SendEncoded,
        bytes: Bytes,
        trace: Option<TraceContext>,
    ) -> Result<Sent, SendError> {
        let peer = self.peer(node)?;
        if trace.is_some() { send(&peer.with_trace_context(trace), bytes) } else { send(peer, bytes) }
    }

    pub(super) fn peer(&mut self, node: &Cluster) -> Result<&Peer, SendError> {
        if self.peer.is_none() {
            let is_own = node.view().local().id == self.node;
            let peer = if is_own { Some(node.loopback()) } else { node.peer(&self.node) };
            // Notices are not traced, and a message has the context of its `publish` call.
            self.peer = peer.map(|peer| unlogged(peer).at(self.hub).with_trace_context(None));
        }
        self.peer.as_ref().ok_or(SendError::Gone)
    }
}
