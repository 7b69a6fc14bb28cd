//! A randomized campaign for claims. Every replica competes for a singleton task and a singleton actor, and the same
//! [checks](Check) apply to both.
//!
//! # Excuses
//!
//! A singleton may have two holders during a partition or a pause, and until the cluster has healed.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use actix_memberlist::testing::{Replica, TestCluster};
use actix_memberlist::{Cluster, ReadinessCheck};
use memberlist_tests::campaign::{Findings, Rng, Script, by_tier, narrate, pick, seeds, spawn};
use memberlist_tests::{faults, secs};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use super::{Form, Singletons, start_services};

/// Long enough for a graceful move. It is shorter than the drain delay of a shutdown.
const MOVE_TIME: Duration = secs(2);

/// Long enough to detect a failure, or to merge after a partition.
const RECOVERY_TIME: Duration = secs(60);

const SEEDS: u64 = 40;

#[derive(Debug)]
#[expect(dead_code, reason = "the form is part of the name of a failed check")]
enum Check {
    /// No turn begins before the previous turn has ended.
    NoOverlap(Form),
    /// After each step, exactly one replica holds the singleton.
    OneHolder(Form),
    /// A replica that is drained, stopping or never ready leaves the singleton to a better replica.
    BestReplica(Form),
}

/// Each step except `Deploy` strikes a replica that holds a singleton.
#[derive(Clone, Copy, Debug)]
enum Step {
    Deploy,
    Drain,
    Terminate,
    /// The process keeps running after its node has left.
    Leave,
    /// The holder terminates beside a replica that is never ready.
    BrokenRelease,
    Crash,
    Pause(Duration),
    Partition(Duration),
}

struct Campaign {
    cluster: TestCluster,
    /// The candidates of every process that has started, with its node.
    candidates: RefCell<Vec<(Cluster, Rc<Singletons>)>>,
    may_overlap: Cell<bool>,
    findings: RefCell<Findings>,
}

impl Campaign {
    fn release(self: &Rc<Self>, is_healthy: bool) -> impl AsyncFn(Cluster) + use<> {
        let campaign = self.clone();
        async move |node: Cluster| {
            node.add_readiness_check(ReadinessCheck::new("the database", move || is_healthy));
            let services = start_services(&node).await;
            let singletons = Rc::<Singletons>::default();
            campaign.candidates.borrow_mut().push((node, singletons.clone()));

            let campaign = campaign.clone();
            spawn(async move { singletons.compete(&services, |form| campaign.on_turn(form)).await });
        }
    }

    /// Returns the names of the replicas that hold a singleton.
    fn holders(&self, form: Form) -> Vec<String> {
        let candidates = self.candidates.borrow();
        let holders = candidates.iter().filter(|(_, singletons)| singletons.holds(form));
        holders.map(|(node, _)| name(node)).collect()
    }

    fn on_turn(&self, form: Form) {
        let holders = self.holders(form);
        narrate(|| format!("{form:?} begins a turn; its holders are {holders:?}"));

        let mut findings = self.findings.borrow_mut();
        findings.count(format!("turns of {form:?}"), 1);
        if holders.len() > 1 && !self.may_overlap.get() {
            findings.fail(Check::NoOverlap(form), || format!("the holders are {holders:?}"));
        }
    }

    /// Checks that each singleton has one holder, which is not the `ineligible` replica.
    fn audit(&self, ineligible: Option<&Replica>) {
        let mut findings = self.findings.borrow_mut();
        for form in Form::ALL {
            let holders = self.holders(form);
            if holders.len() != 1 {
                findings.fail(Check::OneHolder(form), || format!("the holders are {holders:?}"));
            }
            if ineligible.is_some_and(|replica| holders.contains(&name(replica.node()))) {
                findings.fail(Check::BestReplica(form), || format!("{holders:?} is ineligible"));
            }
        }
    }

    async fn run_step(self: &Rc<Self>, step: Step, victim: Replica) {
        let cluster = &self.cluster;
        let number = faults::number_of(cluster, &victim);
        match step {
            Step::Deploy => drop(cluster.deploy(&cluster.random_deploy(), self.release(true)).await),
            Step::Drain => {
                cluster.drain(number).await;
                self.audit_after_move(&victim).await;
                cluster.undrain(number).await;
            }
            Step::Terminate => {
                tokio::join!(cluster.terminate(number, secs(30)), self.audit_after_move(&victim));
            }
            Step::Leave => {
                victim.node().leave(secs(5)).await.unwrap();
                self.audit_after_move(&victim).await;
                cluster.kill(number).await;
            }
            Step::BrokenRelease => self.terminate_beside_broken_replica(number).await,
            Step::Crash => {
                cluster.kill(number).await;
                sleep(RECOVERY_TIME).await;
            }
            Step::Pause(duration) => self.recover_from(cluster.pause(number, duration)).await,
            Step::Partition(duration) => {
                faults::isolate(cluster, &[victim]);
                self.recover_from(sleep(duration)).await;
            }
        }
    }

    async fn audit_after_move(&self, old_holder: &Replica) {
        sleep(MOVE_TIME).await;
        self.audit(Some(old_holder));
    }

    async fn terminate_beside_broken_replica(self: &Rc<Self>, number: usize) {
        let cluster = &self.cluster;
        tokio::select! {
            biased;
            () = cluster.start(1, self.release(false)) => unreachable!("the broken replica has become ready"),
            () = sleep(secs(10)) => {}
        }
        let broken = cluster.replicas().pop().unwrap();

        cluster.terminate(number, secs(30)).await;
        self.audit_after_move(&broken).await;
        faults::crash(cluster, &[broken]).await;
        sleep(RECOVERY_TIME).await;
    }

    async fn recover_from(&self, fault: impl Future<Output = ()>) {
        self.may_overlap.set(true);
        fault.await;
        self.cluster.heal();
        sleep(RECOVERY_TIME).await;
        self.may_overlap.set(false);
    }
}

fn name(node: &Cluster) -> String {
    node.view().local().name().to_owned()
}

/// Draws the number of replicas, and the steps.
fn draw(seed: u64) -> Script<usize, Step> {
    use Step::{BrokenRelease, Crash, Deploy, Drain, Leave, Partition, Pause, Terminate};

    let mut rng = Rng::seed_from_u64(seed);
    let replica_count = rng.random_range(2..=5);
    let mut draw_step = || {
        let duration = pick(&mut rng, &[secs(2), secs(15), secs(60)]);
        let steps = [
            Deploy,
            Deploy,
            Drain,
            Terminate,
            Leave,
            BrokenRelease,
            Crash,
            Pause(duration),
            Partition(duration),
        ];
        pick(&mut rng, &steps)
    };
    let steps = (0..5).map(|_| draw_step()).collect();
    Script { seed, plan: replica_count, steps, rng }
}

async fn run(cluster: TestCluster, script: Script<usize, Step>) -> Findings {
    let Script { plan: replica_count, steps, mut rng, .. } = script;
    let campaign = Rc::new(Campaign {
        cluster: cluster.clone(),
        candidates: RefCell::default(),
        may_overlap: Cell::new(false),
        findings: RefCell::default(),
    });
    let settle = async || {
        cluster.start(replica_count - cluster.replicas().len(), campaign.release(true)).await;
        sleep(secs(5)).await;
        campaign.audit(None);
    };

    settle().await;
    for step in steps {
        let holders = Form::ALL.map(|form| campaign.holders(form)).concat();
        let mut victims = cluster.replicas();
        victims.retain(|replica| holders.contains(&name(replica.node())));
        let Some(victim) = victims.choose(&mut rng) else { break };

        narrate(|| format!("{step:?} strikes {}", name(victim.node())));
        campaign.run_step(step, victim.clone()).await;
        settle().await;
    }
    campaign.findings.take()
}

#[test]
fn tasks_and_actors_have_one_holder_on_the_best_replica_under_random_deploys_and_faults() {
    let run_script = |script: Script<usize, Step>| {
        TestCluster::run(script.seed, async |cluster| run(cluster, script).await)
    };
    let totals = seeds(0..by_tier(16, SEEDS, 2000)).run_scripts(draw, run_script);
    totals.assert_covered(SEEDS, ["turns of Task", "turns of Actor"]);
}
