//! Requests to the application's actors, with a timeout.

use actix::{Message, Recipient};
use tokio::time::timeout;

use crate::metrics::DropReason;
use crate::runtime::{Core, LogLine, log};

/// Sends a request to an application actor and returns the response. If the actor fails or times out, this
/// function counts and logs the failure, and returns `None`. `what` describes the request in the log.
pub(super) async fn ask<M>(
    core: &Core,
    what: impl std::fmt::Display,
    to: &Recipient<M>,
    question: M,
) -> Option<M::Result>
where
    M: Message + Send + 'static,
    M::Result: Send,
{
    let limit = core.config.question_limit();
    let (reason, why) = match timeout(limit, to.send(question)).await {
        Ok(Ok(answer)) => return Some(answer),
        Ok(Err(_)) => {
            (DropReason::QuestionFailed, "the application's actor has stopped or panicked".to_owned())
        }
        Err(_) => (DropReason::QuestionLate, format!("timed out after {limit:?}")),
    };
    core.counters.drop(reason);
    log!(core, LogLine::Unanswered, warn, "{what}: {why}");
    None
}
