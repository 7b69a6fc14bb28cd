//! Handlers with a known capacity.

use std::ops::Range;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::{PeerMessage, concurrent_handler_fn, handler_fn};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::REQUEST_TIMEOUT;
use crate::Error;

const FUNCTION_LIMIT: u32 = 16;

/// The concurrency from which the rates are computed for an actor that has no limit.
const NOMINAL_CONCURRENCY: u32 = 64;

const SERIAL_SERVICE_TIME: Duration = Duration::from_millis(25);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
pub(super) struct Query(pub(super) Bytes);

#[derive(Clone, Copy, Debug)]
pub(super) enum HandlerKind {
    ResponseFuture,
    ConcurrentFunction,
    Function,
    Synchronous,
    AtomicResponse,
}

impl HandlerKind {
    pub(super) const ALL: [Self; 5] = [
        Self::ResponseFuture,
        Self::ConcurrentFunction,
        Self::Function,
        Self::Synchronous,
        Self::AtomicResponse,
    ];

    pub(super) fn is_concurrent(self) -> bool {
        self.concurrency() > 1
    }

    /// Returns the requests per second that the handler can answer for peers.
    pub(super) fn capacity(self) -> u32 {
        self.concurrency() * 1000 / self.service_time().as_millis() as u32
    }

    fn concurrency(self) -> u32 {
        match self {
            Self::ResponseFuture => NOMINAL_CONCURRENCY,
            Self::ConcurrentFunction => FUNCTION_LIMIT,
            Self::Function | Self::Synchronous | Self::AtomicResponse => 1,
        }
    }

    fn service_time(self) -> Duration {
        if self.is_concurrent() { REQUEST_TIMEOUT / 4 } else { SERIAL_SERVICE_TIME }
    }

    pub(super) async fn start(
        self,
        thread: &Arbiter,
        stall: Range<Instant>,
    ) -> Result<Recipient<Query>, Error> {
        let work = Work { service_time: self.service_time(), stall };
        let start = move || match self {
            Self::ResponseFuture => Concurrent(work).start().recipient(),
            Self::ConcurrentFunction => {
                concurrent_handler_fn(FUNCTION_LIMIT as usize, async move |_| sleep(work.duration()).await)
            }
            Self::Function => handler_fn(async move |_| sleep(work.duration()).await),
            Self::Synchronous => Synchronous(work).start().recipient(),
            Self::AtomicResponse => Atomic(work).start().recipient(),
        };

        let (sender, started) = oneshot::channel();
        thread.spawn_fn(move || drop(sender.send(start())));
        Ok(started.await?)
    }
}

#[derive(Clone)]
struct Work {
    service_time: Duration,
    stall: Range<Instant>,
}

impl Work {
    /// Returns the duration of a request that begins now.
    fn duration(&self) -> Duration {
        let now = Instant::now();
        self.service_time + if self.stall.contains(&now) { self.stall.end - now } else { Duration::ZERO }
    }
}

struct Concurrent(Work);

impl Actor for Concurrent {
    type Context = Context<Self>;
}

impl Handler<Query> for Concurrent {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, _: Query, _: &mut Context<Self>) -> Self::Result {
        Box::pin(sleep(self.0.duration()))
    }
}

struct Synchronous(Work);

impl Actor for Synchronous {
    type Context = Context<Self>;
}

impl Handler<Query> for Synchronous {
    type Result = ();

    fn handle(&mut self, _: Query, _: &mut Context<Self>) {
        std::thread::sleep(self.0.duration());
    }
}

struct Atomic(Work);

impl Actor for Atomic {
    type Context = Context<Self>;
}

impl Handler<Query> for Atomic {
    type Result = AtomicResponse<Self, ()>;

    fn handle(&mut self, _: Query, _: &mut Context<Self>) -> Self::Result {
        AtomicResponse::new(Box::pin(sleep(self.0.duration()).into_actor(self)))
    }
}
