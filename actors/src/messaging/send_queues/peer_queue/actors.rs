//! Finds out which actors the peer's handlers belong to.
//!
//! The link asks about a handler only when the answer can decide whether a message must wait. The peer answers in the
//! order of the questions, over the main connection. Its answers are valid until that connection ends, or until it
//! withdraws them.

use std::collections::VecDeque;

use memberlist_protocol::internal::{SortedMap, SortedSet};
use memberlist_protocol::link::InvalidAck;
use memberlist_protocol::membership::{NodeId, Phase};
use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::link::{ActorFrame, ServedBy};

use super::Link;
use crate::messaging::send_queues::Order;
use crate::public_types::Cause;
use crate::runtime::Core;

/// The number of answers above which they are forgotten. Without a limit, short-lived addresses would pile up.
const MAX_ANSWERS: usize = 16_384;

/// The actor behind a handler.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Actor {
    /// The peer has not answered yet, so the handler may belong to any of the application's actors.
    Unknown,
    /// The peer is starting, and does not serve the type yet.
    NotYet,
    Numbered(u64),
    /// The handler has no order with other handlers. This variant must sort last.
    Alone(HandlerName<'static>),
}

#[derive(Default)]
pub(super) struct ActorSet(SortedSet<Actor>);

impl ActorSet {
    pub(super) fn insert(&mut self, actor: Actor) {
        self.0.insert(actor);
    }

    pub(super) fn has_unserved(&self) -> bool {
        self.0.contains(&Actor::NotYet)
    }

    pub(super) fn may_contain(&self, actor: Actor) -> bool {
        match actor {
            Actor::Alone(_) => self.0.contains(&actor),
            Actor::Unknown => self.0.first().is_some_and(|first| !matches!(first, Actor::Alone(_))),
            Actor::NotYet | Actor::Numbered(_) => self.0.contains(&actor) || self.0.contains(&Actor::Unknown),
        }
    }
}

#[derive(Default)]
pub(super) struct PeerActors {
    /// False for a peer that runs 0.1.7 or HashiCorp's memberlist.
    pub(super) can_ask: bool,
    pub(super) is_starting: bool,
    by_handler: SortedMap<HandlerName<'static>, Actor>,
    /// The open questions. The first `written` of them have been sent.
    questions: VecDeque<HandlerName<'static>>,
    pub(super) written: usize,
}

impl PeerActors {
    pub(super) fn new(core: &Core, peer: &NodeId) -> Self {
        let is_loopback = core.view.borrow().local().id == *peer;
        let can_ask = is_loopback || core.config.wire.has_links() && !core.runs_baseline(Some(peer));
        Self { can_ask, is_starting: is_starting(core, peer), ..Self::default() }
    }

    /// Returns the actor whose order a message for `handler` must keep. Asks the peer if necessary.
    pub(super) fn of(&mut self, handler: HandlerName<'static>, order: Order) -> Actor {
        if !self.can_ask || !order.spans_handlers() {
            return Actor::Alone(handler);
        }
        // The type may have been served since the answer, and this message would not wait for that news.
        if order == Order::ServedActor && self.by_handler.get(&handler) == Some(&Actor::NotYet) {
            self.by_handler.remove(&handler);
        }
        *self.by_handler.entry(handler).or_insert_with(|| {
            self.questions.push_back(handler);
            Actor::Unknown
        })
    }

    /// Returns whether the messages for `actor` must wait for the peer's startup.
    pub(super) fn may_be_unserved(&self, actor: Actor) -> bool {
        actor == Actor::NotYet || (actor == Actor::Unknown && self.is_starting)
    }

    #[inline]
    pub(super) fn has_unwritten_questions(&self) -> bool {
        self.written < self.questions.len()
    }

    pub(super) fn forget_answers(&mut self) {
        self.by_handler.retain(|_, actor| *actor == Actor::Unknown);
    }

    pub(super) fn limit_answers(&mut self) {
        if self.by_handler.len() > MAX_ANSWERS {
            self.forget_answers();
        }
    }

    pub(super) fn on_connection_end(&mut self) {
        *self = Self { can_ask: self.can_ask, is_starting: self.is_starting, ..Self::default() };
    }

    /// Records the answer to the oldest question, and returns the handler of that question.
    fn record(&mut self, answer: ServedBy) -> Result<HandlerName<'static>, InvalidAck> {
        self.written = self.written.checked_sub(1).ok_or(InvalidAck)?;
        let handler = self.questions.pop_front().ok_or(InvalidAck)?;
        let actor = match answer {
            ServedBy::Actor(number) => Actor::Numbered(number),
            ServedBy::Alone => Actor::Alone(handler),
            ServedBy::NotYet => Actor::NotYet,
        };
        self.by_handler.insert(handler, actor);
        Ok(handler)
    }
}

impl Link {
    /// Returns the handlers about which the main connection must ask the peer.
    pub(crate) fn take_questions(&self) -> Vec<HandlerName<'static>> {
        let actors = &mut self.lock().actors;
        let already_written = std::mem::replace(&mut actors.written, actors.questions.len());
        actors.questions.range(already_written..).copied().collect()
    }

    pub(crate) fn apply_answers(&self, core: &Core, frames: &[ActorFrame<'_>]) -> Result<(), InvalidAck> {
        self.update(core, |state, ended| {
            state.lines.news += frames.len();
            for frame in frames {
                let ActorFrame::Answer(answer) = *frame else {
                    state.actors.forget_answers();
                    state.lines.must_release = true;
                    continue;
                };
                let handler = state.actors.record(answer)?;
                if answer == ServedBy::NotYet {
                    let refused = state
                        .take_held(|name| name == handler, |_, message| message.order == Order::ServedActor);
                    ended.extend(refused.map(|(lane, message)| message.never_sent(lane, Cause::NoHandler)));
                }
            }
            Ok(())
        })
    }

    /// Fails the unsent requests of `ask_all`, which does not wait for an unreachable peer.
    pub(crate) fn fail_impatient_requests(&self, core: &Core) {
        self.update(core, |state, ended| {
            let unsent = state.take_unsent(|_| true, |_, message| message.order == Order::ServedActor);
            ended.extend(unsent.map(|(lane, message)| message.never_sent(lane, Cause::Unreachable)));
        });
    }

    /// Returns false if the two handlers are known to belong to different actors.
    pub(crate) fn may_share_actor(&self, first: HandlerName<'static>, second: HandlerName<'static>) -> bool {
        let mut state = self.lock();
        let mut actors = ActorSet::default();
        actors.insert(state.actors.of(first, Order::Actor));
        actors.may_contain(state.actors.of(second, Order::Actor))
    }

    /// Reads the peer's phase. Until it serves, each type waits for its answer.
    pub(crate) fn follow_phase(&self, core: &Core) {
        let is_starting = is_starting(core, &self.peer);
        self.update(core, |state, _| {
            state.lines.must_release |= state.actors.is_starting != is_starting;
            state.actors.is_starting = is_starting;
        });
    }
}

fn is_starting(core: &Core, peer: &NodeId) -> bool {
    core.live_member(peer).is_some_and(|member| member.phase() == Phase::Starting)
}
