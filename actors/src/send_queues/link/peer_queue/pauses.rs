//! Per-kind flow control. A peer pauses a message kind when its handler's queue is full. Messages of that
//! kind stay queued, while other kinds are still sent.

use std::sync::MutexGuard;
use std::task::Waker;
use std::time::Instant;

use memberlist_protocol::wire::handler_name::HandlerName;

use super::{Link, LinkState};
use crate::public_types::{Cause, NotSent};
use crate::runtime::Core;
use crate::send_queues::link::message::{MessageKind, OutboundMessage};

/// Maximum number of message kinds that a peer can pause at the same time. If the peer asks to pause more
/// kinds, this node keeps sending them. The peer then rejects any messages that do not fit into its handlers'
/// queues.
const MAX_PAUSED: usize = 1024;

/// The resumes since the bulk connection began to write its latest batch of messages.
pub(super) enum RecentResumes {
    Kinds(Vec<Box<str>>),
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

fn is_of(what: MessageKind, name: HandlerName<'_>) -> bool {
    matches!(what, MessageKind::Tell(own) | MessageKind::Ask(own, _) if own == name)
}

impl LinkState {
    pub(super) fn is_paused(&self, what: MessageKind) -> bool {
        self.paused.iter().any(|paused| is_of(what, HandlerName::read(paused)))
    }

    /// Resumes sending all paused message kinds. A pause lasts only as long as its connection, because the
    /// peer can send the resume frame only over that connection.
    pub(super) fn resume_all(&mut self) {
        self.resumed = RecentResumes::All;
        if !self.paused.is_empty() {
            self.paused.clear();
            self.out.resume(|_| true);
            self.wake_connections();
        }
    }

    fn wake_connections(&mut self) {
        self.connections.iter_mut().filter_map(|connection| connection.waker.take()).for_each(Waker::wake);
    }
}

impl Link {
    /// Returns the number of seconds from the link's creation until `at`. This compact timestamp is small
    /// enough to store with each message.
    pub(super) fn second(&self, at: Instant) -> u32 {
        at.saturating_duration_since(self.since).as_secs() as u32
    }

    /// Stops sending messages of `kind` at the peer's request. The messages stay queued until the peer
    /// resumes that kind. A message fails if it stays paused for the configured `link_window` duration.
    pub(crate) fn pause(&self, kind: &str, at: Instant) {
        self.pause_locked(self.lock(), kind, at);
    }

    /// Applies a pause that has arrived over the bulk connection. Its resume travels over the main connection, and
    /// may have arrived first. If the pause still holds, the peer sends it over the main connection too.
    pub(crate) fn pause_unless_resumed(&self, kind: &str, at: Instant) {
        let state = self.lock();
        if !state.resumed.contains(kind) {
            self.pause_locked(state, kind, at);
        }
    }

    fn pause_locked(&self, mut state: MutexGuard<'_, LinkState>, kind: &str, at: Instant) {
        let second = self.second(at);
        if state.paused.len() >= MAX_PAUSED || state.paused.iter().any(|paused| **paused == *kind) {
            return;
        }
        state.paused.push(kind.into());
        let name = HandlerName::read(kind);
        state.out.pause(|outbound| {
            let has_to_wait = is_of(outbound.what, name);
            if has_to_wait {
                outbound.paused.get_or_insert(second);
            }
            has_to_wait
        });
        self.await_peer(state);
    }

    /// Resumes sending messages of `kind` after the peer had paused them.
    pub(crate) fn resume(&self, kind: &str) {
        let mut state = self.lock();
        state.resumed.add(kind);
        state.paused.retain(|paused| **paused != *kind);
        let name = HandlerName::read(kind);
        state.out.resume(|outbound| is_of(outbound.what, name));
        state.wake_connections();
    }

    /// Fails the messages that flow control has held back for the configured `link_window` duration.
    pub(crate) fn end_pauses(&self, core: &Core, at: Instant) {
        let second = self.second(at);
        let window = core.config.link_window.as_secs().max(1);
        self.update(core, |state, ended| {
            let is_over = |_, outbound: &OutboundMessage| {
                outbound.paused.is_some_and(|since| u64::from(second.saturating_sub(since)) >= window)
            };
            state.out.take_back(is_over, |lane, outbound| {
                ended.push(outbound.ended(lane, Err(NotSent::Never(Cause::Busy))));
            });
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use memberlist_protocol::link::Carrier;
    use memberlist_protocol::membership::NodeId;

    use super::*;
    use crate::runtime::now;
    use crate::send_queues::link::budget::QueueBudget;

    #[test]
    fn pause_from_the_bulk_connection_applies_unless_a_resume_has_overtaken_it() {
        let blob = MessageKind::Tell(HandlerName::of("blob/1"));
        let is_paused_after = |during_batch: fn(&Link)| {
            let link = Link::new(NodeId::new("peer", 1), 1, Arc::new(QueueBudget::new(100)));
            link.resume("blob/1");
            link.begin_bulk_batch(blob);
            during_batch(&link);
            link.pause_unless_resumed("blob/1", now());
            link.lock().is_paused(blob)
        };

        assert!(is_paused_after(|_| {}));
        assert!(is_paused_after(|link| link.resume("other/1")));
        assert!(!is_paused_after(|link| link.resume("blob/1")));
        assert!(!is_paused_after(|link| link.down(Carrier::Main)));
    }
}
