//! Uploads: a message with a body of any length behind it, in pieces, on a connection of its own.
//! TCP's window is the backpressure: a handler that reads slowly slows down its sender, and nothing
//! else waits.
//!
//! ```text
//!   there:  address, KIND, head | schema | piece | piece | .. | nothing: the end
//!   back:                           receipt |                      answer, at any time
//! ```
//!
//! The schema is sent only between nodes with version 4 of the wire.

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
use crate::public_types::upload::{Body, BodyPiece, WAITING};
use crate::public_types::{AskError, Cause, NotSent};
use crate::send_queues::answers;
use crate::send_queues::answers::HandlerResult;
use crate::streams::limits::StreamPermit;
use crate::streams::{FramedStream, StreamError, count, dial};
use crate::transport::TransportNode;

mod pace;

use pace::UploadPace;

/// The longest piece of a body that is accepted, in bytes.
const PIECE: usize = 64 * 1024;

/// The bytes in front of a head: two names with their instances, and a KIND.
const MAX_AROUND: usize = 1024;

/// A flag in the length of the KIND: the next frame is the schema of the head and the result.
const HAS_SCHEMA: u8 = 0x80;

/// The longest time in which either side may do nothing.
const PATIENCE: Duration = Duration::from_secs(60);

/// Sends an upload to its peer, and reports the answer.
pub(crate) async fn send(node: Rc<TransportNode>, permit: StreamPermit, mut upload: OutboundUpload) {
    // Set once the head is on its way: the peer may have got it.
    let mut may_have_arrived = false;
    let peer = upload.to.clone();
    let gone = async {
        let mut views = node.view.follow();
        while node.present(&peer).is_some() && views.changed().await.is_ok() {}
    };
    let sent = tokio::select! {
        biased;
        // The caller does not wait any more.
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

/// Sends the head of an upload, then its body, and returns the answer. `may_have_arrived` is set
/// once the head may have arrived.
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
    Ok(answers::decode(how, answer.slice(1..)))
}

/// Sends the pieces of a body until the answer comes, which may be before its end.
async fn send_body(
    node: &Rc<TransportNode>,
    stream: &mut FramedStream<'_>,
    pieces: &mut mpsc::Receiver<BodyPiece>,
) -> Result<Bytes, StreamError> {
    stream.limit = PATIENCE;
    let max = node.config.max_message_size + 1;
    let (mut pace, mut open) = (UploadPace::default(), true);
    loop {
        let mut first = [0];
        // The body may pause, and a handler may take long: now and then the peer sends an empty
        // frame, to show that it still runs.
        let next = tokio::select! {
            biased;
            read = stream.channel().read(&mut first) => Err(read?),
            piece = pieces.recv(), if open => Ok(piece),
            () = sleep(PATIENCE) => return Err(StreamError::Timeout),
        };
        match next {
            // Without an end the stream just closes, and the peer knows that something is missing.
            Ok(None) => open = false,
            Ok(Some(BodyPiece::End)) => {
                let _ = stream.write(&[]).await;
                open = false;
            }
            // After its answer the peer does not read the rest.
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

/// Serves an upload of a peer.
pub(crate) async fn serve(
    node: &Rc<TransportNode>,
    _permit: &StreamPermit,
    stream: &mut FramedStream<'_>,
    from: SocketAddr,
) -> Result<(), StreamError> {
    let (pieces, body) = mpsc::channel(WAITING);
    let begun = begin(node, stream, from, Body { pieces: body, over: false }).await?;
    let receipt = begun.as_ref().err().copied().unwrap_or(Receipt::Taken);
    stream.write(&[&[codec::encode_receipt(receipt)]]).await?;
    let Ok(mut answered) = begun else { return Ok(()) };
    stream.limit = PATIENCE;
    if let Some(answer) = receive_body(node, stream, &pieces, &mut answered).await? {
        return reply(stream, answer).await;
    }
    drop(pieces);
    loop {
        tokio::select! {
            biased;
            answer = &mut answered => return reply(stream, answer.unwrap_or(HandlerResult::HandlerGone)).await,
            () = sleep(PATIENCE / 4) => stream.write(&[]).await?,
        }
    }
}

/// Reads the head of an upload and starts its handler, whose answer comes later. A refusal is a
/// receipt.
async fn begin(
    node: &Rc<TransportNode>,
    stream: &mut FramedStream<'_>,
    from: SocketAddr,
    body: Body,
) -> Result<Result<oneshot::Receiver<HandlerResult>, Receipt>, StreamError> {
    let first = stream.frame(MAX_AROUND + node.config.max_ordered_size).await?;
    let (address, used) = codec::decode_address(&first)?;
    let PayloadAddress::Direct { from: claimed, to } = address else { return Err(WireError::Kind.into()) };
    stream.met_member(from, &claimed).await?;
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

/// Passes the pieces of a body to its handler. Returns the answer, if that comes before the end.
async fn receive_body(
    node: &Rc<TransportNode>,
    stream: &mut FramedStream<'_>,
    pieces: &mpsc::Sender<BodyPiece>,
    answered: &mut oneshot::Receiver<HandlerResult>,
) -> Result<Option<HandlerResult>, StreamError> {
    let mut pace = UploadPace::default();
    loop {
        let next = async {
            let Ok(room) = pieces.reserve().await else { return Ok::<_, StreamError>(None) };
            Ok(Some((room, stream.frame(PIECE).await?)))
        };
        let next = tokio::select! {
            biased;
            answer = &mut *answered => return Ok(Some(answer.unwrap_or(HandlerResult::HandlerGone))),
            next = next => next?,
        };
        // Without room for a piece, the handler does not read any more.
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

/// Sends the answer of the handler.
async fn reply(stream: &mut FramedStream<'_>, answered: HandlerResult) -> Result<(), StreamError> {
    let (how, bytes) = answered.split();
    stream.write(&[&[how as u8], &bytes]).await
}
