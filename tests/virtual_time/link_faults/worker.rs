//! The actor that handles all message types, and records them in the ledger.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use actix::{Actor, ActorContext, AsyncContext, Context, Handler, Message, Response, WrapFuture};
use actix_memberlist::delegate_hooks::UserBytes;
use bytes::Bytes;
use memberlist_tests::campaign::Part;
use tokio::time::sleep;

use super::ledger::{Delivery, SharedLedger};
use super::messages::{Command, Query, number_of};

pub struct Worker {
    pub process: usize,
    /// Distinguishes an actor from its replacement, because a stopping actor may still handle messages.
    pub actor: usize,
    pub ledger: SharedLedger,
    pub work_time: Rc<Cell<Duration>>,
    /// Whether the actor works on messages concurrently. Otherwise it responds, and then blocks its mailbox.
    pub is_concurrent: bool,
}

impl Worker {
    fn work<T: 'static>(&self, payload: &[u8], result: T, ctx: &mut Context<Self>) -> Response<T> {
        let work_time = self.work_time.get();
        let mut ledger = self.ledger.borrow_mut();
        let started = ledger.now();
        let finished = if self.is_concurrent { started + work_time } else { started };
        ledger.received(payload, Delivery { process: self.process, actor: self.actor, started, finished });

        if work_time.is_zero() {
            return Response::reply(result);
        }
        let work = sleep(work_time);
        if !self.is_concurrent {
            ctx.wait(work.into_actor(self));
            return Response::reply(result);
        }
        Response::fut(async move {
            work.await;
            result
        })
    }
}

impl Actor for Worker {
    type Context = Context<Self>;
}

impl<const N: usize> Handler<Command<N>> for Worker {
    type Result = Response<()>;

    fn handle(&mut self, command: Command<N>, ctx: &mut Context<Self>) -> Self::Result {
        self.work(&command.0, (), ctx)
    }
}

impl<const N: usize> Handler<Query<N>> for Worker {
    type Result = Response<Bytes>;

    fn handle(&mut self, query: Query<N>, ctx: &mut Context<Self>) -> Self::Result {
        let response = number_of(&query.0).and_then(|number| {
            let size = self.ledger.borrow().entries.get(number)?.response_size;
            Some(Part::Response.contents(number, size))
        });
        self.work(&query.0, response.unwrap_or_default(), ctx)
    }
}

impl Handler<UserBytes> for Worker {
    type Result = Response<()>;

    fn handle(&mut self, message: UserBytes, ctx: &mut Context<Self>) -> Self::Result {
        self.work(&message.bytes, (), ctx)
    }
}

/// Stops the actor and discards its mailbox.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Stop;

impl Handler<Stop> for Worker {
    type Result = ();

    fn handle(&mut self, _: Stop, ctx: &mut Context<Self>) {
        ctx.stop();
    }
}
