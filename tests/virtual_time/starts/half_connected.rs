//! The episode in which a firewall separates a new replica from some of the old replicas.

use futures_util::future::join_all;
use memberlist_tests::one_way::Blocked;
use memberlist_tests::{addr, secs};

use super::application::AddItem;
use super::campaign::Campaign;
use super::checks::{Check, Verdict};
use super::plan::{Cut, Defect, Ending};
use super::rules::READY_TIMEOUT;

const KEYS: usize = 24;

/// Together with their pauses, the rounds outlast every timeout of a handoff.
const ROUNDS: usize = 12;

impl Campaign {
    pub async fn start_half_connected(&mut self, cut: Cut) -> Verdict {
        self.count(if self.plan.is_fenced { "cuts with fencing" } else { "cuts without fencing" });
        // The first start is still dividing the keys, which must not count as a loss.
        self.watch(secs(8)).await?;

        let host = self.new_hosts(1)[0];
        self.set_firewall(cut, host, true);
        self.start_replica(host, Some(Defect::HalfConnected)).await;

        for round in 0..ROUNDS {
            self.add_to_carts(round, true).await?;
            self.watch(secs(3)).await?;
            if self.newcomer_has_keys_in_the_cluster() {
                return Err((Check::CutHurtsNoKey, "the new replica has keys".into()));
            }
        }

        if cut.ending == Ending::Repair {
            self.set_firewall(cut, host, false);
            let lacks_keys = |campaign: &Self| {
                (!campaign.newcomer_has_keys_in_the_cluster())
                    .then(|| "the repaired replica has no keys".into())
            };
            self.watch_until(Check::BecomesReady, 2 * READY_TIMEOUT, lacks_keys).await?;
        }
        self.stop_replicas(&[host], cut.ending != Ending::Kill).await;

        // Without `keep_state`, an actor starts afresh when its key moves.
        let expects_items = self.plan.keeps_state || cut.ending != Ending::Repair;
        self.add_to_carts(ROUNDS, expects_items).await
    }

    fn set_firewall(&self, cut: Cut, host: usize, is_on: bool) {
        for old in (0..self.plan.replicas).filter(|old| cut.old_replicas & 1 << old != 0) {
            self.firewalls.block_path(addr(host), addr(old), is_on && cut.only != Some(Blocked::Inbound));
            self.firewalls.block_path(addr(old), addr(host), is_on && cut.only != Some(Blocked::Outbound));
        }
    }

    /// A replica that is cut off from all others may have an excuse for a cluster of its own.
    fn newcomer_has_keys_in_the_cluster(&self) -> bool {
        self.group(Some(Defect::HalfConnected)).any(|new| {
            let has_keys = new.application.get().is_some_and(|application| application.open_slots() > 0);
            has_keys && self.healthy().any(|old| old.sees(new))
        })
    }

    /// Adds an item to each cart, through each old replica in turn.
    async fn add_to_carts(&self, round: usize, expects_items: bool) -> Verdict {
        let callers: Vec<_> = self.healthy().map(|replica| replica.application.get().unwrap()).collect();
        let add_item = async |key: usize| {
            let caller = callers[(key + round) % callers.len()];
            caller.carts.at(&format!("cut-{key}")).ask(&AddItem, secs(5)).await
        };

        for result in join_all((0..KEYS).map(add_item)).await {
            let is_right = result.as_ref().is_ok_and(|items| *items == round + 1 || !expects_items);
            if !is_right {
                return Err((
                    Check::CutHurtsNoKey,
                    format!("a cart responds with {result:?} in round {round}"),
                ));
            }
        }
        Ok(())
    }
}
