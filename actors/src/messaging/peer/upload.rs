//! The caller's side of an upload.
//!
//! The caller's task reads the body, and passes it in pieces to the node's thread, which runs the connection.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};

use bytes::Bytes;
use futures_core::Stream;
use memberlist_protocol::wire::handler_name::HandlerName;
use tokio::sync::{mpsc, oneshot};

use super::{Peer, missing_member_error};
use crate::context::actor_messages::{OutboundUpload, ToTransport};
use crate::messaging::outcome::lost;
use crate::public_types::message_type::MessageType;
use crate::public_types::peer_message::PeerMessage;
use crate::public_types::upload::{BodyPiece, MAX_BUFFERED_CHUNKS, MAX_CHUNK_BYTES};
use crate::public_types::{AskError, SendError, peer_message};

/// The handler's encoded response, or the reason why the upload has failed.
type UploadResult = Result<Bytes, AskError>;

/// The caller's ends of the channels to the task that sends an upload.
struct UploadChannels {
    pieces: mpsc::Sender<BodyPiece>,
    response: oneshot::Receiver<UploadResult>,
}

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
        let default_handler = 0;
        self.upload_to(default_handler, head, body).await
    }

    /// Sends an upload to the peer's handler with the ID `number`.
    pub(crate) async fn upload_to<M: PeerMessage>(
        &self,
        number: u64,
        head: &M,
        body: impl Stream<Item = io::Result<Bytes>> + 'static,
    ) -> Result<M::Result, AskError> {
        let UploadChannels { pieces, mut response } =
            self.start_upload(number, head).map_err(AskError::Send)?;

        let body = pin!(body);
        let Some(result) = forward_body(body, pieces, &mut response).await else {
            return Err(AskError::NotSent(lost(&self.node.core.stopped)));
        };
        peer_message::decode_result::<M>(&result?)
    }

    /// Encodes and checks the head, and asks the Transport actor to send the upload.
    fn start_upload<M: PeerMessage>(&self, number: u64, head: &M) -> Result<UploadChannels, SendError> {
        self.node.shared.check_kind(M::KIND)?;
        let head = peer_message::encode(head)?;
        let max_size = self.node.core.config.max_ordered_size;
        if head.len() > max_size {
            let error = SendError::TooLarge { len: head.len(), max: max_size };
            self.report_refused(M::KIND, &error);
            return Err(error);
        }
        if self.member().is_none() {
            return Err(missing_member_error(&self.node.core));
        }

        let (piece_sender, piece_receiver) = mpsc::channel(MAX_BUFFERED_CHUNKS);
        let (responder, response) = oneshot::channel();
        let upload = OutboundUpload {
            to: self.id.clone(),
            handler: HandlerName { kind: M::KIND, number },
            message_type: MessageType::of::<M>(),
            head,
            pieces: piece_receiver,
            responder,
        };
        self.node.shared.mailboxes.transport.command(ToTransport::Upload(upload))?;
        Ok(UploadChannels { pieces: piece_sender, response })
    }
}

/// Passes the body to `pieces` until the response arrives, which may be before the body ends. Returns `None` if the
/// node has dropped the upload without a result.
async fn forward_body(
    mut body: Pin<&mut impl Stream<Item = io::Result<Bytes>>>,
    pieces: mpsc::Sender<BodyPiece>,
    response: &mut oneshot::Receiver<UploadResult>,
) -> Option<UploadResult> {
    // The rest of the body's current chunk. Each iteration either reads the next chunk, or passes on one piece of it.
    let mut unsent = Bytes::new();
    loop {
        if unsent.is_empty() {
            let next = tokio::select! {
                biased;
                result = &mut *response => return result.ok(),
                next = poll_fn(|cx| body.as_mut().poll_next(cx)) => next,
            };
            match next {
                Some(Ok(bytes)) => unsent = bytes,
                Some(Err(error)) => return Some(Err(AskError::Body(error.to_string()))),
                None => {
                    let _ = pieces.send(BodyPiece::End).await;
                    break;
                }
            }
        } else {
            let piece = unsent.split_to(unsent.len().min(MAX_CHUNK_BYTES));
            let sent = tokio::select! {
                biased;
                result = &mut *response => return result.ok(),
                sent = pieces.send(BodyPiece::Bytes(piece)) => sent,
            };
            if sent.is_err() {
                // The upload's task has stopped taking pieces, and its response tells why.
                break;
            }
        }
    }

    drop(pieces);
    response.await.ok()
}
