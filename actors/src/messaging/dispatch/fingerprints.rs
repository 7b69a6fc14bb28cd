//! Type checks for datagrams and broadcasts, whose KINDs include a [fingerprint](tagged_kind) of the message
//! type.
//!
//! If the fingerprint matches the type that the local handler expects, the message is delivered immediately.
//! Otherwise, this node requests the schema from the sender once, and buffers the messages until the schema
//! arrives.

use std::rc::Rc;
use std::time::Duration;

use memberlist_protocol::link::Lane;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::message::Receipt;
use memberlist_protocol::wire::tagged_kind;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::context::delivery::DeliveryReport;
use crate::messaging::answers::HandlerResult;
use crate::messaging::context::MessagingNode;
use crate::messaging::handlers::route::{name_of, refused};
use crate::messaging::handlers::{IncomingMessage, Payload, UnlinkedMessage};
use crate::messaging::local::MessagingLocal;
use crate::messaging::send_queues::{MessageKind, OutboundMessage};
use crate::metrics::DropReason;
use crate::public_types::Sender;
use crate::public_types::message_bytes::MessageBytes;
use crate::public_types::message_type::MessageType;
use crate::runtime::logs::Subject;
use crate::runtime::type_mismatches::Direction;
use crate::runtime::{Core, LogLine, Reply, after, log, logs};

/// The message KIND that is used to request a schema from a peer. The request's payload identifies a message
/// type by its KIND and type fingerprint. The response is the schema of that type.
pub(crate) const DESCRIBE: &str = "memberlist.describe/1";

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

impl MessagingLocal {
    /// Delivers a datagram or a broadcast to its handler, unless the handler expects an incompatible type.
    ///
    /// `tagged` is the message KIND as received, including its type fingerprint. An untyped message has no
    /// fingerprint. The fingerprint is also absent if the sender does not support version 4 of the wire
    /// protocol.
    pub(crate) fn deliver_unlinked(self: &Rc<Self>, from: &Sender, tagged: &str, message: UnlinkedMessage) {
        let kind = tagged_kind::untag(tagged);
        let route = (kind.len() < tagged.len()).then(|| self.route(HandlerName::of(kind))).flatten();
        if let Some(served) = route.as_ref().map(|route| &route.of) {
            match self.handlers.remote_types.compare(tagged, served) {
                Some(Ok(())) => {}
                Some(Err(why)) => {
                    report_mismatch(&self.core, from, served, &why);
                    return refuse(&self.core, message);
                }
                None => return self.look_up(from, tagged, served, message),
            }
        }
        let UnlinkedMessage { bytes, reliable, reply } = message;
        let mut arrived =
            IncomingMessage { reliable, ..IncomingMessage::new(from, kind, Payload::Own(bytes)) };
        let receipt = match route {
            Some(route) => (route.deliver)(&route, &self.core, &mut arrived),
            None => self.deliver(arrived),
        };
        report(reply, receipt);
    }

    /// Buffers a message whose schema is unknown, and requests the schema from the message's sender. No new
    /// request is sent if one is already in flight.
    fn look_up(self: &Rc<Self>, from: &Sender, tagged: &str, served: &MessageType, message: UnlinkedMessage) {
        const UNKNOWN: &str = "cannot compare its type, because the sender did not provide the schema";
        let Some(peer) = from.id() else {
            log_refusal(&self.core, from, served, UNKNOWN, "the sender is not known to be a member");
            return refuse(&self.core, message);
        };
        let key = (peer.clone(), tagged.into());
        match self.handlers.remote_types.hold(&key, message) {
            Ok(true) => {}
            Ok(false) => return,
            Err(message) => {
                self.core.counters.drop(DropReason::HandlerBusy);
                log!(
                    self.core,
                    LogLine::HandlerBusy,
                    warn,
                    "message dropped: too many messages wait for the description of their type"
                );
                return report(message.reply, Receipt::Busy);
            }
        }
        let node = self.clone();
        let from = from.clone();
        let served = served.clone();
        self.local.spawn("schema", async move {
            let (peer, tagged) = &key;
            let schema = timeout(LOOKUP_TIMEOUT, request_schema(&node.messaging, peer, tagged)).await;
            let messages = node.handlers.remote_types.release(&key).into_iter();
            match schema.unwrap_or_else(|_| Err("timed out".to_owned())) {
                Ok(schema) => {
                    node.handlers.remote_types.insert(tagged, &schema);
                    messages.for_each(|message| node.deliver_unlinked(&from, tagged, message));
                }
                // The failure is not cached, so the next message starts another lookup.
                Err(why) => {
                    log_refusal(&node.core, &from, &served, UNKNOWN, &why);
                    messages.for_each(|message| refuse(&node.core, message));
                }
            }
        });
    }
}

async fn request_schema(node: &MessagingNode, peer: &NodeId, tagged: &str) -> Result<MessageBytes, String> {
    let what = MessageKind::Ask(HandlerName::of(DESCRIBE), after(LOOKUP_TIMEOUT));
    // A broadcast can arrive before the update that announces its origin.
    let mut views = node.core.view.follow();
    while node.core.present(peer).is_none() && views.changed().await.is_ok() {}
    let (reply, answer) = oneshot::channel();
    let payload = tagged.as_bytes().into();
    let request = OutboundMessage::new(what, payload, DeliveryReport::Ask(Some(reply)));
    let link = node.link_to(peer).map_err(|error| error.to_string())?;
    link.send(&node.core, Lane::Urgent, request).map_err(|(error, _)| error.to_string())?;
    answer.await.map_err(|_| "the request was lost".to_owned())?.map_err(|error| error.to_string())
}

/// Answers a peer's request for the schema of a local message type. The request identifies the type by its
/// fingerprint.
pub(super) fn describe(request: &mut IncomingMessage<'_>) -> Receipt {
    let Some(of) = MessageType::with_tagged_kind(&request.bytes) else {
        return refused(request.answer.take(), Receipt::NoHandler);
    };
    if let Some(answer) = request.answer.take() {
        answer.send(HandlerResult::Reply(of.description().into()));
    }
    Receipt::Taken
}

fn refuse(core: &Core, message: UnlinkedMessage) {
    core.counters.drop(DropReason::Undecodable);
    report(message.reply, Receipt::Undecodable);
}

fn report(reply: Option<Reply<Receipt>>, receipt: Receipt) {
    if let Some(reply) = reply {
        // The connection may have closed.
        let _ = reply.send(receipt);
    }
}

fn report_mismatch(core: &Core, from: &Sender, served: &MessageType, why: &str) {
    const PROBLEM: &str = "its type has different fields";
    let Some(peer) = from.id() else { return log_refusal(core, from, served, PROBLEM, why) };

    core.mismatches.note_difference(peer, served.kind(), Direction::Incoming, why);
    core.mismatches.note_refusal(peer, served.kind(), Direction::Incoming);

    let (name, from) = name_of(from);
    log!(
        core,
        LogLine::TypesDiffer.of(Subject::Messages(served.kind(), name)),
        warn[MessageTypes],
        kind = served.kind(),
        served = served.name(),
        from,
        why = %logs::text(why),
        "datagram or broadcast refused: {PROBLEM}"
    );
}

fn log_refusal(core: &Core, from: &Sender, served: &MessageType, problem: &str, why: &str) {
    let (name, from) = name_of(from);
    log!(
        core,
        LogLine::TypesDiffer.of(Subject::Messages(served.kind(), name)),
        warn,
        kind = served.kind(),
        served = served.name(),
        from,
        why = %logs::text(why),
        "datagram or broadcast refused: {problem}"
    );
}
