//! A randomized campaign for the hash ring tutorial. Clients count words during each step, and an audit then compares
//! every total with the ledger.
//!
//! # Excuses
//!
//! A request may fail in a step with a crash, and if its own replica is stopping. No acknowledged write may be lost.

use std::cell::Cell;
use std::error::Error;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use actix_memberlist::testing::{DeployOrder, Replica};
use actix_memberlist::{AskError, Cluster, DEFAULT_PORT, GracefulShutdown, LeaveReport, Ring};
use futures_util::future::join_all;
use memberlist_tests::campaign::{Arena, Campaign, Ledger, Outcome, Rng, by_tier, pick, seeds, spawn};
use memberlist_tests::{faults, ms, secs};
use rand::RngExt;
use rand::seq::SliceRandom;
use tokio::time::sleep;

use super::{run, words};

const WORDS: usize = 30;

const MAX_REPLICAS: usize = 8;

/// Longer than a request, and than the detection of a lost host.
const SETTLING_TIME: Duration = secs(22);

const SEEDS: u64 = 40;

#[derive(Debug)]
enum Check {
    RequestsSucceed,
    CleanLeave,
}

#[derive(Clone, Copy, Debug)]
struct Plan {
    replicas: usize,
    drain_delay: Option<Duration>,
    /// The longest time that a startup waits, both before and after it starts the counter.
    max_startup_delay: Duration,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Deploy,
    /// Up to this number of replicas leave, each within this time. One replica stays.
    Leaves(usize, Duration),
    ScaleUp(usize),
    /// A replica starts, and its seeds are silent for this time.
    SilentSeeds(Duration),
    Crash,
    LostHost,
}

struct WordCounts {
    arena: Arena,
    plan: Plan,
    ledger: Ledger<usize>,
    has_crash: Cell<bool>,
}

impl WordCounts {
    fn release(self: &Rc<Self>) -> impl AsyncFn(Cluster) -> Ring + use<> {
        let campaign = self.clone();
        async move |node: Cluster| {
            let mut shutdown = GracefulShutdown::on_signal(&node).unwrap();
            if let Some(drain_delay) = campaign.plan.drain_delay {
                shutdown = shutdown.drain_delay(drain_delay);
            }

            let startup = async {
                sleep(campaign.delay_up_to(campaign.plan.max_startup_delay)).await;
                let ring = words::start(&node).await;
                sleep(campaign.delay_up_to(campaign.plan.max_startup_delay)).await;
                ring
            };
            let ring = shutdown.startup(startup).await.unwrap();
            spawn(run(shutdown));
            ring
        }
    }

    fn delay_up_to(&self, max: Duration) -> Duration {
        max.mul_f64(self.arena.rng().random())
    }

    /// Returns up to `count` random replicas, but not all.
    fn victims(&self, count: usize) -> Vec<Replica> {
        let mut replicas = self.arena.cluster.replicas();
        replicas.shuffle(&mut *self.arena.rng());
        replicas.pop();
        replicas.truncate(count);
        replicas
    }

    async fn deploy(self: &Rc<Self>) {
        let cluster = &self.arena.cluster;
        let mut deploy = cluster.random_deploy();
        // A shorter grace period kills replicas during their drain delay, and the only replica needs a successor.
        deploy.grace_period = secs(30);
        deploy.ready_delay = deploy.ready_delay.min(secs(2));
        if cluster.replicas().len() == 1 {
            deploy.order = DeployOrder::StartFirst;
        }

        for report in cluster.deploy(&deploy, self.release()).await {
            self.check_leave(&report);
        }
    }

    async fn terminate_within(&self, victim: &Replica, time: Duration) {
        sleep(self.delay_up_to(time)).await;
        let cluster = &self.arena.cluster;
        self.check_leave(&cluster.terminate(faults::number_of(cluster, victim), secs(30)).await);
    }

    fn check_leave(&self, report: &LeaveReport) {
        self.arena.count("leaves");
        if !report.announced || report.failed_handoffs > 0 || report.unhandled > 0 {
            self.arena.fail(Check::CleanLeave, format!("{report:?}"));
        }
    }

    async fn start_behind_silent_seeds(self: &Rc<Self>, silence: Duration) {
        let cluster = &self.arena.cluster;
        let addrs = cluster.all_replicas().into_iter().map(|replica| replica.addr());
        let Some(SocketAddr::V4(newest)) = addrs.max() else { unreachable!("the test network uses IPv4") };
        let next_addr = SocketAddr::from((Ipv4Addr::from_bits(newest.ip().to_bits() + 1), DEFAULT_PORT));

        cluster.network().unplug(next_addr);
        let end_silence = async {
            sleep(silence).await;
            let new = cluster.replicas().pop().unwrap();
            assert_eq!((new.addr(), new.is_ready()), (next_addr, false));
            cluster.network().plug_in(next_addr);
        };
        tokio::join!(cluster.start(1, self.release()), end_silence);
    }

    /// Counts a word, records the outcome, and returns the total.
    async fn count(&self, ring: &Ring, word: usize) -> Result<u64, Box<dyn Error>> {
        let number = self.ledger.begin(word);
        let result = words::count(ring, &word.to_string()).await;
        let outcome = match result.as_ref().map_err(|error| error.downcast_ref::<AskError>()) {
            Ok(_) => Outcome::Acknowledged,
            Err(Some(error)) if !error.is_outcome_unknown() => Outcome::NotExecuted,
            Err(_) => Outcome::Unknown,
        };
        self.ledger.end(number, outcome);
        result
    }
}

impl Campaign for WordCounts {
    type Plan = Plan;
    type Step = Step;

    fn draw(rng: &mut Rng) -> (Plan, Vec<Step>) {
        let plan = Plan {
            replicas: rng.random_range(1..=6),
            drain_delay: pick(rng, &[None, Some(Duration::ZERO)]),
            max_startup_delay: pick(rng, &[Duration::ZERO, Duration::ZERO, ms(100), secs(5)]),
        };
        let draw_step = |_| {
            let leaves = Step::Leaves(rng.random_range(1..=5), pick(rng, &[Duration::ZERO, ms(10), ms(120)]));
            let scale_up = Step::ScaleUp(rng.random_range(1..=4));
            let silence = Step::SilentSeeds(pick(rng, &[ms(500), secs(5), secs(25)]));
            let crash = pick(rng, &[Step::Crash, Step::LostHost]);
            pick(rng, &[Step::Deploy, Step::Deploy, leaves, leaves, scale_up, scale_up, silence, crash])
        };
        (plan, (0..5).map(draw_step).collect())
    }

    async fn start(arena: Arena, plan: Plan) -> Rc<Self> {
        let ledger = Ledger::new(arena.clone());
        let campaign = Rc::new(Self { arena, plan, ledger, has_crash: Cell::new(false) });
        campaign.arena.cluster.start(plan.replicas, campaign.release()).await;
        campaign
    }

    async fn run_step(self: &Rc<Self>, step: Step) {
        let cluster = &self.arena.cluster;
        self.has_crash.set(matches!(step, Step::Crash | Step::LostHost));
        sleep(ms(500)).await;

        let room = MAX_REPLICAS.saturating_sub(cluster.replicas().len());
        match step {
            Step::Deploy => self.deploy().await,
            Step::Leaves(count, time) => {
                let victims = self.victims(count);
                join_all(victims.iter().map(|victim| self.terminate_within(victim, time))).await;
            }
            Step::ScaleUp(count) => cluster.start(count.min(room), self.release()).await,
            Step::SilentSeeds(silence) => self.start_behind_silent_seeds(silence).await,
            Step::Crash => faults::crash(cluster, &self.victims(1)).await,
            Step::LostHost => faults::lose_hosts(cluster, &self.victims(1)).await,
        }
        sleep(secs(1)).await;
    }

    async fn send_traffic(self: &Rc<Self>) {
        loop {
            if let Some(replica) = self.arena.ready_replica() {
                let campaign = self.clone();
                let caller = replica.clone();
                let word = self.arena.rng().random_range(0..WORDS);
                replica.spawn(async move {
                    let result = campaign.count(&caller.app(), word).await;
                    if let Err(error) = result
                        && caller.is_ready()
                        && !campaign.has_crash.get()
                    {
                        campaign
                            .arena
                            .fail(Check::RequestsSucceed, format!("{caller:?}, word {word}: {error}"));
                    }
                });
            }
            sleep(self.delay_up_to(ms(60))).await;
        }
    }

    async fn audit(self: &Rc<Self>) {
        sleep(SETTLING_TIME).await;
        for word in 0..WORDS {
            let replica = self.arena.ready_replica().expect("a replica should be ready");
            match self.count(&replica.app(), word).await {
                Ok(total) => self.ledger.audit_total(&word, total as usize),
                Err(error) => self.arena.fail(Check::RequestsSucceed, format!("audit of {word}: {error}")),
            }
        }
    }
}

#[test]
fn ring_loses_no_acknowledged_write_under_random_deploys_leaves_and_crashes() {
    let totals = seeds(0..by_tier(16, SEEDS, 2000)).run_campaign::<WordCounts>();
    totals.assert_covered(SEEDS, ["Acknowledged writes", "Unknown writes", "leaves"]);
}
