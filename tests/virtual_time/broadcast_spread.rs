//! Measures how application broadcasts spread in a large cluster, in virtual time, with and without churn.
//!
//! Each run has a stable phase and a churn phase, with the same nodes. In the churn phase, nodes continuously
//! join, leave and crash, so that membership updates exceed the packet capacity. With 1,000 nodes, 30 changes
//! per second that every node sends 16 times are twice the capacity.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant as Clock};

use actix_memberlist::delegate_hooks::UserBytes;
use actix_memberlist::network::memory::Link;
use actix_memberlist::{Broadcast, Cluster, Config, Until};
use bytes::Bytes;
use futures_util::future::{join, join_all};
use memberlist_tests::campaign::seeds;
use memberlist_tests::recorder::Recorder;
use memberlist_tests::{World, ms, paused, secs};
use tokio::time::{Instant, sleep, sleep_until};

/// Gossip interval.
const ROUND: Duration = ms(200);

/// Number of rounds in which gossip alone reaches 1,000 members without churn.
const ROUNDS: f64 = 5.0;

/// Number of broadcasts per phase.
const BROADCASTS: usize = 6;

/// Packet size, in bytes. Small packets need less churn to fill up.
const PACKET_SIZE: usize = 1024;

/// Broadcast size, in bytes. All broadcasts together fit into the quarter of a packet that is reserved for
/// the application.
const BROADCAST_SIZE: usize = 60;

/// Time between two broadcasts. It is short enough that several are in flight concurrently.
const BROADCAST_INTERVAL: Duration = ms(500);

/// Maximum duration of a phase.
const PHASE_DURATION: Duration = secs(9);

/// Duration of churn before the first broadcast, so that membership updates fill the queues.
const CHURN_WARMUP: Duration = secs(3);

/// Cluster size and churn rate of a run.
#[derive(Clone, Copy)]
struct Size {
    nodes: usize,
    /// Membership changes per second: half are joins, a quarter are leaves and a quarter are crashes.
    changes: usize,
}

/// The times at which each node received each broadcast.
type Deliveries = Rc<RefCell<BTreeMap<Bytes, BTreeMap<usize, Vec<Instant>>>>>;

/// A broadcast that was sent.
struct Sent {
    origin: usize,
    bytes: Bytes,
    time: Instant,
}

/// A cluster under observation.
struct Run {
    world: World,
    size: Size,
    deliveries: Deliveries,
}

impl Run {
    async fn begin(seed: u64, size: Size) -> Self {
        // Bound the queue, or the updates for 1,000 joins would be gossiped for a minute.
        let config = Config {
            gossip_interval: ROUND,
            max_broadcasts: 128,
            udp_buffer_size: PACKET_SIZE,
            ..Config::lan()
        };
        let mut world = World::new(seed, config);
        world.network.set_default(Link {
            latency: Duration::from_micros(200)..ms(3),
            loss: 0.01,
            ..Link::default()
        });
        world.start(size.nodes).await;

        // The first pass makes all nodes known to the seed, and the second pass to each other.
        for _ in 0..2 {
            for group in world.nodes[1..].chunks(100) {
                for joined in join_all(group.iter().map(|node| node.join(&["10.0.0.1:7946"]))).await {
                    joined.expect("a node joins");
                }
            }
        }

        let deliveries = Deliveries::default();
        for (i, node) in world.nodes.iter().enumerate() {
            let ready = node.ready(Until::Members(size.nodes), secs(60)).await;
            assert!(ready.unwrap().is_met(), "seed {seed}");
            let deliveries = deliveries.clone();
            let recorder = Recorder::spawn(move |message: UserBytes| {
                let mut deliveries = deliveries.borrow_mut();
                let receivers = deliveries.entry(message.bytes).or_default();
                receivers.entry(i).or_default().push(Instant::now());
            });
            node.serve_bytes(recorder.recipient()).expect("the node is running").detach();
        }
        let run = Self { world, size, deliveries };
        run.drain_gossip().await;
        run
    }

    /// Waits until no node has gossip left to send.
    async fn drain_gossip(&self) {
        let start = Instant::now();
        while self.world.nodes.iter().any(|node| node.metrics().broadcasts_queued > 0) {
            assert!(start.elapsed() < secs(60), "gossip queues do not drain");
            sleep(ms(500)).await;
        }
    }

    /// Returns the number of nodes that stay until the end.
    fn staying_nodes(&self) -> usize {
        self.size.nodes - self.total_changes() / 2
    }

    fn total_changes(&self) -> usize {
        self.size.changes * PHASE_DURATION.as_secs() as usize
    }

    /// Sends broadcasts, and returns the number of rounds that each took to reach all staying nodes.
    async fn broadcasts(&self, phase: &str, start: Instant) -> Vec<f64> {
        let mut broadcasts = Vec::new();
        for number in 0..BROADCASTS {
            sleep_until(start + BROADCAST_INTERVAL * number as u32).await;
            let mut bytes = format!("{phase} {number}").into_bytes();
            bytes.resize(BROADCAST_SIZE, b'.');
            broadcasts.push(self.send(number, bytes.into()));
        }

        let time_left = PHASE_DURATION.saturating_sub(start.elapsed() + CHURN_WARMUP);
        let is_complete = |_: &World| broadcasts.iter().all(|sent| self.has_reached_all(sent));
        let completed_after = self.world.wait_until(time_left, is_complete).await;
        let reach: Vec<_> = broadcasts.iter().map(|sent| self.arrival_times(sent).len()).collect();
        assert!(completed_after.is_some(), "{phase}: {reach:?} of {}", self.staying_nodes());

        broadcasts.iter().map(|sent| self.rounds(sent)).collect()
    }

    /// Sends a broadcast from a staying node that depends on `number`.
    fn send(&self, number: usize, bytes: Bytes) -> Sent {
        let origin = number * 37 % self.staying_nodes();
        self.world.nodes[origin]
            .broadcast_bytes(Broadcast::new(bytes.clone()))
            .expect("the queue has capacity");
        Sent { origin, bytes, time: Instant::now() }
    }

    fn has_reached_all(&self, sent: &Sent) -> bool {
        let deliveries = self.deliveries.borrow();
        let receivers = deliveries.get(&sent.bytes);
        let has_received = |i| receivers.is_some_and(|receivers| receivers.contains_key(&i));
        (0..self.staying_nodes()).all(|i| i == sent.origin || has_received(i))
    }

    /// Returns the times at which the staying nodes first received a broadcast.
    fn arrival_times(&self, sent: &Sent) -> Vec<Instant> {
        let deliveries = self.deliveries.borrow();
        let Some(receivers) = deliveries.get(&sent.bytes) else { return Vec::new() };
        receivers.range(..self.staying_nodes()).map(|(_, times)| times[0]).collect()
    }

    /// Returns the number of rounds until a broadcast's last arrival at a staying node.
    fn rounds(&self, sent: &Sent) -> f64 {
        let last = self.arrival_times(sent).into_iter().max().expect("a node received the broadcast");
        (last - sent.time).as_secs_f64() / ROUND.as_secs_f64()
    }

    /// Makes members join, leave and crash. Returns the nodes that joined.
    async fn churn(&self, start: Instant) -> Vec<Cluster> {
        let changes = (0..self.total_changes()).map(|number| self.change_membership(start, number));
        join_all(changes).await.into_iter().flatten().collect()
    }

    /// Makes one change when it is due. Returns the new node if the change is a join.
    async fn change_membership(&self, start: Instant, number: usize) -> Option<Cluster> {
        sleep_until(start + secs(1) * number as u32 / self.size.changes as u32).await;

        let is_join = number.is_multiple_of(2);
        if is_join {
            let node = self.world.builder(self.size.nodes + number).start().await.expect("a node starts");
            let seed = self.world.nodes[number % self.staying_nodes()].view().local().addr.to_string();
            node.join(&[&seed]).await.expect("a node joins");
            return Some(node);
        }

        let departing = self.staying_nodes() + number / 2;
        let is_graceful = number % 4 == 1;
        if is_graceful {
            let _ = self.world.nodes[departing].leave(secs(5)).await;
        }
        self.world.kill(departing).await;
        None
    }
}

fn median(rounds: &[f64]) -> f64 {
    let mut sorted = rounds.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted[sorted.len() / 2]
}

fn worst(rounds: &[f64]) -> f64 {
    rounds.iter().copied().fold(0.0, f64::max)
}

fn received_copies(world: &World) -> u64 {
    world.nodes.iter().map(|node| node.metrics().messages_received["user"]).sum()
}

fn check_spread(seed: u64, size: Size) {
    paused(async move {
        let clock = Clock::now();
        let run = Run::begin(seed, size).await;
        let join_time = clock.elapsed();
        let calm = run.broadcasts("calm", Instant::now()).await;
        run.drain_gossip().await;

        // Each member receives the payload once, except for a few retransmissions after packet loss.
        let members = (size.nodes * BROADCASTS) as u64;
        let copies = received_copies(&run.world);
        assert!(
            copies <= members * 3 / 2,
            "seed {seed}: {copies} copies were received for {members} members"
        );

        let start = Instant::now();
        let broadcasts = run.broadcasts("changes", start + CHURN_WARMUP);
        let (newcomers, rough) = join(run.churn(start), broadcasts).await;
        sleep(secs(3)).await;
        for (bytes, receivers) in run.deliveries.borrow().iter() {
            for (i, times) in receivers {
                let label = String::from_utf8_lossy(&bytes[..12]);
                assert_eq!(times.len(), 1, "seed {seed}: node {i} handled {label:?} at {times:?}");
            }
        }

        eprintln!(
            "seed {seed}: {} nodes, {} joined; rounds: {calm:.1?} without churn, {rough:.1?} with \
                churn; {join_time:?} to join, {:?} in total",
            size.nodes,
            newcomers.len(),
            clock.elapsed(),
        );
        // A lost relay message is retransmitted after half a round, and the retransmission may be lost too.
        assert!(median(&calm) <= 1.0 && worst(&calm) <= 2.0, "seed {seed}: {calm:.1?} rounds without churn");
        assert!(median(&rough) <= ROUNDS && worst(&rough) <= 2.0 * ROUNDS, "seed {seed}: {rough:.1?} rounds");
    });
}

/// Returns the size of a run. In a release build, the cluster is large enough for updates to fill the
/// packets. A debug build only checks that nothing is lost or delivered twice. The seeds run in parallel.
fn size() -> Size {
    if cfg!(debug_assertions) { Size { nodes: 100, changes: 10 } } else { Size { nodes: 1000, changes: 30 } }
}

#[test]
fn broadcasts_reach_all_staying_members_once_and_soon_despite_churn() {
    seeds(1..3).run(|seed| check_spread(seed, size()));
}

/// Returns the expected number of rounds until all `nodes` have a broadcast, if each informed node sends it
/// to `fanout` peers per round. The number of informed nodes grows exponentially at first. Once most nodes are
/// informed, the remainder shrinks exponentially.
fn expected(nodes: usize, fanout: f64) -> f64 {
    let log_nodes = (nodes as f64).ln();
    log_nodes / (1.0 + fanout).ln() + log_nodes / fanout
}

/// Sends broadcasts under loss. Returns how many deliveries were missed, summed over all nodes, and
/// the rounds that each broadcast took.
async fn lossy(seed: u64, nodes: usize, loss: f64) -> (usize, Vec<f64>) {
    let run = Run::begin(seed, Size { nodes, changes: 0 }).await;
    let latency = Duration::from_micros(200)..ms(3);
    run.world.network.set_default(Link { latency, loss, ..Link::default() });

    let mut broadcasts = Vec::new();
    for number in 0..BROADCASTS {
        let bytes = Bytes::from(vec![number as u8; BROADCAST_SIZE]);
        broadcasts.push(run.send(number, bytes));
        // Send sequentially, because broadcasts that share packets are lost together.
        sleep(PHASE_DURATION / 3).await;
    }
    sleep(PHASE_DURATION).await;

    let deliveries = run.deliveries.borrow();
    let mut missed = 0;
    let mut rounds = Vec::new();
    for sent in &broadcasts {
        let times: Vec<_> = deliveries[&sent.bytes].values().collect();
        assert!(times.iter().all(|times| times.len() == 1), "{nodes} nodes, loss {loss}: duplicate delivery");
        missed += nodes - 1 - times.len();
        rounds.push(run.rounds(sent));
    }
    (missed, rounds)
}

#[test]
fn broadcast_reach_and_latency_under_loss_match_the_model() {
    // Misses are rare, so a single run is not significant.
    const RUNS: u64 = 4;
    let sizes = if cfg!(debug_assertions) { [3, 10, 40] } else { [3, 40, 500] };
    for (nodes, loss) in sizes.into_iter().flat_map(|nodes| [0.0, 0.1, 0.3].map(|loss| (nodes, loss))) {
        let runs = seeds(0..RUNS).run(|seed| paused(lossy(seed, nodes, loss)));
        let run_count = runs.len();
        let missed: usize = runs.iter().map(|(missed, _)| missed).sum();
        let rounds: Vec<_> = runs.into_iter().flat_map(|(_, rounds)| rounds).collect();
        let (config, arrives) = (Config::lan(), 1.0 - loss);
        let formula = expected(nodes, config.gossip_nodes as f64 * arrives);
        // Expected number of copies per node that reach a random member.
        let told = f64::from(config.retransmit_limit(nodes)) * arrives;
        let missing = (run_count * BROADCASTS * (nodes - 1)) as f64 * (-told).exp();
        let (median, worst) = (median(&rounds), worst(&rounds));
        eprintln!(
            "{nodes} nodes, loss {loss}: median {median:.1} rounds, max {worst:.1}, expected \
                {formula:.1}; {missed} missed deliveries, expected {missing:.1}"
        );
        assert!(median <= formula + 1.0 && worst <= 2.0 * formula + 2.0);
        assert!(missed as f64 <= 2.0 * missing + 2.0, "{missed} missed deliveries");
    }
}
