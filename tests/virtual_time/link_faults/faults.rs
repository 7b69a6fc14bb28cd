//! Injects faults, leaves and restarts.

use std::time::Duration;

use actix_memberlist::GracefulShutdown;
use actix_memberlist::network::memory::Link;
use futures_util::FutureExt;
use memberlist_tests::campaign::{cut_for, spawn};
use memberlist_tests::{addr, ms, secs, seed};
use rand::RngExt;
use tokio::time::sleep;

use super::campaign::Campaign;
use super::checks::Check;
use super::ledger::Leave;
use super::plan::pick;
use super::recovery::RECONNECT_TIMEOUT;

/// The time in which a link establishes both of its connections.
const HANDSHAKE_TIME: Duration = ms(12);

/// The (actor, message) pairs at which panics are injected.
const PANIC_POINTS: [(&str, &str); 10] = [
    ("PeerLink", "wanted"),
    ("PeerLink", "up"),
    ("PeerLink", "ended"),
    ("PeerLink", "alive"),
    ("PeerLink", "gone"),
    ("Transport", "link"),
    ("Transport", "stream"),
    ("Delegates", "events"),
    ("NodeState", "alive"),
    ("NodeState", "dead"),
];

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
    pub async fn inject_fault(&mut self) {
        let fault = pick(&mut self.rng, &self.plan.faults);
        let (index, peer) = self.plan.draw_pair(&mut self.rng);
        // Node 0 stays, because the other nodes join through it.
        if index == 0 && matches!(fault, Fault::Crash | Fault::Deploy | Fault::Rejoin) {
            return;
        }

        // A fault on an idle link shows little.
        if self.rng.random_ratio(2, 3) {
            let (from, to) = pick(&mut self.rng, &[(peer, index), (peer, index), (index, peer)]);
            self.start_random_load(from, to);
            sleep(ms(self.rng.random_range(0..40))).await;
        }

        let duration = self.draw_duration(fault);
        self.story.tell(|| format!("{fault:?} at node {index} (peer {peer}, {duration:?})"));

        let began = self.ledger.borrow().now();
        self.apply(fault, index, peer, duration).await;

        // An armed panic can happen at any later time.
        let mut ledger = self.ledger.borrow_mut();
        let end =
            if fault == Fault::Panic { Duration::MAX } else { ledger.now() + duration + RECONNECT_TIMEOUT };
        ledger.faults.push((fault, began..end));
        if fault == Fault::Forget && self.middlebox.has_connection_younger_than(HANDSHAKE_TIME) {
            ledger.faults.push((Fault::Stall, began..began + self.config.tcp_timeout + secs(1)));
        }
    }

    fn draw_duration(&mut self, fault: Fault) -> Duration {
        let window = self.config.link_window.as_millis() as u64;
        let range = match fault {
            Fault::Cut if self.rng.random_ratio(1, 4) => window..3 * window,
            Fault::Cut => 1..window,
            Fault::Stall => 1..RECONNECT_TIMEOUT.as_millis() as u64 + window,
            Fault::Pause => 1..1500,
            Fault::SlowWorker => 1..10_000,
            Fault::Crash => 1..20_000,
            Fault::Deploy | Fault::Rejoin => 1..3000,
            Fault::Reset | Fault::Forget | Fault::StopWorker | Fault::Panic => return Duration::ZERO,
        };
        ms(self.rng.random_range(range))
    }

    async fn apply(&mut self, fault: Fault, index: usize, peer: usize, duration: Duration) {
        let network = self.world.network.clone();
        let process = self.processes[index].clone();
        if matches!(fault, Fault::StopWorker | Fault::Crash | Fault::Deploy) {
            self.ledger.borrow_mut().stopped.insert(process.number);
        }

        match fault {
            Fault::Cut => cut_for(network, addr(index), addr(peer), self.rng.random(), duration),
            Fault::Stall => {
                let set_stalled =
                    move |mute| network.set_link(addr(peer), addr(index), Link { mute, ..Link::default() });
                set_stalled(true);
                spawn(sleep(duration).map(move |()| set_stalled(false)));
            }
            Fault::Reset => network.reset_streams(addr(index), addr(peer)),
            Fault::Pause => {
                network.pause(addr(index));
                spawn(sleep(duration).map(move |()| network.resume(addr(index))));
            }
            Fault::Forget => self.middlebox.forget_connections(),
            Fault::SlowWorker => {
                process.work_time.set(ms(self.rng.random_range(10..2000)));
                let usual = self.plan.work_time;
                spawn(sleep(duration).map(move |()| process.work_time.update(|time| time.min(usual))));
            }
            Fault::StopWorker => process.replace_worker(self.rng.random()),
            Fault::Panic => process.strikes.arm(pick(&mut self.rng, &PANIC_POINTS)),
            Fault::Crash => {
                process.node.shutdown().await;
                self.return_after(index, duration).await;
            }
            Fault::Deploy | Fault::Rejoin => {
                self.leave(fault, index).await;
                self.return_after(index, duration).await;
            }
        }
    }

    async fn leave(&mut self, fault: Fault, index: usize) {
        let process = self.processes[index].clone();
        let timeout = secs(pick(&mut self.rng, &[2, 8, 22]));
        let began = self.ledger.borrow().now();

        let mut drain_delay = Duration::ZERO;
        let report = if fault == Fault::Deploy {
            drain_delay = secs(pick(&mut self.rng, &[0, 2, 2]));
            let shutdown = GracefulShutdown::manual(&process.node)
                .drain_delay(drain_delay)
                .deadline(drain_delay + timeout);
            shutdown.begin();
            shutdown.run(shutdown.stop_serving().map(Ok)).await.ok()
        } else {
            process.node.leave(timeout).await.ok()
        };
        self.story.tell(|| format!("node {index} has left: {report:?}"));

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
