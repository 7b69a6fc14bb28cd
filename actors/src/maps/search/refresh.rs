//! Refreshes a map on demand, by fetching the missing writes from every reachable holder. A node refreshes a map before
//! it takes over a scheduled job.

use std::pin::pin;
use std::time::Instant;

use futures_util::StreamExt;
use memberlist_protocol::internal::SortedMap;
use memberlist_protocol::membership::NodeId;
use tokio::time::timeout_at;

use super::Search;
use crate::maps::holders::MAX_DIRECT_HOLDERS;
use crate::maps::pulling::PullError;
use crate::public_types::{FlushReport, MissingReason};

/// The result of the pull from each member that a refresh has considered.
type PullResults = SortedMap<NodeId, Result<(), MissingReason>>;

impl Search {
    /// Fetches missing writes from all reachable members that have, or may have, the map open. The returned
    /// report lists a member as confirmed if this node has received all of that member's writes.
    pub(crate) async fn refresh(&self, deadline: Instant) -> FlushReport {
        let mut results = PullResults::new();
        let _ = timeout_at(deadline.into(), self.pull_from_all(&mut results)).await;

        let mut report = FlushReport::empty(self.map.local.sync_state());
        for (id, result) in results {
            if self.map.node.core.live_member(&id).is_none() {
                continue;
            }
            match result {
                Ok(()) if self.map.holder(&id).is_some() => report.confirmed.push(id),
                // The member does not have the map open.
                Ok(()) => {}
                Err(_) if self.map.node.core.view().is_unreachable(id.name()) => report.unreachable.push(id),
                Err(reason) => report.missing.push((id, reason)),
            }
        }
        report
    }

    /// Pulls from each possible holder once. Writes to `results` as it goes, so that they survive a timeout.
    async fn pull_from_all(&self, results: &mut PullResults) {
        // Repeat, because a response can reveal further holders.
        loop {
            let mut members = self.possible_holders();
            members.retain(|id| !results.contains_key(id));
            if members.is_empty() {
                return;
            }

            // Each member counts as timed out until its pull has another result.
            results.extend(members.iter().map(|id| (id.clone(), Err(MissingReason::Timeout))));
            members.retain(|id| !self.map.node.core.view().is_unreachable(id.name()));

            let pulls = futures_util::stream::iter(members).map(async |id| (self.greet(&id).await, id));
            let mut pulls = pin!(pulls.buffer_unordered(MAX_DIRECT_HOLDERS));
            while let Some((result, id)) = pulls.next().await {
                let result = match result {
                    Ok(()) | Err(PullError::NotOpen) => Ok(()),
                    Err(PullError::Refused(reason)) => Err(reason),
                    // Any other failure leaves the member counted as timed out.
                    Err(_) => continue,
                };
                results.insert(id, result);
            }
        }
    }

    /// Returns the live members that are holders, or have not yet reported whether they are.
    fn possible_holders(&self) -> Vec<NodeId> {
        let holders = self.map.holders.borrow();
        let unasked = self.unasked.borrow();
        let unasked = unasked.iter().filter(|id| !holders.all.contains_key(id));
        let candidates = holders.all.keys().chain(unasked);
        candidates.filter(|id| self.map.node.core.live_member(id).is_some()).cloned().collect()
    }
}
