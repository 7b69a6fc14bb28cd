//! Randomized fault injection for links.
//!
//! Each seed runs a cluster of two to five nodes that exchange messages and requests of all sizes on all
//! lanes. Meanwhile, connections are cut, stalled and reset; nodes crash, leave and restart; actors panic;
//! and handlers slow down or stop. After the faults end, the reported outcomes must be consistent with the
//! actual deliveries (see `delivery_ledger.rs`).
//!
//! `LINK_SEEDS=10000` runs 10,000 seeds. `LINK_SEED=17` runs one seed and prints its events:
//!
//! ```text
//! LINK_SEED=17 cargo test --profile optimized --workspace --test virtual_time link_faults:: -- --nocapture
//! ```

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use actix::Addr;
use actix_memberlist::internal::panic_message;
use actix_memberlist::testing::Strikes;
use actix_memberlist::{AskError, Cause, Config, MemberState, NotSent, Peer, PeerMessage, SendError};
use futures_util::FutureExt;
use memberlist_tests::campaign::{Story, cut_for, put, seeds, spawn};
use memberlist_tests::{World, addr, ms, paused, secs};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep, timeout};

mod delivery_ledger;
mod messages;

use delivery_ledger::{Entry, Outcome, SharedLedger};
use messages::{Ask, Destination, Stop, Tell, numbered};

/// The number of seeds without `LINK_SEEDS`.
const SEEDS: u64 = if cfg!(debug_assertions) { 60 } else { 2000 };

/// Maximum size on the ordered lane, in bytes. Larger messages use the bulk lane.
const ORDERED: usize = 64 << 10;

/// Time that an outcome may take after all faults have ended, in addition to the link window. It covers
/// detecting a broken connection (4 × 5 s), the maximum dial backoff (5 s) and the dial timeout (10 s).
const OUTCOME_GRACE: Duration = secs(40);

/// The (actor, message) pairs at which panics are injected.
const PANIC_POINTS: [(&str, &str); 10] = [
    ("PeerLink", "wanted"),
    ("PeerLink", "up"),
    ("PeerLink", "ended"),
    ("PeerLink", "alive"),
    ("PeerLink", "gone"),
    ("Transport", "link"),
    ("Transport", "stream"),
    ("Delegates", "events"),
    ("NodeState", "alive"),
    ("NodeState", "dead"),
];

/// The test state of one node.
struct NodeFixture {
    strikes: Strikes,
    /// Time that the node's handler sleeps after each message.
    pause: Rc<Cell<Duration>>,
    recorder: Addr<Destination>,
}

struct Campaign {
    seed: u64,
    rng: Xoshiro256PlusPlus,
    config: Config,
    world: World,
    fixtures: Vec<NodeFixture>,
    /// Number of node starts so far.
    runs: u64,
    shared_ledger: SharedLedger,
    story: Story,
}

impl Campaign {
    async fn begin(seed: u64, tell: bool) -> Self {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let config = Config {
            link_window: secs([5, 12, 30][rng.random_range(0..3)]),
            peer_queue_depth: [8, 200, 4096][rng.random_range(0..3)],
            peer_queue_bytes: [100_000, 1 << 20, 32 << 20][rng.random_range(0..3)],
            max_ordered_size: ORDERED,
            // Otherwise a peer would usually be declared dead before the shortest link window ends.
            early_verdicts: false,
            count_refusals: false,
            ..Config::lan()
        };
        let nodes = rng.random_range(2..=5);
        let world = World::new(seed, config.clone()).unrecorded();
        let (fixtures, shared_ledger) = Default::default();
        let story = Story::new(tell);
        let mut this = Self { seed, rng, config, world, fixtures, runs: 0, shared_ledger, story };
        for i in 0..nodes {
            this.start(i).await;
        }
        this.world.join(1..nodes).await;
        let all = |w: &World| (0..nodes).all(|i| (0..nodes).all(|of| w.state(i, of).is_some()));
        this.world.wait_until(secs(30), all).await.expect("the cluster forms");
        this
    }

    /// Starts or restarts node `i`.
    async fn start(&mut self, i: usize) {
        self.runs += 1;
        let strikes = Strikes::default();
        let seed = self.seed.wrapping_mul(1000).wrapping_add(self.runs);
        let node = self.world.builder(i).seed(seed).strikes(strikes.clone()).start().await;
        let node = node.expect("a node starts");
        let pause = Rc::<Cell<Duration>>::default();
        let recorder = Destination::listen(&node, &self.shared_ledger, &pause);
        put(&mut self.world.nodes, i, node);
        put(&mut self.fixtures, i, NodeFixture { strikes, pause, recorder });
    }

    /// Picks two different nodes at random.
    fn two(&mut self) -> (usize, usize) {
        let n = self.world.nodes.len();
        let one = self.rng.random_range(0..n);
        (one, (one + self.rng.random_range(1..n)) % n)
    }

    /// Returns a random duration that is usually shorter than the link window.
    fn span(&mut self) -> Duration {
        let window = self.config.link_window.as_millis() as u64;
        match self.rng.random_range(0..6) {
            0 => ms(self.rng.random_range(window..window * 3)),
            _ => ms(self.rng.random_range(1..window)),
        }
    }

    fn size(&mut self) -> usize {
        match self.rng.random_range(0..10) {
            0..5 => self.rng.random_range(0..200),
            5..8 => self.rng.random_range(0..60_000),
            _ => self.rng.random_range(70_000..300_000),
        }
    }

    fn send_batch(&mut self) {
        let (from, to) = self.two();
        let count = self.rng.random_range(1..20);
        self.story.tell(|| format!("{from} sends {count} messages to {to}"));
        for _ in 0..count {
            self.send_random(from, to);
        }
    }

    fn send_random(&mut self, from: usize, to: usize) {
        // Send to the instance that the sender knows, which may be stale.
        let record = self.world.nodes[from].view().get(&format!("n{to:03}")).cloned();
        let Some(peer) = record.and_then(|record| self.world.nodes[from].peer(&record.id)) else { return };
        let (size, answer) = (self.size(), self.size());
        let within = ms(self.rng.random_range(1..30_000));
        match self.rng.random_range(0..8) {
            0 => self.send_one_way::<0>(from, &peer, size),
            1..3 => self.send_one_way::<1>(from, &peer, size),
            3 => self.send_one_way::<2>(from, &peer, size),
            4 => self.ask::<0>(from, &peer, size, answer, within),
            5 => self.ask::<1>(from, &peer, size, answer, within),
            6 => self.ask::<2>(from, &peer, size, answer, within),
            _ if size % 8 == 0 => {
                if let Ok(sent) = peer.send_bytes(bytes::Bytes::new()) {
                    let shared_ledger = self.shared_ledger.clone();
                    shared_ledger.borrow_mut().empties_sent += 1;
                    spawn(async move {
                        let done = sent.await.is_ok();
                        shared_ledger.borrow_mut().empties_done += usize::from(done);
                    });
                }
            }
            _ => {
                let number = self.enter(from, &peer, "", false, size);
                let sent = peer.send_bytes(numbered(number, size));
                self.follow(number, sent);
            }
        }
    }

    /// Adds a message to the ledger, and returns its number.
    fn enter(&self, from: usize, peer: &Peer, kind: &'static str, bulk: bool, size: usize) -> usize {
        let (from, to) = (self.world.id(from), peer.id().clone());
        let bulk = bulk || size > ORDERED;
        let mut ledger = self.shared_ledger.borrow_mut();
        let taken = Instant::now();
        ledger.entries.push(Entry { from, to, kind, bulk, size, taken, outcome: None, received: 0 });
        ledger.entries.len() - 1
    }

    fn send_one_way<const LANE: usize>(&self, from: usize, peer: &Peer, size: usize) {
        let number = self.enter(from, peer, Tell::<LANE>::KIND, LANE == 2, size);
        let sent = peer.send(&Tell::<LANE> { number, body: vec![1; size].into() });
        self.follow(number, sent);
    }

    /// Records the outcome of a message once it is known.
    fn follow(&self, number: usize, sent: Result<actix_memberlist::Sent, SendError>) {
        let shared_ledger = self.shared_ledger.clone();
        match sent {
            Ok(sent) => drop(spawn(async move {
                let outcome = sent.await.map_or_else(not_sent, |()| Outcome::Done);
                shared_ledger.borrow_mut().ended(number, outcome);
            })),
            Err(error) => refused(&shared_ledger, number, &error),
        }
    }

    fn ask<const LANE: usize>(&self, from: usize, peer: &Peer, size: usize, answer: usize, within: Duration) {
        let number = self.enter(from, peer, Ask::<LANE>::KIND, LANE == 2, size);
        let (shared_ledger, peer) = (self.shared_ledger.clone(), peer.clone());
        let ask = async move {
            let ask = Ask::<LANE> { number, answer, body: vec![2; size].into() };
            match timeout(within + ms(1), peer.ask(&ask, within)).await {
                Err(_) => shared_ledger
                    .borrow_mut()
                    .faults
                    .push(format!("{number} exceeded its timeout of {within:?}")),
                Ok(Ok((same, body))) if (same, body.len()) == (number, answer) => {
                    let mut ledger = shared_ledger.borrow_mut();
                    if ledger.entries[number].received != 1 {
                        ledger.faults.push(format!("{number} was answered, but not received exactly once"));
                    }
                    ledger.ended(number, Outcome::Done);
                }
                Ok(Ok((other, _))) => {
                    shared_ledger.borrow_mut().faults.push(format!("{number} got the answer to {other}"));
                }
                Ok(Err(AskError::Send(error))) => refused(&shared_ledger, number, &error),
                Ok(Err(AskError::NotSent(error))) => {
                    shared_ledger.borrow_mut().ended(number, not_sent(error))
                }
                Ok(Err(AskError::Timeout | AskError::HandlerGone)) => {
                    shared_ledger.borrow_mut().ended(number, Outcome::Unanswered);
                }
                // The request was handled, but the reply queue was full.
                Ok(Err(AskError::Reply(why))) if why.contains("too many unread answers") => {
                    shared_ledger.borrow_mut().ended(number, Outcome::Unanswered);
                }
                Ok(Err(error)) => shared_ledger.borrow_mut().faults.push(format!("{number}: {error}")),
            }
        };
        // The first poll queues the request. Poll here to preserve the send order.
        let mut ask = Box::pin(ask);
        if ask.as_mut().now_or_never().is_none() {
            spawn(ask);
        }
    }

    /// Injects one random fault.
    async fn inject_fault(&mut self) {
        let (one, other) = self.two();
        let (a, b, span) = (addr(one), addr(other), self.span());
        let network = self.world.network.clone();
        match self.rng.random_range(0..12) {
            0..3 => {
                let both = self.rng.random::<bool>();
                self.story.tell(|| format!("{one} to {other} is cut for {span:?}, both ways: {both}"));
                cut_for(network, a, b, both, span);
            }
            3..6 => {
                self.story.tell(|| format!("streams between {one} and {other} break"));
                network.reset_streams(a, b);
            }
            6 => {
                let span = span.min(ms(1500));
                self.story.tell(|| format!("{one} is paused for {span:?}"));
                network.pause(a);
                spawn(async move {
                    sleep(span).await;
                    network.resume(a);
                });
            }
            7 => {
                let pause = ms(self.rng.random_range(10..2000));
                let kept = self.fixtures[one].pause.clone();
                let span = span.min(ms(5000));
                self.story.tell(|| format!("the handler of {one} takes {pause:?} for {span:?}"));
                kept.set(pause);
                spawn(async move {
                    sleep(span).await;
                    kept.set(Duration::ZERO);
                });
            }
            8..10 => {
                let panic_point = PANIC_POINTS[self.rng.random_range(0..PANIC_POINTS.len())];
                self.story.tell(|| format!("{panic_point:?} of {one} will panic"));
                self.fixtures[one].strikes.arm(panic_point);
            }
            10 if self.rng.random_range(0..3) == 0 => {
                self.story.tell(|| format!("the handler of {one} stops"));
                self.shared_ledger.borrow_mut().stopped.insert(self.world.id(one));
                let place = &mut self.fixtures[one];
                place.recorder.do_send(Stop);
                place.recorder =
                    Destination::listen(&self.world.nodes[one], &self.shared_ledger, &place.pause);
            }
            _ if one > 0 && self.rng.random::<bool>() => {
                let leaves = self.rng.random::<bool>();
                self.story.tell(|| format!("{one} stops (graceful: {leaves}) and restarts after {span:?}"));
                self.shared_ledger.borrow_mut().stopped.insert(self.world.id(one));
                if leaves {
                    let _ = self.world.nodes[one].leave(secs(2)).await;
                }
                self.world.nodes[one].shutdown().await;
                self.bound();
                sleep(span.min(ms(20_000))).await;
                self.start(one).await;
                let node = self.world.nodes[one].clone();
                spawn(async move {
                    let _ = node.join(&["10.0.0.1:7946"]).await;
                });
            }
            _ => {}
        }
    }

    /// Records a violation for each queue that exceeds its limits.
    fn bound(&self) {
        for node in &self.world.nodes {
            for peer in node.peers() {
                let status = peer.status();
                // The reserve for handlers with few messages is as large as the queue.
                let bytes = (2 * self.config.peer_queue_bytes).max(400_000);
                if status.queued > 2 * self.config.peer_queue_depth || status.queued_bytes > bytes {
                    self.shared_ledger
                        .borrow_mut()
                        .faults
                        .push(format!("queue limit exceeded: {peer:?}: {status:?}"));
                }
            }
        }
    }

    /// Ends all faults, waits until the cluster has recovered and all messages have an outcome, and
    /// sends some more.
    async fn settle(&mut self) -> Result<(), String> {
        self.story.tell(|| "all faults end".into());
        self.world.network.heal();
        let n = self.world.nodes.len();
        for i in 0..n {
            self.world.network.resume(addr(i));
            self.fixtures[i].pause.set(Duration::ZERO);
            self.fixtures[i].strikes.disarm();
        }
        let healed = Instant::now();
        let well = |w: &World| (0..n).all(|i| w.all_hold(0..n, i, MemberState::Alive));
        while !well(&self.world) {
            if healed.elapsed() > secs(200) {
                return Err(format!("membership does not heal: {}", self.world.disagreements(n)));
            }
            for node in &self.world.nodes[1..] {
                let _ = timeout(secs(5), node.join(&["10.0.0.1:7946"])).await;
            }
            sleep(ms(500)).await;
        }
        self.story.tell(|| "membership has converged".into());
        let bound = self.config.link_window + OUTCOME_GRACE;
        while self.shared_ledger.borrow().open() > 0 && healed.elapsed() < bound {
            sleep(ms(100)).await;
        }
        if self.shared_ledger.borrow().open() > 0 {
            return Ok(());
        }
        // Wait for the handler queues to drain.
        sleep(secs(10)).await;
        // Every node must get replies from every peer.
        for from in 0..n {
            for to in (0..n).filter(|to| *to != from) {
                let Some(peer) = self.world.nodes[from].peer(&self.world.id(to)) else {
                    return Err(format!("{from} does not know {to}"));
                };
                self.ask::<1>(from, &peer, 10, 10, secs(20));
                self.ask::<2>(from, &peer, 10, 10, secs(20));
            }
        }
        let asked = self.shared_ledger.borrow().entries.len() - 2 * n * (n - 1);
        sleep(secs(21)).await;
        let ledger = self.shared_ledger.borrow();
        let unanswered = ledger.entries.iter().skip(asked).find(|entry| entry.outcome != Some(Outcome::Done));
        if let Some(entry) = unanswered {
            return Err(format!("request not answered after recovery: {entry:?}"));
        }
        for node in &self.world.nodes {
            for peer in node.peers() {
                let status = peer.status();
                if status.queued > 0 || status.queued_bytes > 0 {
                    return Err(format!("the queue of {peer:?} is not empty at the end: {status:?}"));
                }
            }
        }
        Ok(())
    }

    async fn run(mut self) -> Result<BTreeMap<String, usize>, String> {
        for _ in 0..self.rng.random_range(10..50) {
            match self.rng.random_range(0..5) {
                0..2 => self.inject_fault().await,
                _ => self.send_batch(),
            }
            let pause = if self.rng.random::<bool>() { 100 } else { 3000 };
            sleep(ms(self.rng.random_range(0..pause))).await;
            self.bound();
        }
        let settled = self.settle().await;
        let mut faults = self.shared_ledger.borrow_mut().audit();
        faults.extend(settled.err());
        let outcomes = self.shared_ledger.borrow().outcomes();
        self.story.tell(|| format!("{outcomes:?}"));
        for node in &self.world.nodes {
            node.shutdown().await;
        }
        if faults.is_empty() {
            return Ok(outcomes);
        }
        let count = faults.len();
        faults.truncate(5);
        let mut text = format!("{count} faults, {outcomes:?}");
        for fault in faults {
            let _ = write!(text, "\n  {fault}");
        }
        Err(text)
    }
}

fn not_sent(error: NotSent) -> Outcome {
    match error {
        NotSent::Never(cause) => Outcome::Never(cause),
        NotSent::Unknown(cause) => Outcome::Unknown(cause),
        other => panic!("{other:?}"),
    }
}

/// Records that a message was rejected, so it must never be delivered.
fn refused(shared_ledger: &SharedLedger, number: usize, error: &SendError) {
    let cause = match error {
        SendError::Full => Cause::Busy,
        SendError::Gone | SendError::Leaving => Cause::PeerDead,
        SendError::Stopped => Cause::Stopped,
        other => {
            return shared_ledger
                .borrow_mut()
                .faults
                .push(format!("{number} was rejected unexpectedly: {other}"));
        }
    };
    shared_ledger.borrow_mut().ended(number, Outcome::Never(cause));
}

/// Runs a seed, and counts the outcomes. A panic is an error.
fn run(seed: u64, tell: bool) -> Result<BTreeMap<String, usize>, String> {
    let seed_of = AssertUnwindSafe(|| paused(async { Campaign::begin(seed, tell).await.run().await }));
    catch_unwind(seed_of).unwrap_or_else(|panic| Err(panic_message(&*panic)))
}

#[test]
fn link_messages_have_one_accurate_outcome_under_faults() {
    let (seeds, is_one) = seeds("LINK", SEEDS);
    let next = AtomicU64::new(seeds.start);
    let failed = Mutex::new(BTreeMap::new());
    let totals = Mutex::new(BTreeMap::<String, usize>::new());
    let threads = std::thread::available_parallelism().map_or(2, usize::from).min(8);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Relaxed);
                    if seed >= seeds.end || failed.lock().unwrap().len() >= 20 {
                        return;
                    }
                    match run(seed, is_one) {
                        Ok(outcomes) => {
                            let mut totals = totals.lock().unwrap();
                            for (outcome, count) in outcomes {
                                *totals.entry(outcome).or_default() += count;
                            }
                        }
                        Err(why) => drop(failed.lock().unwrap().insert(seed, why)),
                    }
                }
            });
        }
    });
    let (failed, totals) = (failed.into_inner().unwrap(), totals.into_inner().unwrap());
    println!("seeds {seeds:?}: {totals:?}");
    let text = failed.iter().fold(String::new(), |text, (seed, why)| {
        text + &format!(
            "seed {seed}: {why}\n  replay: LINK_SEED={seed} cargo test --profile optimized --workspace --test virtual_time link_faults:: -- --nocapture\n"
        )
    });
    assert!(failed.is_empty(), "{} of the seeds {seeds:?} fail:\n{text}", failed.len());
    // Runs without any failure would prove little.
    let expected = [
        Outcome::Done,
        Outcome::Never(Cause::Busy),
        Outcome::Never(Cause::LinkLost),
        Outcome::Unknown(Cause::LinkLost),
        Outcome::Unanswered,
    ];
    for outcome in expected.map(|outcome| format!("{outcome:?}")) {
        assert!(is_one || totals.contains_key(&outcome), "{outcome} never occurred: {totals:?}");
    }
}
