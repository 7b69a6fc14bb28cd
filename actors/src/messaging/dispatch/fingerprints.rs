//! Type checks for datagrams and broadcasts, whose KINDs include a [fingerprint](tagged_kind) of the message
//! type.
//!
//! If the fingerprint matches the type that the local handler expects, the message is delivered immediately.
//! Otherwise, this node requests the schema from the sender once, and buffers the messages until the schema
//! arrives.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use memberlist_protocol::link::Lane;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::message::Receipt;
use memberlist_protocol::wire::tagged_kind;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::messaging::context::MessagingContext;
use crate::messaging::handlers::route::{Route, describe_sender, refuse};
use crate::messaging::handlers::{IncomingMessage, Payload, UnlinkedMessage};
use crate::messaging::local::MessagingLocal;
use crate::messaging::message_bytes::MessageBytes;
use crate::messaging::responses::HandlerResult;
use crate::messaging::send_queues::delivery::DeliveryReport;
use crate::messaging::send_queues::{MessageKind, OutboundMessage};
use crate::messaging::type_mismatches::Direction;
use crate::metrics::DropReason;
use crate::public_types::Sender;
use crate::public_types::message_type::{MessageType, REMEDY};
use crate::runtime::logs::Subject;
use crate::runtime::{Core, LogLine, ResponseSender, after, log, logs};

/// The message KIND that is used to request a schema from a peer. The request's payload identifies a message
/// type by its KIND and type fingerprint. The response is the schema of that type.
pub(crate) const DESCRIBE: &str = "memberlist.describe/1";

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The two problems for which a message is refused, as they appear in the log.
const SCHEMA_UNKNOWN: &str = "cannot compare its type, because the sender did not provide the schema";
const FIELDS_DIFFER: &str = "its type has different fields";

impl MessagingLocal {
    /// Delivers a datagram or a broadcast to its handler, unless the handler expects an incompatible type.
    ///
    /// `wire_kind` is the message KIND as received, including its type fingerprint. An untyped message has no
    /// fingerprint.
    pub(crate) fn deliver_unlinked(
        self: &Rc<Self>,
        from: &Sender,
        wire_kind: &str,
        message: UnlinkedMessage,
    ) {
        let kind = tagged_kind::untag(wire_kind);
        let has_fingerprint = kind.len() < wire_kind.len();
        // Types can be compared only if the message has a fingerprint, and a handler is running.
        let route_to_check = if has_fingerprint { self.route(HandlerName::of(kind)) } else { None };

        if let Some(route) = &route_to_check {
            let served = &route.message_type;
            let Some(comparison) = self.handlers.remote_types.check(wire_kind, &message.bytes, served) else {
                self.hold_until_described(from, wire_kind, message);
                return;
            };
            if let Err(reason) = comparison {
                report_mismatch(&self.messaging, from, served, &reason);
                refuse_as_undecodable(&self.core, message);
                return;
            }
        }

        self.deliver_checked(from, kind, route_to_check, message);
    }

    /// Delivers a message to the route whose type it fits, or to any handler if it has no type to check.
    fn deliver_checked(
        &self,
        from: &Sender,
        kind: &str,
        route: Option<Arc<Route>>,
        message: UnlinkedMessage,
    ) {
        let UnlinkedMessage { bytes, reliable, responder } = message;
        let mut incoming = IncomingMessage::new(from, kind, Payload::Owned(bytes));
        incoming.reliable = reliable;
        let receipt = match route {
            // Another lookup could find a new handler, whose type has not been checked.
            Some(route) => (route.deliver)(&route, &self.core, &mut incoming),
            None => self.deliver(incoming),
        };
        send_receipt(responder, receipt);
    }

    /// Refuses a message whose schema is unavailable for this `reason`, unless it is safe to decode anyway.
    fn deliver_undescribed(&self, from: &Sender, wire_kind: &str, message: UnlinkedMessage, reason: &str) {
        let kind = tagged_kind::untag(wire_kind);
        let route = self.route(HandlerName::of(kind));
        if let Some(route) = &route
            && !route.message_type.needs_no_description(wire_kind, &message.bytes)
        {
            log_refusal(&self.core, from, &route.message_type, SCHEMA_UNKNOWN, reason);
            refuse_as_undecodable(&self.core, message);
            return;
        }
        self.deliver_checked(from, kind, route, message);
    }

    /// Buffers a message whose schema is unknown, and requests the schema from the message's sender. No new
    /// request is sent if one is already in flight.
    fn hold_until_described(self: &Rc<Self>, from: &Sender, wire_kind: &str, message: UnlinkedMessage) {
        let Some(peer) = from.id() else {
            self.deliver_undescribed(from, wire_kind, message, "the sender is not known to be a member");
            return;
        };

        let key = (peer.clone(), wire_kind.into());
        match self.handlers.remote_types.hold(&key, message) {
            Ok(is_first_message) => {
                if is_first_message {
                    let lookup = self.clone().look_up_schema(key, from.clone());
                    self.local.spawn("schema", lookup);
                }
            }
            Err(message) => refuse_as_busy(&self.core, message),
        }
    }

    /// Requests a schema, and then delivers or refuses the messages that are buffered under `key`.
    async fn look_up_schema(self: Rc<Self>, key: (NodeId, Box<str>), from: Sender) {
        let (peer, wire_kind) = &key;
        let response = timeout(LOOKUP_TIMEOUT, request_schema(&self.messaging, peer, wire_kind)).await;
        let schema = response.unwrap_or_else(|_| Err("timed out".to_owned()));

        let messages = self.handlers.remote_types.release(&key);
        match schema {
            Ok(schema) => {
                self.handlers.remote_types.insert(wire_kind, &schema);
                for message in messages {
                    self.deliver_unlinked(&from, wire_kind, message);
                }
            }
            // The failure is not cached, so the next message starts another lookup.
            Err(reason) => {
                for message in messages {
                    self.deliver_undescribed(&from, wire_kind, message, &reason);
                }
            }
        }
    }
}

/// Requests the encoded schema of the type `wire_kind` from `peer`.
async fn request_schema(
    node: &MessagingContext,
    peer: &NodeId,
    wire_kind: &str,
) -> Result<MessageBytes, String> {
    let deadline = after(LOOKUP_TIMEOUT);

    // A broadcast can arrive before the update that announces its origin, so wait until the peer is a member.
    let mut views = node.core.view.follow();
    while node.core.live_member(peer).is_none() {
        if views.changed().await.is_err() {
            break;
        }
    }

    let (responder, response) = oneshot::channel();
    let kind = MessageKind::Ask(HandlerName::of(DESCRIBE), deadline);
    let request =
        OutboundMessage::new(kind, wire_kind.as_bytes().into(), DeliveryReport::Ask(Some(responder)));
    let link = node.link_to(peer).map_err(|error| error.to_string())?;
    link.send(&node.core, Lane::Urgent, request).map_err(|(error, _report)| error.to_string())?;

    match response.await {
        Ok(Ok(schema)) => Ok(schema),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_channel_closed) => Err("the request was lost".to_owned()),
    }
}

/// Responds to a peer's request for the schema of a local message type. The request identifies the type by its
/// fingerprint.
pub(super) fn describe(request: &mut IncomingMessage<'_>) -> Receipt {
    let Some(message_type) = MessageType::with_tagged_kind(&request.bytes) else {
        return refuse(request.responder.take(), Receipt::NoHandler);
    };
    if let Some(responder) = request.responder.take() {
        responder.send(HandlerResult::Response(message_type.description().into()));
    }
    Receipt::Taken
}

fn refuse_as_undecodable(core: &Core, message: UnlinkedMessage) {
    core.counters.count_drop(DropReason::Undecodable);
    send_receipt(message.responder, Receipt::Undecodable);
}

fn refuse_as_busy(core: &Core, message: UnlinkedMessage) {
    core.counters.count_drop(DropReason::HandlerBusy);
    log!(
        core,
        LogLine::HandlerBusy,
        warn,
        "message dropped: too many messages wait for the description of their type"
    );
    send_receipt(message.responder, Receipt::Busy);
}

/// Passes the receipt to the connection over which the message has arrived, if any.
fn send_receipt(responder: Option<ResponseSender<Receipt>>, receipt: Receipt) {
    if let Some(responder) = responder {
        // The connection may have closed.
        let _ = responder.send(receipt);
    }
}

/// Records and logs that the sender's type is incompatible with `served`, the type of the local handler.
fn report_mismatch(node: &MessagingContext, from: &Sender, served: &MessageType, reason: &str) {
    let core = &node.core;
    let Some(peer) = from.id() else {
        log_refusal(core, from, served, FIELDS_DIFFER, reason);
        return;
    };

    node.links.mismatches.note_difference(peer, served.kind(), Direction::Incoming, reason);
    node.links.mismatches.note_refusal(peer, served.kind(), Direction::Incoming);

    // Unlike the line of `log_refusal`, this line is tagged with its cause.
    let (name, from) = describe_sender(from);
    let subject = Subject::Messages(served.kind(), name);
    log!(
        core,
        LogLine::TypesDiffer.of(subject),
        warn[MessageTypes],
        kind = served.kind(),
        served = served.name(),
        from,
        why = %logs::text(reason),
        "datagram or broadcast refused: {FIELDS_DIFFER}; {REMEDY}"
    );
}

fn log_refusal(core: &Core, from: &Sender, served: &MessageType, problem: &str, reason: &str) {
    let (name, from) = describe_sender(from);
    let subject = Subject::Messages(served.kind(), name);
    log!(
        core,
        LogLine::TypesDiffer.of(subject),
        warn,
        kind = served.kind(),
        served = served.name(),
        from,
        why = %logs::text(reason),
        "datagram or broadcast refused: {problem}"
    );
}
