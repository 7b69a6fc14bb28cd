//! Uploads, which are messages followed by a streamed body of any length.
//!
//! Each upload has a dedicated connection, and the TCP window provides backpressure. A handler that reads
//! slowly slows down only its own sender.
//!
//! ```text
//!   sender:    address, KIND, head | schema | piece | piece | .. | empty frame (end)
//!   receiver:                           receipt |                  answer, at any time
//! ```
//!
//! The schema is sent only between nodes that support version 4 of the wire protocol.

use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::link::AnswerKind;
use memberlist_protocol::wire::message::{MAX_KIND, PayloadAddress, Receipt};
use memberlist_protocol::wire::schema::MAX_SCHEMA;
use memberlist_protocol::wire::stream::StreamKind;
use memberlist_protocol::wire::{WireError, native as codec};
use tokio::io::AsyncReadExt;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;

use crate::actor_messages::OutboundUpload;
use crate::public_types::message_type::MessageType;
use crate::public_types::upload::{Body, BodyPiece, MAX_BUFFERED_CHUNKS};
use crate::public_types::{AskError, Cause, NotSent};
use crate::send_queues::answers;
use crate::send_queues::answers::HandlerResult;
use crate::streams::limits::StreamPermit;
use crate::streams::{FramedStream, StreamError, count, dial};
use crate::transport::TransportNode;

mod pace;

use pace::UploadPace;

/// Maximum size of one chunk of an upload's body, in bytes.
const MAX_PIECE_SIZE: usize = 64 * 1024;

/// Maximum size of the prefix that precedes an upload's head message, in bytes. The prefix contains the
/// sender's ID, the recipient's ID and the message KIND.
const MAX_PREFIX_LEN: usize = 1024;

/// A flag bit in the byte that stores the length of the message KIND. If the bit is set, the next frame
/// contains a schema. That schema describes the upload's head message and the handler's result type.
const HAS_SCHEMA: u8 = 0x80;

/// The idle timeout of an upload. The upload fails if either side sends nothing for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends an upload to its destination peer. The upload's reply channel then receives either the handler's
/// response or an error.
pub(crate) async fn send(node: Rc<TransportNode>, permit: StreamPermit, mut upload: OutboundUpload) {
    // Set once the head is being written, after which the peer may have received it.
    let mut may_have_arrived = false;
    let peer = upload.to.clone();
    let gone = async {
        let mut views = node.view.follow();
        while node.present(&peer).is_some() && views.changed().await.is_ok() {}
    };
    let sent = tokio::select! {
        biased;
        // The caller has stopped waiting.
        () = upload.reply.closed() => return,
        () = gone => Err(Cause::PeerDead),
        sent = transfer(&node, &upload.to, (upload.handler, &upload.of), &upload.head, &mut upload.pieces, &mut may_have_arrived) => {
            sent.inspect_err(|failure| count(&node, failure)).map_err(|_| Cause::LinkLost)
        }
    };
    let not_sent = if may_have_arrived { NotSent::Unknown } else { NotSent::Never };
    let _ = upload.reply.send(sent.unwrap_or_else(|cause| Err(AskError::NotSent(not_sent(cause)))));
    drop(permit);
}

/// Sends an upload's head message and then its body, and returns the handler's response.
///
/// This function sets `may_have_arrived` to true as soon as it starts writing the head. From then on, the
/// peer may receive the upload.
async fn transfer(
    node: &Rc<TransportNode>,
    to: &NodeId,
    (handler, of): (HandlerName<'_>, &MessageType),
    head: &Bytes,
    pieces: &mut mpsc::Receiver<BodyPiece>,
    may_have_arrived: &mut bool,
) -> Result<Result<Bytes, AskError>, StreamError> {
    let never = |cause| Ok(Err(AskError::NotSent(NotSent::Never(cause))));
    let Some(member) = node.present(to) else { return never(Cause::PeerDead) };
    let mut stream = FramedStream::new(node, dial(node, member.addr, node.config.tcp_timeout).await?);
    stream.open(StreamKind::Upload).await?;
    let from = node.view.borrow().local().id.clone();
    let address = codec::encode_address(&PayloadAddress::Direct { from, to: to.clone() });
    let mut room = [0; MAX_KIND];
    let kind = handler.write(&mut room);
    *may_have_arrived = true;
    let flag = if node.both_have_version_4(&member) { HAS_SCHEMA } else { 0 };
    stream.write(&[&address, &[kind.len() as u8 | flag], kind.as_bytes(), head]).await?;
    if flag == HAS_SCHEMA {
        stream.write(&[of.description()]).await?;
    }
    let receipt = stream.answer(1).await?;
    match codec::decode_receipt(*receipt.first().ok_or(WireError::Truncated)?)? {
        Receipt::Taken => {}
        Receipt::NoHandler => return never(Cause::NoHandler),
        Receipt::Busy => return never(Cause::Busy),
        Receipt::NotMe => return never(Cause::Replaced),
        Receipt::Undecodable => return never(Cause::Undecodable),
    }
    let answer = send_body(node, &mut stream, pieces).await?;
    let how = AnswerKind::of(answer[0]).ok_or(WireError::Kind)?;
    Ok(answers::decode(how, answer.slice(1..).into()).map(|bytes| bytes.to_bytes()))
}

/// Sends an upload's body piece by piece until the handler's response arrives. The response may arrive before
/// the whole body has been sent.
async fn send_body(
    node: &Rc<TransportNode>,
    stream: &mut FramedStream<'_>,
    pieces: &mut mpsc::Receiver<BodyPiece>,
) -> Result<Bytes, StreamError> {
    stream.limit = IDLE_TIMEOUT;
    let max = node.config.max_message_size + 1;
    let (mut pace, mut open) = (UploadPace::default(), true);
    loop {
        let mut first = [0];
        // The body may stall and the handler may be slow, so the peer periodically sends an empty frame as a
        // keepalive.
        let next = tokio::select! {
            biased;
            read = stream.channel().read(&mut first) => Err(read?),
            piece = pieces.recv(), if open => Ok(piece),
            () = sleep(IDLE_TIMEOUT) => return Err(StreamError::Timeout),
        };
        match next {
            // The body was dropped. Without an end marker, the peer knows that the body is incomplete.
            Ok(None) => open = false,
            Ok(Some(BodyPiece::End)) => {
                let _ = stream.write(&[]).await;
                open = false;
            }
            // A write may fail because the peer stops reading once it has answered.
            Ok(Some(BodyPiece::Bytes(bytes))) => match stream.write(&[&bytes]).await {
                Ok(()) => pace.step(node, bytes.len()).await,
                Err(_) => open = false,
            },
            Err(0) => return Err(WireError::Truncated.into()),
            Err(_) => {
                let answer = stream.rest_of_answer(first[0], max).await?;
                if !answer.is_empty() {
                    return Ok(answer);
                }
            }
        }
    }
}

/// Receives an upload from a peer.
pub(crate) async fn serve(
    node: &Rc<TransportNode>,
    _permit: &StreamPermit,
    stream: &mut FramedStream<'_>,
    from: SocketAddr,
) -> Result<(), StreamError> {
    let (pieces, body) = mpsc::channel(MAX_BUFFERED_CHUNKS);
    let begun = begin(node, stream, from, Body { pieces: body, over: false }).await?;
    let receipt = begun.as_ref().err().copied().unwrap_or(Receipt::Taken);
    stream.write(&[&[codec::encode_receipt(receipt)]]).await?;
    let Ok(mut answered) = begun else { return Ok(()) };
    stream.limit = IDLE_TIMEOUT;
    if let Some(answer) = receive_body(node, stream, &pieces, &mut answered).await? {
        return reply(stream, answer).await;
    }
    drop(pieces);
    loop {
        tokio::select! {
            biased;
            answer = &mut answered => return reply(stream, answer.unwrap_or(HandlerResult::HandlerGone)).await,
            failure = stream.revoked() => return Err(failure),
            () = sleep(IDLE_TIMEOUT / 4) => stream.write(&[]).await?,
        }
    }
}

/// Reads the head message of an upload and starts its handler. On success, returns the channel for the
/// handler's response. If the upload is rejected, returns a receipt that states the reason.
async fn begin(
    node: &Rc<TransportNode>,
    stream: &mut FramedStream<'_>,
    from: SocketAddr,
    body: Body,
) -> Result<Result<oneshot::Receiver<HandlerResult>, Receipt>, StreamError> {
    let first = stream.frame(MAX_PREFIX_LEN + node.config.max_ordered_size).await?;
    let (address, used) = codec::decode_address(&first)?;
    let PayloadAddress::Direct { from: claimed, to } = address else { return Err(WireError::Kind.into()) };
    stream.await_member_faults(from, &claimed).await?;
    let rest = &first[used..];
    let len = *rest.first().ok_or(WireError::Truncated)?;
    let (len, has_schema) = (usize::from(len & !HAS_SCHEMA), len & HAS_SCHEMA != 0);
    let kind = rest.get(1..1 + len).filter(|_| len <= MAX_KIND).ok_or(WireError::Truncated)?;
    let handler = HandlerName::read(std::str::from_utf8(kind).map_err(|_| WireError::Name)?);
    let schema = if has_schema { Some(stream.frame(MAX_SCHEMA).await?) } else { None };
    let proven = match node.present(&claimed) {
        Some(member) => stream.key().is_some() || node.senders.proves(node, &member, from.ip()).await,
        None => false,
    };
    if node.view.borrow().local().id != to {
        return Ok(Err(Receipt::NotMe));
    }
    if !proven {
        return Ok(Err(Receipt::NoHandler));
    }
    Ok(node.handlers.upload(node, handler, claimed, (&rest[1 + len..], schema.as_deref()), body).map(
        |(answered, task)| {
            node.spawn("upload", task);
            answered
        },
    ))
}

/// Receives an upload's body and passes it to the handler piece by piece. If the handler responds before the
/// body ends, returns that response.
async fn receive_body(
    node: &Rc<TransportNode>,
    stream: &mut FramedStream<'_>,
    pieces: &mpsc::Sender<BodyPiece>,
    answered: &mut oneshot::Receiver<HandlerResult>,
) -> Result<Option<HandlerResult>, StreamError> {
    let mut pace = UploadPace::default();
    loop {
        let next = async {
            let room = tokio::select! {
                biased;
                room = pieces.reserve() => room,
                failure = stream.revoked() => return Err(failure),
            };
            let Ok(room) = room else { return Ok(None) };
            Ok(Some((room, stream.frame(MAX_PIECE_SIZE).await?)))
        };
        let next = tokio::select! {
            biased;
            answer = &mut *answered => return Ok(Some(answer.unwrap_or(HandlerResult::HandlerGone))),
            next = next => next?,
        };
        // The handler has dropped the body.
        let Some((room, piece)) = next else { return Ok(None) };
        if piece.is_empty() {
            room.send(BodyPiece::End);
            return Ok(None);
        }
        let len = piece.len();
        room.send(BodyPiece::Bytes(piece));
        pace.step(node, len).await;
    }
}

/// Sends the upload handler's response to the peer that sent the upload.
async fn reply(stream: &mut FramedStream<'_>, answered: HandlerResult) -> Result<(), StreamError> {
    let (how, bytes) = answered.split();
    stream.write(&[&[how as u8], &bytes]).await
}
