//! Runs one cluster through the nights of a plan, and skips the idle hours in between.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use actix_memberlist::testing::{Replica, TestCluster};
use actix_memberlist::{MemberState, NodeId};
use futures_util::future::join_all;
use memberlist_tests::campaign::{narrate, spawn};
use memberlist_tests::faults::isolate;
use memberlist_tests::run_ledger::{Ending, RunRecord};
use memberlist_tests::{ms, secs};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until};

use super::audit::{Audit, Partition};
use super::billing::{Billing, NAME, Storage};
use super::calendar::{AUTUMN_NIGHT, SPRING_NIGHT, occurrence};
use super::plan::{Fault, Moment, Night, Victim, draw_skew, draw_year};

mod operator;

const REPLICAS: usize = 3;

/// Virtual time in which a run must be complete. A scheduler that is stuck fails the test instead of hanging it.
const RECOVERY_TIMEOUT: Duration = secs(600);

/// How often each kind of fault has hit a run.
pub type Hits = BTreeMap<String, u32>;

pub struct Simulation {
    cluster: TestCluster,
    billing: Rc<Billing>,
    audit: Rc<RefCell<Audit>>,
    rng: Xoshiro256PlusPlus,
    /// The task that ends the current partition.
    healing: Option<JoinHandle<()>>,
    hits: Hits,
}

fn id(replica: &Replica) -> NodeId {
    replica.node().view().local().id.clone()
}

impl Simulation {
    pub async fn run(cluster: TestCluster, storage: Storage) -> Hits {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(!cluster.seed());
        let (nights, billing) = (draw_year(&mut rng, storage), Billing::new(storage));
        cluster.start(REPLICAS, billing.app()).await;
        sleep(secs(10)).await;
        let mut simulation =
            Self { cluster, billing, audit: Rc::default(), rng, healing: None, hits: Hits::new() };
        for (number, night) in nights.iter().enumerate() {
            narrate(|| format!("night {number}: {night:?}"));
            if night.is_outage {
                simulation.outage(number, !nights[number + 1].is_outage).await;
            } else if let Some(event) = night.pause {
                simulation.paused_night(number, night, event).await;
            } else {
                simulation.night(number, night).await;
            }
        }
        simulation.hits
    }

    fn hit(&mut self, kind: impl Into<String>) {
        *self.hits.entry(kind.into()).or_default() += 1;
    }

    async fn night(&mut self, number: usize, night: &Night) {
        let (due, earlier_runs) = (occurrence(number), self.billing.ledger.runs().len());
        let behavior = &self.billing.behavior;
        behavior.duration.set(night.duration);
        behavior.obeys_stop.set(night.obeys_stop);
        behavior.panics.set(0);
        behavior.failing.borrow_mut().extend(night.is_failing.then_some(due));
        self.begin_evening(due, night).await;

        let request = night.manual_run.map(|delay| self.request_run(delay));
        let mut disturbed_runs = 0;
        for (moment, fault) in &night.faults {
            self.wait_for(*moment, due, night).await;
            disturbed_runs += u32::from(self.billing.ledger.active().is_some());
            self.inject(*fault).await;
        }
        if disturbed_runs >= 2 {
            self.hit("two faults in a row");
        }
        if disturbed_runs >= 1 && [SPRING_NIGHT, AUTUMN_NIGHT].contains(&number) {
            self.hit(if number == SPRING_NIGHT {
                "fault in the spring night"
            } else {
                "fault in the autumn night"
            });
        }
        if let Some(request) = request {
            self.await_manual_run(request, due).await;
        }
        self.finish_night(number, night.is_failing).await;
        let runs = self.billing.ledger.runs()[earlier_runs..].to_vec();
        runs.iter().for_each(|run| self.note_hits(run));
    }

    /// Sets the clocks, and advances them until the first one is `night.lead` before the occurrence.
    async fn begin_evening(&mut self, due: SystemTime, night: &Night) {
        self.advance_to(due - secs(3600));
        for number in 0..REPLICAS {
            let skew = if night.has_skew { draw_skew(&mut self.rng) } else { 0 };
            self.set_skew(number, skew);
        }
        self.cluster.advance_clocks(self.time_until_next_clock_reaches(due).unwrap() - night.lead - secs(2));
        sleep(secs(2)).await;
    }

    async fn finish_night(&mut self, number: usize, is_failing: bool) {
        let (due, ledger) = (occurrence(number), &self.billing.ledger);
        if let Some(healing) = self.healing.take() {
            healing.await.unwrap();
        }
        let ending = if is_failing { Ending::Failed } else { Ending::Completed };
        let has_ended =
            || ledger.runs().iter().rev().any(|run| run.occurrence == due && run.ending() == Some(ending));
        self.wait_until(&format!("night {number} has a run that is {ending:?}"), due, has_ended).await;
        if !is_failing {
            // If a crash has kept the completion from being recorded, the repeat belongs to this night.
            self.wait_until("the completion is recorded", due, || self.has_recorded_success(due)).await;
        }
        // A replica whose clock is late gets the chance to repeat the occurrence.
        while let Some(time) = self.time_until_next_clock_reaches(due) {
            self.cluster.advance_clocks(time);
        }
        sleep(secs(3)).await;
        self.wait_until("no run is active", due, || ledger.active().is_none()).await;
        sleep(ms(100)).await;
        if is_failing {
            self.audit.borrow_mut().expected_skips.insert(number, "failures");
            self.hit("occurrence skipped after failures");
        } else {
            self.audit.borrow_mut().check(&self.cluster, &self.billing, number);
        }
    }

    fn has_recorded_success(&self, due: SystemTime) -> bool {
        let last_success = |replica: &Replica| replica.node().metrics().schedules.get(NAME)?.last_success;
        // The time is that of the runner's clock, which may have been set back during the run.
        self.cluster.replicas().iter().any(|replica| last_success(replica) > Some(due - secs(2 * 3600)))
    }

    /// Spends a night without replicas. After the last such night they return at noon, and catch up on that night.
    async fn outage(&mut self, number: usize, is_last: bool) {
        let is_graceful = self.rng.random();
        self.stop_all(is_graceful).await;
        if !is_last {
            self.audit.borrow_mut().expected_skips.insert(number, "downtime");
            return self.hit("occurrence skipped in an outage");
        }
        self.advance_to(occurrence(number) + secs(10 * 3600));
        self.billing.behavior.panics.set(0);
        self.cluster.start(REPLICAS, self.billing.app()).await;
        self.finish_night(number, false).await;
        self.hit("catch-up run after an outage");
    }

    async fn stop_all(&self, is_graceful: bool) {
        if is_graceful {
            let replicas = (0..self.cluster.replicas().len()).rev();
            join_all(replicas.map(|number| self.cluster.terminate(number, secs(5)))).await;
        }
        while !self.cluster.replicas().is_empty() {
            self.cluster.kill(0).await;
        }
    }

    async fn wait_for(&self, moment: Moment, due: SystemTime, night: &Night) {
        if moment == Moment::Immediately {
            return;
        }
        // An earlier fault may have outlasted the last run of this night.
        let ledger = &self.billing.ledger;
        let is_over = || {
            let is_last = |run: &RunRecord| run.is_complete() || run.ending() == Some(Ending::Failed);
            ledger.runs().iter().rev().take_while(|run| run.occurrence == due).any(is_last)
        };
        self.wait_until("a run starts", due, || ledger.active().is_some() || is_over()).await;
        let Some(RunRecord { start, .. }) = ledger.active() else { return };
        match moment {
            Moment::Immediately => {}
            Moment::DuringRun(percent) => sleep_until(start + night.duration * percent / 100).await,
            Moment::AfterRun(delay) => sleep_until(start + night.duration + delay).await,
        }
    }

    /// Waits for a condition. While no run is active, skips the minutes in which late clocks approach `due`.
    async fn wait_until(&self, what: &str, due: SystemTime, condition: impl Fn() -> bool) {
        let (deadline, mut idle_since) = (Instant::now() + RECOVERY_TIMEOUT, Instant::now());
        while !condition() {
            assert!(
                Instant::now() < deadline,
                "timed out waiting until {what}: {:?}",
                self.billing.ledger.runs().last()
            );
            if self.billing.ledger.active().is_some() {
                idle_since = Instant::now();
            } else if idle_since.elapsed() > secs(5) {
                let time = self.time_until_next_clock_reaches(due).unwrap_or_default();
                // A nearer occurrence is reached in virtual time, which keeps the drawn lead.
                if time > secs(20) {
                    self.cluster.advance_clocks(time - secs(2));
                }
                idle_since = Instant::now();
            }
            sleep(ms(100)).await;
        }
    }

    async fn inject(&mut self, fault: Fault) {
        let active = self.billing.ledger.active();
        narrate(|| format!("{fault:?}, during {active:?}"));
        let is_runner = |replica: &Replica| active.as_ref().is_some_and(|run| run.replica == id(replica));
        match fault {
            Fault::Deploy => self.deploy().await,
            Fault::Panics(count) => self.billing.behavior.panics.set(count),
            Fault::Crash(victim, downtime) => {
                let (number, replica) = self.choose(victim);
                if is_runner(&replica) {
                    self.hit("crash of the runner");
                }
                self.audit.borrow_mut().crashes.push((id(&replica), Instant::now()));
                self.cluster.kill(number).await;
                sleep(downtime).await;
                self.cluster.start(1, self.billing.app()).await;
            }
            Fault::Partition { victim, duration, cuts_lease_store } => {
                if let Some(healing) = self.healing.take() {
                    healing.await.unwrap();
                }
                let (number, replica) = self.choose(victim);
                if self.billing.ledger.active().is_some_and(|run| run.replica == id(&replica)) {
                    self.hit(if cuts_lease_store {
                        "partition from peers and lease store"
                    } else {
                        "partition from peers"
                    });
                }
                self.isolate(number, duration, cuts_lease_store);
            }
            Fault::ClockStep(victim, skew) => {
                let (number, replica) = self.choose(victim);
                if is_runner(&replica) {
                    self.hit("clock step of the runner");
                }
                self.set_skew(number, skew);
            }
        }
    }

    async fn deploy(&mut self) {
        let mut deploy = self.cluster.random_deploy();
        // Longer delays would only add idle time.
        deploy.ready_delay = deploy.ready_delay.min(secs(5));
        narrate(|| format!("{deploy:?}"));
        let (start, active) = (Instant::now(), self.billing.ledger.active());
        let reports = self.cluster.deploy(&deploy, self.billing.app()).await;
        narrate(|| format!("deployed: {reports:?}"));
        let running: Vec<_> = self.cluster.replicas().iter().map(id).collect();
        let Some(run) = active.filter(|run| !running.contains(&run.replica)) else { return };
        let is_same = |other: &&RunRecord| other.start == run.start && other.replica == run.replica;
        let end = self.billing.ledger.runs().iter().rev().find(is_same).and_then(|run| run.end);
        match end {
            Some((_, Ending::Interrupted)) => {
                self.hit(format!("{:?} deploy that interrupts a run", deploy.order))
            }
            Some((end, Ending::Completed)) if end > start => {
                self.hit(format!("{:?} deploy that lets a run finish", deploy.order));
            }
            _ => {}
        }
    }

    fn isolate(&mut self, number: usize, duration: Duration, cuts_lease_store: bool) {
        let others: Vec<_> = (0..REPLICAS).filter(|other| *other != number).collect();
        let majority = others.iter().map(|other| id(&self.cluster.replica(*other))).collect();
        self.audit.borrow_mut().partitions.push(Partition {
            start: Instant::now(),
            end: None,
            majority,
            cuts_lease_store,
        });
        isolate(&self.cluster, &[self.cluster.replica(number)]);
        if cuts_lease_store {
            self.billing.cut_from_lease_store.borrow_mut().push(self.cluster.replica(number).addr());
        }
        let (cluster, billing, audit) = (self.cluster.clone(), self.billing.clone(), self.audit.clone());
        self.healing = Some(spawn(async move {
            sleep(duration).await;
            cluster.heal();
            billing.cut_from_lease_store.take();
            narrate(|| "the network is healed".into());
            wait_until_reunited(&cluster).await;
            narrate(|| "the replicas are reunited".into());
            audit.borrow_mut().partitions.last_mut().unwrap().end = Some(Instant::now());
        }));
    }

    fn choose(&mut self, victim: Victim) -> (usize, Replica) {
        let runner = self.billing.ledger.runs().last().map(|run| run.replica.clone());
        let is_chosen = |replica: &Replica| victim == Victim::Runner && Some(id(replica)) == runner;
        let number = self.cluster.replicas().iter().position(is_chosen);
        let number = number.unwrap_or_else(|| self.rng.random_range(0..REPLICAS));
        (number, self.cluster.replica(number))
    }

    fn note_hits(&mut self, run: &RunRecord) {
        if run.ending() == Some(Ending::Panicked) {
            self.hit("panic");
        }
        let mut replicas = self.cluster.replicas().into_iter();
        let Some(clock) =
            replicas.find(|replica| id(replica) == run.replica).map(|runner| runner.node().now())
        else {
            return;
        };
        match clock.duration_since(self.cluster.now()).map_err(|behind| behind.duration()) {
            Ok(ahead) if ahead > secs(120) => self.hit("runner whose clock is minutes ahead"),
            Err(behind) if behind > secs(120) => self.hit("runner whose clock is minutes behind"),
            _ => {}
        }
    }

    fn set_skew(&self, number: usize, seconds: i64) {
        let (now, error) = (self.cluster.now(), secs(seconds.unsigned_abs()));
        narrate(|| format!("the clock of {} is off by {seconds} s", id(&self.cluster.replica(number))));
        self.cluster.set_clock(number, if seconds < 0 { now - error } else { now + error });
    }

    fn advance_to(&self, time: SystemTime) {
        self.cluster.advance_clocks(time.duration_since(self.cluster.now()).unwrap());
    }

    /// Returns `None` if all clocks have reached the time.
    fn time_until_next_clock_reaches(&self, time: SystemTime) -> Option<Duration> {
        let replicas = self.cluster.replicas();
        let remaining = replicas.iter().filter_map(|replica| time.duration_since(replica.node().now()).ok());
        remaining.filter(|remaining| !remaining.is_zero()).min()
    }
}

/// Waits until each replica sees all others as alive.
async fn wait_until_reunited(cluster: &TestCluster) {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    loop {
        let replicas = cluster.replicas();
        let sees_all = |replica: &Replica| {
            let view = replica.node().view();
            let is_alive = |id: NodeId| {
                view.get(id.name()).is_some_and(|peer| peer.id == id && peer.state == MemberState::Alive)
            };
            replicas.iter().map(id).all(is_alive)
        };
        if replicas.iter().all(sees_all) {
            return;
        }
        assert!(Instant::now() < deadline, "the replicas stay apart after a partition: {replicas:?}");
        sleep(ms(200)).await;
    }
}
