//! Answers the surveys of peers.

use actix_memberlist::internal::LibraryHandlers;
use actix_memberlist::{Cluster, Stopped, concurrent_handler_fn};
use actix_memberlist_services::JobStatus;

use super::actors::ActorStatus;
use super::maps::MapStatus;
use super::survey::{AskData, Status};
use super::topics::TopicStatus;

/// The number of surveys that a node answers concurrently. Further requests wait in the node's queue.
const MAX_SURVEYS: usize = 16;

/// Answers on the current runtime until the node stops.
pub(crate) fn serve(node: &Cluster) -> Result<(), Stopped> {
    let weak = node.downgrade();
    let handle = async move |AskData { subject }| {
        let Some(node) = weak.upgrade() else { return String::new() };
        match &*subject {
            MapStatus::SUBJECT => answer::<MapStatus>(&node).await,
            JobStatus::SUBJECT => answer::<JobStatus>(&node).await,
            ActorStatus::SUBJECT => answer::<ActorStatus>(&node).await,
            TopicStatus::SUBJECT => answer::<TopicStatus>(&node).await,
            _ => String::new(),
        }
    };
    LibraryHandlers(node).serve(concurrent_handler_fn(MAX_SURVEYS, handle))?.detach();
    Ok(())
}

async fn answer<T: Status>(node: &Cluster) -> String {
    serde_json::to_string(&T::of_node(node).await).unwrap_or_default()
}
