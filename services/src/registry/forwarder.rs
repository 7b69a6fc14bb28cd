//! An actix `Recipient` that forwards each message to one of the actors that are registered under a name.
//!
//! The actor is looked up again for each message. A `Recipient` cannot return errors, so failures are logged.

use std::fmt::Display;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use actix::Recipient;
use actix_memberlist::internal::{self, Forward, Forwarded, LogLimiter, Waiting, now};
use actix_memberlist::{AskError, Cause, NodeId, PeerMessage, SendError, Stopped};
use futures_util::FutureExt;
use tokio::sync::oneshot;

use super::service::{Choice, Service};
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
    let target = NameTarget { services: services.clone(), timeout, losses, latest: None };
    internal::recipient(&node, target)
}

struct NameTarget<M> {
    services: Arc<Registry>,
    timeout: Duration,
    losses: Arc<LossLog>,
    /// The actor that was chosen for the latest message. `is_at_limit` reports on the link to this actor.
    latest: Option<Service<M>>,
}

impl<M: PeerMessage<Result: Send>> Forward<M> for NameTarget<M> {
    fn destination(&self) -> String {
        format!("name {}", self.losses.name)
    }

    fn settings(&self) -> String {
        format!("{:?}", self.timeout)
    }

    /// Chooses an actor, and returns the future that queues the message for it. Without an actor, the message is
    /// dropped, and a sender that waits for the result gets `MailboxError::Closed`.
    fn forward(&mut self, Forwarded { msg, responder, sent_at }: Forwarded<M>) -> Option<Waiting> {
        let losses = self.losses.clone();
        let service = match Service::find(&self.services, &losses.name, Choice::Any) {
            Ok(service) => service,
            Err(error) => {
                self.report_dropped("had no receiver", &error);
                return None;
            }
        };
        if let Ok(peer) = service.peer()
            && let Some(failure) = internal::failure_since(&peer, M::KIND, sent_at)
        {
            self.report_dropped("was not sent", &failure);
            return None;
        }
        self.latest = Some(service.clone());

        let time_left = self.timeout.saturating_sub(now() - sent_at);
        Some(Box::pin(async move {
            let queued = queue(&service, &msg, responder, time_left, losses.clone());
            match AssertUnwindSafe(queued).catch_unwind().await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => losses.log("was not sent", &error),
                Err(_) => losses.log("was not sent", &"its `Serialize` implementation panicked"),
            }
        }))
    }

    fn is_at_limit(&self) -> bool {
        let peer = self.latest.as_ref().and_then(|latest| latest.peer().ok());
        peer.is_some_and(|peer| internal::is_at_limit(&peer, M::KIND))
    }

    fn timeout(&self) -> Option<Duration> {
        Some(self.timeout)
    }

    fn expired(&self) {
        self.report_dropped("was not sent", &Cause::Expired);
    }
}

impl<M> NameTarget<M> {
    fn report_dropped(&self, category: &'static str, cause: &dyn Display) {
        if let Some(node) = self.services.node.upgrade() {
            internal::count_undelivered(&node);
        }
        self.losses.log(category, cause);
    }
}

/// Queues a message, as a request if there is a `responder`. If the queue is full, further messages wait,
/// as they would for a slow actor.
async fn queue<M: PeerMessage<Result: Send>>(
    service: &Service<M>,
    msg: &M,
    responder: Option<oneshot::Sender<M::Result>>,
    timeout: Duration,
    losses: Arc<LossLog>,
) -> Result<(), SendError> {
    if let Some(responder) = responder {
        let response = service.ask_wait(msg, timeout).await?;
        let outcome = async move {
            let result = response.await?;
            let _ = responder.send(result);
            Ok(())
        };
        spawn_and_log_failure(outcome, losses);
    } else {
        let sent = service.send_wait(msg).await?;
        let outcome = async move { sent.await.map_err(AskError::NotSent) };
        spawn_and_log_failure(outcome, losses);
    }
    Ok(())
}

/// Spawns a task that waits for the delivery of a message and for any result, and logs a failure.
#[expect(clippy::disallowed_methods, reason = "a panic fails only the message of this task")]
fn spawn_and_log_failure(
    outcome: impl Future<Output = Result<(), AskError>> + 'static,
    losses: Arc<LossLog>,
) {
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
