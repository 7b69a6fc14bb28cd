//! Refreshes a map on demand. A refresh fetches missing writes from every reachable member that has the map
//! open. A node refreshes a map before it takes over a scheduled job.

use std::time::Instant;

use futures_util::StreamExt;
use memberlist_protocol::internal::SortedMap;
use memberlist_protocol::membership::NodeId;
use tokio::time::timeout_at;

use super::holders::MAX_DIRECT;
use super::replication::Replication;
use super::transfer::PullError;
use crate::public_types::{FlushReport, MissingReason};

impl Replication {
    /// Fetches missing writes from all reachable members that have, or may have, the map open. The returned
    /// report lists a member as confirmed if this node has received all of that member's writes.
    pub(super) async fn refresh(&self, deadline: Instant) -> FlushReport {
        let mut sources: SortedMap<NodeId, Result<(), MissingReason>> = SortedMap::new();
        let mut report = FlushReport::empty(self.replica.sync_state());
        let pull_from_all = async {
            // Repeat, because a response can reveal further holders.
            loop {
                let mut unread = self.possible_holders();
                unread.retain(|id| !sources.contains_key(id));
                if unread.is_empty() {
                    return;
                }
                sources.extend(unread.iter().map(|id| (id.clone(), Err(MissingReason::Timeout))));
                unread.retain(|id| !self.node.core.view().is_unreachable(id.name()));
                let pulls = futures_util::stream::iter(unread).map(async |id| (self.greet(&id).await, id));
                let mut pulls = std::pin::pin!(pulls.buffer_unordered(MAX_DIRECT));
                while let Some((result, id)) = pulls.next().await {
                    match result {
                        Ok(()) | Err(PullError::NotOpen) => _ = sources.insert(id, Ok(())),
                        Err(PullError::Refused(reason)) => _ = sources.insert(id, Err(reason)),
                        Err(_) => {}
                    }
                }
            }
        };
        let _ = timeout_at(deadline.into(), pull_from_all).await;
        for (id, result) in sources.into_iter().filter(|(id, _)| self.node.core.present(id).is_some()) {
            match result {
                Ok(()) if self.holder(&id).is_some() => report.confirmed.push(id),
                Ok(()) => {}
                Err(_) if self.node.core.view().is_unreachable(id.name()) => report.unreachable.push(id),
                Err(reason) => report.missing.push((id, reason)),
            }
        }
        report.sync_state = self.replica.sync_state();
        report
    }

    fn possible_holders(&self) -> Vec<NodeId> {
        let (holders, search) = (self.holders.borrow(), self.search.borrow());
        let unasked = search.unasked.keys().filter(|id| !holders.all.contains_key(id));
        holders.all.keys().chain(unasked).filter(|id| self.node.core.present(id).is_some()).cloned().collect()
    }
}
