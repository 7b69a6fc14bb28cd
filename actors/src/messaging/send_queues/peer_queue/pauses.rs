//! Per-kind flow control. A peer pauses a message kind when its handler's queue is full. Messages of that
//! kind stay queued, while other kinds are still sent.
//!
//! In this module, a `kind` is a [`HandlerName`] in its wire form, so each numbered handler is paused separately.

use std::sync::MutexGuard;
use std::time::Instant;

use memberlist_protocol::internal::SortedSet;
use memberlist_protocol::link::Carrier;
use memberlist_protocol::wire::handler_name::HandlerName;

use super::{Link, LinkState};
use crate::messaging::send_queues::losses::HANDLER_STUCK;
use crate::public_types::Cause;
use crate::runtime::Core;

/// Maximum number of message kinds that a peer can pause at the same time. If the peer asks to pause more
/// kinds, this node keeps sending them. The peer then rejects any messages that do not fit into its handlers'
/// queues.
const MAX_PAUSED: usize = 1024;

pub(super) struct Pause {
    kind: Box<str>,
    /// The time of the latest pause frame. The peer repeats that frame while its handler makes progress.
    renewed_at: Instant,
    /// The latest time at which the handler's messages have failed, unless it has made progress since.
    failed_at: Option<Instant>,
}

/// The kinds that have been resumed since the bulk connection began to write its latest batch of messages. A pause for
/// such a kind may be outdated when it arrives over the bulk connection; see [`Link::pause_unless_resumed`].
pub(super) enum RecentResumes {
    Kinds(Vec<Box<str>>),
    /// All kinds have been resumed, or too many to list.
    All,
}

impl RecentResumes {
    fn contains(&self, kind: &str) -> bool {
        match self {
            Self::Kinds(kinds) => kinds.iter().any(|resumed| **resumed == *kind),
            Self::All => true,
        }
    }

    fn add(&mut self, kind: &str) {
        if self.contains(kind) {
            return;
        }
        match self {
            Self::Kinds(kinds) if kinds.len() < MAX_PAUSED => kinds.push(kind.into()),
            _ => *self = Self::All,
        }
    }
}

impl LinkState {
    #[inline]
    pub(super) fn is_paused(&self, handler: HandlerName<'_>) -> bool {
        self.pauses.iter().any(|pause| HandlerName::read(&pause.kind) == handler)
    }

    fn failed_at(&self, handler: HandlerName<'_>) -> Option<Instant> {
        self.pauses.iter().find(|pause| HandlerName::read(&pause.kind) == handler)?.failed_at
    }

    /// Resumes sending all paused message kinds. A pause lasts only as long as its connection, because the
    /// peer can send the resume frame only over that connection.
    pub(super) fn resume_all(&mut self) {
        self.recent_resumes = RecentResumes::All;
        if !self.pauses.is_empty() {
            self.pauses.clear();
            self.queue.resume(|outbound| !self.lane_order.holds(outbound));
            self.wake_all_tasks();
        }
    }

    /// Releases the messages for `handler` that wait neither for a resume nor for a message on another lane.
    pub(super) fn release(&mut self, handler: HandlerName<'_>) {
        if self.is_paused(handler) {
            return;
        }
        self.queue.resume(|outbound| outbound.kind.handler() == handler && !self.lane_order.holds(outbound));
        self.wake_all_tasks();
    }

    pub(super) fn wake_all_tasks(&mut self) {
        for connection in &mut self.connections {
            if let Some(waker) = connection.waker.take() {
                waker.wake();
            }
        }
    }
}

impl Link {
    /// Stops sending messages of `kind` at the peer's request. The messages stay queued until the peer
    /// resumes that kind. They fail if the peer does not repeat the pause for `link_window`.
    pub(crate) fn pause(&self, kind: &str, now: Instant) {
        self.pause_locked(self.lock(), kind, now);
    }

    /// Applies a pause that has arrived over the bulk connection. Its resume travels over the main connection, and
    /// may have arrived first. If the pause still holds, the peer sends it over the main connection too.
    pub(crate) fn pause_unless_resumed(&self, kind: &str, now: Instant) {
        let state = self.lock();
        if !state.recent_resumes.contains(kind) {
            self.pause_locked(state, kind, now);
        }
    }

    /// Renews the pause of `kind`, or begins one and holds back the messages that are already queued.
    fn pause_locked(&self, mut state: MutexGuard<'_, LinkState>, kind: &str, now: Instant) {
        if let Some(pause) = state.pauses.iter_mut().find(|pause| *pause.kind == *kind) {
            pause.renewed_at = now;
            pause.failed_at = None;
            return;
        }
        if state.pauses.len() >= MAX_PAUSED {
            return;
        }

        state.pauses.push(Pause { kind: kind.into(), renewed_at: now, failed_at: None });
        let handler = HandlerName::read(kind);
        state.queue.pause(|outbound| outbound.kind.handler() == handler);

        // The resume frame will arrive over the main connection.
        self.wake_connection(state, Carrier::Main);
    }

    /// Resumes sending messages of `kind` after the peer had paused them.
    pub(crate) fn resume(&self, kind: &str) {
        let mut state = self.lock();
        state.recent_resumes.add(kind);
        state.pauses.retain(|pause| *pause.kind != *kind);
        state.release(HandlerName::read(kind));
    }

    /// Fails the messages of the paused handlers that have made no progress for `link_window`. The pauses remain.
    pub(crate) fn fail_stuck_messages(&self, core: &Core, now: Instant) {
        self.update(core, |state, ended| {
            let mut stuck_handlers = SortedSet::new();
            for Pause { kind, renewed_at, failed_at } in &mut state.pauses {
                if *renewed_at + core.config.link_window <= now {
                    *failed_at = Some(now);
                    stuck_handlers.insert(HandlerName::read(kind));
                }
            }

            state.queue.take_back(
                |_lane, outbound| stuck_handlers.contains(&outbound.kind.handler()),
                |lane, outbound| ended.push(outbound.never_sent(lane, Cause::Busy)),
            );
        });
    }

    /// Returns the reason if the waiting messages for `handler` have failed since `time`.
    pub(crate) fn failure_since(&self, handler: HandlerName<'_>, time: Instant) -> Option<&'static str> {
        let state = self.lock();
        if state.gave_up_at > Some(time) {
            return Some("the peer could not be reached for link_window");
        }

        (state.failed_at(handler) > Some(time)).then_some(HANDLER_STUCK)
    }

    pub(crate) fn is_stuck(&self, handler: HandlerName<'_>) -> bool {
        self.lock().failed_at(handler).is_some()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use memberlist_protocol::membership::NodeId;

    use super::*;
    use crate::messaging::send_queues::MessageKind;
    use crate::messaging::send_queues::budget::QueueBudget;
    use crate::runtime::now;

    #[test]
    fn pause_from_the_bulk_connection_applies_unless_a_resume_has_overtaken_it() {
        let blob = MessageKind::Tell(HandlerName::of("blob/1"));
        let is_paused_after = |during_batch: fn(&Link)| {
            let link = Link::new(NodeId::new("peer", 1), 1, Arc::new(QueueBudget::new(100)), Arc::default());
            link.resume("blob/1");
            link.begin_bulk_batch(blob);
            during_batch(&link);
            link.pause_unless_resumed("blob/1", now());
            link.lock().is_paused(blob.handler())
        };

        assert!(is_paused_after(|_| {}));
        assert!(is_paused_after(|link| link.resume("other/1")));
        assert!(!is_paused_after(|link| link.resume("blob/1")));
        assert!(!is_paused_after(|link| link.record_connection_end(Carrier::Main)));
    }
}
