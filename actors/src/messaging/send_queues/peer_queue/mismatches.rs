//! Logs messages that the peer rejects because of a type mismatch. A mismatch means that the peer's handler
//! for the message KIND expects an incompatible type.

use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::schema::Schema;
use memberlist_protocol::wire::schema::compare::Mismatch;

use super::Link;
use crate::messaging::send_queues::message::{LostMessage, MessageKind};
use crate::messaging::send_queues::types::SentTypes;
use crate::public_types::message_type::{MessageType, refusal_reason};
use crate::runtime::type_mismatches::{Direction, report_undecodable};
use crate::runtime::{Core, LogLine, Subject, log, logs};

impl Link {
    /// Records how this node's messages differ from the type of the peer's handler. Incompatible types are
    /// logged once per KIND.
    pub(crate) fn differs(&self, core: &Core, types: &SentTypes, name: &str, served: &[u8]) {
        let Some(kind) = types.kind(name) else { return };
        let Ok(served) = Schema::read(served) else { return };
        if let Some(why) = types.why_messages_may_fail(name, &served) {
            core.mismatches.note_difference(&self.peer, kind, Direction::Outgoing, &why);
        }

        if let Some((sent, found)) = types.differing(name, &served)
            && self.lock().differing.insert(kind)
        {
            refused_by(core, &self.peer, sent, &served, &found);
        }
    }

    /// Records that the peer cannot decode a message. Logs it unless the type mismatch has already been logged.
    pub(super) fn log_undecodable(&self, core: &Core, message: &LostMessage) {
        let (MessageKind::Tell(name) | MessageKind::Ask(name, _)) = message.what else { return };
        if self.lock().differing.contains(name.kind) {
            core.mismatches.note_refusal(&self.peer, name.kind, Direction::Outgoing);
            return;
        }

        let sent = message.of.and_then(|find| find()).map_or("bytes", |of| of.name());
        report_undecodable(core, &self.peer, name.kind, sent);
    }
}

/// Logs a type mismatch between this node's messages and a peer's handler.
fn refused_by(core: &Core, peer: &NodeId, sent: &MessageType, served: &Schema, found: &Mismatch) {
    let kind = sent.kind();
    let (about, peer) = (Subject::Messages(kind, peer.shared_name().clone()), logs::node(peer));
    let what = if found.message.is_some() { "messages" } else { "requests" };
    let Some(why) = refusal_reason(found) else { return };
    let (sent, served, why) = (sent.name(), logs::text(&served.name), logs::text(why));
    log!(
        core,
        LogLine::TypesDiffer.of(about),
        warn[MessageTypes],
        kind,
        sent,
        %served,
        %peer,
        %why,
        "peer refuses {what}; it serves an incompatible type under this KIND"
    );
}
