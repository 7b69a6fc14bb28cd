//! Inflicts the faults, and records their victims.

use std::rc::Rc;
use std::time::Duration;

use actix_memberlist::testing::Replica;
use actix_memberlist_services::Keyed;
use futures_util::future::join_all;
use memberlist_tests::campaign::{narrate, pick};
use memberlist_tests::faults::{crash, isolate, lose_hosts, number_of, pause, set_round_trip};
use memberlist_tests::{ms, secs};
use rand::seq::SliceRandom;
use tokio::time::{Instant, sleep, timeout};

use super::campaign::{Campaign, Counters, id};
use super::cart::StartFailure;
use super::ledger::Leave;
use super::plan::{Fault, LONG_LIFETIME, MACHINES, Victims};
use super::release::{Release, StateType};

impl Campaign {
    /// Returns when the fault is over. Replicas may then be missing.
    pub async fn inflict(self: &Rc<Self>, fault: Fault) {
        match fault {
            Fault::Quiet if self.plan.lifetime == LONG_LIFETIME => sleep(secs(5)).await,
            // The lifetime is doubled by some rollouts.
            Fault::Quiet => sleep(self.release.get().lifetime * 9 / 8).await,
            Fault::Rollout { release, starts_first } => self.roll_out(release, starts_first).await,
            Fault::Canary(release, time) => self.run_canary(release, time).await,
            Fault::FailingStarts(failure) => self.fail_starts(failure).await,
            Fault::ScaleDown { round_trip } => {
                let leaving = self.choose(Victims::Half);
                for replica in &leaving {
                    self.set_round_trip(replica, Some(round_trip));
                }
                self.terminate(&leaving).await;
            }
            Fault::StopAll => {
                for replica in self.cluster.replicas() {
                    self.terminate(&[replica]).await;
                }
            }
            Fault::Crash { victims, is_silent } => {
                self.crash(victims, is_silent).await;
                let restart_delay = pick(&mut self.rng.borrow_mut(), &[0, 2, 20]);
                sleep(secs(restart_delay)).await;
            }
            Fault::CrashThenLeave { delay, is_silent } => {
                self.crash(Victims::One, is_silent).await;
                sleep(delay).await;
                self.terminate(&self.choose(Victims::One)).await;
            }
            Fault::CrashThenSurge { delay, is_silent } => {
                self.crash(Victims::One, is_silent).await;
                sleep(delay).await;
                self.start(2, self.release.get()).await;
                self.send_burst(fault).await;
                sleep(secs(10)).await;
                self.terminate(&self.choose(Victims::One)).await;
            }
            Fault::Pause(victims, time) => {
                pause(&self.cluster, &self.choose_faulty(victims), time).await;
            }
            Fault::Block(time) => {
                let blocked = &self.choose_faulty(Victims::One)[0];
                self.cluster.block(number_of(&self.cluster, blocked), time).await;
            }
            Fault::Partition { victims, time, .. } => self.partition(victims, time).await,
            Fault::Slow(round_trip) => self.slow_down(round_trip).await,
        }
    }

    async fn roll_out(self: &Rc<Self>, release: Release, starts_first: bool) {
        self.release.set(release);
        for batch in self.cluster.replicas().chunks(self.plan.replicas.div_ceil(4)) {
            if starts_first {
                self.start(batch.len(), release).await;
                self.terminate(batch).await;
            } else {
                tokio::join!(biased; self.terminate(batch), self.start(batch.len(), release));
            }
        }
    }

    async fn run_canary(self: &Rc<Self>, release: Release, time: Duration) {
        // A canary that cannot read the carts never becomes ready.
        let _ = timeout(secs(5), self.start(1, release)).await;
        let canary = self.cluster.replica(self.plan.replicas);
        if matches!(release.state_type, StateType::Renamed | StateType::Unreadable) {
            self.ledger.borrow_mut().episode.bad_canary = Some(id(canary.node()));
        }

        sleep(time).await;
        self.terminate(&[canary]).await;
    }

    async fn fail_starts(self: &Rc<Self>, failure: StartFailure) {
        let replaced = self.choose(Victims::One);
        self.start_failure.set(Some(failure));
        self.start(1, self.release.get()).await;
        self.terminate(&replaced).await;

        sleep(secs(6)).await;
        self.start_failure.set(None);
    }

    async fn crash(&self, victims: Victims, is_silent: bool) {
        let victims = self.choose_faulty(victims);
        if is_silent {
            lose_hosts(&self.cluster, &victims).await;
        } else {
            crash(&self.cluster, &victims).await;
        }
    }

    async fn partition(&self, victims: Victims, time: Duration) {
        // The majority is not the faulty side.
        let mut chosen = self.choose(victims);
        chosen.truncate(self.plan.replicas / 2);
        self.record_faulty(&chosen);

        isolate(&self.cluster, &chosen);
        sleep(time).await;
        self.cluster.heal();
    }

    async fn slow_down(&self, round_trip: Duration) {
        let lost_before = self.lost_hosts();
        let slow = self.choose_faulty(Victims::One);
        self.set_round_trip(&slow[0], Some(round_trip));

        // Requests that are stuck must have time to fail.
        sleep(secs(40)).await;
        self.set_round_trip(&slow[0], None);
        sleep(round_trip * 2).await;

        // A slow replica is faulty only if its round trip is too long for the failure detector.
        let was_declared_dead = self.lost_hosts() > lost_before;
        let is_too_slow = round_trip > secs(1) || round_trip > ms(500) && was_declared_dead;
        if self.plan.has_wan_preset || !is_too_slow {
            self.ledger.borrow_mut().episode.faulty.clear();
        }
    }

    fn lost_hosts(&self) -> u64 {
        self.cluster.replicas().iter().map(|replica| replica.app::<Keyed>().stats().unwrap().lost_hosts).sum()
    }

    async fn terminate(&self, replicas: &[Replica]) {
        let leaves = replicas.iter().map(async |replica| {
            narrate(|| format!("fault: {replica:?} is told to stop"));
            let before = Counters::of(replica);
            let report = self.cluster.terminate(number_of(&self.cluster, replica), self.plan.grace).await;
            let counted = Counters::of(replica).since(&before).losses;

            narrate(|| format!("fault: {replica:?} has left with {report:?} and {counted:?}"));
            self.ledger.borrow_mut().episode.leaves.push(Leave { node: id(replica.node()), report, counted });
        });
        join_all(leaves).await;
    }

    fn set_round_trip(&self, replica: &Replica, round_trip: Option<Duration>) {
        narrate(|| format!("fault: {replica:?} has the round trip {round_trip:?}"));
        set_round_trip(self.cluster.network(), replica.addr(), round_trip);
    }

    /// Returns random replicas, but never all of them.
    fn choose(&self, victims: Victims) -> Vec<Replica> {
        let all = self.cluster.all_replicas().into_iter().enumerate();
        let mut running: Vec<_> = all.filter(|(_, replica)| replica.node().is_running()).collect();
        running.shuffle(&mut *self.rng.borrow_mut());

        let machine = running[0].0 % MACHINES;
        let is_on_machine = |(number, _): &(usize, Replica)| number % MACHINES == machine;
        match victims {
            Victims::Machine if !running.iter().all(is_on_machine) => running.retain(is_on_machine),
            Victims::One | Victims::Machine => running.truncate(1),
            Victims::Half => running.truncate(running.len().div_ceil(2)),
        }

        running.into_iter().map(|(_, replica)| replica).collect()
    }

    fn choose_faulty(&self, victims: Victims) -> Vec<Replica> {
        let chosen = self.choose(victims);
        self.record_faulty(&chosen);
        chosen
    }

    fn record_faulty(&self, chosen: &[Replica]) {
        narrate(|| format!("fault: affects {chosen:?}"));
        let episode = &mut self.ledger.borrow_mut().episode;
        episode.faulty = chosen.iter().map(|replica| id(replica.node())).collect();
        episode.fault_began = Some(Instant::now());
    }
}
