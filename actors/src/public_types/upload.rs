//! The body of an upload, passed in chunks between a stream and the application.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use actix::Message;
use bytes::Bytes;
use futures_core::Stream;
use memberlist_protocol::membership::NodeId;
use tokio::sync::mpsc;

use crate::public_types::peer_message::PeerMessage;

/// Maximum number of chunks buffered between the stream and the application.
pub(crate) const MAX_BUFFERED_CHUNKS: usize = 4;

/// Maximum size of a chunk of an upload body, in bytes. Processing a chunk can delay other messages on both
/// the sending and the receiving node. Larger chunks are split to keep that delay short.
pub(crate) const MAX_CHUNK_BYTES: usize = 16 * 1024;

/// An incoming upload, as received by a [`Cluster::serve_upload`](crate::Cluster::serve_upload) handler.
#[derive(Debug)]
pub struct Upload<M> {
    /// The sender.
    pub from: NodeId,
    /// The message that describes the upload.
    pub head: M,
    /// The stream of data that follows the head.
    pub body: Body,
}

impl<M: PeerMessage> Message for Upload<M> {
    type Result = M::Result;
}

/// The body of an upload, as a stream of chunks.
///
/// The stream yields an error if the upload was interrupted. If it ends without an error, the body is
/// complete. At most four chunks are buffered, so the transfer stalls until the handler reads them.
#[derive(Debug)]
pub struct Body {
    pub(crate) pieces: mpsc::Receiver<BodyPiece>,
    /// Whether the stream has yielded its end or its error.
    pub(crate) has_ended: bool,
}

/// A chunk of an upload body, or the marker for the end of the body.
#[derive(Debug)]
pub(crate) enum BodyPiece {
    Bytes(Bytes),
    End,
}

impl Stream for Body {
    type Item = io::Result<Bytes>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_ended {
            return Poll::Ready(None);
        }

        match std::task::ready!(self.pieces.poll_recv(cx)) {
            Some(BodyPiece::Bytes(bytes)) => Poll::Ready(Some(Ok(bytes))),
            Some(BodyPiece::End) => {
                self.has_ended = true;
                Poll::Ready(None)
            }
            // The channel has closed before the end of the body.
            None => {
                self.has_ended = true;
                let error = io::Error::new(io::ErrorKind::UnexpectedEof, "the upload was interrupted");
                Poll::Ready(Some(Err(error)))
            }
        }
    }
}
