//! Logs messages that the peer rejects because of a type mismatch. A mismatch means that the peer's handler
//! for the message KIND expects an incompatible type.

use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::schema::Schema;
use memberlist_protocol::wire::schema::compare::Mismatch;

use super::Link;
use crate::public_types::message_type::MessageType;
use crate::runtime::{Core, LogLine, Subject, log, logs};
use crate::send_queues::link::message::{LostMessage, MessageKind};
use crate::send_queues::link::types::SentTypes;

impl Link {
    /// Logs a type mismatch between this node's messages and the peer's handler. The warning is logged once
    /// per KIND.
    pub(crate) fn differs(&self, core: &Core, types: &SentTypes, name: &str, served: &[u8]) {
        let Some(kind) = types.kind(name) else { return };
        if self.lock().differing.insert(kind)
            && let Ok(served) = Schema::read(served)
            && let Some((sent, found)) = types.differing(kind, &served)
        {
            refused_by(core, &self.peer, sent, &served, found);
        }
    }

    /// Logs that the peer cannot decode a message, unless the type mismatch has already been logged.
    pub(super) fn log_undecodable(&self, core: &Core, message: &LostMessage) {
        let (MessageKind::Tell(name) | MessageKind::Ask(name, _)) = message.what else { return };
        if self.lock().differing.contains(name.kind) {
            return;
        }
        let about = Subject::Messages(name.kind, self.peer.shared_name().clone());
        let sent = message.of.and_then(|find| find()).map_or("bytes", |of| of.name());
        log!(
            core,
            LogLine::Unread.of(about),
            warn,
            kind = name.kind,
            sent,
            peer = %logs::node(&self.peer),
            "peer cannot decode a message; it serves a different type under this KIND"
        );
    }
}

/// Logs a type mismatch between this node's messages and a peer's handler.
fn refused_by(core: &Core, peer: &NodeId, sent: &MessageType, served: &Schema, found: Mismatch) {
    let kind = sent.kind();
    let (about, peer) = (Subject::Messages(kind, peer.shared_name().clone()), logs::node(peer));
    let what = if found.message.is_some() { "messages" } else { "requests" };
    let Some(why) = found.message.or(found.result) else { return };
    let (sent, served, why) = (sent.name(), logs::text(&served.name), logs::text(why));
    log!(
        core,
        LogLine::TypesDiffer.of(about),
        warn,
        kind,
        sent,
        %served,
        %peer,
        %why,
        "peer refuses {what}; it serves an incompatible type under this KIND"
    );
}
