//! Runs one seed: forms the cluster, alternates between loads and faults, and audits the ledger.

use std::collections::BTreeSet;
use std::rc::Rc;

use actix_memberlist::Config;
use memberlist_tests::campaign::{Findings, Rng, Script, narrate, put};
use memberlist_tests::middlebox::Middlebox;
use memberlist_tests::{World, secs};
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use super::checks::{self, Check};
use super::faults::Fault;
use super::ledger::{Entry, Ledger, SharedLedger};
use super::messages::Kind;
use super::plan::{Load, Plan, Route};
use super::process::Process;
use super::sender::{Allowance, Sender};
use super::steps::Step;

/// The initial allowance of payload bytes, which is enough to fill both the window and the queue of a type.
const INITIAL_BYTES: usize = 10 << 20;

/// The allowance that each load adds, so that large messages occur throughout a run.
const BYTES_PER_LOAD: usize = 1 << 20;

pub struct Campaign {
    pub rng: Rng,
    pub plan: Plan,
    pub config: Config,
    pub world: World,
    pub middlebox: Middlebox,
    /// The current process of each node.
    pub processes: Vec<Rc<Process>>,
    pub ledger: SharedLedger,
    pub allowance: Rc<Allowance>,
    /// The sending node, receiving node, route and type of all loads so far.
    pub used_paths: BTreeSet<(usize, usize, Route, Kind)>,
}

impl Campaign {
    pub async fn run(script: Script<Plan, Step>) -> Findings {
        let mut campaign = Self::begin(script.seed, script.plan, script.rng).await;
        campaign.allowance.bytes.set(INITIAL_BYTES);
        for step in script.steps {
            campaign.perform(step).await;
        }
        campaign.finish().await
    }

    async fn begin(seed: u64, plan: Plan, rng: Rng) -> Self {
        let nodes = plan.nodes;
        let mut campaign = Self {
            rng,
            config: plan.config(),
            world: World::new(seed, plan.config()).unrecorded(),
            plan,
            middlebox: Middlebox::default(),
            processes: Vec::new(),
            ledger: Ledger::shared(),
            allowance: Rc::default(),
            used_paths: BTreeSet::new(),
        };
        narrate(|| format!("{:?}", campaign.plan));
        campaign.plan.connections.set_window(&campaign.world);

        for index in 0..nodes {
            campaign.start_process(index).await;
        }
        campaign.world.join(1..nodes).await;
        let is_formed = |world: &World| world.nodes.iter().all(|node| node.view().alive().count() == nodes);
        campaign.world.wait_until(secs(30), is_formed).await.expect("the cluster should form");
        campaign
    }

    async fn perform(&mut self, step: Step) {
        narrate(|| format!("{step:?}"));
        match step {
            Step::Start(load) => {
                self.allowance.bytes.update(|bytes| bytes + BYTES_PER_LOAD);
                self.start_load(&load);
            }
            Step::Inject { node, fault, duration } => self.inject(node, fault, duration).await,
            Step::Wait(duration) => sleep(duration).await,
        }
        self.check_queue_limits();
    }

    async fn finish(mut self) -> Findings {
        let recovery = self.recover().await;
        let findings = checks::audit(&mut self.ledger.borrow_mut(), &self.plan, recovery);
        for node in &self.world.nodes {
            node.shutdown().await;
        }
        findings
    }

    /// Starts or restarts a node, without joining the cluster.
    pub async fn start_process(&mut self, index: usize) {
        let builder = self.world.builder(index).rng_seed(self.rng.random());
        let mut builder = self.plan.connections.set_key(builder);
        if self.plan.faults.contains(&Fault::Forget) {
            builder = builder.network(self.middlebox.in_front_of(self.world.network.clone()));
        }
        let process = Process::start(builder, &self.plan, self.ledger.clone()).await;
        process.replace_worker(self.rng.random());

        narrate(|| format!("node {index} starts as process {}", process.number));
        put(&mut self.world.nodes, index, process.node.clone());
        put(&mut self.processes, index, Rc::new(process));
    }

    pub fn start_load(&mut self, load: &Load) {
        self.used_paths.extend(load.kinds.iter().map(|kind| {
            let route = if load.route.carries(*kind) { load.route } else { load.route.direct() };
            (load.from, load.to, route, *kind)
        }));

        let mut task_seeds = Rng::seed_from_u64(load.seed.into());
        for _ in 0..load.tasks {
            let rng = Rng::seed_from_u64(task_seeds.random());
            Sender::spawn(self.processes[load.from].clone(), load.clone(), rng, self.allowance.clone());
        }
    }

    pub fn check_queue_limits(&self) {
        let ledger = &mut *self.ledger.borrow_mut();
        for process in &self.processes {
            // The messages of `do_send` have no limit.
            let size = |entry: &Entry| entry.kind.encoded_size(entry.size);
            let unlimited = ledger
                .entries
                .iter()
                .filter(|entry| entry.from == process.number && entry.route.is_recipient());
            // The reserve is as large as the queue, and an empty queue accepts a message of any size.
            let max_count = 2 * self.config.peer_queue_depth + unlimited.clone().count();
            let unlimited_bytes: usize = unlimited.map(size).sum();
            let is_one_message = |bytes| {
                ledger
                    .entries
                    .iter()
                    .any(|entry| (size(entry)..=size(entry) + unlimited_bytes).contains(&bytes))
            };

            for peer in process.node.peers() {
                let status = peer.status();
                let has_excess_bytes = status.queued_bytes
                    > 2 * self.config.peer_queue_bytes + unlimited_bytes
                    && !is_one_message(status.queued_bytes);
                if has_excess_bytes || status.queued > max_count {
                    ledger.findings.fail(Check::QueueLimits, || format!("{peer:?}: {status:?}"));
                }
            }
        }
    }
}
