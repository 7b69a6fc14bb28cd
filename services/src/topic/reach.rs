//! Delivery reports for published messages.
//!
//! A large message is sent in several pieces, each with its own delivery result. A message is held back for a node
//! that is still catching up on earlier messages.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use actix_memberlist::{NodeId, NotSent, SendError, Sent};
use smallvec::SmallVec;
use tokio::sync::oneshot;

/// The delivery report for a published message, which lists the nodes that did and did not receive it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[doc(alias = "delivery report")]
pub struct Reach {
    /// The nodes that received the message. The publisher may not know of a new subscription yet. The
    /// subscribing node then receives the message later, and is not listed.
    pub reached: Vec<NodeId>,
    /// The nodes that did not receive the message, or for which the outcome is unknown. Their subscribers are
    /// notified of the missed message, unless it does arrive later. A node that is unreachable at the time of
    /// publishing is listed here immediately, without waiting for delivery.
    pub missed: Vec<(NodeId, Missed)>,
    /// The nodes whose subscribers expect a different message [`KIND`](actix_memberlist::PeerMessage::KIND).
    /// Each node is paired with the `KIND` that it expects. These subscribers do not receive the message.
    pub other_kinds: Vec<(NodeId, Arc<str>)>,
}

/// The reason why a node missed a published message.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
pub enum Missed {
    /// The message could not be queued for the node.
    #[error(transparent)]
    NotQueued(SendError),
    /// The message was queued, but it was not delivered or the outcome is unknown.
    #[error(transparent)]
    NotSent(NotSent),
}

actix_memberlist::internal::debug_as_display!(Missed);

/// The result of sending a message that was held back while its hub caught up. Holds one delivery future per
/// piece of the message, or the send error.
pub(super) type SentLater = Result<Vec<Sent>, SendError>;

/// The delivery of a message or piece to one node.
#[derive(Debug)]
pub(super) enum Delivery {
    /// The message or piece was sent. The arrival of the last piece completes the message.
    Sent { sent: Sent, is_last_piece: bool },
    /// The message will be sent when the node has caught up on all earlier messages.
    Later(oneshot::Receiver<SentLater>),
}

/// A future that resolves to the delivery report for a published message, returned by
/// [`Topic::publish`](crate::Topic::publish).
#[derive(Debug)]
#[must_use = "only this future reports which nodes received the message; `drop` it if you do not need the report"]
pub struct Published {
    /// This future is moved several times for each message, so it has inline space for only one node.
    deliveries: SmallVec<(NodeId, Delivery), 1>,
    /// The index of the delivery that is being awaited. All earlier deliveries have ended.
    current: usize,
    /// The report without the nodes that were reached. `None` while that is empty.
    problems: Option<Box<Reach>>,
}

impl Published {
    pub(super) fn new() -> Self {
        Self { deliveries: SmallVec::new(), current: 0, problems: None }
    }

    #[inline]
    pub(super) fn wait_for(&mut self, node: &NodeId, delivery: Delivery) {
        self.deliveries.push((node.clone(), delivery));
    }

    pub(super) fn set_other_kinds(&mut self, other_kinds: &[(NodeId, Arc<str>)]) {
        self.problems.get_or_insert_default().other_kinds = other_kinds.to_vec();
    }

    /// Lists a node as missed, unless it is listed already.
    #[cold]
    pub(super) fn record_missed(&mut self, node: NodeId, reason: Missed) {
        let reach = self.problems.get_or_insert_default();
        if !reach.has_missed(&node) {
            reach.missed.push((node, reason));
        }
    }

    /// Adds the pieces of a message that was held back, directly after the current delivery.
    #[cold]
    fn insert_pieces(&mut self, node: &NodeId, pieces: Vec<Sent>) {
        let count = pieces.len();
        let deliveries = pieces.into_iter().enumerate().map(|(index, sent)| {
            let is_last_piece = index + 1 == count;
            (node.clone(), Delivery::Sent { sent, is_last_piece })
        });
        let next = self.current + 1;
        self.deliveries.splice(next..next, deliveries);
    }

    /// Builds the report after all deliveries have ended. A node was reached if it has got the last piece, and has
    /// missed no other piece.
    #[inline]
    fn take_report(&mut self) -> Reach {
        let mut reach = self.problems.take().map_or_else(Reach::default, |problems| *problems);
        reach.reached = Vec::with_capacity(self.deliveries.len());
        for (node, delivery) in &self.deliveries {
            if matches!(delivery, Delivery::Sent { is_last_piece: true, .. }) && !reach.has_missed(node) {
                reach.reached.push(node.clone());
            }
        }
        self.deliveries.clear();
        reach
    }
}

impl Reach {
    #[inline]
    fn has_missed(&self, node: &NodeId) -> bool {
        self.missed.iter().any(|(missed, _)| missed == node)
    }
}

impl Future for Published {
    type Output = Reach;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Reach> {
        let this = self.get_mut();
        while let Some((node, delivery)) = this.deliveries.get_mut(this.current) {
            match delivery {
                Delivery::Sent { sent, .. } => {
                    if let Err(error) = ready!(Pin::new(sent).poll(cx)) {
                        let node = node.clone();
                        this.record_missed(node, Missed::NotSent(error));
                    }
                }
                Delivery::Later(receiver) => {
                    let queued = ready!(Pin::new(receiver).poll(cx));
                    let node = node.clone();
                    match queued {
                        Ok(Ok(pieces)) => this.insert_pieces(&node, pieces),
                        Ok(Err(error)) => this.record_missed(node, Missed::NotQueued(error)),
                        // The sender is dropped only if the node is gone.
                        Err(_) => this.record_missed(node, Missed::NotQueued(SendError::Gone)),
                    }
                }
            }
            this.current += 1;
        }

        Poll::Ready(this.take_report())
    }
}
