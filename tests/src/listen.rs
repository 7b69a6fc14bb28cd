//! Actors that pass a node's messages and events to a test, through a channel or a list.

use std::cell::RefCell;
use std::rc::Rc;

use actix::{Actor, Addr, Context, Handler, Message};
use actix_memberlist::{Cluster, NodeEvent, UserBytes};
use tokio::sync::mpsc;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};

/// An actor that sends all its messages into a channel.
pub struct Ear<T>(pub UnboundedSender<T>);

impl<T: Unpin + 'static> Actor for Ear<T> {
    type Context = Context<Self>;
}

impl<T: Message<Result = ()> + Unpin + 'static> Handler<T> for Ear<T> {
    type Result = ();
    fn handle(&mut self, message: T, _: &mut Context<Self>) {
        let _ = self.0.send(message);
    }
}

/// Subscribes to a node's [`NodeEvent`]s.
///
/// # Panics
///
/// Panics if the node has stopped.
pub fn node_events(node: &Cluster) -> UnboundedReceiver<NodeEvent> {
    let (sender, receiver) = mpsc::unbounded_channel();
    node.subscribe_node(Ear(sender).start().recipient()).expect("the node has stopped").detach();
    receiver
}

/// Returns a channel of the raw bytes that peers send to a node from now on.
///
/// # Panics
///
/// Panics if the node has stopped.
pub fn user_bytes(node: &Cluster) -> UnboundedReceiver<UserBytes> {
    let (sender, receiver) = mpsc::unbounded_channel();
    node.serve_bytes(Ear(sender).start().recipient()).expect("the node has stopped").detach();
    receiver
}

/// An actor that adds all its messages to a list.
pub struct Heard<M>(Rc<RefCell<Vec<M>>>);

impl<M: Unpin + 'static> Actor for Heard<M> {
    type Context = Context<Self>;
}

impl<M: Message<Result = ()> + Unpin + 'static> Handler<M> for Heard<M> {
    type Result = ();
    fn handle(&mut self, message: M, _: &mut Context<Self>) {
        self.0.borrow_mut().push(message);
    }
}

/// Starts an actor that adds its messages to a list. Returns the list, and the actor's address.
pub fn heard<M: Unpin + 'static>() -> (Rc<RefCell<Vec<M>>>, Addr<Heard<M>>) {
    let messages = Rc::default();
    (Rc::clone(&messages), Heard(messages).start())
}
