//! Runs one seed: forms the cluster, alternates between loads and faults, and audits the ledger.

use std::collections::BTreeSet;
use std::rc::Rc;

use actix_memberlist::Config;
use memberlist_tests::campaign::{Story, put};
use memberlist_tests::middlebox::Middlebox;
use memberlist_tests::{World, ms, secs};
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use super::checks::{self, Check, Findings};
use super::faults::Fault;
use super::ledger::{Entry, Ledger, SharedLedger};
use super::messages::Kind;
use super::plan::{Load, Plan, Rng, Route, pick};
use super::process::Process;
use super::sender::{Allowance, Sender};

/// The initial allowance of payload bytes, which is enough to fill both the window and the queue of a type.
const INITIAL_BYTES: usize = 10 << 20;

/// The allowance that each step adds, so that large messages occur throughout a run.
const BYTES_PER_STEP: usize = 1 << 20;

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
    pub story: Story,
}

impl Campaign {
    pub async fn begin(seed: u64, is_replay: bool) -> Self {
        let mut rng = Rng::seed_from_u64(seed);
        let plan = Plan::draw(&mut rng);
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
            story: Story::new(is_replay),
        };
        campaign.story.tell(|| format!("{:?}", campaign.plan));

        for index in 0..nodes {
            campaign.start_process(index).await;
        }
        campaign.world.join(1..nodes).await;
        let is_formed = |world: &World| world.nodes.iter().all(|node| node.view().alive().count() == nodes);
        campaign.world.wait_until(secs(30), is_formed).await.expect("the cluster should form");
        campaign
    }

    pub async fn run(mut self) -> Findings {
        self.allowance.bytes.set(INITIAL_BYTES);
        for _ in 0..self.rng.random_range(10..40) {
            if !self.plan.faults.is_empty() && self.rng.random_ratio(1, 3) {
                self.inject_fault().await;
            } else {
                let (from, to) = self.plan.draw_pair(&mut self.rng);
                self.start_random_load(from, to);
            }

            let max_delay = pick(&mut self.rng, &[10, 100, 3000, 3000]);
            sleep(ms(self.rng.random_range(0..max_delay))).await;
            self.allowance.bytes.update(|bytes| bytes + BYTES_PER_STEP);
            self.check_queue_limits();
        }

        // Some outcomes occur only if a fault outlasts the link window.
        if self.rng.random_ratio(1, 3) {
            sleep(self.config.link_window + secs(15)).await;
        }

        let recovery = self.recover().await;
        let findings = checks::audit(&mut self.ledger.borrow_mut(), &self.plan, recovery);
        for node in &self.world.nodes {
            node.shutdown().await;
        }
        findings
    }

    /// Starts or restarts a node, without joining the cluster.
    pub async fn start_process(&mut self, index: usize) {
        let mut builder = self.world.builder(index).seed(self.rng.random());
        if self.plan.faults.contains(&Fault::Forget) {
            builder = builder.network(self.middlebox.in_front_of(self.world.network.clone()));
        }
        let process = Process::start(builder, &self.plan, self.ledger.clone()).await;
        process.replace_worker(self.rng.random());

        self.story.tell(|| format!("node {index} starts as process {}", process.number));
        put(&mut self.world.nodes, index, process.node.clone());
        put(&mut self.processes, index, Rc::new(process));
    }

    pub fn start_random_load(&mut self, from: usize, to: usize) {
        let load = self.plan.draw_load(&mut self.rng, from, to);
        self.start_load(&load);
    }

    pub fn start_load(&mut self, load: &Load) {
        self.story.tell(|| format!("{load:?}"));
        self.used_paths.extend(load.kinds.iter().map(|kind| (load.from, load.to, load.route, *kind)));
        for _ in 0..load.tasks {
            let rng = Rng::seed_from_u64(self.rng.random());
            Sender::spawn(self.processes[load.from].clone(), load.clone(), rng, self.allowance.clone());
        }
    }

    pub fn check_queue_limits(&self) {
        for peer in self.world.nodes.iter().flat_map(|node| node.peers()) {
            // The reserve is as large as the queue, and an empty queue accepts a message of any size.
            let status = peer.status();
            let is_one_message = |entry: &Entry| entry.kind.encoded_size(entry.size) == status.queued_bytes;
            let has_excess_bytes = status.queued_bytes > 2 * self.config.peer_queue_bytes
                && !self.ledger.borrow().entries.iter().any(is_one_message);
            if has_excess_bytes || status.queued > 2 * self.config.peer_queue_depth {
                self.ledger
                    .borrow_mut()
                    .findings
                    .fail(Check::QueueLimits, || format!("{peer:?}: {status:?}"));
            }
        }
    }
}
