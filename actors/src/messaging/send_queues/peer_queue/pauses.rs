//! Per-kind flow control. A peer pauses a message kind when its handler's queue is full. Messages of that
//! kind are then [held](super::order), and so are the later messages for the same actor.
//!
//! In this module, a `kind` is a [`HandlerName`] in its wire form, so each numbered handler is paused separately.

use std::sync::MutexGuard;
use std::time::Instant;

use memberlist_protocol::internal::SortedSet;
use memberlist_protocol::link::Carrier;
use memberlist_protocol::wire::handler_name::HandlerName;

use super::{Link, LinkState};
use crate::public_types::Cause;
use crate::runtime::{Core, now};

/// Maximum number of message kinds that a peer can pause at the same time. If the peer asks to pause more
/// kinds, this node keeps sending them. The peer then rejects any messages that do not fit into its handlers'
/// queues.
const MAX_PAUSED: usize = 1024;

pub(super) struct Pause {
    kind: Box<str>,
    began_at: Instant,
    /// The time of the latest pause frame. The peer repeats that frame while its handler makes progress.
    renewed_at: Instant,
    /// Whether the handler's messages have failed, and it has made no progress since.
    is_stuck: bool,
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

    /// Resumes sending all paused message kinds. A pause lasts only as long as its connection, because the
    /// peer can send the resume frame only over that connection.
    pub(super) fn resume_all(&mut self) {
        self.recent_resumes = RecentResumes::All;
        self.pauses.clear();
        self.lines.must_release = true;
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
            pause.is_stuck = false;
            return;
        }
        if state.pauses.len() >= MAX_PAUSED {
            return;
        }

        state.pauses.push(Pause { kind: kind.into(), began_at: now, renewed_at: now, is_stuck: false });
        let handler = HandlerName::read(kind);
        if state.queue.unsent().any(|outbound| outbound.kind.handler() == handler) {
            state.hold_unsent();
            self.advance(&mut state);
        }

        // The resume frame will arrive over the main connection.
        self.wake_connection(state, Carrier::Main);
    }

    /// Resumes sending messages of `kind` after the peer had paused them.
    pub(crate) fn resume(&self, kind: &str) {
        let mut state = self.lock();
        state.recent_resumes.add(kind);
        let Some(index) = state.pauses.iter().position(|pause| *pause.kind == *kind) else { return };
        let pause = state.pauses.remove(index);
        state.lines.note_resume(HandlerName::read(kind), now() - pause.began_at);
        self.advance(&mut state);
    }

    /// Fails the messages of the handlers that have been paused without progress, or have not been served, for
    /// `link_window`. The pauses remain.
    pub(crate) fn fail_stuck_messages(&self, core: &Core, now: Instant) {
        let timeout = core.config.link_window;
        self.update(core, |state, ended| {
            let mut stuck_kinds = Vec::new();
            for pause in state.pauses.iter_mut().filter(|pause| pause.renewed_at + timeout <= now) {
                pause.is_stuck = true;
                stuck_kinds.push(pause.kind.clone());
            }
            let stuck: SortedSet<_> = stuck_kinds.iter().map(|kind| HandlerName::read(kind)).collect();
            let unserved = state.lines.unserved_for(timeout, now);

            for (handlers, cause) in [(stuck, Cause::Busy), (unserved, Cause::NoHandler)] {
                let failed = state.take_held(|handler| handlers.contains(&handler), |_, _| true);
                ended.extend(failed.map(|(lane, outbound)| outbound.never_sent(lane, cause)));
            }
        });
    }

    pub(crate) fn is_stuck(&self, handler: HandlerName<'_>) -> bool {
        self.lock().pauses.iter().any(|pause| pause.is_stuck && HandlerName::read(&pause.kind) == handler)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messaging::handlers::tests::{node, simulate};
    use crate::messaging::send_queues::MessageKind;

    #[test]
    fn pause_from_the_bulk_connection_applies_unless_a_resume_has_overtaken_it() {
        simulate(async {
            let node = node().await;
            let own = node.core.view.borrow().local().id.clone();
            let link = node.messaging.link_to(&own).unwrap();
            let blob = MessageKind::Tell(HandlerName::of("blob/1"));
            let is_paused_after = |during_batch: fn(&Link)| {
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
        });
    }
}
