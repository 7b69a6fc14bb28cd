//! The course of one run.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use actix_memberlist::testing::{Replica, TestCluster};
use actix_memberlist::{Cluster, Config, NodeId};
use actix_memberlist_services::{Keyed, KeyedStats, MemoryLeaseStore};
use memberlist_tests::campaign::{Findings, Rng, Script, narrate};
use memberlist_tests::{ms, secs};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::cart::{Action, SeededState, StartFailure};
use super::checks::{Check, Evidence};
use super::ledger::{Episode, Ledger, Losses};
use super::plan::{Fault, MACHINES, Plan};
use super::release::{Release, StateType};

/// How long a recovery may take, besides the waits for leases. A host that has lost most of its peers can need a
/// minute to declare them dead, and then waits for another minute.
const RECOVERY_TIMEOUT: Duration = secs(150);

/// How long a cluster must look healthy. A replica can still declare its peers dead just after an outage.
const STABLE_TIME: Duration = secs(3);

const POLL_INTERVAL: Duration = ms(250);

const SLOTS: usize = 1024;

pub struct Campaign {
    pub cluster: TestCluster,
    pub plan: Plan,
    pub rng: RefCell<Rng>,
    pub lease_store: MemoryLeaseStore,
    /// The release of the latest rollout.
    pub release: Cell<Release>,
    pub start_failure: Cell<Option<StartFailure>>,
    pub ledger: RefCell<Ledger>,
    pub in_flight: RefCell<Vec<oneshot::Receiver<()>>>,
}

impl Campaign {
    pub fn run(script: Script<Plan, Fault>) -> Findings {
        let Script { seed, plan, steps, rng } = script;
        TestCluster::run(seed, async |cluster| Self::new(cluster, plan, rng).run_episodes(&steps).await)
    }

    fn new(cluster: TestCluster, plan: Plan, rng: Rng) -> Rc<Self> {
        SeededState::reset(cluster.seed());

        let Plan { has_machines, has_wan_preset, .. } = plan;
        let started = Cell::new(0);
        cluster.configure(move |mut builder| {
            if has_wan_preset {
                builder = builder.config(Config::wan());
            }
            if has_machines {
                let number = started.replace(started.get() + 1);
                builder = builder.machine(format!("machine-{}", number % MACHINES));
            }
            builder
        });

        Rc::new(Self {
            cluster,
            release: Cell::new(Release { state_type: StateType::Original, lifetime: plan.lifetime }),
            plan,
            rng: RefCell::new(rng),
            lease_store: MemoryLeaseStore::default(),
            start_failure: Cell::default(),
            ledger: RefCell::default(),
            in_flight: RefCell::default(),
        })
    }

    async fn run_episodes(self: Rc<Self>, faults: &[Fault]) -> Findings {
        narrate(|| format!("{:?}", self.plan));
        self.recover().await.expect("the cluster should form");
        self.audit().await;

        let mut findings = Findings::default();
        for fault in faults {
            if let Err(problem) = self.run_episode(*fault, &mut findings).await {
                findings.fail(Check::Recovers, || problem);
            }
            if findings.has_failed() {
                break;
            }
        }
        findings
    }

    async fn run_episode(self: &Rc<Self>, fault: Fault, findings: &mut Findings) -> Result<(), String> {
        let before: Vec<_> = self.cluster.all_replicas().iter().map(Counters::of).collect();
        let course = async {
            sleep(secs(3)).await;
            self.send_burst(fault).await;
            narrate(|| format!("fault: {fault:?}"));
            self.inflict(fault).await;
            narrate(|| "fault: over".into());
            self.recover().await
        };
        tokio::select! {
            biased;
            result = course => result?,
            () = self.send_traffic(fault) => {}
        }
        self.finish_requests().await;

        // Timers may still stop actors, and an oversized cart fails only when it is saved.
        let may_overgrow = self.plan.actions.iter().any(|(action, _)| *action == Action::Overgrow);
        sleep(ms(200) + self.plan.backup_interval.filter(|_| may_overgrow).unwrap_or_default()).await;
        let first_request = self.audit().await;

        // The metrics follow with a delay.
        sleep(secs(1)).await;
        self.record_counters(&before);
        let mut ledger = self.ledger.borrow_mut();
        Evidence::new(&self.plan, fault, &ledger).check(findings);
        ledger.episode = Episode { first_request, ..Episode::default() };
        Ok(())
    }

    pub async fn start(self: &Rc<Self>, count: usize, release: Release) {
        let campaign = self.clone();
        self.cluster.start(count, async move |node| release.start(campaign.clone(), node).await).await;
    }

    /// Replaces the missing replicas, and waits until every slot is served and every state has a backup.
    async fn recover(self: &Rc<Self>) -> Result<(), String> {
        let began = Instant::now();
        let deadline = began + RECOVERY_TIMEOUT + self.plan.lease.unwrap_or_default() * 4;
        self.start(self.plan.replicas - self.cluster.replicas().len(), self.release.get()).await;

        let mut healthy_since = Instant::now();
        while healthy_since.elapsed() < STABLE_TIME {
            sleep(POLL_INTERVAL).await;
            match self.problem() {
                Some(problem) if Instant::now() > deadline => return Err(problem),
                Some(_) => healthy_since = Instant::now(),
                None => {}
            }
        }
        self.ledger.borrow_mut().episode.recovery = Some(began..healthy_since + POLL_INTERVAL);
        Ok(())
    }

    fn problem(&self) -> Option<String> {
        let mut open_slots = 0;
        for replica in self.cluster.replicas() {
            let stats = replica.app::<Keyed>().stats().unwrap();
            let KeyedStats { waiting_slots, unprotected_states, .. } = stats;
            let members = replica.node().view().alive_count();
            let is_serving = replica.is_ready() && stats.open_slots > 0 && waiting_slots == 0;
            if !is_serving || unprotected_states > 0 || members != self.plan.replicas {
                return Some(format!("{replica:?} has {members} members and {stats:?}"));
            }
            open_slots += stats.open_slots;
        }
        (open_slots != SLOTS).then(|| format!("{open_slots} slots are open"))
    }

    fn record_counters(&self, before: &[Counters]) {
        let episode = &mut self.ledger.borrow_mut().episode;
        for (number, replica) in self.cluster.all_replicas().iter().enumerate() {
            // A real process cannot count what its crash has lost.
            if !replica.node().is_running() && episode.faulty.contains(&id(replica.node())) {
                continue;
            }

            let added = Counters::of(replica).since(before.get(number).unwrap_or(&Counters::default()));
            episode.lost_slots += added.lost_slots;
            for (reason, count) in added.losses {
                *episode.counted.entry(reason).or_default() += count;
            }
        }
    }
}

/// The losses in the metrics of one replica.
#[derive(Default)]
pub struct Counters {
    pub losses: Losses,
    lost_slots: u64,
}

impl Counters {
    pub fn of(replica: &Replica) -> Self {
        let Some(keyed) = replica.node().metrics().keyed.remove("cart") else { return Self::default() };
        let losses = keyed.lost_states.iter().map(|(reason, count)| (reason.to_string(), *count as usize));
        Self { losses: losses.collect(), lost_slots: keyed.events["lost_slot"] }
    }

    pub fn since(mut self, before: &Self) -> Self {
        self.lost_slots -= before.lost_slots;
        for (reason, count) in &mut self.losses {
            *count -= before.losses.get(reason).unwrap_or(&0);
        }
        self.losses.retain(|_, count| *count > 0);
        self
    }
}

pub fn id(node: &Cluster) -> NodeId {
    node.view().local().id.clone()
}
