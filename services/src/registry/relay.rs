//! An actix `Recipient` for the actors of a name.

use std::fmt::Display;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use actix::Recipient;
use actix_memberlist::internal::{self, Forwarder, LogLimiter, Relayed, Waiting, now};
use actix_memberlist::{AskError, Cause, NodeId, PeerMessage, SendError, Stopped};
use futures_util::FutureExt;
use tokio::sync::oneshot;

use super::inner::Inner;
use super::service::{Choice, Service};

/// The minimum time between two warnings about lost messages in the same failure category.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) fn recipient<M: PeerMessage<Result: Send>>(
    services: &Arc<Inner>,
    name: &str,
    within: Duration,
) -> Result<Recipient<M>, Stopped> {
    let node = services.node.upgrade().ok_or(Stopped)?;
    let losses = Losses {
        node: node.view().local().id.clone(),
        name: name.into(),
        kind: M::KIND,
        limiter: LogLimiter::new(1, LOG_INTERVAL),
    };
    internal::recipient(
        &node,
        ToName { services: services.clone(), within, losses: Arc::new(losses), latest: None },
    )
}

struct ToName<M> {
    services: Arc<Inner>,
    within: Duration,
    losses: Arc<Losses>,
    /// The actor that was chosen for the latest message.
    latest: Option<Service<M>>,
}

impl<M: PeerMessage<Result: Send>> Forwarder<M> for ToName<M> {
    fn destination(&self) -> String {
        format!("name {}", self.losses.name)
    }

    fn settings(&self) -> String {
        format!("{:?}", self.within)
    }

    /// If the message is dropped, a sender that waits for the result gets `MailboxError::Closed`.
    fn forward(&mut self, Relayed { msg, reply, sent_at }: Relayed<M>) -> Option<Waiting> {
        let losses = self.losses.clone();
        let found = Service::find(&self.services, &losses.name, Choice::Any);
        let to = found.inspect_err(|error| self.report_dropped("had no receiver", error)).ok()?;
        self.latest = Some(to.clone());
        let within = self.within.saturating_sub(now() - sent_at);

        Some(Box::pin(async move {
            let queued = queue(&to, &msg, reply, within, losses.clone());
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
        Some(self.within)
    }

    fn expired(&self) {
        self.report_dropped("was not sent", &Cause::Expired);
    }
}

impl<M> ToName<M> {
    fn report_dropped(&self, how: &'static str, why: &dyn Display) {
        if let Some(node) = self.services.node.upgrade() {
            internal::count_undelivered(&node);
        }
        self.losses.log(how, why);
    }
}

/// Queues a message. If the queue is full, further messages wait, as they would for a slow actor.
async fn queue<M: PeerMessage<Result: Send>>(
    to: &Service<M>,
    msg: &M,
    reply: Option<oneshot::Sender<M::Result>>,
    within: Duration,
    losses: Arc<Losses>,
) -> Result<(), SendError> {
    if let Some(reply) = reply {
        let response = to.ask_wait(msg, within).await?;
        wait_for(async move { response.await.map(|result| drop(reply.send(result))) }, losses);
    } else {
        let sent = to.send_wait(msg).await?;
        wait_for(async move { sent.await.map_err(AskError::NotSent) }, losses);
    }
    Ok(())
}

/// Waits for the delivery of a message and for any result, and logs a failure.
#[expect(clippy::disallowed_methods, reason = "a panic fails only the message of this task")]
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
