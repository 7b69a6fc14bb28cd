//! The sending end of an upload. It opens a connection, sends the head, and waits for the receipt that accepts the
//! upload. Then it sends the body in pieces, until the handler responds.

use std::io;
use std::rc::Rc;

use bytes::Bytes;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::link::AnswerKind;
use memberlist_protocol::wire::message::{MAX_KIND, PayloadAddress, Receipt};
use memberlist_protocol::wire::stream::StreamKind;
use memberlist_protocol::wire::{WireError, native as codec};
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt, split};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::pace::UploadPace;
use super::{HAS_SCHEMA, IDLE_TIMEOUT};
use crate::context::actor_messages::OutboundUpload;
use crate::context::streams::limits::StreamPermit;
use crate::context::streams::{FramedStream, StreamError, dial, report_failure};
use crate::messaging::local::MessagingLocal;
use crate::messaging::responses;
use crate::metrics::DropReason;
use crate::public_types::message_type::MessageType;
use crate::public_types::upload::BodyPiece;
use crate::public_types::{AskError, Cause, NotSent};
use crate::runtime::Core;

/// The size of the frame with the receipt.
const RECEIPT_LEN: usize = 1;

/// The size of the [`AnswerKind`] that precedes the payload of the response.
const RESPONSE_KIND_LEN: usize = 1;

/// Everything that is sent before an upload's body.
struct Head<'a> {
    recipient: &'a NodeId,
    handler: HandlerName<'static>,
    message_type: &'a MessageType,
    message: &'a [u8],
}

/// Sends an upload to its destination peer. The upload's response channel then receives either the handler's
/// response or an error.
pub(crate) async fn send(node: Rc<MessagingLocal>, permit: StreamPermit, mut upload: OutboundUpload) {
    let head = Head {
        recipient: &upload.to,
        handler: upload.handler,
        message_type: &upload.message_type,
        message: &upload.head,
    };
    let mut may_have_arrived = false;
    let outcome = tokio::select! {
        biased;
        // The caller has stopped waiting.
        () = upload.responder.closed() => return,
        () = wait_until_gone(&node.core, &upload.to) => Err(Cause::PeerDead),
        transferred = transfer(&node, &head, &mut upload.pieces, &mut may_have_arrived) => match transferred {
            Ok(result) => Ok(result),
            Err(failure) => {
                report_failure(&node.core, &failure);
                Err(Cause::LinkLost)
            }
        },
    };

    let result = match outcome {
        Ok(result) => result,
        Err(cause) if may_have_arrived => Err(AskError::NotSent(NotSent::Unknown(cause))),
        Err(cause) => Err(never_sent(cause)),
    };
    if matches!(result, Err(AskError::NotSent(_))) {
        node.core.counters.count_drop(DropReason::Undelivered);
    }
    let _ = upload.responder.send(result);
    drop(permit);
}

/// Waits until `peer` is no longer a member, or this node has stopped.
async fn wait_until_gone(core: &Core, peer: &NodeId) {
    let mut views = core.view.follow();
    while core.live_member(peer).is_some() {
        if views.changed().await.is_err() {
            return;
        }
    }
}

/// Sends an upload's head message and then its body, and returns the handler's response. The outer error is a failure
/// of the connection.
///
/// This function sets `may_have_arrived` to true as soon as it starts writing the head. From then on, the
/// peer may receive the upload.
async fn transfer(
    node: &Rc<MessagingLocal>,
    head: &Head<'_>,
    pieces: &mut mpsc::Receiver<BodyPiece>,
    may_have_arrived: &mut bool,
) -> Result<Result<Bytes, AskError>, StreamError> {
    let Some(member) = node.core.live_member(head.recipient) else {
        return Ok(Err(never_sent(Cause::PeerDead)));
    };
    let link = match node.messaging.link_to(head.recipient) {
        Ok(link) => link,
        Err(error) => return Ok(Err(AskError::Send(error))),
    };

    // Until its receipt, an upload counts against the peer's `max_streams_per_source`, so few may connect at a time.
    let handshake_permit = link.upload_handshakes.acquire().await;
    let connection = dial(&node.local, member.addr, node.core.config.tcp_timeout).await?;
    let mut stream = FramedStream::new(&node.local, connection);
    stream.open(StreamKind::Upload).await?;

    *may_have_arrived = true;
    send_head(node, &mut stream, head).await?;
    let receipt_frame = stream.read_response(RECEIPT_LEN).await?;
    drop(handshake_permit);

    let receipt_byte = *receipt_frame.first().ok_or(WireError::Truncated)?;
    let receipt = codec::decode_receipt(receipt_byte)?;
    if let Some(cause) = refusal_cause(receipt) {
        return Ok(Err(never_sent(cause)));
    }

    let response = send_body(&node.core, &mut stream, pieces).await?;
    // The response is never empty, because an empty frame is a keepalive.
    let kind = AnswerKind::of(response[0]).ok_or(WireError::Kind)?;
    let payload = response.slice(RESPONSE_KIND_LEN..);
    let result = responses::decode(kind, payload.into());
    Ok(result.map(|bytes| bytes.to_bytes()))
}

/// Writes the head, followed by its schema.
async fn send_head(
    node: &MessagingLocal,
    stream: &mut FramedStream<'_>,
    head: &Head<'_>,
) -> Result<(), StreamError> {
    let from = node.core.view.borrow().local().id.clone();
    let address = codec::encode_address(&PayloadAddress::Direct { from, to: head.recipient.clone() });

    let mut name_buffer = [0; MAX_KIND];
    let name = head.handler.write(&mut name_buffer);
    let length_byte = name.len() as u8 | HAS_SCHEMA;

    stream.write(&[&address, &[length_byte], name.as_bytes(), head.message]).await?;
    stream.write(&[head.message_type.description()]).await
}

/// Returns why the peer has refused an upload, or `None` if the receipt accepts it.
fn refusal_cause(receipt: Receipt) -> Option<Cause> {
    match receipt {
        Receipt::Taken => None,
        Receipt::NoHandler => Some(Cause::NoHandler),
        Receipt::Busy => Some(Cause::Busy),
        Receipt::NotMe => Some(Cause::Replaced),
        Receipt::Undecodable => Some(Cause::Undecodable),
    }
}

fn never_sent(cause: Cause) -> AskError {
    AskError::NotSent(NotSent::Never(cause))
}

/// Sends an upload's body piece by piece until the handler's response arrives. The response may arrive before
/// the whole body has been sent.
///
/// Each iteration does one of three things: it reads a frame from the peer, continues to write the current piece, or
/// takes the next piece. It fails if none of them happens for [`IDLE_TIMEOUT`].
async fn send_body(
    core: &Core,
    stream: &mut FramedStream<'_>,
    pieces: &mut mpsc::Receiver<BodyPiece>,
) -> Result<Bytes, StreamError> {
    stream.timeout = IDLE_TIMEOUT;
    let max_response_len = RESPONSE_KIND_LEN + core.config.max_message_size;
    let mut pace = UploadPace::default();
    // Once this is false, the loop only waits for the response.
    let mut wants_pieces = true;
    // The rest of the current frame. Keepalives must be read while that frame waits for the handler.
    let mut unsent = None;

    loop {
        let mut first_byte = [0];
        let (mut reader, mut writer) = split(stream.channel());
        let is_writing = unsent.is_some();
        tokio::select! {
            biased;
            bytes_read = reader.read(&mut first_byte) => {
                if bytes_read? == 0 {
                    return Err(WireError::Truncated.into());
                }
                let frame = stream.rest_of_response(first_byte[0], max_response_len).await?;
                let is_keepalive = frame.is_empty();
                if !is_keepalive {
                    return Ok(frame);
                }
            }
            written = write_rest(&mut writer, &mut unsent), if is_writing => {
                // A write may fail because the peer stops reading once it has responded, so keep reading.
                if written.is_err() {
                    wants_pieces = false;
                }
                unsent = None;
            }
            piece = pieces.recv(), if wants_pieces && !is_writing => match piece {
                Some(BodyPiece::Bytes(bytes)) => {
                    pace.step(core, bytes.len()).await;
                    unsent = Some(stream.encode(&bytes));
                }
                // An empty frame is the end marker.
                Some(BodyPiece::End) => unsent = Some(stream.encode(&[])),
                // Without an end marker, the peer knows that the body is incomplete.
                None => wants_pieces = false,
            },
            () = sleep(IDLE_TIMEOUT) => return Err(StreamError::Timeout),
        }
    }
}

/// Writes the rest of a frame. This function is cancel safe.
async fn write_rest(writer: &mut (impl AsyncWrite + Unpin), frame: &mut Option<Bytes>) -> io::Result<()> {
    if let Some(frame) = frame {
        writer.write_all_buf(frame).await?;
    }
    writer.flush().await
}
