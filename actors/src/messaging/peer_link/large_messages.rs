//! The bulk connection of a link. Large messages use this separate connection so that they do not delay small
//! messages.
//!
//! Messages are sent in batches, and each batch must be acknowledged before the next is sent. The TCP window provides
//! backpressure. Incoming messages count against the memory budget that all streams share.

use std::future::poll_fn;
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use memberlist_protocol::link::{Carrier, Lane, Received};
use memberlist_protocol::trace_context::TraceContext;
use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::link::{
    FlowControl, Frame, LENGTH, MAX_AROUND, MessageFrame, TraceFrame, TypeFrame,
};
use memberlist_protocol::wire::message::{MAX_KIND, PayloadAddress, Receipt, UserBroadcast};
use memberlist_protocol::wire::schema::MAX_SCHEMA;
use memberlist_protocol::wire::{WireError, link as frames, native as codec};
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::inbound::{Inbound, InboundConnection};
use crate::context::actor_messages::ToDelegates;
use crate::context::streams::limits::StreamPermit;
use crate::context::streams::{FramedStream, StreamError};
use crate::messaging::handlers::Payload;
use crate::messaging::peer_link::LinkContext;
use crate::messaging::send_queues::message::MessageKind;
use crate::messaging::send_queues::peer_queue::Link;
use crate::messaging::send_queues::types::SentTypes;
use crate::metrics::DropReason;
use crate::runtime::{Core, InboxRefusal, now};

/// The time after which an idle connection is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Minimum transfer rate, in bytes per second. Slower transfers are aborted. At this rate, 20 MiB take 80 s.
const MIN_TRANSFER_RATE: u32 = 256 * 1024;

/// The size and the number of messages at which a batch ends. A pause takes effect only after the batch. The
/// acknowledgements must fit into the socket's buffer, because they are read only after it too.
const MAX_BATCH_BYTES: usize = 4 << 20;
const MAX_BATCH_LEN: usize = 512;

/// A message that has been taken from the link's queue.
struct BulkMessage {
    number: u64,
    kind: MessageKind,
    payload: Bytes,
    /// The encoded frame with the schema of the message's type, if the peer needs that schema first.
    type_frame: Option<Vec<u8>>,
    trace: Option<TraceContext>,
}

/// Sends the large messages of a link until the link is idle.
pub(super) async fn send(stream: &mut FramedStream<'_>, link: &Link) -> Result<(), StreamError> {
    let core = &stream.local.core;
    let mut types = SentTypes::new(core, &link.peer);
    stream.min_rate = Some(MIN_TRANSFER_RATE);

    loop {
        let first = tokio::select! {
            biased;
            failure = stream.revoked() => return Err(failure),
            first = poll_fn(|cx| poll_message(link, &mut types, cx.waker())) => first,
            () = sleep(IDLE_TIMEOUT) => None,
        };
        // There is no message if the link has ended, or has been idle for too long.
        let Some(first) = first else { return Ok(()) };
        link.begin_bulk_batch(first.kind);

        // Write the messages that are already queued.
        let mut batch_len = 0;
        let mut batch_bytes = 0;
        let mut next = Some(first);
        while let Some(message) = next {
            batch_bytes += write_message(stream, link, &message).await?;
            batch_len += 1;

            let has_room = batch_bytes < MAX_BATCH_BYTES && batch_len < MAX_BATCH_LEN;
            next = if has_room { take_message(link, &mut types, Waker::noop()) } else { None };
        }

        // The peer acknowledges each message separately.
        for _ in 0..batch_len {
            read_acknowledgement(core, stream, link, &types).await?;
        }
    }
}

/// Waits for the next message. Returns `Ready(None)` if the link has ended.
fn poll_message(link: &Link, types: &mut SentTypes, waker: &Waker) -> Poll<Option<BulkMessage>> {
    if link.is_ended() {
        return Poll::Ready(None);
    }
    match take_message(link, types, waker) {
        Some(message) => Poll::Ready(Some(message)),
        None => Poll::Pending,
    }
}

/// Takes the next message. If the queue is empty, `waker` is woken when a message is queued.
fn take_message(link: &Link, types: &mut SentTypes, waker: &Waker) -> Option<BulkMessage> {
    let mut taken = None;
    link.write_queued(Carrier::Bulk, waker, |_, number, message| {
        let mut type_frame = None;
        types.describe_if_needed(message, |frame| type_frame = Some(encode(|out| frame.write(out))));

        let payload = message.bytes.to_bytes();
        taken = Some(BulkMessage { number, kind: message.kind, payload, type_frame, trace: message.trace() });
        // Stop after one message.
        false
    });
    taken
}

/// Writes a message, after its schema and its trace context. Returns the size of the message's own frame.
async fn write_message(
    stream: &mut FramedStream<'_>,
    link: &Link,
    message: &BulkMessage,
) -> Result<usize, StreamError> {
    if let Some(type_frame) = &message.type_frame {
        stream.write(&[without_length(type_frame)]).await?;
    }
    if let Some(context) = message.trace {
        let trace_frame = encode(|out| TraceFrame(context).write(out));
        stream.write(&[without_length(&trace_frame)]).await?;
    }

    let header = encode_header(link, message);
    stream.write(&[without_length(&header), &message.payload]).await?;
    Ok(header.len() + message.payload.len())
}

fn encode_header(link: &Link, message: &BulkMessage) -> Vec<u8> {
    let id = (Lane::Bulk, message.number);
    let peer_clock = link.clock();

    let mut name_buffer = [0; MAX_KIND];
    let mut header = Vec::with_capacity(MAX_AROUND);
    message.kind.begin_frame(id, message.payload.len(), &peer_clock, &mut name_buffer, &mut header);
    header
}

/// Reads one acknowledgement, and handles the pauses and type mismatches that precede it.
async fn read_acknowledgement(
    core: &Core,
    stream: &mut FramedStream<'_>,
    link: &Link,
    types: &SentTypes,
) -> Result<(), StreamError> {
    loop {
        let frame = stream.read_response(MAX_SCHEMA + MAX_AROUND).await?;
        if let Some(Ok(FlowControl::Pause(kind))) = FlowControl::read(&frame) {
            link.pause_unless_resumed(kind, now());
            continue;
        }
        if let Some(Ok(TypeFrame::Served(name, schema))) = TypeFrame::read(&frame) {
            link.record_served_type(core, types, name, schema);
            continue;
        }

        let Frame::Ack { lane: Lane::Bulk, next, refused } = frames::read(&frame)? else {
            return Err(WireError::Kind.into());
        };
        let refused = frames::refused(refused)?;
        link.apply_ack(core, Lane::Bulk, next, &refused)?;
        link.stalls.bulk_acknowledged();
        return Ok(());
    }
}

/// Receives large messages from a peer over the bulk connection, and acknowledges each one.
pub(super) async fn serve(
    node: &LinkContext,
    permit: &StreamPermit,
    stream: &mut FramedStream<'_>,
    inbound: &Inbound,
    connection: &InboundConnection,
) -> Result<(), StreamError> {
    let max_frame_len = node.core.config.max_message_size.max(MAX_SCHEMA) + MAX_AROUND;
    stream.min_rate = Some(MIN_TRANSFER_RATE);

    while let Some(bytes) = stream.next_frame_unless_preempted(max_frame_len, permit).await? {
        if let Some(Ok(TypeFrame::Sent(name, schema))) = TypeFrame::read(&bytes) {
            connection.types.describe(name, schema)?;
            continue;
        }
        if let Some(frame) = TraceFrame::read(&bytes) {
            connection.set_trace(&node.core, frame);
            continue;
        }

        let Some(frame) = MessageFrame::read(&bytes).transpose()? else { return Err(WireError::Kind.into()) };
        receive_message(node, inbound, connection, &frame, &bytes).await?;
        connection.clear_trace();

        for response in encode_responses(inbound, connection, frame.lane)? {
            stream.write(&[without_length(&response)]).await?;
        }
    }
    Ok(())
}

/// Delivers a message unless it is a duplicate, and records its receipt. `frame` was decoded from `frame_bytes`.
async fn receive_message(
    node: &LinkContext,
    inbound: &Inbound,
    connection: &InboundConnection,
    frame: &MessageFrame<'_>,
    frame_bytes: &Bytes,
) -> Result<(), StreamError> {
    let name = HandlerName::read(frame.name_text()?);
    if frame.payload.len() > node.core.config.max_message_size {
        return Err(WireError::TooLong.into());
    }
    let received = inbound.lock().check_number(connection, frame.lane, frame.number)?;
    if received == Received::Again {
        return Ok(());
    }

    let payload = frame_bytes.slice_ref(frame.payload);
    // The block releases the lock before a broadcast is awaited.
    let handler_receipt = {
        let state = inbound.lock();
        let bytes = Payload::Owned(payload.clone());
        let message =
            connection.message(&node.core, &state.responses, &state.paused_kinds, frame, name, bytes);
        message.map(|message| node.local_messaging.deliver(message))
    };
    let receipt = match handler_receipt {
        Some(receipt) => receipt,
        // Only a broadcast has no message for a handler.
        None => deliver_broadcast(node, payload).await?,
    };
    node.core.counters.lanes[frame.lane as usize].received(1, frame.payload.len(), receipt);

    // Check again, in order to fail if a newer connection has replaced this connection in the meantime. The peer then
    // resends the message there, and a duplicate broadcast is recognized by its ID.
    let mut state = inbound.lock();
    state.check_number(connection, frame.lane, frame.number)?;
    state.receiver.settle(frame.lane, receipt);
    Ok(())
}

/// Passes a broadcast to Delegates, which drops duplicates.
async fn deliver_broadcast(node: &LinkContext, mut payload: Bytes) -> Result<Receipt, StreamError> {
    let (address, address_len) = codec::decode_address(&payload)?;
    let PayloadAddress::Broadcast { origin, id, kind } = address else { return Err(WireError::Kind.into()) };
    let broadcast = UserBroadcast { origin, id, kind, bytes: payload.split_off(address_len) };

    let (responder, receipt) = oneshot::channel();
    match node.shared.mailboxes.delegates.command(ToDelegates::Deliver { broadcast, responder }) {
        // Without a response, it is unknown whether a handler received the broadcast.
        Ok(()) => receipt.await.map_err(|_| StreamError::Unserved),
        Err(InboxRefusal::Busy) => {
            node.core.counters.count_drop(DropReason::InboxControl);
            Ok(Receipt::Busy)
        }
        Err(InboxRefusal::Closed) => Err(StreamError::Unserved),
    }
}

/// Returns the frames that follow a message: any type mismatches, any pauses, and finally the acknowledgement.
fn encode_responses(
    inbound: &Inbound,
    connection: &InboundConnection,
    lane: Lane,
) -> Result<Vec<Vec<u8>>, StreamError> {
    let mut responses = Vec::new();
    connection.types.send_mismatches(|frame| responses.push(encode(|out| frame.write(out))));

    let kinds_to_pause = inbound.lock().paused_kinds.for_bulk_connection();
    for kind in kinds_to_pause {
        let mut name_buffer = [0; MAX_KIND];
        let pause = FlowControl::Pause(kind.write(&mut name_buffer));
        responses.push(encode(|out| pause.write(out)));
    }

    // A duplicate leaves nothing to acknowledge. Its sender would wait for an acknowledgement, so fail the connection.
    let Some(ack) = inbound.lock().receiver.ack(lane) else { return Err(WireError::Replayed.into()) };
    let refused = encode(|out| frames::append_refused(&ack.refused, out));
    let ack_frame = Frame::Ack { lane, next: ack.next, refused: &refused };
    responses.push(encode(|out| frames::begin(&ack_frame, 0, out)));
    Ok(responses)
}

/// Returns the bytes that `write` produces.
fn encode(write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut bytes = Vec::new();
    write(&mut bytes);
    bytes
}

/// Strips the length prefix from an encoded frame, because a [`FramedStream`] adds its own.
fn without_length(frame: &[u8]) -> &[u8] {
    &frame[LENGTH..]
}
