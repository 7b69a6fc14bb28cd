//! Responds to the surveys of peers. In a survey, a peer asks every member for the status of its maps, jobs, keyed
//! actors or topics.

use actix_memberlist::internal::LibraryHandlers;
use actix_memberlist::{Cluster, Stopped, concurrent_handler_fn};
use actix_memberlist_services::JobStatus;

use super::actors::ActorStatus;
use super::maps::MapStatus;
use super::survey::{AskData, Status};
use super::topics::TopicStatus;

/// The number of surveys that a node responds to concurrently. Further requests wait in the node's queue.
const MAX_SURVEYS: usize = 16;

/// Responds on the current runtime until the node stops.
pub(crate) fn serve(node: &Cluster) -> Result<(), Stopped> {
    let weak_node = node.downgrade();
    let handler = concurrent_handler_fn(MAX_SURVEYS, async move |AskData { subject }| {
        let Some(node) = weak_node.upgrade() else { return String::new() };
        respond(&node, &subject).await
    });
    LibraryHandlers(node).serve(handler)?.detach();
    Ok(())
}

/// Returns this node's items as JSON, or an empty string if the subject is unknown.
async fn respond(node: &Cluster, subject: &str) -> String {
    match subject {
        MapStatus::SUBJECT => items_json::<MapStatus>(node).await,
        JobStatus::SUBJECT => items_json::<JobStatus>(node).await,
        ActorStatus::SUBJECT => items_json::<ActorStatus>(node).await,
        TopicStatus::SUBJECT => items_json::<TopicStatus>(node).await,
        _ => String::new(),
    }
}

async fn items_json<T: Status>(node: &Cluster) -> String {
    let items = T::of_node(node).await;
    serde_json::to_string(&items).unwrap_or_default()
}
