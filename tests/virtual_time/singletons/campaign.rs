//! A randomized campaign for claims. Every replica competes for a singleton task and a singleton actor, and the same
//! [checks](Check) apply to both.
//!
//! # Excuses
//!
//! A singleton may have two holders during a partition or a pause, and until the cluster has healed.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use actix_memberlist::testing::Replica;
use actix_memberlist::{Cluster, ReadinessCheck};
use memberlist_tests::campaign::{Arena, Campaign, Rng, by_tier, narrate, pick, seeds, spawn};
use memberlist_tests::{faults, secs};
use rand::RngExt;
use rand::seq::IndexedRandom;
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

struct Claims {
    arena: Arena,
    replica_count: usize,
    /// The candidates of every process that has started, with its node.
    candidates: RefCell<Vec<(Cluster, Rc<Singletons>)>>,
    may_overlap: Cell<bool>,
}

impl Claims {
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

        self.arena.count(format!("turns of {form:?}"));
        if holders.len() > 1 && !self.may_overlap.get() {
            self.arena.fail(Check::NoOverlap(form), format!("the holders are {holders:?}"));
        }
    }

    /// Checks that each singleton has one holder, which is not the `ineligible` replica.
    fn check_holders(&self, ineligible: Option<&Replica>) {
        for form in Form::ALL {
            let holders = self.holders(form);
            if holders.len() != 1 {
                self.arena.fail(Check::OneHolder(form), format!("the holders are {holders:?}"));
            }
            if ineligible.is_some_and(|replica| holders.contains(&name(replica.node()))) {
                self.arena.fail(Check::BestReplica(form), format!("{holders:?} is ineligible"));
            }
        }
    }

    async fn strike(self: &Rc<Self>, step: Step, victim: Replica) {
        let cluster = &self.arena.cluster;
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
        self.check_holders(Some(old_holder));
    }

    async fn terminate_beside_broken_replica(self: &Rc<Self>, number: usize) {
        let cluster = &self.arena.cluster;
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
        self.arena.cluster.heal();
        sleep(RECOVERY_TIME).await;
        self.may_overlap.set(false);
    }
}

fn name(node: &Cluster) -> String {
    node.view().local().name().to_owned()
}

impl Campaign for Claims {
    /// The number of replicas.
    type Plan = usize;
    type Step = Step;

    fn draw(rng: &mut Rng) -> (usize, Vec<Step>) {
        use Step::*;

        let replica_count = rng.random_range(2..=5);
        let draw_step = |_| {
            let time = pick(rng, &[secs(2), secs(15), secs(60)]);
            pick(
                rng,
                &[
                    Deploy,
                    Deploy,
                    Drain,
                    Terminate,
                    Leave,
                    BrokenRelease,
                    Crash,
                    Pause(time),
                    Partition(time),
                ],
            )
        };
        (replica_count, (0..5).map(draw_step).collect())
    }

    async fn start(arena: Arena, replica_count: usize) -> Rc<Self> {
        Rc::new(Self { arena, replica_count, candidates: RefCell::default(), may_overlap: Cell::new(false) })
    }

    async fn run_step(self: &Rc<Self>, step: Step) {
        let holders = Form::ALL.map(|form| self.holders(form)).concat();
        let mut victims = self.arena.cluster.replicas();
        victims.retain(|replica| holders.contains(&name(replica.node())));
        let victim = victims.choose(&mut *self.arena.rng()).expect("the audit has found holders");

        narrate(|| format!("the victim is {}", name(victim.node())));
        self.strike(step, victim.clone()).await;
    }

    async fn audit(self: &Rc<Self>) {
        let cluster = &self.arena.cluster;
        cluster.start(self.replica_count - cluster.replicas().len(), self.release(true)).await;
        sleep(secs(5)).await;
        self.check_holders(None);
    }
}

#[test]
fn tasks_and_actors_have_one_holder_on_the_best_replica_under_random_deploys_and_faults() {
    let totals = seeds(0..by_tier(16, SEEDS, 2000)).run_campaign::<Claims>();
    totals.assert_covered(SEEDS, ["turns of Task", "turns of Actor"]);
}
