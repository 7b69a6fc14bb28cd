//! An actor that records received messages, with an optional delay per message.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use actix::{Actor, AsyncContext, Context, Handler, Message, Recipient, WrapFuture};
use actix_memberlist::{Broadcast, Cluster, Spread, UserBytes};
use bytes::Bytes;
use memberlist_tests::{ms, secs};
use tokio::time::{sleep, timeout};

/// Long enough for a crash to be detected.
pub(super) const CRASH_TIMEOUT: Duration = secs(90);

pub(super) const TIMEOUT: Duration = secs(10);

pub(super) type Received<M> = Rc<RefCell<Vec<M>>>;

/// Records each message, then sleeps for `pause`.
struct Recorder<M> {
    heard: Received<M>,
    pause: Duration,
}

impl<M: Unpin + 'static> Actor for Recorder<M> {
    type Context = Context<Self>;
}

impl<M: Message<Result = ()> + Unpin + 'static> Handler<M> for Recorder<M> {
    type Result = ();
    fn handle(&mut self, m: M, ctx: &mut Context<Self>) {
        self.heard.borrow_mut().push(m);
        if !self.pause.is_zero() {
            ctx.wait(sleep(self.pause).into_actor(self));
        }
    }
}

/// Starts an actor that sleeps for `pause` after each message. Returns its message record and its recipient.
pub(super) fn record<M: Message<Result = ()> + Unpin + Send + 'static>(
    pause: Duration,
) -> (Received<M>, Recipient<M>) {
    let heard = Received::default();
    let ear = Recorder { heard: heard.clone(), pause }.start();
    (heard, ear.recipient())
}

/// Records the byte messages that a node receives.
pub(super) fn listen(node: &Cluster) -> Received<UserBytes> {
    listen_slowly(node, Duration::ZERO)
}

/// Records the byte messages that a node receives, sleeping for `pause` after each.
pub(super) fn listen_slowly(node: &Cluster, pause: Duration) -> Received<UserBytes> {
    let (heard, ear) = record(pause);
    node.serve_bytes(ear).expect("the node is running").detach();
    heard
}

/// Broadcasts bytes. Panics if the node rejects the broadcast.
pub(super) fn broadcast(node: &Cluster, bytes: impl Into<Bytes>) -> Spread {
    node.broadcast_bytes(Broadcast::new(bytes)).expect("the queue has capacity")
}

/// Waits until `n` messages have been received.
pub(super) async fn until(heard: &Received<UserBytes>, n: usize) {
    let enough = async {
        while heard.borrow().len() < n {
            sleep(ms(1)).await;
        }
    };
    timeout(TIMEOUT, enough).await.unwrap_or_else(|_| panic!("{} of {n}", heard.borrow().len()));
}
