//! The body of an upload, in pieces between a stream and the program.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use actix::Message;
use bytes::Bytes;
use futures_core::Stream;
use memberlist_protocol::membership::NodeId;
use tokio::sync::mpsc;

use crate::public_types::peer_message::PeerMessage;

/// The most pieces that wait between the stream and the program.
pub(crate) const WAITING: usize = 4;

/// The longest piece that is sent, in bytes; longer ones are cut. A small message waits for one at most, at either end.
pub(crate) const SENT: usize = 16 * 1024;

/// A message with a body behind it, as its handler gets it ([`Cluster::serve_upload`](crate::Cluster::serve_upload)).
#[derive(Debug)]
pub struct Upload<M> {
    /// The sender.
    pub from: NodeId,
    /// The message.
    pub head: M,
    /// The body behind it.
    pub body: Body,
}

impl<M: PeerMessage> Message for Upload<M> {
    type Result = M::Result;
}

/// The body of an upload: pieces as they come. An error says that it was cut off; without one the end is its end.
/// It has to be read: nothing more comes while four pieces wait.
#[derive(Debug)]
pub struct Body {
    pub(crate) pieces: mpsc::Receiver<BodyPiece>,
    pub(crate) over: bool,
}

/// A part of a body, or its end.
#[derive(Debug)]
pub(crate) enum BodyPiece {
    Bytes(Bytes),
    End,
}

impl Stream for Body {
    type Item = io::Result<Bytes>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.over {
            return Poll::Ready(None);
        }
        let piece = std::task::ready!(self.pieces.poll_recv(cx));
        self.over = !matches!(piece, Some(BodyPiece::Bytes(_)));
        Poll::Ready(match piece {
            Some(BodyPiece::Bytes(bytes)) => Some(Ok(bytes)),
            Some(BodyPiece::End) => None,
            None => Some(Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the upload was cut off"))),
        })
    }
}
