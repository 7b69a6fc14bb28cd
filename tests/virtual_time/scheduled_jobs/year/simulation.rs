//! Runs one cluster through the nights of a plan, and skips the idle hours in between.
//!
//! A "hit" is a fault that has affected a run. The hits are counted to show what the test has covered.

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

/// An occurrence whose first attempt is later than this is a catch-up run.
const CATCH_UP_DELAY: Duration = secs(60);

/// Virtual time in which the retries of an occurrence must end. Their backoffs add up to 14 minutes.
const RETRIES_TIMEOUT: Duration = secs(1800);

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
        let nights = draw_year(&mut rng, storage);

        let billing = Billing::new(storage);
        cluster.start(REPLICAS, billing.app()).await;
        sleep(secs(10)).await;

        let mut simulation =
            Self { cluster, billing, audit: Rc::default(), rng, healing: None, hits: Hits::new() };
        for (number, night) in nights.iter().enumerate() {
            narrate(|| format!("night {number}: {night:?}"));
            if night.is_outage {
                let is_last = !nights[number + 1].is_outage;
                simulation.outage(number, is_last).await;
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
        let due = occurrence(number);
        let earlier_runs = self.billing.ledger.runs().len();

        let behavior = &self.billing.behavior;
        behavior.duration.set(night.duration);
        behavior.obeys_stop.set(night.obeys_stop);
        behavior.panics.set(0);
        if night.is_failing {
            behavior.failing.borrow_mut().insert(due);
        }
        self.begin_evening(due, night).await;

        let manual_request = night.manual_run.map(|delay| self.request_run(delay));
        self.inject_faults(number, night).await;
        if let Some(request) = manual_request {
            self.await_manual_run(request, due).await;
        }

        let ending = if night.is_failing { Ending::Failed } else { Ending::Completed };
        self.finish_night(number, ending).await;
        let runs = self.billing.ledger.runs()[earlier_runs..].to_vec();
        for run in &runs {
            self.note_hits(run);
        }
    }

    /// Sets the clocks, and advances them until the first one is `night.lead` before the occurrence.
    async fn begin_evening(&mut self, due: SystemTime, night: &Night) {
        self.advance_to(due - secs(3600));
        for number in 0..REPLICAS {
            let skew = if night.has_skew { draw_skew(&mut self.rng) } else { 0 };
            self.set_skew(number, skew);
        }

        let time_until_due = self.time_until_next_clock_reaches(due).unwrap();
        self.cluster.advance_clocks(time_until_due - night.lead - secs(2));
        sleep(secs(2)).await;
    }

    async fn inject_faults(&mut self, number: usize, night: &Night) {
        let mut disturbed_runs = 0;
        for (moment, fault) in &night.faults {
            self.wait_for(*moment, occurrence(number), night).await;
            if self.billing.ledger.active().is_some() {
                disturbed_runs += 1;
            }
            self.inject(*fault).await;
        }

        if disturbed_runs >= 2 {
            self.hit("two faults in a row");
        }
        if disturbed_runs >= 1 {
            match number {
                SPRING_NIGHT => self.hit("fault in the spring night"),
                AUTUMN_NIGHT => self.hit("fault in the autumn night"),
                _ => {}
            }
        }
    }

    /// Waits until a run of this night has the expected ending and the cluster is idle, and then audits it.
    async fn finish_night(&mut self, number: usize, ending: Ending) {
        self.await_healing().await;

        let due = occurrence(number);
        let ledger = &self.billing.ledger;
        let has_ended =
            || ledger.runs().iter().rev().any(|run| run.occurrence == due && run.ending() == Some(ending));
        self.wait_until(&format!("night {number} has a run that is {ending:?}"), due, has_ended).await;
        if ending == Ending::Completed {
            // If a crash has kept the completion from being recorded, the repeat belongs to this night.
            self.wait_until("the completion is recorded", due, || self.has_recorded_success(due)).await;
        }

        // A replica whose clock is late gets the chance to repeat the occurrence.
        self.advance_all_clocks_to(due);
        sleep(secs(3)).await;
        self.wait_until("no run is active", due, || ledger.active().is_none()).await;
        sleep(ms(100)).await;

        if ending == Ending::Failed {
            self.audit.borrow_mut().expected_skips.insert(number, "failures");
            self.hit("occurrence skipped after failures");
            self.await_retries_of_catch_up_run(due).await;
        } else {
            self.audit.borrow_mut().check(&self.cluster, &self.billing, number);
        }
    }

    /// The next occurrence does not end the retries of a catch-up run. They would end long before it, so they must not
    /// be skipped with the idle hours.
    async fn await_retries_of_catch_up_run(&self, due: SystemTime) {
        let first_attempt =
            self.billing.ledger.runs().iter().find(|run| run.occurrence == due).unwrap().clock;
        if first_attempt <= due + CATCH_UP_DELAY {
            return;
        }

        let deadline = Instant::now() + RETRIES_TIMEOUT;
        while !self.audit.borrow_mut().has_counted_failures(&self.cluster) {
            assert!(
                Instant::now() < deadline,
                "the retries continue: {:?}",
                self.billing.ledger.runs().last()
            );
            sleep(secs(5)).await;
        }
    }

    /// Waits for the end of the current partition, if there is one.
    async fn await_healing(&mut self) {
        if let Some(healing) = self.healing.take() {
            healing.await.unwrap();
        }
    }

    fn has_recorded_success(&self, due: SystemTime) -> bool {
        let last_success = |replica: &Replica| replica.node().metrics().schedules.get(NAME)?.last_success;
        // The time is that of the runner's clock, which may have been set back during the run.
        let earliest = due - secs(2 * 3600);
        self.cluster.replicas().iter().any(|replica| last_success(replica) > Some(earliest))
    }

    /// Spends a night without replicas. After the last such night they return at noon, and catch up on that night.
    async fn outage(&mut self, number: usize, is_last: bool) {
        let is_graceful = self.rng.random();
        self.stop_all(is_graceful).await;
        if !is_last {
            self.audit.borrow_mut().expected_skips.insert(number, "downtime");
            self.hit("occurrence skipped in an outage");
            return;
        }

        self.advance_to(occurrence(number) + secs(10 * 3600));
        self.billing.behavior.panics.set(0);
        self.cluster.start(REPLICAS, self.billing.app()).await;
        self.finish_night(number, Ending::Completed).await;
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
    async fn wait_until(&self, description: &str, due: SystemTime, condition: impl Fn() -> bool) {
        let ledger = &self.billing.ledger;
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        let mut idle_since = Instant::now();
        while !condition() {
            assert!(
                Instant::now() < deadline,
                "timed out waiting until {description}: {:?}",
                ledger.runs().last()
            );

            if ledger.active().is_some() {
                idle_since = Instant::now();
            } else if idle_since.elapsed() > secs(5) {
                let time_until_due = self.time_until_next_clock_reaches(due).unwrap_or_default();
                // A nearer occurrence is reached in virtual time, which keeps the drawn lead.
                if time_until_due > secs(20) {
                    self.cluster.advance_clocks(time_until_due - secs(2));
                }
                idle_since = Instant::now();
            }
            sleep(ms(100)).await;
        }
    }

    async fn inject(&mut self, fault: Fault) {
        narrate(|| format!("{fault:?}, during {:?}", self.billing.ledger.active()));
        match fault {
            Fault::Deploy => self.deploy().await,
            Fault::Panics(count) => self.billing.behavior.panics.set(count),
            Fault::Crash(victim, downtime) => {
                let number = self.choose(victim, "crash of the runner");
                self.crash(number, downtime).await;
            }
            Fault::Partition { victim, duration, cuts_lease_store } => {
                self.await_healing().await;
                let hit = if cuts_lease_store {
                    "partition from peers and lease store"
                } else {
                    "partition from peers"
                };
                let number = self.choose(victim, hit);
                self.isolate(number, duration, cuts_lease_store);
            }
            Fault::ClockStep(victim, skew) => {
                let number = self.choose(victim, "clock step of the runner");
                self.set_skew(number, skew);
            }
        }
    }

    /// Returns the number of the victim's replica. Counts `hit` if that replica is running the job.
    fn choose(&mut self, victim: Victim, hit: &str) -> usize {
        let preferred = match victim {
            Victim::Runner => self.billing.ledger.runs().last().and_then(|run| self.runner_of(run)),
            Victim::Any => None,
        };
        let number = preferred.unwrap_or_else(|| self.rng.random_range(0..REPLICAS));

        let active_runner = self.billing.ledger.active().and_then(|run| self.runner_of(&run));
        if active_runner == Some(number) {
            self.hit(hit);
        }
        number
    }

    /// Returns the number of the replica that has started a run, or `None` if that replica has ended.
    fn runner_of(&self, run: &RunRecord) -> Option<usize> {
        self.cluster.replicas().iter().position(|replica| id(replica) == run.replica)
    }

    async fn deploy(&mut self) {
        let mut deploy = self.cluster.random_deploy();
        // Longer delays would only add idle time.
        deploy.ready_delay = deploy.ready_delay.min(secs(5));
        narrate(|| format!("{deploy:?}"));

        let deploy_start = Instant::now();
        let active_run = self.billing.ledger.active();
        let reports = self.cluster.deploy(&deploy, self.billing.app()).await;
        narrate(|| format!("deployed: {reports:?}"));

        // The deploy has hit a run only if it has replaced the runner.
        let Some(run) = active_run else { return };
        if self.runner_of(&run).is_some() {
            return;
        }

        let is_same_run = |other: &&RunRecord| other.start == run.start && other.replica == run.replica;
        let end = self.billing.ledger.runs().iter().rfind(is_same_run).and_then(|run| run.end);
        match end {
            Some((_, Ending::Interrupted)) => {
                self.hit(format!("{:?} deploy that interrupts a run", deploy.order));
            }
            Some((end, Ending::Completed)) if end > deploy_start => {
                self.hit(format!("{:?} deploy that lets a run finish", deploy.order));
            }
            _ => {}
        }
    }

    /// Kills a replica, and replaces it after `downtime`.
    async fn crash(&self, number: usize, downtime: Duration) {
        let victim = id(&self.cluster.replica(number));
        self.audit.borrow_mut().crashes.push((victim, Instant::now()));
        self.cluster.kill(number).await;

        sleep(downtime).await;
        self.cluster.start(1, self.billing.app()).await;
    }

    /// Cuts a replica off from its peers, and starts the task that heals the network after `duration`.
    fn isolate(&mut self, number: usize, duration: Duration, cuts_lease_store: bool) {
        let peers = (0..REPLICAS).filter(|peer| *peer != number);
        let majority = peers.map(|peer| id(&self.cluster.replica(peer))).collect();
        let partition = Partition { start: Instant::now(), end: None, majority, cuts_lease_store };
        self.audit.borrow_mut().partitions.push(partition);

        isolate(&self.cluster, &[self.cluster.replica(number)]);
        if cuts_lease_store {
            let addr = self.cluster.replica(number).addr();
            self.billing.cut_from_lease_store.borrow_mut().push(addr);
        }

        let cluster = self.cluster.clone();
        let billing = self.billing.clone();
        let audit = self.audit.clone();
        self.healing = Some(spawn(async move {
            sleep(duration).await;
            cluster.heal();
            billing.cut_from_lease_store.borrow_mut().clear();
            narrate(|| "the network is healed".into());

            wait_until_reunited(&cluster).await;
            narrate(|| "the replicas are reunited".into());
            audit.borrow_mut().partitions.last_mut().unwrap().end = Some(Instant::now());
        }));
    }

    /// Counts the hits that a finished run shows: a panic, and a runner with a wrong clock.
    fn note_hits(&mut self, run: &RunRecord) {
        if run.ending() == Some(Ending::Panicked) {
            self.hit("panic");
        }

        let Some(runner) = self.runner_of(run) else { return };
        let runner_time = self.cluster.node(runner).now();
        let correct_time = self.cluster.now();
        if runner_time > correct_time + secs(120) {
            self.hit("runner whose clock is minutes ahead");
        } else if runner_time < correct_time - secs(120) {
            self.hit("runner whose clock is minutes behind");
        }
    }

    /// Sets a replica's clock to this many seconds from the correct time.
    fn set_skew(&self, number: usize, seconds: i64) {
        narrate(|| format!("the clock of {} is off by {seconds} s", id(&self.cluster.replica(number))));
        let now = self.cluster.now();
        let error = secs(seconds.unsigned_abs());
        let skewed_time = if seconds < 0 { now - error } else { now + error };
        self.cluster.set_clock(number, skewed_time);
    }

    /// Advances the clocks until a correct clock shows `time`.
    fn advance_to(&self, time: SystemTime) {
        self.cluster.advance_clocks(time.duration_since(self.cluster.now()).unwrap());
    }

    /// Advances the clocks until even the one that is furthest behind has reached `time`.
    fn advance_all_clocks_to(&self, time: SystemTime) {
        while let Some(remaining) = self.time_until_next_clock_reaches(time) {
            self.cluster.advance_clocks(remaining);
        }
    }

    /// Returns `None` if all clocks have reached the time.
    fn time_until_next_clock_reaches(&self, time: SystemTime) -> Option<Duration> {
        let replicas = self.cluster.replicas();
        let remaining = replicas.iter().filter_map(|replica| time.duration_since(replica.node().now()).ok());
        remaining.filter(|remaining| !remaining.is_zero()).min()
    }
}

fn sees_alive(observer: &Replica, peer: &Replica) -> bool {
    let peer_id = id(peer);
    let view = observer.node().view();
    view.get(peer_id.name()).is_some_and(|member| member.id == peer_id && member.state == MemberState::Alive)
}

/// Waits until each replica sees all others as alive.
async fn wait_until_reunited(cluster: &TestCluster) {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    loop {
        let replicas = cluster.replicas();
        let sees_all = |observer: &Replica| replicas.iter().all(|peer| sees_alive(observer, peer));
        if replicas.iter().all(sees_all) {
            return;
        }
        assert!(Instant::now() < deadline, "the replicas stay apart after a partition: {replicas:?}");
        sleep(ms(200)).await;
    }
}
