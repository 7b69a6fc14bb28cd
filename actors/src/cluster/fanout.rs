//! Sends a message or a request to several peers, using each peer's own link.

use std::collections::BTreeSet;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_core::Stream;
use futures_util::FutureExt;
use memberlist_protocol::membership::{NodeId, View};

use crate::cluster::Cluster;
use crate::cluster::registration::DEFAULT_HANDLER;
use crate::messaging::context::MessagingContext;
use crate::messaging::peer::Peer;
use crate::messaging::responses::{AwaitedResponse, poll_first};
use crate::messaging::send_queues::{WhenFull, losses};
use crate::public_types::peer_message::PeerMessage;
use crate::public_types::{AskError, Cause, NotSent, SendError, peer_message};

/// Selects the members that receive a message.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Select {
    /// All other members.
    Others,
    /// The other members that have this tag with this value. A [`Ring`](crate::Ring) also includes this node.
    Tagged(String, String),
    /// Each listed node once, even this node. A node that is dead, has left or is unknown fails with [`SendError::Gone`].
    Only(Vec<NodeId>),
}

/// The result of [`Cluster::send_all`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fanout {
    /// The number of members for which the message was queued.
    pub queued: usize,
    /// The members for which the message could not be queued, each with its error.
    pub refused: Vec<(NodeId, SendError)>,
}

impl Cluster {
    /// Sends a message to each selected member, with the guarantees of [`Peer::send`].
    ///
    /// The usual way to publish to many nodes is `Topic::publish` in `actix-memberlist-services`. Prefer
    /// `send_all` if the sender chooses the receivers, for example by tag.
    ///
    /// Each member has its own queue, so a slow or dead member does not delay the rest. The result reports
    /// only whether the message was queued. Each refusal is also logged.
    ///
    /// If a queue is full, the message waits behind it, up to another
    /// [`Config::total_queue_bytes`](crate::Config::total_queue_bytes).
    pub fn send_all<M: PeerMessage>(&self, to: Select, msg: &M) -> Fanout {
        // All links share the encoded bytes.
        let encoded = peer_message::encode(msg);

        let mut fanout = Fanout::default();
        for peer in self.peers_of(&to) {
            let peer = peer.into_overflowing(WhenFull::Overflow);
            let result = encoded.clone().and_then(|bytes| peer.queue::<M>(bytes));
            match result {
                Ok(_) => fanout.queued += 1,
                Err(error) => {
                    losses::report_unchecked(&self.node().core, peer.id(), M::KIND, &error);
                    fanout.refused.push((peer.id().clone(), error));
                }
            }
        }
        fanout
    }

    /// Sends a request to each selected member concurrently, and returns a stream of the responses in order
    /// of arrival. This is the usual way to query the cluster (scatter-gather).
    ///
    /// The stream yields one item per member. A member that does not respond before the timeout `within`
    /// yields [`AskError::Timeout`]. A starting member that does not serve the type yet yields `NoHandler`.
    ///
    /// The stream does not wait for [unreachable](crate::View::is_unreachable) members. A member that is
    /// already unreachable is skipped, and yields `NotSent::Never(Cause::Unreachable)`. A member that becomes
    /// unreachable later yields that cause as soon as this node detects it, as `Unknown` if the request has been sent.
    #[doc(alias = "scatter_gather", alias = "query")]
    pub fn ask_all<M: PeerMessage>(
        &self,
        to: Select,
        msg: &M,
        within: Duration,
    ) -> impl Stream<Item = (NodeId, Result<M::Result, AskError>)> + Send + Unpin + use<M> {
        ask_each(self.peers_of(&to), msg, within)
    }

    /// Returns a `Peer` for each selected member.
    pub(super) fn peers_of(&self, selection: &Select) -> Vec<Peer> {
        let view = self.view();
        let others = view.alive().filter(|member| member.id != view.local().id);
        let ids: Vec<&NodeId> = match selection {
            Select::Others => others.map(|member| &member.id).collect(),
            Select::Tagged(key, value) => {
                others.filter(|member| member.tags.get(key) == Some(value)).map(|member| &member.id).collect()
            }
            Select::Only(ids) => BTreeSet::from_iter(ids).into_iter().collect(),
        };
        ids.into_iter().map(|id| peer_or_loopback(&self.node().messaging, &view, id)).collect()
    }
}

/// Returns the handle for the node `id`, which may be the local node of `view`.
pub(super) fn peer_or_loopback(node: &Arc<MessagingContext>, view: &View, id: &NodeId) -> Peer {
    let peer = Peer::new(id.clone(), node.clone());
    if *id == view.local().id { peer.into_numbered(DEFAULT_HANDLER) } else { peer }
}

/// Sends a request to each peer during this call, and returns the stream of the responses.
pub(super) fn ask_each<M: PeerMessage>(
    peers: Vec<Peer>,
    msg: &M,
    within: Duration,
) -> impl Stream<Item = (NodeId, Result<M::Result, AskError>)> + Send + Unpin + use<M> {
    let encoded = peer_message::encode(msg);
    let send_request = |peer: Peer| -> AwaitedResponse<'static, _> {
        // Each deploy would otherwise slow every query, and starting replicas that ask each other would all wait.
        (
            peer.id().clone(),
            Box::pin(peer.into_impatient().request_if_reachable::<M>(encoded.clone(), within)),
        )
    };
    Responses { pending: peers.into_iter().map(send_request).collect() }
}

impl Peer {
    /// Sends a [`request`](Peer::request) that fails as soon as the member is unreachable. Nothing is sent if
    /// the member is already unreachable.
    fn request_if_reachable<M: PeerMessage>(
        self,
        encoded: Result<Bytes, SendError>,
        within: Duration,
    ) -> impl Future<Output = Result<M::Result, AskError>> + Send + use<M> {
        let mut view = self.node.core.view.follow();

        // `request` queues the message during this call. The returned future only waits for the response.
        let is_reachable = !view.borrow().is_unreachable(self.name());
        let response = if is_reachable { Some(self.request::<M>(encoded, within)) } else { None };

        async move {
            let Some(response) = response else {
                return Err(AskError::NotSent(NotSent::Never(Cause::Unreachable)));
            };
            let mut response = pin!(response);
            tokio::select! {
                biased;
                response = &mut response => return response,
                Ok(()) = view.until(|view| view.is_unreachable(self.name())) => {}
            }

            if let Some(link) = self.node.links.get(self.id()) {
                link.fail_impatient_requests(&self.node.core);
            }
            response.now_or_never().unwrap_or(Err(AskError::NotSent(NotSent::Unknown(Cause::Unreachable))))
        }
    }
}

/// A stream of the responses to pending requests.
struct Responses<R> {
    pending: Vec<AwaitedResponse<'static, Result<R, AskError>>>,
}

impl<R> Stream for Responses<R> {
    type Item = (NodeId, Result<R, AskError>);

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.pending.is_empty() {
            return Poll::Ready(None);
        }
        poll_first(&mut self.pending, cx).map(Some)
    }
}
