//! Ends the faults, and checks that everything works again.

use std::time::Duration;

use actix_memberlist::MemberState;
use actix_memberlist::network::memory::Link;
use memberlist_tests::campaign::narrate;
use memberlist_tests::{addr, ms, secs, seed};
use rand::RngExt;
use tokio::time::{Instant, sleep, timeout};

use super::campaign::Campaign;
use super::faults::Fault;
use super::ledger::Outcome;
use super::messages::Kind;
use super::plan::{Load, Route};

/// Time that a link may need after a fault has ended. It covers detecting a broken connection (4 × 5 s), the
/// maximum dial backoff (5 s) and the dial timeout (10 s).
pub const RECONNECT_TIMEOUT: Duration = secs(40);

const CONVERGENCE_TIMEOUT: Duration = secs(200);

/// Time for the handlers to empty their queues.
const DRAIN_TIME: Duration = secs(10);

/// Time for the registries to repair a lost update, such as the end of a worker.
const REGISTRY_SYNC_TIME: Duration = secs(60);

impl Campaign {
    pub async fn recover(&mut self) -> Result<(), String> {
        narrate(|| "all faults and loads end".into());
        self.allowance.has_ended.set(true);
        self.world.network.heal();
        for (index, process) in self.processes.iter().enumerate() {
            for peer in 0..self.plan.nodes {
                self.world.network.set_link(addr(peer), addr(index), Link::default());
            }
            self.world.network.resume(addr(index));
            process.work_time.set(Duration::ZERO);
            process.strikes.disarm();
        }

        let deadline = Instant::now() + self.config.link_window + RECONNECT_TIMEOUT;
        self.converge().await?;
        while self.ledger.borrow().open > 0 && Instant::now() < deadline {
            sleep(ms(100)).await;
        }
        if let Some(entry) = self.ledger.borrow().entries.iter().find(|entry| entry.outcome.is_none()) {
            return Err(format!("no outcome: {entry:?}"));
        }

        // Messages from a `Recipient` have no outcome to wait for.
        self.wait_for_empty_queues(deadline).await?;
        let may_be_stale = self.plan.uses_services() && self.plan.faults.contains(&Fault::StopWorker);
        sleep(if may_be_stale { REGISTRY_SYNC_TIME } else { DRAIN_TIME }).await;
        self.probe_all_paths().await?;
        self.wait_for_empty_queues(Instant::now() + secs(20)).await
    }

    async fn converge(&self) -> Result<(), String> {
        let nodes = self.plan.nodes;
        let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
        while !(0..nodes).all(|index| self.world.all_hold(0..nodes, index, MemberState::Alive)) {
            if Instant::now() > deadline {
                return Err(format!("membership does not heal: {}", self.world.disagreements(nodes)));
            }
            for node in &self.world.nodes[1..] {
                let _ = timeout(secs(5), node.join(&[&seed(0)])).await;
            }
            sleep(ms(500)).await;
        }
        narrate(|| "membership has converged".into());
        Ok(())
    }

    async fn wait_for_empty_queues(&self, deadline: Instant) -> Result<(), String> {
        for peer in self.world.nodes.iter().flat_map(|node| node.peers()) {
            while peer.status().queued > 0 || peer.status().queued_bytes > 0 {
                if Instant::now() > deadline {
                    return Err(format!("the queue to {peer:?} is not empty: {:?}", peer.status()));
                }
                sleep(ms(100)).await;
            }
        }
        Ok(())
    }

    /// Probes each path that the workload has used, and both connections between all nodes.
    async fn probe_all_paths(&mut self) -> Result<(), String> {
        let mut paths = self.used_paths.clone();
        for from in 0..self.plan.nodes {
            for to in 0..self.plan.nodes {
                paths.extend([Kind::Query(0), Kind::Query(3)].map(|kind| (from, to, Route::Peer, kind)));
            }
        }

        for (from, to, route, kind) in paths {
            let waits = !route.is_recipient() && self.rng.random();
            self.probe(&Load { waits, ..Load::single(from, to, route, kind) }).await?;
        }
        Ok(())
    }

    async fn probe(&mut self, load: &Load) -> Result<(), String> {
        let number = self.ledger.borrow().entries.len();
        self.start_load(load);

        let start = Instant::now();
        loop {
            sleep(ms(10) + start.elapsed() / 4).await;
            let ledger = self.ledger.borrow();
            let entry = ledger.entries.get(number);
            let outcome = entry.filter(|entry| entry.delivery.is_some()).and_then(|entry| entry.outcome);
            if matches!(outcome, Some(Outcome::Done | Outcome::Unreported)) {
                return Ok(());
            }
            if start.elapsed() > load.timeout {
                return Err(format!("a message fails after the faults: {load:?}: {entry:?}"));
            }
        }
    }
}
