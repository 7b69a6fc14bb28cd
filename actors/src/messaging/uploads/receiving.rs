//! The receiving end of an upload. It reads the head, and sends a receipt that accepts or refuses the upload. Then it
//! passes the body to the handler in pieces, until the handler responds.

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
use crate::messaging::local::MessagingLocal;
use crate::messaging::responses::HandlerResult;
use crate::public_types::upload::{Body, BodyPiece, MAX_BUFFERED_CHUNKS};
use crate::runtime::Core;

/// Maximum size of one chunk of an upload's body, in bytes.
const MAX_PIECE_SIZE: usize = 64 * 1024;

/// Maximum size of the prefix that precedes an upload's head message, in bytes. The prefix contains the
/// sender's ID, the recipient's ID and the message KIND.
const MAX_PREFIX_LEN: usize = 1024;

/// The interval at which an empty frame tells the sender that this node is still there. It is a quarter of
/// [`IDLE_TIMEOUT`], after which the sender gives up.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// An upload that has been passed to its handler.
struct AcceptedUpload {
    sender: NodeId,
    response: oneshot::Receiver<HandlerResult>,
}

/// The part of an upload's first frame that follows the IDs of the sender and the recipient.
struct Head<'a> {
    handler: HandlerName<'a>,
    message: &'a [u8],
}

impl<'a> Head<'a> {
    /// Decodes a length byte, a handler name of that length, and the encoded message.
    fn decode(bytes: &'a [u8]) -> Result<Self, WireError> {
        let (length_byte, rest) = bytes.split_first().ok_or(WireError::Truncated)?;
        if length_byte & HAS_SCHEMA == 0 {
            return Err(WireError::Flags);
        }
        let name_len = usize::from(length_byte & !HAS_SCHEMA);
        if name_len > MAX_KIND {
            return Err(WireError::Truncated);
        }

        let (name, message) = rest.split_at_checked(name_len).ok_or(WireError::Truncated)?;
        let name = std::str::from_utf8(name).map_err(|_| WireError::Name)?;
        Ok(Self { handler: HandlerName::read(name), message })
    }
}

/// Receives an upload from a peer.
pub(crate) async fn serve(
    node: &Rc<MessagingLocal>,
    permit: &StreamPermit,
    stream: &mut FramedStream<'_>,
    from: SocketAddr,
) -> Result<(), StreamError> {
    let (piece_sender, piece_receiver) = mpsc::channel(MAX_BUFFERED_CHUNKS);
    let body = Body { pieces: piece_receiver, has_ended: false };
    let accepted = accept(node, permit, stream, from, body).await?;

    let receipt = match accepted {
        Ok(_) => Receipt::Taken,
        Err(refusal) => refusal,
    };
    stream.write(&[&[codec::encode_receipt(receipt)]]).await?;
    let Ok(mut upload) = accepted else { return Ok(()) };

    stream.timeout = IDLE_TIMEOUT;
    let response = receive_until_answered(&node.core, stream, piece_sender, &mut upload).await?;

    response.report_if_unfit(&node.core, &upload.sender);
    let (kind, payload) = response.split();
    stream.write(&[&[kind as u8], &payload]).await
}

/// Reads the head message of an upload and starts its handler. If the upload is rejected,
/// the inner error is a receipt that states the reason. The outer error is a failure of the connection.
async fn accept(
    node: &Rc<MessagingLocal>,
    permit: &StreamPermit,
    stream: &mut FramedStream<'_>,
    from: SocketAddr,
    body: Body,
) -> Result<Result<AcceptedUpload, Receipt>, StreamError> {
    let frame = stream.read_frame(MAX_PREFIX_LEN + node.core.config.max_ordered_size).await?;
    let (address, address_len) = codec::decode_address(&frame)?;
    let PayloadAddress::Direct { from: sender, to: recipient } = address else {
        return Err(WireError::Kind.into());
    };
    // This waits only if a test has injected a network fault.
    stream.await_member_faults(from, &sender).await?;

    let head = Head::decode(&frame[address_len..])?;
    let schema = stream.read_frame(MAX_SCHEMA).await?;

    let is_encrypted = stream.key().is_some();
    let is_verified = match node.core.live_member(&sender) {
        Some(member) => is_encrypted || node.senders.verify(&node.shared, &member, from.ip()).await,
        None => false,
    };
    if node.core.view.borrow().local().id != recipient {
        return Ok(Err(Receipt::NotMe));
    }
    // An upload's handler needs to know the sender, so no handler accepts an unverified one.
    if !is_verified {
        return Ok(Err(Receipt::NoHandler));
    }
    // An upload can last for hours, so it must not use up the limits for joins and new links.
    if !permit.promote(StreamUse::Upload) {
        report_too_many(&node.core);
        return Ok(Err(Receipt::Busy));
    }

    match node.upload(head.handler, sender.clone(), head.message, &schema, body) {
        Ok((response, task)) => {
            node.local.spawn("upload", task);
            Ok(Ok(AcceptedUpload { sender, response }))
        }
        Err(refusal) => Ok(Err(refusal)),
    }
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
            response = &mut upload.response => return Ok(response.unwrap_or(HandlerResult::HandlerGone)),
            () = &mut keepalive => {
                // A quiet source and a lost host look the same on this connection, so check the membership.
                if core.live_member(&upload.sender).is_none() {
                    return Err(StreamError::Timeout);
                }
                // An empty frame is the keepalive.
                stream.write(&[]).await?;
                keepalive.as_mut().reset(Instant::now() + KEEPALIVE_INTERVAL);
            }
            next_piece = await_piece(stream, &pieces, has_ended) => {
                let (slot, first_byte) = next_piece?;
                let deadline = Instant::now() + IDLE_TIMEOUT;
                let piece = stream.rest_of_frame(first_byte, MAX_PIECE_SIZE, deadline).await?;

                let len = piece.len();
                // An empty frame ends the body.
                has_ended = len == 0;
                slot.send(if has_ended { BodyPiece::End } else { BodyPiece::Bytes(piece) });
                pace.step(core, len).await;
            }
        }
    }
}

/// Waits until the handler wants another piece. Returns a slot in the handler's channel, and the first byte of the
/// piece's frame. Once the body has ended, only waits for the stream to be revoked. This function is cancel safe.
async fn await_piece<'a>(
    stream: &mut FramedStream<'_>,
    pieces: &'a mpsc::Sender<BodyPiece>,
    has_ended: bool,
) -> Result<(mpsc::Permit<'a, BodyPiece>, u8), StreamError> {
    let slot = tokio::select! {
        biased;
        Ok(slot) = pieces.reserve(), if !has_ended => slot,
        failure = stream.revoked() => return Err(failure),
    };
    let first_byte = stream.channel().read_u8().await.map_err(|error| stream.map_read_error(error))?;
    Ok((slot, first_byte))
}
