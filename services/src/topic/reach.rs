//! The delivery of a published message: which nodes have received it.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use actix_memberlist::{NodeId, NotSent, SendError, Sent};
use tokio::sync::oneshot;

/// The nodes that have received a published message for their subscribers, and those that have not.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reach {
    /// The nodes that have it. A node of whose subscription this node does not know yet gets the
    /// message later, and is not listed.
    pub reached: Vec<NodeId>,
    /// The nodes that do not have it, or whose delivery is unknown. Their subscribers learn that
    /// they have missed it, unless it comes after all. A node that is unreachable when the message
    /// is published is listed at once.
    pub missed: Vec<(NodeId, Missed)>,
    /// The nodes whose subscribers to the topic want another
    /// [`KIND`](actix_memberlist::PeerMessage::KIND) of messages, with that `KIND`. They do not get
    /// this message.
    pub other_kinds: Vec<(NodeId, Arc<str>)>,
}

/// The reason why a node has missed a message.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
pub enum Missed {
    /// It was not sent.
    #[error(transparent)]
    NotQueued(SendError),
    /// It was not delivered, or the delivery is unknown.
    #[error(transparent)]
    NotSent(NotSent),
}

actix_memberlist::debug_as_display!(Missed);

/// The outcome of a message that had to wait: the deliveries of its pieces, or the error if it was
/// not sent.
pub(super) type SentLater = Result<Vec<Sent>, SendError>;

/// The delivery of a message, or of a piece of one, to one node.
#[derive(Debug)]
pub(super) enum Delivery {
    /// It was sent. The message has arrived with its last piece, for which `ends` is set.
    Sent { sent: Sent, ends: bool },
    /// It will be sent, with all its pieces, once the node has all earlier messages.
    Later(oneshot::Receiver<SentLater>),
}

/// A published message. The future is ready once it is known which nodes have received it.
#[derive(Debug)]
#[must_use = "nothing tells else whether anybody has got it; `drop` it if that does not matter"]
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
