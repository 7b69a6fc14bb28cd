//! A host that hands all its slots to others: before its node leaves, or for good.

use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::BeforeLeave;
use tokio::sync::oneshot;

use super::{Host, Source};
use crate::keyed::clock::{self, LONGEST};

/// By view: how long a host goes on with its slots if nobody asks for them.
const UNHEARD: Duration = Duration::from_millis(300);

/// How long a host stays after it has released all: its last answers have to leave, and the owner of
/// a slot may change once more where several hosts leave together.
const LINGER: Duration = Duration::from_millis(50);

/// The request to hand all slots over and end. The answer comes when that is done.
#[derive(Message)]
#[rtype(result = "()")]
pub(in crate::keyed) struct StopHosting;

pub(super) struct Leaving {
    /// By view: the time at which the others know that it leaves.
    pub(super) heard: Instant,
    /// Since when it has nothing left to release.
    drained: Option<Instant>,
    /// Whether it ends afterwards.
    is_for_good: bool,
    /// If not, the time at which it hosts again if its node has not left after all.
    called_off: Option<Instant>,
    waiting: Vec<oneshot::Sender<()>>,
}

impl Leaving {
    pub(super) fn is_for_good(&self) -> bool {
        self.is_for_good
    }

    pub(super) fn is_drained(&self, now: Instant) -> bool {
        self.drained.is_some_and(|since| since + LINGER <= now)
    }
}

impl Host {
    /// Answers those who wait for the hand-over once it is done.
    pub(super) fn follow_leave(&mut self, is_member: bool, now: Instant, ctx: &mut Context<Self>) {
        self.leaving.take_if(|leaving| {
            is_member && !leaving.is_for_good && leaving.called_off.is_some_and(|at| at <= now)
        });
        let Some(leaving) = &mut self.leaving else { return };
        leaving.drained = self.slots.is_drained().then(|| leaving.drained.unwrap_or(now));
        if let Some(since) = leaving.drained.filter(|_| !leaving.is_drained(now)) {
            return self.advance_at(since + LINGER, ctx);
        }
        let is_awaited = match &self.source {
            Source::Register(by_register) if is_member => by_register.may_be_awaited(&self.slots.me),
            _ => false,
        };
        if leaving.is_drained(now) && !is_awaited {
            leaving.waiting.drain(..).for_each(|waiting| _ = waiting.send(()));
            if leaving.is_for_good {
                ctx.stop();
            }
        }
    }

    /// Begins the hand-over; the future is its end. `within` is the time that a node that leaves gives
    /// it. Without one the host ends.
    fn leave(&mut self, within: Option<Duration>, ctx: &mut Context<Self>) -> ResponseFuture<()> {
        let now = clock::now();
        let leaving = self.leaving.get_or_insert_with(|| Leaving {
            heard: now + UNHEARD,
            drained: None,
            is_for_good: false,
            called_off: None,
            waiting: Vec::new(),
        });
        leaving.is_for_good |= within.is_none();
        // The whole leave takes at most twice that time.
        leaving.called_off = within.map(|within| now + within.clamp(UNHEARD, LONGEST) * 3);
        let (done, is_done) = oneshot::channel();
        leaving.waiting.push(done);
        self.advance(ctx);
        Box::pin(async { _ = is_done.await })
    }
}

impl Handler<BeforeLeave> for Host {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, BeforeLeave { within, .. }: BeforeLeave, ctx: &mut Context<Self>) -> Self::Result {
        self.leave(Some(within), ctx)
    }
}

impl Handler<StopHosting> for Host {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, _: StopHosting, ctx: &mut Context<Self>) -> Self::Result {
        self.leave(None, ctx)
    }
}
