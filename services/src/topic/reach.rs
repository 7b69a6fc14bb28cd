//! Delivery reports for published messages.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use actix_memberlist::{NodeId, NotSent, SendError, Sent};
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
    pub(super) deliveries: VecDeque<(NodeId, Delivery)>,
    pub(super) reach: Reach,
}

impl Future for Published {
    type Output = Reach;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Reach> {
        let Self { deliveries, reach } = &mut *self;
        while let Some((node, delivery)) = deliveries.front_mut() {
            let missed = match delivery {
                Delivery::Sent { sent, ends } => {
                    let sent = std::task::ready!(Pin::new(sent).poll(cx));
                    let is_missed = reach.missed.iter().any(|(missed, _)| missed == node);
                    if *ends && !is_missed && sent.is_ok() {
                        reach.reached.push(node.clone());
                    }
                    sent.err().filter(|_| !is_missed).map(Missed::NotSent)
                }
                Delivery::Later(sent) => {
                    // The sender is dropped only if the node is gone.
                    match std::task::ready!(Pin::new(sent).poll(cx)).unwrap_or(Err(SendError::Gone)) {
                        Ok(pieces) => {
                            let (node, last) = (node.clone(), pieces.len());
                            deliveries.pop_front();
                            for (i, sent) in pieces.into_iter().enumerate().rev() {
                                deliveries
                                    .push_front((node.clone(), Delivery::Sent { sent, ends: i + 1 == last }));
                            }
                            continue;
                        }
                        Err(error) => Some(Missed::NotQueued(error)),
                    }
                }
            };
            reach.missed.extend(missed.map(|why| (node.clone(), why)));
            deliveries.pop_front();
        }
        Poll::Ready(std::mem::take(reach))
    }
}
