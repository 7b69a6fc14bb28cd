//! Delivery reports for published messages.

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

actix_memberlist::debug_as_display!(Missed);

/// The result of sending a message that was held back while its hub caught up. Holds one delivery future per
/// piece of the message, or the send error.
pub(super) type SentLater = Result<Vec<Sent>, SendError>;

/// The delivery of a message or piece to one node.
#[derive(Debug)]
pub(super) enum Delivery {
    /// The message or piece was sent. `ends` is set for the last piece, whose arrival completes the message.
    Sent { sent: Sent, ends: bool },
    /// The message will be sent when the node has caught up on all earlier messages.
    Later(oneshot::Receiver<SentLater>),
}

/// A future that resolves to the delivery report for a published message, returned by
/// [`Topic::publish`](crate::Topic::publish).
#[derive(Debug)]
#[must_use = "only this future reports which nodes received the message; `drop` it if you do not need the report"]
pub struct Published {
    /// This future is moved several times for each message, so it has inline space for only one node.
    deliveries: SmallVec<[(NodeId, Delivery); 1]>,
    /// The number of deliveries that have ended.
    ended: usize,
    /// The report without the nodes that were reached. `None` while that is empty.
    problems: Option<Box<Reach>>,
}

impl Published {
    pub(super) fn new() -> Self {
        Self { deliveries: SmallVec::new(), ended: 0, problems: None }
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
    pub(super) fn note_missed(&mut self, node: NodeId, why: Missed) {
        let reach = self.problems.get_or_insert_default();
        if !reach.has_missed(&node) {
            reach.missed.push((node, why));
        }
    }

    /// Adds the pieces of a message that was held back, behind the current delivery.
    #[cold]
    fn follow_pieces(&mut self, node: &NodeId, pieces: Vec<Sent>) {
        let count = pieces.len();
        let pieces = (1..).zip(pieces).map(|(number, sent)| Delivery::Sent { sent, ends: number == count });
        self.deliveries.insert_many(self.ended + 1, pieces.map(|piece| (node.clone(), piece)));
    }

    #[inline]
    fn take_report(&mut self) -> Reach {
        let mut reach = self.problems.take().map_or_else(Reach::default, |problems| *problems);
        reach.reached = Vec::with_capacity(self.deliveries.len());
        for (node, delivery) in &self.deliveries {
            if matches!(delivery, Delivery::Sent { ends: true, .. }) && !reach.has_missed(node) {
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
        while let Some((node, delivery)) = this.deliveries.get_mut(this.ended) {
            match delivery {
                Delivery::Sent { sent, .. } => {
                    if let Err(why) = ready!(Pin::new(sent).poll(cx)) {
                        let node = node.clone();
                        this.note_missed(node, Missed::NotSent(why));
                    }
                }
                Delivery::Later(sent) => {
                    // The sender is dropped only if the node is gone.
                    let queued = ready!(Pin::new(sent).poll(cx)).unwrap_or(Err(SendError::Gone));
                    let node = node.clone();
                    match queued {
                        Ok(pieces) => this.follow_pieces(&node, pieces),
                        Err(error) => this.note_missed(node, Missed::NotQueued(error)),
                    }
                }
            }
            this.ended += 1;
        }
        Poll::Ready(this.take_report())
    }
}
