//! Passes the body of an upload from the caller to the node.

use std::io;

use bytes::Bytes;
use futures_core::Stream;
use memberlist_protocol::wire::handler_name::HandlerName;
use tokio::sync::{mpsc, oneshot};

use super::{Peer, gone};
use crate::context::actor_messages::{OutboundUpload, ToTransport};
use crate::context::outcome::lost;
use crate::messaging::send_queues::losses;
use crate::public_types::message_type::MessageType;
use crate::public_types::peer_message::PeerMessage;
use crate::public_types::upload::{BodyPiece, MAX_BUFFERED_CHUNKS, MAX_CHUNK_BYTES};
use crate::public_types::{AskError, SendError, peer_message};

impl Peer {
    /// Streams a body of any length to the peer's [upload handler](crate::Cluster::serve_upload), and waits
    /// for the response.
    ///
    /// Each upload uses a dedicated connection. The body is read only as fast as the handler consumes it, and
    /// is dropped once the handler responds. The upload is aborted if the body returns an error or the future
    /// is dropped.
    ///
    /// An upload has no timeout. It waits for its handler and for its body as long as the caller does. If only its
    /// connection silently breaks, the call fails after 60 s, and the handler's body when TCP gives up.
    ///
    /// The body need not be `Send`. To forward the `Payload` of an actix-web request, pass
    /// `payload.map_err(io::Error::other)`.
    ///
    /// Throughput is limited to about 32 MiB/s while the nodes also exchange small messages.
    ///
    /// # Errors
    /// Returns the same errors as [`ask`](Self::ask), except [`AskError::Timeout`]. In addition:
    /// - [`AskError::Body`] if the body returned an error.
    /// - `NotSent::Never(Busy)` if either node has `max_streams` uploads, or the handler has 64 pending
    ///   uploads from this node or 128 in total.
    pub async fn upload<M: PeerMessage>(
        &self,
        head: &M,
        body: impl Stream<Item = io::Result<Bytes>> + 'static,
    ) -> Result<M::Result, AskError> {
        let _delays_leave = self.node.transfers.begin(&self.node.core);
        self.upload_to(0, head, body).await
    }

    pub(crate) async fn upload_to<M: PeerMessage>(
        &self,
        number: u64,
        head: &M,
        body: impl Stream<Item = io::Result<Bytes>> + 'static,
    ) -> Result<M::Result, AskError> {
        self.node.shared.check_kind(M::KIND).map_err(AskError::Send)?;
        let head = peer_message::encode(head).map_err(AskError::Send)?;
        let len = head.len();
        let max = self.node.core.config.max_ordered_size;
        if len > max {
            let error = SendError::TooLarge { len, max };
            losses::report_refused(&self.node.core, &self.id, M::KIND, &error);
            return Err(AskError::Send(error));
        }
        self.member().ok_or_else(|| AskError::Send(gone(&self.node.core)))?;

        let (sender, pieces) = mpsc::channel(MAX_BUFFERED_CHUNKS);
        let (reply, answer) = oneshot::channel();
        let handler = HandlerName { kind: M::KIND, number };
        let upload =
            OutboundUpload { to: self.id.clone(), handler, of: MessageType::of::<M>(), head, pieces, reply };
        let command = self.node.shared.mailboxes.transport.command(ToTransport::Upload(upload));
        command.map_err(|refused| AskError::Send(refused.into()))?;

        let mut answer = std::pin::pin!(answer);
        let mut body = std::pin::pin!(body);
        let mut rest = Bytes::new();
        let mut open = Some(sender);
        let response = loop {
            let Some(sender) = &open else { break answer.await };
            if rest.is_empty() {
                let piece = tokio::select! {
                    biased;
                    response = &mut answer => break response,
                    piece = std::future::poll_fn(|cx| body.as_mut().poll_next(cx)) => piece,
                };
                match piece {
                    Some(Ok(bytes)) => rest = bytes,
                    Some(Err(error)) => return Err(AskError::Body(error.to_string())),
                    None => {
                        let _ = sender.send(BodyPiece::End).await;
                        open = None;
                    }
                }
                continue;
            }
            let piece = rest.split_to(rest.len().min(MAX_CHUNK_BYTES));
            tokio::select! {
                biased;
                response = &mut answer => break response,
                sent = sender.send(BodyPiece::Bytes(piece)) => if sent.is_err() {
                    open = None;
                },
            }
        };

        let bytes = response.unwrap_or_else(|_| Err(AskError::NotSent(lost(&self.node.core.stopped))))?;
        peer_message::decode_result::<M>(&bytes)
    }
}
