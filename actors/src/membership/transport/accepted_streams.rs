//! Serves incoming streams according to their kind, and sends an error to peers whose streams are rejected.
//!
//! A stream begins with a handshake that names its kind, such as a push/pull, a link or a ping.

use std::net::SocketAddr;
use std::rc::Rc;

use bytes::Bytes;
use memberlist_protocol::wire::hashicorp::push_pull::UserMessage;
use memberlist_protocol::wire::message::{Ack, Message};
use memberlist_protocol::wire::packet_stream::Greeting;
use memberlist_protocol::wire::stream::{OTHER_WIRE, StreamKind, StreamRejection};
use memberlist_protocol::wire::{WireError, hashicorp};

use crate::context::actor_messages::ToDetector;
use crate::context::streams::limits::StreamPermit;
use crate::context::streams::{FramedStream, MAX_PING, StreamError, report_failure};
use crate::membership::transport::TransportContext;
use crate::membership::transport::push_pull::Joiner;
use crate::membership::transport::{join_check, key_commands, packet_streams, push_pull};
use crate::messaging::handlers::{IncomingMessage, Payload};
use crate::messaging::peer_link;
use crate::messaging::uploads;
use crate::network::Connection;
use crate::public_types::Sender;
use crate::runtime::{LogLine, Subject, log};
use crate::security::mismatch::{describe_difference, describe_drop};

/// Serves an incoming stream. If that fails, the error is logged. The error is also reported to the peer if
/// the peer's protocol allows it.
pub(crate) async fn serve(
    node: Rc<TransportContext>,
    permit: StreamPermit,
    connection: Box<dyn Connection>,
    from: SocketAddr,
) {
    let mut stream = FramedStream::new(&node.local, connection);
    stream.source_memory = permit.limits.sources.borrow().stream_memory(from);

    let result = serve_kind(&node, &permit, &mut stream, from).await;
    if let Err(failure) = result
        && !stream.was_port_check()
    {
        report_failure(&node.core, &failure);
        send_rejection(&mut stream, &failure).await;
        log_failure(&node, &stream, failure, from);
    }
    drop(permit);
}

/// Reads the handshake, and runs the protocol for the kind of stream that it names.
async fn serve_kind(
    node: &Rc<TransportContext>,
    permit: &StreamPermit,
    stream: &mut FramedStream<'_>,
    from: SocketAddr,
) -> Result<(), StreamError> {
    match stream.read_kind(permit).await? {
        StreamKind::PushPull => serve_push_pull(node, permit, stream, from).await,
        // Boxing keeps the future small for the other kinds of stream.
        StreamKind::Link => Box::pin(peer_link::serve(&node.peer_links, permit, stream, from)).await,
        StreamKind::Upload => uploads::serve(&node.local_messaging, permit, stream, from).await,
        StreamKind::Order => key_commands::serve(node, stream, from).await,
        StreamKind::Ping => {
            // A packet stream begins like a ping stream, but its first frame is a greeting.
            let frame = stream.read_frame(MAX_PING).await?;
            if Greeting::starts(&frame) && node.core.config.wire.has_packet_streams() {
                packet_streams::serve(node, permit, stream, &frame, from).await
            } else {
                respond_to_ping(node, stream, &frame, from).await
            }
        }
        StreamKind::User => receive_user_message(node, stream, from).await,
    }
}

/// Serves a push/pull. If it was a join, also updates the joining node's key or label, and responds to its join check.
async fn serve_push_pull(
    node: &Rc<TransportContext>,
    permit: &StreamPermit,
    stream: &mut FramedStream<'_>,
    from: SocketAddr,
) -> Result<(), StreamError> {
    let Some(Joiner { id, addr, credentials }) = push_pull::serve(node, stream, from).await? else {
        return Ok(());
    };

    if let Some(credentials) = credentials {
        key_commands::hand_over(node, &permit.limits, id.clone(), addr, credentials);
    }

    if node.core.config.wire.has_join_checks() {
        // The join has succeeded, and the joiner may close the stream at any time.
        let _ = join_check::serve(node, permit, stream, id, addr).await;
    }
    Ok(())
}

/// Responds to the ping in `frame`, unless it is addressed to another node. Except during a join check, also asks
/// FailureDetector to check whether UDP reaches the sender.
async fn respond_to_ping(
    node: &TransportContext,
    stream: &mut FramedStream<'_>,
    frame: &[u8],
    from: SocketAddr,
) -> Result<(), StreamError> {
    let wire = node.core.config.wire;
    let Message::Ping(ping) = wire.decode(frame)? else { return Err(WireError::Kind.into()) };
    // This waits while a test has injected a fault for the peer.
    stream.await_member_faults(from, &ping.from).await?;
    if !node.core.view.borrow().local().id.answers_to(&ping.target) {
        return Ok(());
    }
    node.local.note_probe(&ping.target);

    let ack = Message::Ack(Ack { seq: ping.seq, payload: Bytes::new(), digest: None });
    let bytes = wire.encoded(&ack, MAX_PING).map_err(|_| WireError::TooLong)?;
    stream.write(&[&bytes]).await?;

    // A peer pings over a stream if its UDP pings were not answered, or if a connection has closed. The ping of a
    // join check says nothing about UDP.
    let may_be_join_check = node.joining.attempts.awaits_report();
    if !may_be_join_check {
        node.shared.push_update(ToDetector::StreamOnly(Box::new(ping.from)));
    }
    Ok(())
}

/// Delivers a user message in the format of HashiCorp's memberlist, which has neither a type nor a sender's name.
async fn receive_user_message(
    node: &TransportContext,
    stream: &mut FramedStream<'_>,
    from: SocketAddr,
) -> Result<(), StreamError> {
    // The size of a ping serves as the allowance for the message's header.
    let max_size = node.core.config.max_message_size + MAX_PING;
    let frame = stream.read_frame(max_size).await?;
    // The first byte is the kind of the message.
    let user_message = UserMessage::read(&frame[1..])?;
    let payload = Payload::Owned(frame.slice_ref(user_message.bytes));

    let sender = Sender::Address(from);
    let untyped_kind = "";
    node.local_messaging.deliver(IncomingMessage::new(&sender, untyped_kind, payload));
    Ok(())
}

/// Tells the peer why its stream has failed, if the peer's protocol has a message for that failure.
async fn send_rejection(stream: &mut FramedStream<'_>, failure: &StreamError) {
    match *failure {
        // HashiCorp's memberlist does not respond to a stream with the wrong label either.
        StreamError::Wire(WireError::Label) if stream.is_hashicorp() => {}
        StreamError::Wire(error) if stream.is_hashicorp() => {
            let rejection = hashicorp::error(&error.to_string());
            let _ = stream.write(&[&rejection]).await;
        }
        StreamError::Wire(WireError::WireVersion | WireError::Tls) => stream.refuse(&OTHER_WIRE).await,
        StreamError::Wire(error) => {
            if let Some(rejection) = StreamRejection::of(error) {
                stream.refuse(&rejection.answer()).await;
            }
        }
        // The TLS alert carries the reason, and needs time to arrive.
        StreamError::Tls(ref fault) if fault.must_drain => stream.refuse(&[]).await,
        _ => {}
    }
}

fn log_failure(node: &TransportContext, stream: &FramedStream<'_>, failure: StreamError, from: SocketAddr) {
    match failure {
        StreamError::OtherWire | StreamError::Refused(_) | StreamError::Tls(_) | StreamError::Revoked(_) => {}
        StreamError::Timeout => {
            log!(node.core, LogLine::StreamTimeout, debug, %from, "stream dropped: timed out");
        }
        StreamError::Broken(error) => {
            log!(node.core, LogLine::StreamBroken, debug, %from, %error, "stream dropped: I/O error");
        }
        StreamError::Unserved => {
            log!(node.core, LogLine::StreamUnserved, debug, %from, "stream dropped: node is busy or stopping");
        }
        // This is not a warning, because the peer has probably just timed out or stopped.
        StreamError::Wire(WireError::Truncated) if stream.is_truncated => log!(
            node.core, LogLine::StreamEnded, debug, %from,
            "stream dropped: closed prematurely by the peer, which may have timed out"
        ),
        StreamError::Wire(error) => {
            let sender = Subject::Host(from.ip());
            let credentials = &node.shared.credentials;
            node.core.refused.note(&sender, || describe_drop(credentials, error, stream.claims()));
            log!(
                node.core, LogLine::Stream(error).of(sender.clone()), warn[RefusedPeer], %from,
                member = node.core.logs.member(&sender),
                hint = %describe_difference(credentials, error, stream.claims()),
                "stream dropped: {error}"
            );
        }
    }
}
