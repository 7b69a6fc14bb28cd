//! The bulk connection of a link. Large messages use this separate connection so that they do not delay small
//! messages.
//!
//! Each large message must be acknowledged before the next is sent. The few small messages that use this
//! connection are pipelined. The TCP window provides backpressure. Incoming messages count against the memory
//! budget that all streams share.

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
use crate::messaging::peer_link::LinkNode;
use crate::messaging::send_queues::message::MessageKind;
use crate::messaging::send_queues::peer_queue::Link;
use crate::messaging::send_queues::types::SentTypes;
use crate::metrics::DropReason;
use crate::runtime::{InboxRefusal, now};

/// The time after which an idle connection is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Minimum transfer rate, in bytes per second. Slower transfers are aborted. At this rate, 20 MiB take 80 s.
const MIN_TRANSFER_RATE: u32 = 256 * 1024;

/// Number of bytes that may be sent on the bulk connection before the sender waits for acknowledgements.
///
/// A single large message already exceeds this limit, so the value matters only for small messages. The only
/// small messages on the bulk connection are broadcasts to a member that gossip does not reach.
const MAX_UNACKED_BYTES: usize = 64 << 10;

/// Sends the large messages of a link until the link is idle.
pub(super) async fn send(
    stream: &mut FramedStream<'_>,
    link: &Link,
    mut types: SentTypes,
    sends_traces: bool,
) -> Result<(), StreamError> {
    let core = &stream.local.core;
    stream.pace = Some(MIN_TRANSFER_RATE);
    loop {
        let first = tokio::select! {
            biased;
            failure = stream.revoked() => return Err(failure),
            first = poll_fn(|cx| {
                if link.is_ended() { Poll::Ready(None) } else { next(link, &mut types, cx.waker()).map(Some) }
            }) => first,
            () = sleep(IDLE_TIMEOUT) => None,
        };
        let Some(first @ (_, kind, ..)) = first else { return Ok(()) };

        link.begin_bulk_batch(kind);
        let (mut waiting, mut ahead, mut unanswered) = (Poll::Ready(first), 0, 0);
        while let Poll::Ready((number, what, bytes, described, trace)) = waiting {
            if let Some(described) = described {
                stream.write(&[&described[LENGTH..]]).await?;
            }
            if sends_traces && let Some(context) = trace {
                stream.write(&[&encoded(|out| TraceFrame(context).write(out))[LENGTH..]]).await?;
            }
            let (mut out, place) = (Vec::with_capacity(MAX_AROUND), (Lane::Bulk, number));
            what.begin_frame(place, bytes.len(), now(), link.clock().as_ref(), &mut [0; MAX_KIND], &mut out);
            stream.write(&[&out[LENGTH..], &bytes]).await?;
            (ahead, unanswered) = (ahead + out.len() + bytes.len(), unanswered + 1);
            waiting =
                if ahead < MAX_UNACKED_BYTES { next(link, &mut types, Waker::noop()) } else { Poll::Pending };
        }
        while unanswered > 0 {
            let answer = stream.answer(MAX_SCHEMA + MAX_AROUND).await?;
            if let Some(Ok(FlowControl::Pause(kind))) = FlowControl::read(&answer) {
                link.pause_unless_resumed(kind, now());
                continue;
            }
            if let Some(Ok(TypeFrame::Served(name, served))) = TypeFrame::read(&answer) {
                link.differs(core, &types, name, served);
                continue;
            }
            match frames::read(&answer)? {
                Frame::Ack { lane: Lane::Bulk, next, refused } => {
                    let refused = frames::refused(refused)?;
                    link.acknowledged(core, Lane::Bulk, next, &refused)?;
                    link.stalls.bulk_acknowledged();
                    unanswered -= 1;
                }
                _ => return Err(WireError::Kind.into()),
            }
        }
    }
}

/// The next message to send on the bulk connection. The tuple contains the message's sequence number, kind
/// and payload. The last two elements are an optional schema frame and an optional trace context, which are
/// sent before the message.
type NextMessage = (u64, MessageKind, Bytes, Option<Vec<u8>>, Option<TraceContext>);

/// Takes the next message. If the queue is empty, `waker` is woken when a message is queued.
fn next(link: &Link, types: &mut SentTypes, waker: &Waker) -> Poll<NextMessage> {
    let mut found = None;
    link.next(Carrier::Bulk, waker, |_, number, message| {
        let mut described = None;
        types.before(message, |of| of.write(described.get_or_insert_default()));
        found = Some((number, message.what, message.bytes.to_bytes(), described, message.trace()));
        false
    });
    found.map_or(Poll::Pending, Poll::Ready)
}

/// Receives large messages from a peer over the bulk connection, and acknowledges each one.
pub(super) async fn serve(
    node: &LinkNode,
    permit: &StreamPermit,
    stream: &mut FramedStream<'_>,
    inbound: &Inbound,
    place: &InboundConnection,
) -> Result<(), StreamError> {
    let max = node.core.config.max_message_size.max(MAX_SCHEMA) + MAX_AROUND;
    stream.pace = Some(MIN_TRANSFER_RATE);
    while let Some(bytes) = stream.next_frame_unless_preempted(max, permit).await? {
        if let Some(Ok(TypeFrame::Sent(name, schema))) = TypeFrame::read(&bytes) {
            place.types.describe(name, schema)?;
            continue;
        }
        if let Some(frame) = TraceFrame::read(&bytes) {
            place.set_trace(&node.core, frame);
            continue;
        }
        let frame = MessageFrame::read(&bytes).ok_or(WireError::Kind)??;
        let name = HandlerName::read(frame.name_text()?);
        let MessageFrame { lane, number, payload, .. } = frame;
        if payload.len() > node.core.config.max_message_size {
            return Err(WireError::TooLong.into());
        }
        let payload = bytes.slice_ref(payload);
        let received = inbound.lock().receive(place, lane, number)?;
        if received == Received::New {
            let (len, bytes) = (payload.len(), Payload::Own(payload.clone()));
            let delivered = {
                let state = inbound.lock();
                let message = place.message(&node.core, (&state.answers, &state.paused), &frame, name, bytes);
                message.map(|message| node.local_messaging.deliver(message))
            };
            let receipt = match delivered {
                Some(receipt) => receipt,
                None => broadcast(node, payload).await?,
            };
            node.core.counters.lanes[lane as usize].received(1, len, receipt);
            // A newer connection may have replaced this connection in the meantime. The peer then resends the
            // message there, and a duplicate broadcast is recognized by its ID.
            let mut state = inbound.lock();
            state.receive(place, lane, number)?;
            state.incoming.settle(lane, receipt);
        }
        place.clear_trace();
        let mut answers = Vec::new();
        place.types.send_differing(|of| answers.push(encoded(|out| of.write(out))));
        for kind in inbound.lock().paused.for_bulk_connection() {
            answers.push(encoded(|out| FlowControl::Pause(kind.write(&mut [0; MAX_KIND])).write(out)));
        }
        let Some(ack) = inbound.lock().incoming.ack(lane) else {
            return Err(WireError::Replayed.into());
        };
        let mut refused = Vec::new();
        frames::append_refused(&ack.refused, &mut refused);
        let ack = Frame::Ack { lane, next: ack.next, refused: &refused };
        answers.push(encoded(|out| frames::begin(&ack, 0, out)));
        for answer in answers {
            stream.write(&[&answer[LENGTH..]]).await?;
        }
    }
    Ok(())
}

/// Returns the bytes that `write` produces for one frame.
fn encoded(write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut frame = Vec::new();
    write(&mut frame);
    frame
}

/// Passes a broadcast to Delegates, which drops duplicates.
async fn broadcast(node: &LinkNode, mut payload: Bytes) -> Result<Receipt, StreamError> {
    let (address, used) = codec::decode_address(&payload)?;
    let PayloadAddress::Broadcast { origin, id, kind } = address else { return Err(WireError::Kind.into()) };
    let broadcast = UserBroadcast { origin, id, kind, bytes: payload.split_off(used) };
    let (reply, receipt) = oneshot::channel();
    match node.shared.mailboxes.delegates.command(ToDelegates::Deliver { broadcast, reply }) {
        // Without a reply, it is unknown whether a handler received the broadcast.
        Ok(()) => receipt.await.map_err(|_| StreamError::Unserved),
        Err(InboxRefusal::Busy) => {
            node.core.counters.drop(DropReason::InboxControl);
            Ok(Receipt::Busy)
        }
        Err(InboxRefusal::Closed) => Err(StreamError::Unserved),
    }
}
