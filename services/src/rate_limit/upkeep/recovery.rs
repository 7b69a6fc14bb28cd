//! Finds out when a late owner responds in time again, even if no request for its keys arrives.

use std::time::Duration;

use actix_memberlist::Peer;
use futures_util::future::join_all;
use tokio::time::sleep;

use super::{SlotsByOwner, Upkeep};
use crate::rate_limit::messages::Transfer;

const PROBE_PAUSE: Duration = Duration::from_millis(100);

impl Upkeep {
    /// Never returns. Needs no timer while no owner is late.
    pub(super) async fn watch_late_owners(&self) {
        loop {
            self.state.needs_probe.notified().await;
            sleep(PROBE_PAUSE).await;

            let mut by_owner = SlotsByOwner::default();
            for slot in self.state.late_slots() {
                let Some(owner) = self.state.owners().of(slot).cloned() else {
                    // This replica has become the owner.
                    self.state.mark_recovered(slot);
                    continue;
                };
                let (_, slots) = by_owner.entry(owner.id().clone()).or_insert((owner, Vec::new()));
                slots.push(slot);
            }
            join_all(by_owner.values().map(|(owner, slots)| self.probe(owner, slots))).await;
        }
    }

    /// Marks the slots as recovered if their owner accepts an empty transfer in time, or else schedules another probe.
    async fn probe(&self, owner: &Peer, slots: &[u16]) {
        let settings = self.state.settings;
        let probe = Transfer::empty(settings.rules.limit);
        if matches!(owner.ask(&probe, settings.timeout).await, Ok(true)) {
            for &slot in slots {
                self.state.mark_recovered(slot);
            }
        } else {
            self.state.needs_probe.notify_one();
        }
    }
}
