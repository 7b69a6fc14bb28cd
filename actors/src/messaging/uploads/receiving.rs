//! The receiving end of an upload.

use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::message::{MAX_KIND, PayloadAddress, Receipt};
use memberlist_protocol::wire::schema::MAX_SCHEMA;
use memberlist_protocol::wire::{WireError, native as codec};
use tokio::io::AsyncReadExt;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

use super::pace::UploadPace;
use super::{HAS_SCHEMA, IDLE_TIMEOUT, report_too_many};
use crate::context::streams::limits::{StreamPermit, StreamUse};
use crate::context::streams::{FramedStream, StreamError};
use crate::messaging::answers::HandlerResult;
use crate::messaging::local::MessagingLocal;
use crate::public_types::upload::{Body, BodyPiece, MAX_BUFFERED_CHUNKS};
use crate::runtime::Core;

/// Maximum size of one chunk of an upload's body, in bytes.
const MAX_PIECE_SIZE: usize = 64 * 1024;

/// Maximum size of the prefix that precedes an upload's head message, in bytes. The prefix contains the
/// sender's ID, the recipient's ID and the message KIND.
const MAX_PREFIX_LEN: usize = 1024;

/// A quarter of [`IDLE_TIMEOUT`].
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// An upload that has been passed to its handler.
struct AcceptedUpload {
    sender: NodeId,
    answered: oneshot::Receiver<HandlerResult>,
}

/// Receives an upload from a peer.
pub(crate) async fn serve(
    node: &Rc<MessagingLocal>,
    permit: &StreamPermit,
    stream: &mut FramedStream<'_>,
    from: SocketAddr,
) -> Result<(), StreamError> {
    let (pieces, body) = mpsc::channel(MAX_BUFFERED_CHUNKS);
    let begun = begin(node, permit, stream, from, Body { pieces: body, over: false }).await?;
    let receipt = begun.as_ref().err().copied().unwrap_or(Receipt::Taken);
    stream.write(&[&[codec::encode_receipt(receipt)]]).await?;
    let Ok(mut upload) = begun else { return Ok(()) };

    stream.limit = IDLE_TIMEOUT;
    let answer = receive_until_answered(&node.core, stream, pieces, &mut upload).await?;

    answer.report_if_unfit(&node.core, &upload.sender);
    let (how, bytes) = answer.split();
    stream.write(&[&[how as u8], &bytes]).await
}

/// Reads the head message of an upload and starts its handler. If the upload is rejected,
/// returns a receipt that states the reason.
async fn begin(
    node: &Rc<MessagingLocal>,
    permit: &StreamPermit,
    stream: &mut FramedStream<'_>,
    from: SocketAddr,
    body: Body,
) -> Result<Result<AcceptedUpload, Receipt>, StreamError> {
    let first = stream.frame(MAX_PREFIX_LEN + node.core.config.max_ordered_size).await?;
    let (address, used) = codec::decode_address(&first)?;
    let PayloadAddress::Direct { from: claimed, to } = address else { return Err(WireError::Kind.into()) };
    stream.await_member_faults(from, &claimed).await?;

    let rest = &first[used..];
    let len = *rest.first().ok_or(WireError::Truncated)?;
    let has_schema = len & HAS_SCHEMA != 0;
    let len = usize::from(len & !HAS_SCHEMA);
    let kind = rest.get(1..1 + len).filter(|_| len <= MAX_KIND).ok_or(WireError::Truncated)?;
    let handler = HandlerName::read(std::str::from_utf8(kind).map_err(|_| WireError::Name)?);
    let schema = if has_schema { Some(stream.frame(MAX_SCHEMA).await?) } else { None };

    let proven = match node.core.present(&claimed) {
        Some(member) => stream.key().is_some() || node.senders.proves(&node.shared, &member, from.ip()).await,
        None => false,
    };
    if node.core.view.borrow().local().id != to {
        return Ok(Err(Receipt::NotMe));
    }
    if !proven {
        return Ok(Err(Receipt::NoHandler));
    }
    // An upload can last for hours, so it must not use up the limits for joins and new links.
    if !permit.promote(StreamUse::Upload) {
        report_too_many(&node.core);
        return Ok(Err(Receipt::Busy));
    }

    let begun = node.upload(handler, claimed.clone(), (&rest[1 + len..], schema.as_deref()), body);
    Ok(begun.map(|(answered, task)| {
        node.local.spawn("upload", task);
        AcceptedUpload { sender: claimed, answered }
    }))
}

/// Passes the body to the handler piece by piece, and returns the response, which may come before the body ends.
async fn receive_until_answered(
    core: &Core,
    stream: &mut FramedStream<'_>,
    pieces: mpsc::Sender<BodyPiece>,
    upload: &mut AcceptedUpload,
) -> Result<HandlerResult, StreamError> {
    let mut pace = UploadPace::default();
    let mut keepalive = std::pin::pin!(sleep_until(Instant::now() + KEEPALIVE_INTERVAL));
    let mut has_ended = false;
    loop {
        // The wait can be long, and other streams need the memory.
        stream.release_memory();
        tokio::select! {
            biased;
            answer = &mut upload.answered => return Ok(answer.unwrap_or(HandlerResult::HandlerGone)),
            () = &mut keepalive => {
                // A quiet source and a lost host look the same on this connection.
                core.present(&upload.sender).ok_or(StreamError::Timeout)?;
                stream.write(&[]).await?;
                keepalive.as_mut().reset(Instant::now() + KEEPALIVE_INTERVAL);
            }
            begun = await_piece(stream, &pieces, has_ended) => {
                let (room, first) = begun?;
                let piece = stream.rest_of_frame(first, MAX_PIECE_SIZE, Instant::now() + IDLE_TIMEOUT).await?;
                let len = piece.len();
                has_ended = len == 0;
                room.send(if has_ended { BodyPiece::End } else { BodyPiece::Bytes(piece) });
                pace.step(core, len).await;
            }
        }
    }
}

/// Waits until the handler wants another piece, and returns the first byte of its frame. This function is cancel safe.
async fn await_piece<'a>(
    stream: &mut FramedStream<'_>,
    pieces: &'a mpsc::Sender<BodyPiece>,
    has_ended: bool,
) -> Result<(mpsc::Permit<'a, BodyPiece>, u8), StreamError> {
    let room = tokio::select! {
        biased;
        Ok(room) = pieces.reserve(), if !has_ended => room,
        failure = stream.revoked() => return Err(failure),
    };
    let first = stream.channel().read_u8().await.map_err(|error| stream.map_read_error(error))?;
    Ok((room, first))
}
