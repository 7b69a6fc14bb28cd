//! Answers a peer's questions about the actors behind this node's handlers.

use std::pin::Pin;
use std::task::Context;

use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::link::{ActorFrame, ServedBy};
use tokio::sync::futures::OwnedNotified;

use crate::messaging::handlers::HandlerTable;
use crate::messaging::local::MessagingLocal;
use crate::runtime::Core;

/// The answers of one connection.
#[derive(Default)]
pub(super) struct Answers {
    unsent: Vec<ActorFrame<'static>>,
    /// Completes when the answers may have become wrong. `None` while the peer has none.
    outdated: Option<Pin<Box<OwnedNotified>>>,
}

impl Answers {
    /// Answers a question if its handler is running. Otherwise returns false.
    pub(super) fn try_answer(&mut self, core: &Core, handlers: &HandlerTable, name: HandlerName<'_>) -> bool {
        self.outdated.get_or_insert_with(|| Box::pin(core.intake.handlers_changed.clone().notified_owned()));
        let answer = handlers.served_by(name);
        self.unsent.extend(answer.map(ActorFrame::Answer));
        answer.is_some()
    }

    /// Answers a question on the node's thread, which can first apply the pending registrations.
    pub(super) fn answer(&mut self, node: &MessagingLocal, name: HandlerName<'_>) {
        node.register_pending(name.number);
        if !self.try_answer(&node.core, &node.handlers.table, name) {
            let may_come = name.number == 0 && !node.core.intake.has_started();
            self.unsent.push(ActorFrame::Answer(if may_come { ServedBy::NotYet } else { ServedBy::Alone }));
        }
    }

    pub(super) fn unsent_count(&self) -> usize {
        self.unsent.len()
    }

    /// Returns the frames for the peer. Wakes the task when there is another.
    #[inline]
    pub(super) fn take_frames(&mut self, cx: &mut Context<'_>) -> Option<Vec<ActorFrame<'static>>> {
        if self.outdated.as_mut()?.as_mut().poll(cx).is_ready() {
            self.outdated = None;
            self.unsent.push(ActorFrame::Changed);
        }
        Some(std::mem::take(&mut self.unsent)).filter(|frames| !frames.is_empty())
    }
}
