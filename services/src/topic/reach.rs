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
    /// A topic with subscribers on one or two nodes needs no allocation for this list.
    deliveries: SmallVec<[(NodeId, Delivery); 2]>,
    /// The number of deliveries that have ended.
    ended: usize,
    /// `None` until there is anything to report.
    reach: Option<Reach>,
}

impl Published {
    pub(super) fn new() -> Self {
        Self { deliveries: SmallVec::new(), ended: 0, reach: None }
    }

    #[inline]
    pub(super) fn wait_for(&mut self, node: &NodeId, delivery: Delivery) {
        self.deliveries.push((node.clone(), delivery));
    }

    pub(super) fn reach(&mut self) -> &mut Reach {
        self.reach.get_or_insert_default()
    }
}

impl Reach {
    fn has_missed(&self, node: &NodeId) -> bool {
        self.missed.iter().any(|(missed, _)| missed == node)
    }

    /// Lists a node as missed, unless it is listed already.
    #[cold]
    pub(super) fn note_missed(&mut self, node: &NodeId, why: NotSent) {
        if !self.has_missed(node) {
            self.missed.push((node.clone(), Missed::NotSent(why)));
        }
    }
}

impl Future for Published {
    type Output = Reach;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Reach> {
        let Self { deliveries, ended, reach } = &mut *self;
        let count = deliveries.len();
        while let Some((node, delivery)) = deliveries.get_mut(*ended) {
            match delivery {
                Delivery::Sent { sent, ends } => {
                    let outcome = ready!(Pin::new(sent).poll(cx));
                    let reach = reach.get_or_insert_with(|| Reach {
                        reached: Vec::with_capacity(count),
                        ..Reach::default()
                    });
                    match outcome {
                        Ok(()) if *ends && !reach.has_missed(node) => reach.reached.push(node.clone()),
                        Ok(()) => {}
                        Err(why) => reach.note_missed(node, why),
                    }
                }
                // The sender is dropped only if the node is gone.
                Delivery::Later(sent) => {
                    match ready!(Pin::new(sent).poll(cx)).unwrap_or(Err(SendError::Gone)) {
                        Ok(pieces) => {
                            let node = node.clone();
                            let count = pieces.len();
                            let pieces = (1..)
                                .zip(pieces)
                                .map(|(number, sent)| Delivery::Sent { sent, ends: number == count });
                            deliveries.insert_many(*ended + 1, pieces.map(|piece| (node.clone(), piece)));
                        }
                        Err(error) => reach
                            .get_or_insert_default()
                            .missed
                            .push((node.clone(), Missed::NotQueued(error))),
                    }
                }
            }
            *ended += 1;
        }
        Poll::Ready(reach.take().unwrap_or_default())
    }
}
