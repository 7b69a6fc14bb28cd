//! Messages to many peers at once, each over its own link.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_core::Stream;
use memberlist_protocol::membership::{Member, NodeId};

use crate::api::cluster::Cluster;
use crate::api::peer::Peer;
use crate::public_types::peer_message::PeerMessage;
use crate::public_types::{AskError, Cause, NotSent, SendError, peer_message};
use crate::send_queues::answers::{PendingAnswer, poll_first};

/// A selection of members. This node itself is never among them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Select {
    /// All other members.
    Others,
    /// The members that have this tag with this value.
    Tagged(String, String),
    /// These members, as far as they are present.
    Only(Vec<NodeId>),
}

impl Select {
    pub(crate) fn names(&self, member: &Member) -> bool {
        match self {
            Self::Others => true,
            Self::Tagged(key, value) => member.tags.get(key) == Some(value),
            Self::Only(ids) => ids.contains(&member.id),
        }
    }
}

/// The result of a message to many members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fanout {
    /// The number of members for which it was queued.
    pub queued: usize,
    /// The members for which it was not queued, with the errors.
    pub refused: Vec<(NodeId, SendError)>,
}

impl Cluster {
    /// Sends a message to each of the members that `to` selects, over their links. Each has its own
    /// queue, so a slow or dead one does not delay the others.
    pub fn send_all<M: PeerMessage>(&self, to: Select, msg: &M) -> Fanout {
        let mut fanout = Fanout::default();
        // All links share the encoded bytes.
        let bytes = peer_message::encode(msg);
        for peer in self.peers_of(&to) {
            match bytes.clone().and_then(|bytes| peer.queue::<M>(bytes)) {
                Ok(_) => fanout.queued += 1,
                Err(error) => fanout.refused.push((peer.id().clone(), error)),
            }
        }
        fanout
    }

    /// Asks each of the members that `to` selects, all at once, and returns the answers as they come.
    /// The stream ends with the last answer, or `within` that time: a member that has not answered by
    /// then yields [`AskError::Timeout`].
    ///
    /// Nobody waits for an [unreachable](crate::View::is_unreachable) member: it is not asked, and yields
    /// `NotSent::Never(Cause::Unreachable)`. One that becomes unreachable yields
    /// `NotSent::Unknown(Cause::Unreachable)` as soon as that is known.
    pub fn ask_all<M: PeerMessage>(
        &self,
        to: Select,
        msg: &M,
        within: Duration,
    ) -> impl Stream<Item = (NodeId, Result<M::Result, AskError>)> + Send + Unpin + use<M> {
        let bytes = peer_message::encode(msg);
        // The requests are sent now, not when the stream is polled first.
        let ask = |peer: Peer| {
            (peer.id().clone(), Box::pin(peer.request_if_reachable::<M>(bytes.clone(), within)) as _)
        };
        PendingAnswers(self.peers_of(&to).into_iter().map(ask).collect())
    }

    /// The other members that a selection names, as peers.
    pub(super) fn peers_of(&self, to: &Select) -> Vec<Peer> {
        let view = self.view();
        let others = view.alive().filter(|member| member.id != view.local().id && to.names(member));
        others.map(|member| Peer::new(member.id.clone(), self.node().clone())).collect()
    }
}

impl Peer {
    /// [`request`](Peer::request) that ends once the member is unreachable, and is not sent if it is already.
    fn request_if_reachable<M: PeerMessage>(
        &self,
        bytes: Result<Bytes, SendError>,
        within: Duration,
    ) -> impl Future<Output = Result<M::Result, AskError>> + Send + use<M> {
        let (mut view, name) = (self.node.view.follow(), self.id().shared_name().clone());
        let is_reachable = !view.borrow().is_unreachable(&name);
        let response = is_reachable.then(|| self.request::<M>(bytes, within));
        async move {
            let unreachable = Cause::Unreachable;
            let Some(response) = response else { return Err(AskError::NotSent(NotSent::Never(unreachable))) };
            tokio::select! {
                biased;
                response = response => response,
                Ok(()) = view.until(|view| view.is_unreachable(&name)) => {
                    Err(AskError::NotSent(NotSent::Unknown(unreachable)))
                }
            }
        }
    }
}

/// Requests that wait for their responses.
struct PendingAnswers<R>(Vec<PendingAnswer<'static, Result<R, AskError>>>);

impl<R> Stream for PendingAnswers<R> {
    type Item = (NodeId, Result<R, AskError>);

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.0.is_empty() { Poll::Ready(None) } else { poll_first(&mut self.0, cx).map(Some) }
    }
}
