//! Compares the application's voter list with the group's membership.

use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::internal::LogCause;
use tokio::time::sleep;

use super::session::Session;
use crate::missing_voters::MissingVoters;
use crate::status::Status;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Warns once about each set of listed voters that the group does not have, and publishes that set for
/// the CLI's `doctor` command.
pub(super) async fn watch(session: &Session) -> ! {
    // The set stays published for as long as this variable holds it.
    let mut published: Option<Arc<MissingVoters>> = None;
    loop {
        sleep(CHECK_INTERVAL).await;

        let members = session.state().voters;
        let is_member = |name: &String| members.iter().any(|member| member.name == *name);
        if session.initial_voters.iter().all(is_member) {
            published = None;
            continue;
        }

        let status =
            Status::gather(&session.group, session.known_voters(), session.timing.response_timeout()).await;
        let missing = MissingVoters::new(status.name, status.missing_voters);
        let is_unchanged = missing.as_ref() == published.as_deref();
        // Without a leader, the status cannot tell which voters are missing, so the last result stays.
        if status.leader.is_none() || is_unchanged {
            continue;
        }

        if let Some(missing) = &missing {
            tracing::warn!(
                name: LogCause::RaftVoters.event_name(),
                group = missing.group,
                voters = ?missing.names,
                advice = missing.advice(),
                "the application lists voters that are not in the group"
            );
        }
        published = match (missing, session.group.node()) {
            (Some(missing), Ok(node)) => Some(missing.publish(&node)),
            _ => None,
        };
    }
}
