//! The questions to the program's actors, each with a deadline.

use actix::{Message, Recipient};
use tokio::time::timeout;

use crate::metrics::DropReason;
use crate::runtime::{Core, LogLine, log};

/// Asks an actor of the program. Returns `None` if there is no answer in time; that is counted, and
/// logged with `what`.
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
            (DropReason::QuestionFailed, "the actor that was asked has stopped or panicked".to_owned())
        }
        Err(_) => (DropReason::QuestionLate, format!("no answer within {limit:?}")),
    };
    core.counters.drop(reason);
    log!(core, LogLine::Unanswered, warn, "{what}: {why}");
    None
}
