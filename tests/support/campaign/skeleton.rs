//! The course of every campaign on a `TestCluster`.
//!
//! ```text
//!  draw ──► start ──► audit ──► step, beside traffic ──► audit ──► next step …
//! ```
//!
//! A run ends after the first audit that finds a violation.

use std::cell::{RefCell, RefMut};
use std::fmt::{Debug, Display};
use std::future::pending;
use std::rc::Rc;

use actix_memberlist::testing::{Replica, TestCluster};
use rand::SeedableRng;
use rand::seq::IndexedRandom;

use super::{Findings, Rng, Script, Seeds, Totals, narrate};

/// A test that runs random steps, such as faults and deploys, and checks its properties after each of them.
#[expect(async_fn_in_trait, reason = "a run stays on one thread")]
pub trait Campaign: Sized {
    /// The settings that hold for a whole run.
    type Plan: Clone + Debug;
    /// A run must be valid with any subset of its steps, so that a failure can shrink.
    type Step: Clone + Debug;

    fn draw(rng: &mut Rng) -> (Self::Plan, Vec<Self::Step>);

    /// Starts the replicas.
    async fn start(arena: Arena, plan: Self::Plan) -> Rc<Self>;

    async fn run_step(self: &Rc<Self>, step: Self::Step);

    /// Sends requests during a step, and is cancelled at its end.
    async fn send_traffic(self: &Rc<Self>) {
        pending().await
    }

    /// Waits until the cluster has settled, and checks the properties.
    async fn audit(self: &Rc<Self>);
}

/// The cluster of one run, with its random generator and its findings. Clones refer to the same run.
#[derive(Clone)]
pub struct Arena {
    pub cluster: TestCluster,
    rng: Rc<RefCell<Rng>>,
    findings: Rc<RefCell<Findings>>,
}

impl Arena {
    pub fn new(cluster: TestCluster, rng: Rng) -> Self {
        Self { cluster, rng: Rc::new(RefCell::new(rng)), findings: Rc::default() }
    }

    /// Returns the generator for the choices that depend on the course of the run.
    pub fn rng(&self) -> RefMut<'_, Rng> {
        self.rng.borrow_mut()
    }

    pub fn fail(&self, check: impl Debug, violation: String) {
        narrate(|| format!("{check:?} is violated: {violation}"));
        self.findings.borrow_mut().fail(check, || violation);
    }

    /// Counts an occurrence of a situation that the campaign is meant to cover.
    pub fn count(&self, situation: impl Display) {
        self.findings.borrow_mut().count(situation, 1);
    }

    /// Chooses a replica as a load balancer does, which has not noticed that a replica is paused.
    pub fn ready_replica(&self) -> Option<Replica> {
        let mut replicas = self.cluster.replicas();
        replicas.retain(Replica::is_ready);
        replicas.choose(&mut *self.rng()).cloned()
    }

    pub fn take_findings(&self) -> Findings {
        self.findings.take()
    }
}

impl Seeds {
    /// Runs a campaign for each seed, as [`run_scripts`](Self::run_scripts) does.
    #[track_caller]
    pub fn run_campaign<C: Campaign>(self) -> Totals {
        self.run_scripts(draw::<C>, run::<C>)
    }
}

fn draw<C: Campaign>(seed: u64) -> Script<C::Plan, C::Step> {
    let mut rng = Rng::seed_from_u64(seed);
    let (plan, steps) = C::draw(&mut rng);
    Script { seed, plan, steps, rng }
}

fn run<C: Campaign>(script: Script<C::Plan, C::Step>) -> Findings {
    let Script { seed, plan, steps, rng } = script;
    TestCluster::run(seed, async |cluster| {
        narrate(|| format!("{plan:?}"));
        let arena = Arena::new(cluster, rng);
        let campaign = C::start(arena.clone(), plan).await;
        campaign.audit().await;

        for step in steps {
            if arena.findings.borrow().has_failed() {
                break;
            }
            narrate(|| format!("step: {step:?}"));
            tokio::select! {
                biased;
                () = campaign.run_step(step) => {}
                () = campaign.send_traffic() => {}
            }
            campaign.audit().await;
        }
        arena.take_findings()
    })
}
