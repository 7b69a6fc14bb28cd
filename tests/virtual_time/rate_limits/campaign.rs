//! Random limits, clusters and faults, with the default fallback and with `whole_burst_without_owner`.
//!
//! Each round injects one fault while some keys are flooded, and while modest clients each send one burst. In both
//! modes, a flood stays within the manual's bound, and the limit is exact again after the fault. With the whole
//! burst, no modest client is refused.
//!
//! The checks allow for these effects, each of which the manual states:
//! - A share has room for at least one request, even if the burst is smaller than the number of replicas.
//! - A deploy can move a key once for each replica that starts or stops.
//! - A key moves back to a paused owner that was declared dead.
//! - Each fault has new clients, because a used burst takes time to return.

use std::cell::Cell;
use std::time::Duration;

use actix_memberlist::testing::memory::Link;
use actix_memberlist::testing::{Deploy, DeployOrder, TestCluster};
use actix_memberlist::{Cluster, MemberState};
use actix_memberlist_services::Services;
use actix_memberlist_services::rate_limit::RateLimiter;
use futures_util::future::join_all;
use memberlist_tests::campaign::{by_tier, pick, seeds};
use memberlist_tests::faults::lose_hosts;
use memberlist_tests::{ms, secs};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

use super::start;

const ROUNDS: usize = 3;
const FLOODED_KEYS: usize = 10;
const CLIENTS: usize = 40;

#[derive(Clone, Copy, Debug)]
struct Plan {
    has_whole_burst: bool,
    replicas: usize,
    burst: u32,
    /// The time in which a key gains one request.
    interval: Duration,
    latency: Duration,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Pause(Duration),
    Crash,
    /// A crash after which the host does not even refuse connections.
    LostHost,
    Join,
    Leave,
    Deploy(DeployOrder),
}

impl Fault {
    fn draw(rng: &mut Xoshiro256PlusPlus) -> Self {
        let pause = Self::Pause(pick(rng, &[ms(40), ms(200), secs(2), secs(15)]));
        let orders = [DeployOrder::StartFirst, DeployOrder::StopFirst, DeployOrder::InPlace];
        let deploy = Self::Deploy(pick(rng, &orders));
        pick(rng, &[pause, pause, Self::Crash, Self::LostHost, Self::Join, Self::Leave, deploy])
    }
}

impl Plan {
    fn app(self) -> impl AsyncFn(Cluster) -> RateLimiter {
        async move |node| {
            let services = Services::start(&node).await.unwrap();
            let mut builder = services.rate_limiter("api", 1, self.interval).burst(self.burst);
            if self.has_whole_burst {
                builder = builder.whole_burst_without_owner();
            }
            builder.start().unwrap()
        }
    }

    /// Returns the number of requests that the manual allows a key in this time, if its owner changes `moves` times.
    fn bound(self, moves: u32, replicas: u32, elapsed: Duration) -> u32 {
        let refilled = elapsed.div_duration_f64(self.interval).ceil() as u32;
        let extra_per_move =
            if self.has_whole_burst { self.burst * replicas } else { self.burst.max(replicas) };
        self.burst + refilled + moves * extra_per_move
    }
}

/// One fault, and the traffic during that fault.
struct Round<'c> {
    cluster: &'c TestCluster,
    plan: Plan,
    number: usize,
    fault: Fault,
    /// The replica that receives no requests, because it is paused.
    paused_replica: Cell<Option<usize>>,
    /// Whether a peer has declared the paused replica dead.
    was_declared_dead: Cell<bool>,
    is_over: Cell<bool>,
}

impl Round<'_> {
    /// Returns the numbers of the replicas that receive requests.
    fn serving(&self) -> Vec<usize> {
        let replicas = self.cluster.replicas();
        let paused_replica = self.paused_replica.get();
        let is_serving = |number: &usize| replicas[*number].is_ready() && paused_replica != Some(*number);
        (0..replicas.len()).filter(is_serving).collect()
    }

    fn is_declared_dead(&self, victim: usize) -> bool {
        let id = self.cluster.node(victim).view().local().id.clone();
        self.serving().into_iter().any(|peer| {
            let view = self.cluster.node(peer).view();
            view.get(id.name()).is_none_or(|member| member.state == MemberState::Dead)
        })
    }

    /// Sends concurrent requests to one replica, and returns how many are allowed. `turn` selects the replica,
    /// round-robin.
    async fn send(&self, turn: usize, key: &str, requests: u32) -> u32 {
        let serving = self.serving();
        let limiter: RateLimiter = self.cluster.app(serving[turn % serving.len()]);
        let key = format!("{key} of round {}", self.number);
        let decisions = join_all((0..requests).map(|_| limiter.check(&key))).await;
        decisions.iter().filter(|decision| decision.is_allowed).count() as u32
    }

    async fn inject(&self, victim: usize) {
        let cluster = self.cluster;
        match self.fault {
            Fault::Pause(duration) => {
                self.paused_replica.set(Some(victim));
                cluster.pause(victim, duration).await;
                self.was_declared_dead.set(self.is_declared_dead(victim));
                self.paused_replica.set(None);
            }
            Fault::Crash => cluster.kill(victim).await,
            Fault::LostHost => {
                lose_hosts(cluster, &[cluster.replica(victim)]).await;
                sleep(secs(12)).await;
            }
            Fault::Join => cluster.start(1, self.plan.app()).await,
            Fault::Leave => {
                cluster.terminate(victim, secs(10)).await;
            }
            Fault::Deploy(order) => {
                let mut deploy = Deploy::default();
                deploy.order = order;
                deploy.ready_delay = ms(300);
                cluster.deploy(&deploy, self.plan.app()).await;
            }
        }

        sleep(secs(3)).await;
        self.is_over.set(true);
    }

    /// Floods all replicas until the round is over, and returns the number of allowed requests.
    async fn flood(&self, key: usize) -> u32 {
        let name = format!("flood {key}");
        // Until the fault is near, nothing is refused, so only the owner knows that the key is exhausted.
        let mut allowed = self.send(key, &name, self.plan.burst).await;
        sleep(ms(50 + 15 * key as u64)).await;

        while !self.is_over.get() {
            let batches = (0..self.serving().len()).map(|turn| self.send(turn, &name, 3));
            let allowed_per_replica = join_all(batches).await;
            allowed += allowed_per_replica.iter().sum::<u32>();
            sleep(ms(30)).await;
        }
        allowed
    }

    /// Sends one burst in random batches, and returns the number of refusals.
    async fn run_modest_client(&self, client: usize, seed: u64) -> u32 {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let max_pause = pick(&mut rng, &[100, 500, 5000]);
        // A client either stays with one replica, or sends each batch to the next one.
        let stride = rng.random_range(0..2);
        let name = format!("client {client}");

        let mut turn = client;
        let mut unsent = self.plan.burst;
        let mut refused = 0;
        while unsent > 0 {
            sleep(ms(rng.random_range(0..max_pause))).await;
            let batch = rng.random_range(1..=unsent);
            let allowed = self.send(turn, &name, batch).await;
            refused += batch - allowed;
            unsent -= batch;
            turn += stride;
        }
        refused
    }

    async fn run(&self, rng: &mut Xoshiro256PlusPlus) -> Result<(), String> {
        let serving = self.serving();
        let victim = pick(rng, &serving);

        let began = Instant::now();
        let fault = async {
            sleep(ms(100)).await;
            self.inject(victim).await;
        };
        let floods = async {
            let allowed = join_all((0..FLOODED_KEYS).map(|key| self.flood(key))).await;
            (allowed, began.elapsed())
        };
        let clients = join_all((0..CLIENTS).map(|client| self.run_modest_client(client, rng.random())));
        let ((), (allowed, elapsed), refused) = tokio::join!(fault, floods, clients);

        let replicas = serving.len() as u32;
        let moves = match self.fault {
            Fault::Deploy(_) => 2 * replicas,
            Fault::Pause(_) if self.was_declared_dead.get() => 2,
            _ => 1,
        };
        let bound = self.plan.bound(moves, replicas, elapsed);
        if allowed.iter().any(|allowed| *allowed > bound) {
            return Err(format!("the floods got {allowed:?} requests (max {bound})"));
        }
        if self.plan.has_whole_burst && refused != [0; CLIENTS] {
            return Err(format!("the clients got {refused:?} refusals"));
        }
        self.check_recovery().await
    }

    /// Checks that a new key gets its whole burst on one replica, and then nothing on the next replica.
    async fn check_recovery(&self) -> Result<(), String> {
        sleep(secs(30)).await;
        for key in 0..10 {
            let name = format!("afterwards {key}");
            let first = self.send(key, &name, self.plan.burst).await;
            let further = self.send(key + 1, &name, 1).await;
            if first != self.plan.burst || further != 0 {
                return Err(format!("after the fault, a key got {first} and {further} requests"));
            }
        }
        Ok(())
    }
}

fn run(seed: u64) -> Result<(), String> {
    let rng = &mut Xoshiro256PlusPlus::seed_from_u64(seed);
    let plan = Plan {
        has_whole_burst: seed.is_multiple_of(2),
        replicas: pick(rng, &[2, 3, 4, 7]),
        burst: pick(rng, &[1, 5, 20]),
        interval: pick(rng, &[ms(100), ms(600), secs(720)]),
        latency: pick(rng, &[ms(1), ms(3), ms(10)]),
    };

    TestCluster::run(seed, async |cluster| {
        cluster.network().set_default(Link { latency: plan.latency / 2..plan.latency, ..Link::default() });
        for number in 0..ROUNDS {
            let missing_replicas = plan.replicas.saturating_sub(cluster.replicas().len());
            start(&cluster, missing_replicas, plan.app()).await;

            let fault = Fault::draw(rng);
            let round = Round {
                cluster: &cluster,
                plan,
                number,
                fault,
                paused_replica: Cell::new(None),
                was_declared_dead: Cell::new(false),
                is_over: Cell::new(false),
            };
            round.run(rng).await.map_err(|why| format!("{plan:?}, round {number}, {fault:?}: {why}"))?;
        }
        Ok(())
    })
}

#[test]
fn faults_refuse_no_modest_client_and_keep_floods_within_the_bound() {
    seeds(0..by_tier(8, 8, 500)).run(|seed| run(seed).unwrap());
}
