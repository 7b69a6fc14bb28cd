//! An actix `Recipient` that forwards each message to one of the actors that are registered under a name.
//!
//! The actor is looked up again for each message. A `Recipient` cannot return errors, so failures are logged.

use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use actix::Recipient;
use actix_memberlist::internal::{self, Destination, Forward, Forwarded, LogLimiter, Waiting, now};
use actix_memberlist::{AskError, Cause, NodeId, Peer, PeerMessage, SendError, Stopped};
use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, oneshot};

use super::service::{Choice, InFlightGuard, Service};
use super::shared::Registry;

/// The minimum time between two warnings about lost messages in the same failure category.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Creates a `Recipient` for the actors of `name`. `timeout` applies to each message.
pub(crate) fn recipient<M: PeerMessage<Result: Send>>(
    services: &Arc<Registry>,
    name: &str,
    timeout: Duration,
) -> Result<Recipient<M>, Stopped> {
    let node = services.node.upgrade().ok_or(Stopped)?;
    let losses = Arc::new(LossLog {
        node: node.view().local().id.clone(),
        name: name.into(),
        kind: M::KIND,
        limiter: LogLimiter::new(1, LOG_INTERVAL),
    });
    // Any thread may forward a message, but only the node's thread is sure to have a runtime.
    let (outcomes, receiver) = mpsc::unbounded_channel();
    internal::spawn(&node, spawn_each(receiver))?;
    let target = NameTarget { services: services.clone(), timeout, losses, outcomes };
    internal::recipient(&node, target)
}

#[expect(clippy::disallowed_methods, reason = "a panic fails only the message of its task")]
async fn spawn_each(mut tasks: mpsc::UnboundedReceiver<BoxFuture<'static, ()>>) {
    while let Some(task) = tasks.recv().await {
        actix::spawn(task);
    }
}

struct NameTarget {
    services: Arc<Registry>,
    timeout: Duration,
    losses: Arc<LossLog>,
    /// The tasks that wait for the outcomes of the forwarded messages.
    outcomes: mpsc::UnboundedSender<BoxFuture<'static, ()>>,
}

impl<M: PeerMessage<Result: Send>> Forward<M> for NameTarget {
    fn destination(&self) -> Destination {
        Destination::Name(self.losses.name.clone())
    }

    fn settings(&self) -> String {
        format!("{:?}", self.timeout)
    }

    /// Chooses an actor, and queues the message for it. Without an actor, the message is dropped, and a sender that
    /// waits for the result gets `MailboxError::Closed`.
    fn forward(&mut self, Forwarded { msg, responder, sent_at }: Forwarded<M>) -> Option<Waiting> {
        let service = Service::<M>::find(&self.services, &self.losses.name, Choice::Any);
        let service = service.inspect_err(|error| self.report_dropped("had no receiver", error)).ok()?;
        let peer = service.peer().inspect_err(|error| self.report_dropped("was not sent", error)).ok()?;
        let peer = internal::overflowing(peer);

        let time_left = self.timeout.saturating_sub(now() - sent_at);
        let request = responder.map(|responder| (responder, InFlightGuard::new(service.entry())));
        match catch_unwind(AssertUnwindSafe(|| self.queue(&peer, &msg, request, time_left))) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => self.losses.log("was not sent", &error),
            Err(_) => self.losses.log("was not sent", &"its `Serialize` implementation panicked"),
        }
        internal::backlog(&peer, M::KIND)
    }

    fn timeout(&self) -> Option<Duration> {
        Some(self.timeout)
    }

    fn expired(&self) {
        self.report_dropped("was not sent", &Cause::Expired);
    }
}

impl NameTarget {
    fn report_dropped(&self, category: &'static str, cause: &dyn Display) {
        if let Some(node) = self.services.node.upgrade() {
            internal::count_undelivered(&node);
        }
        self.losses.log(category, cause);
    }

    /// Queues a message, as a request if a caller waits for its result.
    fn queue<M: PeerMessage<Result: Send>>(
        &self,
        peer: &Peer,
        msg: &M,
        request: Option<(oneshot::Sender<M::Result>, InFlightGuard)>,
        timeout: Duration,
    ) -> Result<(), SendError> {
        let Some((responder, in_flight)) = request else {
            let sent = peer.send(msg)?;
            return self.log_failure_of(async { sent.await.map_err(AskError::NotSent) });
        };
        let response = internal::request(peer, msg, timeout);
        self.log_failure_of(async move {
            let _in_flight = in_flight;
            let _ = responder.send(response.await?);
            Ok(())
        })
    }

    /// Spawns a task that waits for the delivery of a message and for any result, and logs a failure.
    fn log_failure_of(
        &self,
        outcome: impl Future<Output = Result<(), AskError>> + Send + 'static,
    ) -> Result<(), SendError> {
        let losses = self.losses.clone();
        let task = async move {
            match outcome.await {
                Ok(()) => {}
                Err(error @ AskError::Send(_)) => losses.log("was not sent", &error),
                Err(error @ AskError::NotSent(_)) => losses.log("was not delivered", &error),
                Err(error) => losses.log("was not answered", &error),
            }
        };
        self.outcomes.send(Box::pin(task)).map_err(|_| SendError::Stopped)
    }
}

/// Logs the messages that a `Recipient` fails to deliver. A `Recipient` cannot return the reason for a
/// failure to its caller.
///
/// The first failure in each category is logged immediately. After that, each category is logged at most once
/// per minute, with the number of suppressed failures.
struct LossLog {
    node: NodeId,
    name: Box<str>,
    kind: &'static str,
    limiter: LogLimiter,
}

impl LossLog {
    fn log(&self, category: &'static str, cause: &dyn Display) {
        let Some(left_out) = self.limiter.allow(category, now()) else { return };
        tracing::warn!(
            node = %self.node.name(),
            name = %self.name,
            kind = self.kind,
            left_out,
            "message to a named `Recipient` {category}: {cause}"
        );
    }
}
