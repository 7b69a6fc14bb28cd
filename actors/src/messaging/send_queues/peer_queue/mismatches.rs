//! Logs messages that the peer rejects because of a type mismatch. A mismatch means that the peer's handler
//! for the message KIND expects an incompatible type.

use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::schema::Schema;
use memberlist_protocol::wire::schema::compare::Mismatch;
use memberlist_protocol::wire::schema::description::Description;

use super::Link;
use crate::messaging::send_queues::message::{LostMessage, MessageKind};
use crate::messaging::send_queues::types::SentTypes;
use crate::messaging::type_mismatches::Direction;
use crate::public_types::message_type::{MessageType, REMEDY, refusal_reason, refused_calls};
use crate::runtime::{Core, LogLine, Subject, log, logs};

impl Link {
    /// Records how this node's messages differ from the type of the peer's handler `name`. `served` is the encoded
    /// schema of that type. Incompatible types are logged once per KIND.
    pub(crate) fn record_served_type(&self, core: &Core, sent_types: &SentTypes, name: &str, served: &[u8]) {
        let Some(kind) = sent_types.kind(name) else { return };
        let Ok(served) = Description::read(served) else { return };
        if let Some(reason) = sent_types.why_messages_may_fail(name, &served) {
            self.mismatches.note_difference(&self.peer, kind, Direction::Outgoing, &reason);
        }

        let Some((sent, mismatch)) = sent_types.first_incompatible(name, &served) else { return };
        let is_new = self.lock().incompatible_kinds.insert(kind);
        if is_new {
            log_mismatch(core, &self.peer, sent, served.schema(), &mismatch);
        }
    }

    /// Records that the peer cannot decode a message. Logs it unless the type mismatch has already been logged.
    pub(super) fn log_undecodable(&self, core: &Core, message: &LostMessage) {
        let (MessageKind::Tell(handler) | MessageKind::Ask(handler, _)) = message.kind else { return };
        let is_logged = self.lock().incompatible_kinds.contains(handler.kind);
        if is_logged {
            self.mismatches.note_refusal(&self.peer, handler.kind, Direction::Outgoing);
            return;
        }

        let message_type = message.find_type.map(|find_type| find_type());
        let type_name = message_type.map_or("bytes", |message_type| message_type.name());
        self.mismatches.report_undecodable(core, &self.peer, handler.kind, type_name);
    }
}

/// Logs a type mismatch between this node's messages and a peer's handler.
fn log_mismatch(core: &Core, peer: &NodeId, sent: &MessageType, served: &Schema, mismatch: &Mismatch) {
    let Some(reason) = refusal_reason(mismatch) else { return };
    let kind = sent.kind();
    let subject = Subject::Messages(kind, peer.shared_name().clone());
    let refused = refused_calls(mismatch);

    log!(
        core,
        LogLine::TypesDiffer.of(subject),
        warn[MessageTypes],
        kind,
        sent = sent.name(),
        served = %logs::text(&served.name),
        peer = %logs::node(peer),
        why = %logs::text(reason),
        "peer refuses {refused}; it serves an incompatible type under this KIND; {REMEDY}"
    );
}
