//! An actix `Recipient` for the actors of a name, implemented by a local actor that forwards messages.

use std::fmt::Display;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context as Task, Poll, Waker};
use std::time::Duration;

use actix::dev::channel::{AddressReceiver, channel};
use actix::dev::{MessageResponse, OneshotSender};
use actix::fut::wrap_future;
use actix::prelude::*;
use actix_memberlist::internal::{LogLimiter, now};
use actix_memberlist::{AskError, NodeId, PeerMessage, Stopped, TracedAddr, TracedMailbox};
use tracing::{Instrument, Span};

use super::error::NotFound;
use super::inner::Inner;
use super::service::{Choice, Service};

/// The capacity of the relay's mailbox. `Recipient::do_send` ignores this limit.
const MAILBOX_CAPACITY: usize = 1024;

/// The minimum time between two warnings about lost messages in the same failure category.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Starts the relay on the node's thread. The relay stops when its last address is dropped.
pub(crate) fn start<M>(services: &Arc<Inner>, name: &str, within: Duration) -> Result<Recipient<M>, Stopped>
where
    M: PeerMessage + Unpin,
    M::Result: Send,
{
    let (sender, receiver) = channel(MAILBOX_CAPACITY);
    let node = services.node.upgrade().ok_or(Stopped)?;
    let losses = Losses {
        node: node.view().local().id.clone(),
        name: name.into(),
        kind: M::KIND,
        limiter: LogLimiter::new(1, LOG_INTERVAL),
    };
    let (addr, traced) = node.has_trace_hook().then(|| TracedAddr::with_mailbox(MAILBOX_CAPACITY)).unzip();
    let relay = Relay { services: services.clone(), within, losses: Arc::new(losses), traced };
    node.spawn(async move { spawn_relay(relay, receiver) })?;
    Ok(addr.map_or_else(|| Addr::new(sender).recipient(), Recipient::from))
}

/// Runs a relay actor until its last address is dropped. An actix supervisor is not used, because it would
/// hold an address and keep the relay alive.
#[expect(clippy::disallowed_methods, reason = "the task catches and logs its panics")]
fn spawn_relay(relay: Relay, mailbox: AddressReceiver<Relay>) {
    let losses = relay.losses.clone();
    let mut context = Context::with_receiver(mailbox).into_future(relay);
    actix::spawn(poll_fn(move |task| {
        catch_unwind(AssertUnwindSafe(|| Pin::new(&mut context).poll(task))).unwrap_or_else(|_| {
            losses.log("may be lost", &"the forwarding actor panicked, and was restarted");
            // This drops the message that was waiting for queue capacity, whose `Drop` may panic again.
            let _ = catch_unwind(AssertUnwindSafe(|| context.restart()));
            task.waker().wake_by_ref();
            Poll::Pending
        })
    }));
}

struct Relay {
    services: Arc<Inner>,
    within: Duration,
    losses: Arc<Losses>,
    /// A mailbox with tracing support, which replaces the relay's ordinary mailbox if the node has a trace
    /// hook.
    traced: Option<TracedMailbox<Self>>,
}

impl Actor for Relay {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        if let Some(mailbox) = &self.traced {
            mailbox.attach(ctx);
        }
    }
}

impl Supervised for Relay {}

impl<M: PeerMessage + Unpin> Handler<M> for Relay
where
    M::Result: Send,
{
    type Result = Forwarded<M>;

    fn handle(&mut self, msg: M, _: &mut Context<Self>) -> Forwarded<M> {
        let to = Service::find(&self.services, &self.losses.name, Choice::Any);
        Forwarded { to, msg, within: self.within, losses: self.losses.clone() }
    }
}

/// A handler response that forwards the message to the registered actor, and replies with that actor's
/// result.
struct Forwarded<M> {
    to: Result<Service<M>, NotFound>,
    msg: M,
    within: Duration,
    losses: Arc<Losses>,
}

impl<M: PeerMessage + Unpin> MessageResponse<Relay, M> for Forwarded<M>
where
    M::Result: Send,
{
    fn handle(self, ctx: &mut Context<Relay>, reply: Option<OneshotSender<M::Result>>) {
        let Self { to, msg, within, losses } = self;
        // Without a reply, the sender gets `MailboxError::Closed`.
        let to = match to {
            Ok(to) => to,
            Err(error) => return losses.log("had no receiver", &error),
        };
        let known = losses.clone();
        let mut queued = Box::pin(async move {
            let queued = match reply {
                None => to.send_wait(&msg).await.map(|sent| {
                    wait_for(async move { sent.await.map_err(AskError::NotSent) }, losses.clone());
                }),
                Some(reply) => to.ask_wait(&msg, within).await.map(|response| {
                    wait_for(
                        async move { response.await.map(|result| drop(reply.send(result))) },
                        losses.clone(),
                    );
                }),
            };
            if let Err(error) = queued {
                losses.log("was not sent", &error);
            }
        });
        // The queue usually has capacity. If it does not, further messages wait, as they would for a slow
        // actor. If the message's `Serialize` panics, only that message is lost.
        let first = AssertUnwindSafe(|| queued.as_mut().poll(&mut Task::from_waker(Waker::noop())));
        match catch_unwind(first) {
            Ok(Poll::Ready(())) => {}
            Ok(Poll::Pending) => ctx.wait(wrap_future(queued.instrument(Span::current()))),
            Err(_) => known.log("was not sent", &"its `Serialize` implementation panicked"),
        }
    }
}

/// Waits for the delivery of a message and for any result, and logs a failure.
#[expect(clippy::disallowed_methods, reason = "a context polls all its futures whenever one is woken")]
fn wait_for(outcome: impl Future<Output = Result<(), AskError>> + 'static, losses: Arc<Losses>) {
    actix::spawn(async move {
        match outcome.await {
            Ok(()) => {}
            Err(error @ AskError::NotSent(_)) => losses.log("was not delivered", &error),
            Err(error) => losses.log("was not answered", &error),
        }
    });
}

/// Logs the messages that a `Recipient` fails to deliver. A `Recipient` cannot return the reason for a
/// failure to its caller.
///
/// The first failure in each category is logged immediately. After that, each category is logged at most once
/// per minute, with the number of suppressed failures.
struct Losses {
    node: NodeId,
    name: Box<str>,
    kind: &'static str,
    limiter: LogLimiter,
}

impl Losses {
    fn log(&self, how: &'static str, why: &dyn Display) {
        let Some(left_out) = self.limiter.allow(how, now()) else { return };
        let (node, name, kind) = (self.node.name(), &self.name, self.kind);
        tracing::warn!(node, %name, kind, left_out, "message to a named `Recipient` {how}: {why}");
    }
}
