//! Requests to the application's actors, with a timeout.

use actix::{Message, Recipient};
use tokio::time::timeout;

use crate::metrics::DropReason;
use crate::runtime::{Core, LogLine, log};

/// Sends a request to an application actor and returns the response. If the actor fails or times out, this
/// function counts and logs the failure, and returns `None`. `description` names the request in the log.
pub(super) async fn ask<M>(
    core: &Core,
    description: impl std::fmt::Display,
    recipient: &Recipient<M>,
    request: M,
) -> Option<M::Result>
where
    M: Message + Send + 'static,
    M::Result: Send,
{
    let limit = core.config.question_limit();
    let (drop_reason, explanation) = match timeout(limit, recipient.send(request)).await {
        Ok(Ok(response)) => return Some(response),
        Ok(Err(_mailbox_error)) => {
            (DropReason::QuestionFailed, "the application's actor has stopped or panicked".to_owned())
        }
        Err(_elapsed) => (DropReason::QuestionLate, format!("timed out after {limit:?}")),
    };

    core.counters.count_drop(drop_reason);
    log!(core, LogLine::Unanswered, warn, "{description}: {explanation}");
    None
}
