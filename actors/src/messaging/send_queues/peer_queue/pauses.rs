//! Per-kind flow control. A peer pauses a message kind when its handler's queue is full. Messages of that
//! kind stay queued, while other kinds are still sent.
//!
//! In this module, a `kind` is a [`HandlerName`] in its wire form, so each numbered handler is paused separately.

use std::sync::MutexGuard;
use std::time::{Duration, Instant};

use memberlist_protocol::internal::SortedSet;
use memberlist_protocol::link::Carrier;
use memberlist_protocol::wire::handler_name::HandlerName;

use super::{Link, LinkState};
use crate::messaging::send_queues::message::{MessageKind, OutboundMessage};
use crate::public_types::Cause;
use crate::runtime::overload::{Overload, RequestTimes};
use crate::runtime::{Core, now};

/// Maximum number of message kinds that a peer can pause at the same time. If the peer asks to pause more
/// kinds, this node keeps sending them. The peer then rejects any messages that do not fit into its handlers'
/// queues.
const MAX_PAUSED: usize = 1024;

/// Under overload, a request may wait in this queue for a third of its timeout. It may wait for another third at the
/// peer, which leaves the last third to its handler.
const WAIT_DIVISOR: u32 = 3;

pub(super) struct Pause {
    kind: Box<str>,
    /// The time of the latest pause frame. The peer repeats that frame while its handler makes progress.
    renewed_at: Instant,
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

/// Returns whether a message is addressed to `handler`. A broadcast never is.
fn is_for_handler(message: MessageKind, handler: HandlerName<'_>) -> bool {
    matches!(message, MessageKind::Tell(target) | MessageKind::Ask(target, _) if target == handler)
}

impl LinkState {
    #[inline]
    pub(super) fn is_paused(&self, message: MessageKind) -> bool {
        self.pauses.iter().any(|pause| is_for_handler(message, HandlerName::read(&pause.kind)))
    }

    pub(super) fn is_handler_paused(&self, handler: HandlerName<'static>) -> bool {
        self.is_paused(MessageKind::Tell(handler))
    }

    /// Resumes sending all paused message kinds. A pause lasts only as long as its connection, because the
    /// peer can send the resume frame only over that connection.
    pub(super) fn resume_all(&mut self) {
        self.recent_resumes = RecentResumes::All;
        if !self.pauses.is_empty() {
            self.pauses.clear();
            self.queue.resume(|_| true);
            self.wake_all_tasks();
        }
    }

    fn wake_all_tasks(&mut self) {
        for connection in &mut self.connections {
            if let Some(waker) = connection.waker.take() {
                waker.wake();
            }
        }
    }
}

impl Link {
    /// Returns the milliseconds from the link's creation until `time`, modulo 49 days. This compact timestamp is small
    /// enough to store with each message.
    pub(super) fn timestamp(&self, time: Instant) -> u32 {
        time.saturating_duration_since(self.created_at).as_millis() as u32
    }

    /// Returns how long flow control has held back a message, if it has.
    fn time_paused(&self, outbound: &OutboundMessage, now: Instant) -> Option<Duration> {
        let paused_since = outbound.paused_since?;
        // The difference is negative if another thread has queued the message after `now` was read.
        let signed_millis = self.timestamp(now).wrapping_sub(paused_since).cast_signed();
        let millis = u64::try_from(signed_millis).unwrap_or(0);
        Some(Duration::from_millis(millis))
    }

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
            return;
        }
        if state.pauses.len() >= MAX_PAUSED {
            return;
        }

        state.pauses.push(Pause { kind: kind.into(), renewed_at: now });
        let timestamp = self.timestamp(now);
        let handler = HandlerName::read(kind);
        state.queue.pause(|outbound| {
            let must_wait = is_for_handler(outbound.kind, handler);
            if must_wait {
                outbound.paused_since.get_or_insert(timestamp);
            }
            must_wait
        });

        // The resume frame will arrive over the main connection.
        self.wake_connection(state, Carrier::Main);
    }

    /// Resumes sending messages of `kind` after the peer had paused them.
    pub(crate) fn resume(&self, kind: &str) {
        let mut state = self.lock();
        state.recent_resumes.add(kind);
        state.pauses.retain(|pause| *pause.kind != *kind);

        let handler = HandlerName::read(kind);
        state.queue.resume(|outbound| is_for_handler(outbound.kind, handler));
        state.wake_all_tasks();
    }

    /// Records that a request to `handler` has timed out. If the handler is paused, that is a sign of overload, on
    /// which [`shed_paused`](Self::shed_paused) acts.
    pub(crate) fn note_timeout(&self, handler: HandlerName<'static>, timeout: Duration) {
        let mut state = self.lock();
        if state.is_handler_paused(handler) {
            state.overloads.entry(handler).or_default().note_expiry(timeout, now());
        }
    }

    /// Fails the paused requests that an overloaded handler would get too late. Call this before a resume. The peer
    /// cannot drop these requests itself, because it does not know how long they have waited here.
    pub(crate) fn shed_paused(&self, core: &Core, kind: &str) {
        let handler = HandlerName::read(kind);
        let now = now();
        self.update(core, |state, ended| {
            let entry = state.overloads.iter_mut().find(|(overloaded, _)| **overloaded == handler);
            let Some((_, overload)) = entry else { return };

            // Select the late requests. Each of them counts as a further sign of overload, and any other paused request
            // remains as a backlog.
            let mut has_backlog = false;
            let select_and_count_late = |_lane, outbound: &OutboundMessage| {
                let Some(times) = self.paused_request_times(outbound, handler, now) else { return false };
                let is_late = overload.start_by(times, WAIT_DIVISOR, now) <= now;
                if is_late {
                    overload.note_expiry(times.timeout(), now);
                } else {
                    has_backlog = true;
                }
                is_late
            };
            state.queue.take_back(select_and_count_late, |lane, outbound| {
                ended.push(outbound.never_sent(lane, Cause::Expired));
            });

            // The overload is over once no paused request remains.
            if !has_backlog {
                *overload = Overload::default();
            }
        });
    }

    /// If the message is a paused request to `handler`, returns the start of its pause and its deadline.
    fn paused_request_times(
        &self,
        outbound: &OutboundMessage,
        handler: HandlerName<'_>,
        now: Instant,
    ) -> Option<RequestTimes> {
        let MessageKind::Ask(target, deadline) = outbound.kind else { return None };
        if target != handler {
            return None;
        }
        let time_paused = self.time_paused(outbound, now)?;
        Some(RequestTimes { queued_at: now - time_paused, deadline })
    }

    /// Fails the paused messages that have waited for `link_window` while their handler made no progress. The pauses
    /// themselves remain. Also forgets the overloads that are over.
    pub(crate) fn fail_stuck_messages(&self, core: &Core, now: Instant) {
        let window = core.config.link_window;
        self.update(core, |state, ended| {
            state.overloads.retain(|_, overload| overload.is_active(now));

            let stuck_handlers: SortedSet<_> = state
                .pauses
                .iter()
                .filter(|pause| pause.renewed_at + window <= now)
                .map(|pause| HandlerName::read(&pause.kind))
                .collect();
            let has_waited_too_long = |_lane, outbound: &OutboundMessage| {
                stuck_handlers.contains(&outbound.kind.handler())
                    && self.time_paused(outbound, now).is_some_and(|time_paused| time_paused >= window)
            };
            state.queue.take_back(has_waited_too_long, |lane, outbound| {
                ended.push(outbound.never_sent(lane, Cause::Busy));
            });
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use memberlist_protocol::membership::NodeId;

    use super::*;
    use crate::messaging::send_queues::budget::QueueBudget;

    #[test]
    fn pause_from_the_bulk_connection_applies_unless_a_resume_has_overtaken_it() {
        let blob = MessageKind::Tell(HandlerName::of("blob/1"));
        let is_paused_after = |during_batch: fn(&Link)| {
            let link = Link::new(NodeId::new("peer", 1), 1, Arc::new(QueueBudget::new(100)), Arc::default());
            link.resume("blob/1");
            link.begin_bulk_batch(blob);
            during_batch(&link);
            link.pause_unless_resumed("blob/1", now());
            link.lock().is_paused(blob)
        };

        assert!(is_paused_after(|_| {}));
        assert!(is_paused_after(|link| link.resume("other/1")));
        assert!(!is_paused_after(|link| link.resume("blob/1")));
        assert!(!is_paused_after(|link| link.record_connection_end(Carrier::Main)));
    }
}
