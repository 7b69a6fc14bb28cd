//! Injects faults, leaves and restarts.

use std::time::Duration;

use actix_memberlist::GracefulShutdown;
use futures_util::FutureExt;
use memberlist_tests::campaign::{narrate, spawn};
use memberlist_tests::faults::{cut_for, pause_for, stall_for};
use memberlist_tests::{addr, ms, secs, seed};
use tokio::time::sleep;

use super::campaign::Campaign;
use super::checks::Check;
use super::ledger::Leave;
use super::recovery::RECONNECT_TIMEOUT;
use super::steps::Injection;

/// The time in which a link establishes both of its connections.
const HANDSHAKE_TIME: Duration = ms(12);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    Cut,
    /// Connections stall while datagrams pass, so the link fails while the peer stays alive.
    Stall,
    Reset,
    Pause,
    /// A middlebox forgets all open connections.
    Forget,
    SlowWorker,
    StopWorker,
    Panic,
    Crash,
    /// A graceful shutdown, followed by a new process.
    Deploy,
    /// A leave, followed by a join of the same process.
    Rejoin,
}

impl Fault {
    pub const ALL: [Self; 11] = [
        Self::Cut,
        Self::Stall,
        Self::Reset,
        Self::Pause,
        Self::Forget,
        Self::SlowWorker,
        Self::StopWorker,
        Self::Panic,
        Self::Crash,
        Self::Deploy,
        Self::Rejoin,
    ];
}

impl Campaign {
    pub async fn inject(&mut self, index: usize, injection: Injection, duration: Duration) {
        let fault = injection.kind();
        let began = self.ledger.borrow().now();
        self.apply(index, injection, duration).await;

        // An armed panic can happen at any later time.
        let mut ledger = self.ledger.borrow_mut();
        let end =
            if fault == Fault::Panic { Duration::MAX } else { ledger.now() + duration + RECONNECT_TIMEOUT };
        ledger.faults.push((fault, began..end));
        if fault == Fault::Forget && self.middlebox.has_connection_younger_than(HANDSHAKE_TIME) {
            ledger.faults.push((Fault::Stall, began..began + self.config.tcp_timeout + secs(1)));
        }
    }

    async fn apply(&mut self, index: usize, injection: Injection, duration: Duration) {
        let network = self.world.network.clone();
        let process = self.processes[index].clone();
        if matches!(injection.kind(), Fault::StopWorker | Fault::Crash | Fault::Deploy) {
            self.ledger.borrow_mut().stopped.insert(process.number);
        }

        match injection {
            Injection::Cut { peer, both_ways } => {
                cut_for(network, addr(index), addr(peer), both_ways, duration)
            }
            Injection::Stall { peer } => stall_for(network, addr(peer), addr(index), duration),
            Injection::Reset { peer } => network.reset_streams(addr(index), addr(peer)),
            Injection::Pause => pause_for(network, addr(index), duration),
            Injection::Forget => self.middlebox.forget_connections(),
            Injection::SlowWorker { work_time } => {
                process.work_time.set(work_time);
                let usual = self.plan.work_time;
                spawn(sleep(duration).map(move |()| process.work_time.update(|time| time.min(usual))));
            }
            Injection::StopWorker { is_next_concurrent } => process.replace_worker(is_next_concurrent),
            Injection::Panic(point) => process.strikes.arm(point),
            Injection::Crash => {
                process.node.shutdown().await;
                self.return_after(index, duration).await;
            }
            Injection::Deploy { drain_delay, timeout } => {
                self.leave(Fault::Deploy, index, drain_delay, timeout).await;
                self.return_after(index, duration).await;
            }
            Injection::Rejoin { timeout } => {
                self.leave(Fault::Rejoin, index, Duration::ZERO, timeout).await;
                self.return_after(index, duration).await;
            }
        }
    }

    async fn leave(&self, fault: Fault, index: usize, drain_delay: Duration, timeout: Duration) {
        let process = self.processes[index].clone();
        let began = self.ledger.borrow().now();

        let report = if fault == Fault::Deploy {
            let shutdown = GracefulShutdown::manual(&process.node)
                .drain_delay(drain_delay)
                .deadline(drain_delay + timeout);
            shutdown.begin();
            shutdown.run(shutdown.stop_serving().map(Ok)).await.ok()
        } else {
            process.node.leave(timeout).await.ok()
        };
        narrate(|| format!("node {index} has left: {report:?}"));

        let mut ledger = self.ledger.borrow_mut();
        let Some(report) = report else {
            return ledger
                .findings
                .fail(Check::Reports, || format!("node {index} stopped before it had left"));
        };
        let ended = ledger.now();
        ledger.leaves.push(Leave { process: process.number, began, drain_delay, timeout, ended, report });
    }

    /// Lets a node join again, as a new process if the previous process has stopped.
    async fn return_after(&mut self, index: usize, absence: Duration) {
        self.check_queue_limits();
        sleep(absence).await;
        if !self.world.nodes[index].is_running() {
            self.start_process(index).await;
        }

        // The join may fail because of another fault. The recovery then repeats it.
        let _ = self.world.nodes[index].join(&[&seed(0)]).await;
    }
}
