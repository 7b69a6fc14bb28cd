//! An actor that passes a node's messages and events to a test.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use actix::{Actor, Addr, AsyncContext, Context, Handler, Message, MessageResult, WrapFuture};
use actix_memberlist::delegate_hooks::UserBytes;
use actix_memberlist::{Cluster, NodeEvent};
use tokio::sync::mpsc::{self, UnboundedReceiver};
use tokio::time::sleep;

/// A list that a [`Recorder`] fills and a test reads.
pub type Records<T> = Rc<RefCell<Vec<T>>>;

/// An actor that calls a function for each message, and responds with the function's result.
pub struct Recorder<M: Message> {
    on_message: Box<dyn FnMut(M) -> M::Result>,
    delay: Duration,
}

impl<M: Message + 'static> Recorder<M> {
    /// Starts a recorder on the current thread.
    pub fn spawn(on_message: impl FnMut(M) -> M::Result + 'static) -> Addr<Self> {
        Self::spawn_slow(Duration::ZERO, on_message)
    }

    /// Starts a recorder that sleeps for `delay` after each message.
    pub fn spawn_slow(delay: Duration, on_message: impl FnMut(M) -> M::Result + 'static) -> Addr<Self> {
        Self { on_message: Box::new(on_message), delay }.start()
    }
}

impl<M: Message + 'static> Actor for Recorder<M> {
    type Context = Context<Self>;
}

impl<M: Message + 'static> Handler<M> for Recorder<M> {
    type Result = MessageResult<M>;

    fn handle(&mut self, message: M, ctx: &mut Context<Self>) -> Self::Result {
        if !self.delay.is_zero() {
            ctx.wait(sleep(self.delay).into_actor(self));
        }
        MessageResult((self.on_message)(message))
    }
}

/// Starts a recorder that adds its messages to a list.
pub fn record<M: Message<Result = ()> + 'static>() -> (Records<M>, Addr<Recorder<M>>) {
    record_slowly(Duration::ZERO)
}

/// Like [`record`], but the recorder sleeps for `delay` after each message.
pub fn record_slowly<M: Message<Result = ()> + 'static>(delay: Duration) -> (Records<M>, Addr<Recorder<M>>) {
    let messages = Records::default();
    (messages.clone(), Recorder::spawn_slow(delay, move |message| messages.borrow_mut().push(message)))
}

/// Starts a recorder that sends its messages into a channel, on which a test can wait.
pub fn forward<M: Message<Result = ()> + 'static>() -> (UnboundedReceiver<M>, Addr<Recorder<M>>) {
    let (sender, receiver) = mpsc::unbounded_channel();
    (receiver, Recorder::spawn(move |message| drop(sender.send(message))))
}

/// Subscribes to a node's [`NodeEvent`]s.
///
/// # Panics
///
/// Panics if the node has stopped.
pub fn node_events(node: &Cluster) -> UnboundedReceiver<NodeEvent> {
    let (events, recorder) = forward();
    node.subscribe_node(recorder.recipient()).expect("the node has stopped").detach();
    events
}

/// Returns a channel of the raw bytes that peers send to a node from now on.
///
/// # Panics
///
/// Panics if the node has stopped.
pub fn user_bytes(node: &Cluster) -> UnboundedReceiver<UserBytes> {
    let (messages, recorder) = forward();
    node.serve_bytes(recorder.recipient()).expect("the node has stopped").detach();
    messages
}
