//! The type check of datagrams and broadcasts, whose KINDs carry a [fingerprint](tagged_kind).
//!
//! A message with the fingerprint of the served type is delivered immediately. For any other fingerprint, this node
//! asks the sender for the schema once, and holds the messages until the answer arrives.

use std::any::TypeId;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use memberlist_protocol::link::Lane;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::message::Receipt;
use memberlist_protocol::wire::schema::MAX_SCHEMA;
use memberlist_protocol::wire::tagged_kind;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::route::{busy, name_of, refused};
use super::{Handlers, IncomingMessage, Payload};
use crate::core::logs::Subject;
use crate::core::{Core, LogLine, Reply, after, log, logs};
use crate::messaging::answers::HandlerResult;
use crate::messaging::delivery::DeliveryReport;
use crate::messaging::link::{MessageKind, OutboundMessage};
use crate::metrics::DropReason;
use crate::node::NodeLocal;
use crate::types::Sender;
use crate::types::message_type::MessageType;

/// The KIND of the request for a schema. Its payload is a tagged KIND, and its answer is the schema.
pub(super) const DESCRIBE: &str = "memberlist.describe/1";

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

const MAX_LOOKUPS: usize = 256;

const MAX_SCHEMAS: usize = 256;

/// No further message is held once this many bytes are. The last one may exceed the limit, so that a broadcast of
/// any size can be held.
const MAX_HELD_BYTES: usize = 4 << 20;

/// The bytes that count for a held message besides its payload.
const HELD_OVERHEAD: usize = 128;

/// The sender and the tagged KIND.
type LookupKey = (NodeId, Box<str>);

/// A datagram or a broadcast.
pub(crate) struct UnlinkedMessage {
    pub(crate) bytes: Bytes,
    /// Whether it arrived over a stream.
    pub(crate) reliable: bool,
    /// Receives the outcome, if the sender waits for one.
    pub(crate) reply: Option<Reply<Receipt>>,
}

impl UnlinkedMessage {
    fn size(&self) -> usize {
        self.bytes.len() + HELD_OVERHEAD
    }
}

/// The schemas behind other nodes' fingerprints.
#[derive(Default)]
pub(super) struct RemoteTypes {
    /// By tagged KIND. All senders with one fingerprint share an entry.
    schemas: RefCell<BTreeMap<Box<str>, RemoteType>>,
    /// The messages that wait for a schema. Each entry has one lookup in flight.
    held: RefCell<BTreeMap<LookupKey, Vec<UnlinkedMessage>>>,
    held_bytes: Cell<usize>,
}

struct RemoteType {
    schema: Bytes,
    /// The served type of the last comparison, and the result.
    compared: Option<(TypeId, Result<(), Rc<str>>)>,
}

impl RemoteTypes {
    /// Compares the sender's type with the served one. Returns `None` if the sender's schema is unknown.
    fn compare(&self, tagged: &str, served: &MessageType) -> Option<Result<(), Rc<str>>> {
        if served.tagged_kind() == Some(tagged) {
            return Some(Ok(()));
        }
        let mut schemas = self.schemas.borrow_mut();
        let RemoteType { schema, compared } = schemas.get_mut(tagged)?;
        compared.take_if(|(id, _)| *id != served.id());
        let compare = || (served.id(), served.check_written_as(schema).map_err(Rc::from));
        Some(compared.get_or_insert_with(compare).1.clone())
    }

    fn insert(&self, tagged: &str, schema: &[u8]) {
        let mut schemas = self.schemas.borrow_mut();
        if schemas.len() >= MAX_SCHEMAS {
            schemas.clear();
        }
        // An overlong schema is unreadable either way, and must not take memory.
        let schema = Bytes::copy_from_slice(if schema.len() > MAX_SCHEMA { &[] } else { schema });
        schemas.insert(tagged.into(), RemoteType { schema, compared: None });
    }

    /// Holds a message. Returns whether it is the first one for its key, or the message if there is no capacity.
    fn hold(&self, key: &LookupKey, mut message: UnlinkedMessage) -> Result<bool, UnlinkedMessage> {
        let mut held = self.held.borrow_mut();
        let is_first = !held.contains_key(key);
        if self.held_bytes.get() >= MAX_HELD_BYTES || is_first && held.len() >= MAX_LOOKUPS {
            return Err(message);
        }
        if !message.reliable {
            // A slice would keep its whole packet in memory.
            message.bytes = Bytes::copy_from_slice(&message.bytes);
        }
        self.held_bytes.update(|bytes| bytes + message.size());
        held.entry(key.clone()).or_default().push(message);
        Ok(is_first)
    }

    fn release(&self, key: &LookupKey) -> Vec<UnlinkedMessage> {
        let messages = self.held.borrow_mut().remove(key).unwrap_or_default();
        self.held_bytes.update(|bytes| bytes - messages.iter().map(UnlinkedMessage::size).sum::<usize>());
        messages
    }
}

impl Handlers {
    /// Delivers a datagram or a broadcast, unless its handler would misread it. `tagged` is the KIND as it arrived,
    /// which has no fingerprint if the sender is a released node or the bytes have no type.
    pub(crate) fn deliver_unlinked(
        self: &Rc<Self>,
        node: &Rc<NodeLocal>,
        from: &Sender,
        tagged: &str,
        message: UnlinkedMessage,
    ) {
        let kind = tagged_kind::untag(tagged);
        let route = (kind.len() < tagged.len()).then(|| self.route(node, HandlerName::of(kind))).flatten();
        if let Some(served) = route.as_ref().map(|route| &route.of) {
            match self.remote_types.compare(tagged, served) {
                Some(Ok(())) => {}
                Some(Err(why)) => {
                    log_refusal(node, from, served, "its type has different fields", &why);
                    return refuse(node, message);
                }
                None => return self.look_up(node, from, tagged, served, message),
            }
        }
        let UnlinkedMessage { bytes, reliable, reply } = message;
        let arrived = IncomingMessage { reliable, ..IncomingMessage::new(from, kind, Payload::Own(bytes)) };
        let receipt = match route {
            Some(route) => (route.deliver)(&route, node, arrived),
            None => self.deliver(node, arrived),
        };
        report(reply, receipt);
    }

    /// Holds a message, and asks its sender for the schema unless that request is already in flight.
    fn look_up(
        self: &Rc<Self>,
        node: &Rc<NodeLocal>,
        from: &Sender,
        tagged: &str,
        served: &MessageType,
        message: UnlinkedMessage,
    ) {
        const UNKNOWN: &str = "cannot compare its type, because the sender did not provide the schema";
        let Some(peer) = from.id() else {
            log_refusal(node, from, served, UNKNOWN, "the sender is not known to be a member");
            return refuse(node, message);
        };
        let key = (peer.clone(), tagged.into());
        match self.remote_types.hold(&key, message) {
            Ok(true) => {}
            Ok(false) => return,
            Err(message) => {
                busy(node);
                return report(message.reply, Receipt::Busy);
            }
        }
        let (handlers, local, from, served) = (self.clone(), node.clone(), from.clone(), served.clone());
        node.spawn("schema", async move {
            let (peer, tagged) = &key;
            let schema = timeout(LOOKUP_TIMEOUT, request_schema(&local, peer, tagged)).await;
            let messages = handlers.remote_types.release(&key).into_iter();
            match schema.unwrap_or_else(|_| Err("timed out".to_owned())) {
                Ok(schema) => {
                    handlers.remote_types.insert(tagged, &schema);
                    messages.for_each(|message| handlers.deliver_unlinked(&local, &from, tagged, message));
                }
                // The failure is not cached, so the next message starts another lookup.
                Err(why) => {
                    log_refusal(&local, &from, &served, UNKNOWN, &why);
                    messages.for_each(|message| refuse(&local, message));
                }
            }
        });
    }
}

async fn request_schema(node: &NodeLocal, peer: &NodeId, tagged: &str) -> Result<Bytes, String> {
    let what = MessageKind::Ask(HandlerName::of(DESCRIBE), after(LOOKUP_TIMEOUT));
    // A broadcast can arrive before the update that its origin has joined.
    let mut views = node.view.follow();
    while node.present(peer).is_none() && views.changed().await.is_ok() {}
    let (reply, answer) = oneshot::channel();
    let payload = Bytes::copy_from_slice(tagged.as_bytes());
    let request = OutboundMessage::new(what, payload, DeliveryReport::Ask(Some(reply)));
    let link = node.link_to(peer).map_err(|error| error.to_string())?;
    link.send(node, Lane::Urgent, request).map_err(|(error, _)| error.to_string())?;
    answer.await.map_err(|_| "the request was lost".to_owned())?.map_err(|error| error.to_string())
}

/// Answers a peer's request for the schema behind one of this node's fingerprints.
pub(super) fn describe(request: IncomingMessage<'_>) -> Receipt {
    let Some(of) = MessageType::with_tagged_kind(&request.bytes) else {
        return refused(request.answer, Receipt::NoHandler);
    };
    if let Some(answer) = request.answer {
        answer.send(HandlerResult::Reply(Bytes::copy_from_slice(of.description())));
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
