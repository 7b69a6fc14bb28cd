//! Answers a peer's questions about the actors behind this node's handlers.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Wake, Waker};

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
    /// The waker with which `outdated` is pending. Polling that future for each write would cost a lock.
    registered: Option<Arc<FlaggingWaker>>,
}

struct FlaggingWaker {
    is_woken: AtomicBool,
    task: Waker,
}

impl Wake for FlaggingWaker {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, SeqCst);
        self.task.wake_by_ref();
    }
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

    /// Returns the frames for the peer. Wakes `task` when there is another.
    #[inline]
    pub(super) fn take_frames(&mut self, task: &Waker) -> Option<Vec<ActorFrame<'static>>> {
        let outdated = self.outdated.as_mut()?;
        let is_pending =
            |waker: &Arc<FlaggingWaker>| waker.task.will_wake(task) && !waker.is_woken.load(SeqCst);
        if !self.registered.as_ref().is_some_and(is_pending) {
            let waker = Arc::new(FlaggingWaker { is_woken: AtomicBool::new(false), task: task.clone() });
            if outdated.as_mut().poll(&mut Context::from_waker(&waker.clone().into())).is_pending() {
                self.registered = Some(waker);
            } else {
                self.outdated = None;
                self.registered = None;
                self.unsent.push(ActorFrame::Changed);
            }
        }
        Some(std::mem::take(&mut self.unsent)).filter(|frames| !frames.is_empty())
    }
}
