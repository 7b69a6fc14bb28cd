//! The messages that the nodes send each other, and their handler.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use actix::{Actor, ActorContext, AsyncContext, Context, Handler, Message, MessageResult, WrapFuture};
use actix_memberlist::{Cluster, Lane, NodeId, PeerMessage, UserBytes};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::delivery_ledger::SharedLedger;

/// A one-way message on lane `LANE`.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "()")]
pub struct Tell<const LANE: usize> {
    pub number: usize,
    pub body: Bytes,
}

/// A request. The reply contains the same number and `answer` bytes.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "(usize, Bytes)")]
pub struct Ask<const LANE: usize> {
    pub number: usize,
    pub answer: usize,
    pub body: Bytes,
}

impl<const LANE: usize> PeerMessage for Tell<LANE> {
    const KIND: &'static str = ["tell-urgent/1", "tell-ordered/1", "tell-bulk/1"][LANE];
    const LANE: Lane = Lane::ALL[LANE];
}

impl<const LANE: usize> PeerMessage for Ask<LANE> {
    const KIND: &'static str = ["ask-urgent/1", "ask-ordered/1", "ask-bulk/1"][LANE];
    const LANE: Lane = Lane::ALL[LANE];
}

/// Returns a payload of `number` followed by `size` bytes of padding.
pub fn numbered(number: usize, size: usize) -> Bytes {
    let mut bytes = number.to_le_bytes().to_vec();
    bytes.resize(bytes.len() + size, 7);
    bytes.into()
}

/// Records each message, then sleeps for `pause`.
pub struct Destination {
    at: NodeId,
    /// Distinguishes this handler from its replacement, because a stopping actor may still handle queued
    /// messages.
    number: usize,
    shared_ledger: SharedLedger,
    pause: Rc<Cell<Duration>>,
}

impl Destination {
    /// Starts a handler for all messages to this node. Send [`Stop`] to stop the handler.
    pub fn listen(
        node: &Cluster,
        shared_ledger: &SharedLedger,
        pause: &Rc<Cell<Duration>>,
    ) -> actix::Addr<Self> {
        let at = node.view().local().id.clone();
        shared_ledger.borrow_mut().recorders += 1;
        let number = shared_ledger.borrow().recorders;
        let recorder =
            Self { at, number, shared_ledger: shared_ledger.clone(), pause: pause.clone() }.start();
        let to = || recorder.clone();
        node.serve_bytes(to().recipient()).expect("the node is running").detach();
        node.serve::<Tell<0>>(to().recipient()).expect("the node is running").detach();
        node.serve::<Tell<1>>(to().recipient()).expect("the node is running").detach();
        node.serve::<Tell<2>>(to().recipient()).expect("the node is running").detach();
        node.serve::<Ask<0>>(to().recipient()).expect("the node is running").detach();
        node.serve::<Ask<1>>(to().recipient()).expect("the node is running").detach();
        node.serve::<Ask<2>>(to().recipient()).expect("the node is running").detach();
        recorder
    }

    fn record(&self, number: usize, ctx: &mut Context<Self>) {
        self.shared_ledger.borrow_mut().received(number, &self.at, self.number);
        if !self.pause.get().is_zero() {
            ctx.wait(sleep(self.pause.get()).into_actor(self));
        }
    }
}

impl Actor for Destination {
    type Context = Context<Self>;
}

impl<const LANE: usize> Handler<Tell<LANE>> for Destination {
    type Result = ();
    fn handle(&mut self, m: Tell<LANE>, ctx: &mut Context<Self>) {
        self.record(m.number, ctx);
    }
}

impl<const LANE: usize> Handler<Ask<LANE>> for Destination {
    type Result = MessageResult<Ask<LANE>>;
    fn handle(&mut self, m: Ask<LANE>, ctx: &mut Context<Self>) -> Self::Result {
        self.record(m.number, ctx);
        MessageResult((m.number, vec![3; m.answer].into()))
    }
}

impl Handler<UserBytes> for Destination {
    type Result = ();
    fn handle(&mut self, m: UserBytes, ctx: &mut Context<Self>) {
        match m.bytes.first_chunk() {
            Some(number) => self.record(usize::from_le_bytes(*number), ctx),
            None => self.shared_ledger.borrow_mut().empties_received += 1,
        }
    }
}

/// Stops the handler and discards its mailbox.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Stop;

impl Handler<Stop> for Destination {
    type Result = ();
    fn handle(&mut self, _: Stop, ctx: &mut Context<Self>) {
        ctx.stop();
    }
}
