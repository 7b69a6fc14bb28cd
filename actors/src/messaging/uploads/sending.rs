//! The sending end of an upload.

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
use crate::context::streams::{FramedStream, StreamError, count, dial};
use crate::messaging::answers;
use crate::messaging::local::MessagingLocal;
use crate::metrics::DropReason;
use crate::public_types::message_type::MessageType;
use crate::public_types::upload::BodyPiece;
use crate::public_types::{AskError, Cause, NotSent};
use crate::runtime::Core;

/// Sends an upload to its destination peer. The upload's reply channel then receives either the handler's
/// response or an error.
pub(crate) async fn send(node: Rc<MessagingLocal>, permit: StreamPermit, mut upload: OutboundUpload) {
    // Set once the head is being written, after which the peer may have received it.
    let mut may_have_arrived = false;
    let peer = upload.to.clone();
    let gone = async {
        let mut views = node.core.view.follow();
        while node.core.present(&peer).is_some() && views.changed().await.is_ok() {}
    };
    let sent = tokio::select! {
        biased;
        // The caller has stopped waiting.
        () = upload.reply.closed() => return,
        () = gone => Err(Cause::PeerDead),
        sent = transfer(&node, &upload.to, (upload.handler, &upload.of), &upload.head, &mut upload.pieces, &mut may_have_arrived) => {
            sent.inspect_err(|failure| count(&node.local.core, failure)).map_err(|_| Cause::LinkLost)
        }
    };
    let not_sent = if may_have_arrived { NotSent::Unknown } else { NotSent::Never };
    let result = sent.unwrap_or_else(|cause| Err(AskError::NotSent(not_sent(cause))));
    if matches!(result, Err(AskError::NotSent(_))) {
        node.core.counters.drop(DropReason::Undelivered);
    }
    let _ = upload.reply.send(result);
    drop(permit);
}

/// Sends an upload's head message and then its body, and returns the handler's response.
///
/// This function sets `may_have_arrived` to true as soon as it starts writing the head. From then on, the
/// peer may receive the upload.
async fn transfer(
    node: &Rc<MessagingLocal>,
    to: &NodeId,
    (handler, of): (HandlerName<'_>, &MessageType),
    head: &Bytes,
    pieces: &mut mpsc::Receiver<BodyPiece>,
    may_have_arrived: &mut bool,
) -> Result<Result<Bytes, AskError>, StreamError> {
    let never = |cause| Ok(Err(AskError::NotSent(NotSent::Never(cause))));
    let Some(member) = node.core.present(to) else { return never(Cause::PeerDead) };
    let link = match node.messaging.link_to(to) {
        Ok(link) => link,
        Err(error) => return Ok(Err(AskError::Send(error))),
    };

    let handshake = link.upload_handshakes.acquire().await;
    let mut stream =
        FramedStream::new(&node.local, dial(&node.local, member.addr, node.core.config.tcp_timeout).await?);
    stream.open(StreamKind::Upload).await?;

    let from = node.core.view.borrow().local().id.clone();
    let address = codec::encode_address(&PayloadAddress::Direct { from, to: to.clone() });
    let mut room = [0; MAX_KIND];
    let kind = handler.write(&mut room);
    *may_have_arrived = true;
    let flag = if node.shared.both_have_version_4(&member) { HAS_SCHEMA } else { 0 };
    stream.write(&[&address, &[kind.len() as u8 | flag], kind.as_bytes(), head]).await?;
    if flag == HAS_SCHEMA {
        stream.write(&[of.description()]).await?;
    }
    let receipt = stream.answer(1).await?;
    drop(handshake);

    match codec::decode_receipt(*receipt.first().ok_or(WireError::Truncated)?)? {
        Receipt::Taken => {}
        Receipt::NoHandler => return never(Cause::NoHandler),
        Receipt::Busy => return never(Cause::Busy),
        Receipt::NotMe => return never(Cause::Replaced),
        Receipt::Undecodable => return never(Cause::Undecodable),
    }

    let answer = send_body(&node.core, &mut stream, pieces).await?;
    let how = AnswerKind::of(answer[0]).ok_or(WireError::Kind)?;
    Ok(answers::decode(how, answer.slice(1..).into()).map(|bytes| bytes.to_bytes()))
}

/// Sends an upload's body piece by piece until the handler's response arrives. The response may arrive before
/// the whole body has been sent.
async fn send_body(
    core: &Core,
    stream: &mut FramedStream<'_>,
    pieces: &mut mpsc::Receiver<BodyPiece>,
) -> Result<Bytes, StreamError> {
    stream.limit = IDLE_TIMEOUT;
    let max = core.config.max_message_size + 1;
    let mut pace = UploadPace::default();
    let mut is_open = true;
    // The rest of the current frame. Keepalives must be read while that frame waits for the handler.
    let mut unsent = None;
    loop {
        let mut first = [0];
        let (mut reader, mut writer) = split(stream.channel());
        let is_writing = unsent.is_some();
        tokio::select! {
            biased;
            read = reader.read(&mut first) => {
                if read? == 0 {
                    return Err(WireError::Truncated.into());
                }
                let answer = stream.rest_of_answer(first[0], max).await?;
                if !answer.is_empty() {
                    return Ok(answer);
                }
            }
            written = write_rest(&mut writer, &mut unsent), if is_writing => {
                // A write may fail because the peer stops reading once it has answered.
                is_open &= written.is_ok();
                unsent = None;
            }
            piece = pieces.recv(), if is_open && !is_writing => match piece {
                Some(BodyPiece::Bytes(bytes)) => {
                    pace.step(core, bytes.len()).await;
                    unsent = Some(stream.encode(&bytes));
                }
                Some(BodyPiece::End) => unsent = Some(stream.encode(&[])),
                // Without an end marker, the peer knows that the body is incomplete.
                None => is_open = false,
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
