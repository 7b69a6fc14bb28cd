//! Per-kind flow control. A peer pauses a message kind when its handler's queue is full. Messages of that
//! kind stay queued, while other kinds are still sent.

use std::sync::MutexGuard;
use std::task::Waker;
use std::time::{Duration, Instant};

use memberlist_protocol::internal::SortedSet;
use memberlist_protocol::wire::handler_name::HandlerName;

use super::{Link, LinkState};
use crate::messaging::send_queues::message::{MessageKind, OutboundMessage};
use crate::public_types::{Cause, NotSent};
use crate::runtime::overload::{Overload, RequestTimes};
use crate::runtime::{Core, now};

/// Maximum number of message kinds that a peer can pause at the same time. If the peer asks to pause more
/// kinds, this node keeps sending them. The peer then rejects any messages that do not fit into its handlers'
/// queues.
const MAX_PAUSED: usize = 1024;

/// Under overload, a request may wait here for a third of its time. It may wait for half of the rest at the peer, which
/// leaves its handler a third.
const WAIT_DIVISOR: u32 = 3;

pub(super) struct Pause {
    kind: Box<str>,
    /// The time of the latest pause frame. The peer repeats that frame while its handler makes progress.
    renewed: Instant,
}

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
    #[inline]
    pub(super) fn is_paused(&self, what: MessageKind) -> bool {
        self.paused.iter().any(|pause| is_of(what, HandlerName::read(&pause.kind)))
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
    /// Returns the milliseconds from the link's creation until `at`, modulo 49 days. This compact timestamp is small
    /// enough to store with each message.
    pub(super) fn timestamp(&self, at: Instant) -> u32 {
        at.saturating_duration_since(self.since).as_millis() as u32
    }

    /// Returns how long flow control has held back a message, if it has.
    fn time_paused(&self, outbound: &OutboundMessage, at: Instant) -> Option<Duration> {
        // Another thread may have queued the message after `at` was read.
        let millis = self.timestamp(at).wrapping_sub(outbound.paused?).cast_signed();
        Some(Duration::from_millis(millis.try_into().unwrap_or(0)))
    }

    /// Stops sending messages of `kind` at the peer's request. The messages stay queued until the peer
    /// resumes that kind. They fail if the peer does not repeat the pause for `link_window`.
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
        if let Some(pause) = state.paused.iter_mut().find(|pause| *pause.kind == *kind) {
            pause.renewed = at;
            return;
        }
        if state.paused.len() >= MAX_PAUSED {
            return;
        }

        state.paused.push(Pause { kind: kind.into(), renewed: at });
        let timestamp = self.timestamp(at);
        let name = HandlerName::read(kind);
        state.out.pause(|outbound| {
            let has_to_wait = is_of(outbound.what, name);
            if has_to_wait {
                outbound.paused.get_or_insert(timestamp);
            }
            has_to_wait
        });
        self.await_peer(state);
    }

    /// Resumes sending messages of `kind` after the peer had paused them.
    pub(crate) fn resume(&self, kind: &str) {
        let mut state = self.lock();
        state.resumed.add(kind);
        state.paused.retain(|pause| *pause.kind != *kind);
        let name = HandlerName::read(kind);
        state.out.resume(|outbound| is_of(outbound.what, name));
        state.wake_connections();
    }

    /// Records that a request to `handler` has timed out.
    pub(crate) fn note_timeout(&self, handler: HandlerName<'static>, timeout: Duration) {
        let mut state = self.lock();
        if state.is_paused(MessageKind::Tell(handler)) {
            state.overloads.entry(handler).or_default().note_expiry(timeout, now());
        }
    }

    /// Fails the paused requests that an overloaded handler would get too late. Call this before a resume. The peer
    /// cannot drop these requests itself, because it does not know how long they have waited here.
    pub(crate) fn shed_paused(&self, core: &Core, kind: &str) {
        let name = HandlerName::read(kind);
        let now = now();
        self.update(core, |state, ended| {
            let Some((_, overload)) = state.overloads.iter_mut().find(|(handler, _)| **handler == name)
            else {
                return;
            };

            let mut has_backlog = false;
            let is_late = |_, outbound: &OutboundMessage| {
                let MessageKind::Ask(handler, until) = outbound.what else { return false };
                let Some(waited) = self.time_paused(outbound, now).filter(|_| handler == name) else {
                    return false;
                };
                let times = RequestTimes { since: now - waited, until };
                let is_late = overload.start_by(times, WAIT_DIVISOR, now) <= now;
                if is_late {
                    overload.note_expiry(times.timeout(), now);
                }
                has_backlog |= !is_late;
                is_late
            };
            state.out.take_back(is_late, |lane, outbound| {
                ended.push(outbound.ended(lane, Err(NotSent::Never(Cause::Expired))));
            });

            if !has_backlog {
                *overload = Overload::default();
            }
        });
    }

    /// Fails the messages that have waited for `link_window` while their handler made no progress.
    pub(crate) fn end_pauses(&self, core: &Core, at: Instant) {
        let window = core.config.link_window;
        self.update(core, |state, ended| {
            state.overloads.retain(|_, overload| overload.is_active(at));

            let stuck = state.paused.iter().filter(|pause| pause.renewed + window <= at);
            let stuck: SortedSet<_> = stuck.map(|pause| HandlerName::read(&pause.kind)).collect();
            let is_over = |_, outbound: &OutboundMessage| {
                stuck.contains(&outbound.what.handler()) && self.time_paused(outbound, at) >= Some(window)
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
    use crate::messaging::send_queues::budget::QueueBudget;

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
