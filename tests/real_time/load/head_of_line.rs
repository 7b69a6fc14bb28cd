//! Dead or stalled peers, large uploads and slow handlers must not cause head-of-line blocking.
//!
//! The guarantees are tested deterministically in virtual time. The cost of threads and sockets is measured
//! over loopback, by comparing the medians of alternating rounds with and without the disturbance. Time
//! limits apply only to the release build:
//!
//! ```text
//! cargo test --release -p memberlist-tests --test load head_of_line:: -- --nocapture
//! ```

use std::{
    cell::RefCell,
    collections::BTreeMap,
    io,
    net::TcpListener,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use actix::{Actor, Arbiter, Context, Handler, Message, ResponseFuture};
use actix_memberlist::network::memory::Link;
use actix_memberlist::peer_messages::Upload;
use actix_memberlist::{Cluster, Config, MemberEvent, NodeId, Peer, PeerMessage, Replay, Until};
use allocation_counter::measure;
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{Stream, StreamExt};
use memberlist_protocol::membership::{Member, Versions};
use memberlist_protocol::wire::message::{Alive, Remembered};
use memberlist_protocol::wire::packet::header::Envelope;
use memberlist_protocol::wire::state::{State, StateHeader};
use memberlist_protocol::wire::stream::StreamKind;
use memberlist_tests::loopback::{local, started, wait_until};
use memberlist_tests::members::with_cluster;
use memberlist_tests::{World, addr, drain, events, ms, secs};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// A short message whose acknowledgement is timed, or a longer one that fills a queue.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Small(Bytes);

/// A message that takes ten seconds to handle.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Slow(Bytes);

/// The head of an upload. The result is the number of bytes in its body.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u64")]
struct Store;

struct Receiver {
    small: Rc<RefCell<u64>>,
    /// Limits the [`Slow`] messages that run concurrently.
    pool: Rc<tokio::sync::Semaphore>,
}

impl Default for Receiver {
    fn default() -> Self {
        Self { small: Rc::default(), pool: Rc::new(tokio::sync::Semaphore::new(64)) }
    }
}

impl Actor for Receiver {
    type Context = Context<Self>;
    fn started(&mut self, ctx: &mut Context<Self>) {
        ctx.set_mailbox_capacity(1024);
    }
}

impl Handler<Small> for Receiver {
    type Result = ();
    fn handle(&mut self, _: Small, _: &mut Context<Self>) {
        *self.small.borrow_mut() += 1;
    }
}

impl Handler<Slow> for Receiver {
    type Result = ResponseFuture<()>;
    fn handle(&mut self, _: Slow, _: &mut Context<Self>) -> Self::Result {
        let pool = self.pool.clone();
        Box::pin(async move {
            let _permit = pool.acquire().await;
            sleep(secs(10)).await;
        })
    }
}

impl Handler<Upload<Store>> for Receiver {
    type Result = ResponseFuture<u64>;
    fn handle(&mut self, mut upload: Upload<Store>, _: &mut Context<Self>) -> Self::Result {
        Box::pin(async move {
            let mut read = 0;
            while let Some(Ok(piece)) = upload.body.next().await {
                read += piece.len() as u64;
            }
            read
        })
    }
}

fn serve(node: &Cluster) {
    let receiver = Receiver::default().start();
    node.serve::<Small>(receiver.clone().recipient()).unwrap().detach();
    node.serve_upload::<Store>(receiver.recipient()).unwrap().detach();
}

fn peer(from: &Cluster, to: &Cluster) -> Peer {
    from.peer(&to.view().local().id).expect("the peer is known")
}

/// Returns the 99th percentile.
fn p99(times: &mut [Duration]) -> Duration {
    times.sort_unstable();
    times[(times.len() * 99).div_ceil(100) - 1]
}

fn median(times: &mut [Duration]) -> Duration {
    times.sort_unstable();
    times[times.len() / 2]
}

/// Sends a short message, and returns the time until it is acknowledged.
async fn acknowledged(peer: &Peer) -> Duration {
    let start = Instant::now();
    let sent = peer.send(&Small(Bytes::from_static(&[1; 64]))).expect("the queue has capacity");
    assert_eq!(timeout(secs(60), sent).await.expect("no timeout"), Ok(()));
    start.elapsed()
}

/// Sends up to `max_count` messages, stopping when the queue is full. Returns the number of accepted
/// messages, and ignores their outcomes.
fn fill_queue(peer: &Peer, len: usize, max_count: usize) -> usize {
    let large = Small(Bytes::from(vec![2; len]));
    (0..max_count).take_while(|_| peer.send(&large).is_ok()).count()
}

/// Returns a configuration without probes, so that an unresponsive node stays a member.
fn without_probes() -> Config {
    Config { probe_interval: Duration::ZERO, push_pull_interval: secs(5), ..Config::lan() }
}

#[test]
fn dead_and_stalled_peers_do_not_delay_healthy_peers() {
    let mut all: BTreeMap<bool, Vec<Duration>> = BTreeMap::new();
    with_cluster(1, without_probes(), 51, async |world| {
        for node in &world.nodes {
            serve(node);
        }
        let peers: Vec<_> = world.nodes[1..].iter().map(|node| peer(&world.nodes[0], node)).collect();
        let (others, bad) = peers.split_at(48);
        for round in 0..10 {
            let disturbance = round % 2 == 1;
            if disturbance {
                // Node 49 is unreachable. Node 50 is paused, so it accepts connections but never reads.
                world.network.partition(&[addr(0)], &[addr(49)]);
                world.network.pause(addr(50));
            }
            let mut times = Vec::new();
            for _ in 0..20 {
                for peer in bad {
                    let taken = fill_queue(peer, 50_000, 50);
                    assert!(taken == 50 || disturbance, "a healthy peer accepts all messages");
                }
                times.extend(join_all(others.iter().map(acknowledged)).await);
                sleep(ms(100)).await;
            }
            if disturbance {
                assert!(bad.iter().all(|peer| peer.status().queued_bytes > 30 << 20), "both queues are full");
                world.network.heal();
                world.network.resume(addr(50));
                // Wait until the queues for both peers have drained.
                let settled = |_: &World| bad.iter().all(|peer| peer.status().queued == 0);
                world.wait_until(secs(120), settled).await.expect("the queues drain");
            }
            all.entry(disturbance).or_default().push(p99(&mut times));
        }
    });
    let [baseline, disturbance] = [false, true].map(|disturbance| median(all.get_mut(&disturbance).unwrap()));
    println!("p99: {baseline:?}, with a dead and a stalled peer {disturbance:?}");
    // The results should differ only by the network latency of 1 to 2 ms. A blocked message would take
    // seconds.
    assert!(disturbance.as_secs_f64() <= baseline.as_secs_f64() * 1.1, "{baseline:?}, {disturbance:?}");
}

#[test]
fn dead_peers_beyond_the_limit_of_dials_do_not_block_the_others() {
    with_cluster(2, Config { tcp_timeout: secs(10), ..without_probes() }, 60, async |world| {
        for node in &world.nodes {
            serve(node);
        }
        // Forty nodes do not answer a dial, and are dialled first.
        let dead: Vec<_> = (20..60).map(addr).collect();
        world.network.partition(&[addr(0)], &dead);
        for node in &world.nodes[20..] {
            assert_eq!(fill_queue(&peer(&world.nodes[0], node), 100, 1), 1);
        }
        sleep(ms(100)).await;
        let times = join_all(
            world.nodes[1..20].iter().map(async |node| acknowledged(&peer(&world.nodes[0], node)).await),
        );
        let longest = times.await.into_iter().max().unwrap();
        println!("the slowest first message took {longest:?}");
        // An unanswered dial holds its slot for half a second, and there are 32 slots.
        assert!(longest <= ms(600), "{longest:?}");
    });
}

#[test]
fn slow_handler_delays_only_its_own_actor_and_causes_no_suspicion() {
    let memory = measure(|| {
        with_cluster(3, Config::lan(), 4, async |world| {
            // The first message for a starting replica waits a round trip to learn that its type is served.
            world.all_serve().await;
            let receiver = Receiver::default();
            let small = receiver.small.clone();
            let receiver = receiver.start();
            world.nodes[0].serve::<Small>(receiver.recipient()).unwrap().detach();
            world.nodes[0].serve::<Slow>(Receiver::default().start().recipient()).unwrap().detach();
            let mut told: Vec<_> = world.nodes.iter().map(|node| events(node, Replay::None)).collect();
            let peers: Vec<_> = world.nodes[1..].iter().map(|node| peer(node, &world.nodes[0])).collect();
            let mut sent = 0;
            let mut longest_wait = Duration::ZERO;
            let mut waiting = Vec::new();
            for _ in 0..600 {
                for peer in &peers {
                    for _ in 0..20 {
                        waiting.push(peer.send(&Slow(Bytes::from_static(&[3; 10_000]))).unwrap());
                    }
                    let latency = acknowledged(peer).await;
                    assert!(latency < ms(20), "message {sent} to another actor has taken {latency:?}");
                    sent += 1;
                }
                sleep(ms(900)).await;
                let start = Instant::now();
                for outcome in waiting.drain(..) {
                    assert_eq!(outcome.await, Ok(()));
                }
                longest_wait = longest_wait.max(start.elapsed());
            }
            assert_eq!(*small.borrow(), sent);
            assert!(
                longest_wait > Config::lan().link_window,
                "the senders should be paused: {longest_wait:?}"
            );
            for events in &mut told {
                let mut told = drain(events).await;
                told.retain(|e| matches!(e, MemberEvent::Suspected { .. } | MemberEvent::Dead { .. }));
                assert!(told.is_empty(), "{told:?}");
            }
        });
    });
    // The limit covers the handler's queue and mailbox, and four nodes.
    assert!(memory.bytes_max <= 40 << 20, "{memory:?}");
}

#[test]
fn upload_is_paced_to_64_kib_per_ms_alongside_small_messages() {
    const MIB: u64 = 16;
    with_cluster(4, without_probes(), 2, async |world| {
        // Without latency, only the pacing between chunks takes time.
        world.network.set_default(Link { latency: Duration::ZERO..Duration::ZERO, ..Link::default() });
        serve(&world.nodes[1]);
        let to = peer(&world.nodes[0], &world.nodes[1]);
        let upload = async || {
            let body = futures_util::stream::repeat(Bytes::from(vec![5; 1 << 20])).take(MIB as usize);
            let begun = Instant::now();
            assert_eq!(to.upload(&Store, Box::pin(body.map(io::Result::Ok))).await, Ok(MIB << 20));
            begun.elapsed()
        };
        let alone = upload().await;
        let small = async {
            loop {
                acknowledged(&to).await;
                sleep(ms(1)).await;
            }
        };
        let beside = tokio::select! { took = upload() => took, () = small => unreachable!() };
        println!("{MIB} MiB take {alone:?}, and {beside:?} beside small messages");
        let paced = ms(MIB << 20 >> 16);
        assert!(alone < paced && beside >= paced, "{alone:?}, {beside:?}");
    });
}

// The remaining tests use real sockets on loopback.

/// Adds a fake member at `addr` to the node's view.
async fn introduce(node: &Cluster, name: &str, addr: std::net::SocketAddr) -> Peer {
    let id = NodeId::new(name, 7);
    let header = StateHeader {
        from: id.clone(),
        versions: Versions::CURRENT,
        join: true,
        tentative: false,
        members: 0,
        user_len: 0,
    };
    let alive = Alive::of(&Member::new(id.clone(), addr, 1, std::time::Instant::now()));
    let member = Remembered { alive, state: actix_memberlist::MemberState::Alive };
    let body = State::encode(header, [member].into_iter(), &[]);

    let head = Envelope::new("").unwrap().open_stream(StreamKind::PushPull);
    let mut stream = tokio::net::TcpStream::connect(node.view().local().addr).await.unwrap();
    stream.write_all(&[&head[..], &(body.len() as u32).to_le_bytes(), &body].concat()).await.unwrap();
    stream.read_u32_le().await.unwrap();

    wait_until("the member is added", || node.peer(&id).is_some()).await;
    node.peer(&id).expect("the peer is known")
}

/// Starts `n` nodes on loopback. Node 0 has its own thread, and the other nodes share one thread.
async fn loopback(n: usize) -> Vec<Cluster> {
    let shared = Arbiter::new();
    let mut nodes: Vec<Cluster> = Vec::new();
    for i in 0..n {
        let builder = local(&format!("n{i}")).config(without_probes());
        let node = started(if i == 0 { builder } else { builder.arbiter(shared.handle()) }).await;
        if i > 0 {
            node.join(&[&nodes[0].view().local().addr.to_string()]).await.unwrap();
        }
        nodes.push(node);
    }
    for node in &nodes {
        assert!(node.ready(Until::Members(n), secs(60)).await.unwrap().is_met());
    }
    nodes
}

/// Runs `round` with each disturbance alternately. Returns the 99th percentile of each round, per
/// disturbance.
async fn alternate_rounds<const N: usize>(
    rounds: usize,
    disturbances: [Disturbance; N],
    round: impl AsyncFn(Disturbance) -> Vec<Duration>,
) -> [Vec<Duration>; N] {
    let mut percentiles = [const { Vec::new() }; N];
    // The first round is for warming up.
    for number in 0..=rounds {
        for (disturbance, percentiles) in disturbances.iter().zip(&mut percentiles) {
            let mut times = round(*disturbance).await;
            if number > 0 {
                percentiles.push(p99(&mut times));
            }
        }
    }

    for (disturbance, percentiles) in disturbances.iter().zip(&percentiles) {
        println!("{disturbance:?}: {percentiles:?}");
    }
    percentiles
}

/// A disturbance that might delay messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Disturbance {
    None,
    /// Peers that do not read their messages.
    Peers,
    Upload,
}

#[actix::test]
async fn dead_and_stalled_peers_do_not_delay_healthy_peers_over_sockets() {
    let nodes = loopback(51).await;
    for node in &nodes {
        serve(node);
    }
    let closed = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let bad = [
        introduce(&nodes[0], "dead", closed).await,
        introduce(&nodes[0], "stalled", silent.local_addr().unwrap()).await,
    ];
    let good = [peer(&nodes[0], &nodes[49]), peer(&nodes[0], &nodes[50])];
    let others: Vec<_> = nodes[1..49].iter().map(|node| peer(&nodes[0], node)).collect();
    let rounds = if cfg!(debug_assertions) { 2 } else { 15 };
    let times = alternate_rounds(rounds, [Disturbance::None, Disturbance::Peers], async |disturbance| {
        let mut times = Vec::new();
        for _ in 0..if cfg!(debug_assertions) { 3 } else { 30 } {
            for peer in if disturbance == Disturbance::Peers { &bad } else { &good } {
                fill_queue(peer, 10_000, 20);
            }
            times.extend(join_all(others.iter().map(acknowledged)).await);
        }
        times
    })
    .await;
    let [baseline, disturbance] = times.map(|mut times| median(&mut times));
    println!("{baseline:?}, with a dead and a stalled peer {disturbance:?}");
    for node in nodes {
        node.shutdown().await;
    }
    // These are medians of 15 alternating rounds, so background load affects both equally. A message blocked
    // by a bad peer would take seconds.
    assert!(cfg!(debug_assertions) || disturbance <= baseline * 2, "{baseline:?}, {disturbance:?}");
}

/// Prints the latency of small messages during an upload, but does not assert on it because it depends on the
/// number of idle cores. Upload pacing, which keeps the latency low, is tested in virtual time.
#[actix::test]
async fn upload_of_half_a_gib_arrives_whole_beside_small_messages() {
    let rounds: u64 = if cfg!(debug_assertions) { 1 } else { 31 };
    let total: u64 = if cfg!(debug_assertions) { 32 << 20 } else { 512 << 20 };
    // Each round, including the warm-up, sends an equal part. The body stream waits between rounds.
    let part = total.div_ceil(rounds + 1).next_multiple_of(PIECE);
    let nodes = loopback(2).await;
    serve(&nodes[1]);
    let to = peer(&nodes[0], &nodes[1]);

    let allowed = watch::Sender::new(0_u64);
    let sent = Arc::new(AtomicU64::new(0));
    let body = gated_body(total, allowed.subscribe(), sent.clone());
    let has_ended = AtomicBool::new(false);
    let uploading = async {
        let read = timeout(secs(600), to.upload(&Store, Box::pin(body))).await;
        has_ended.store(true, Relaxed);
        read.expect("no timeout").unwrap()
    };

    let round = async |disturbance| {
        let limit = *allowed.borrow() + part;
        let start = Instant::now();
        if disturbance == Disturbance::Upload {
            allowed.send_replace(limit);
        }
        let continues = |messages: usize| match disturbance {
            Disturbance::Upload => sent.load(Relaxed) < limit.min(total) && !has_ended.load(Relaxed),
            // Run about as long as an upload round, so that background load affects both equally.
            _ => messages < 300 || !cfg!(debug_assertions) && start.elapsed() < ms(250),
        };
        let mut times = Vec::new();
        while continues(times.len()) {
            times.push(acknowledged(&to).await);
        }
        times
    };
    let measuring = async {
        let percentiles =
            alternate_rounds(rounds as usize, [Disturbance::None, Disturbance::Upload], round).await;
        allowed.send_replace(u64::MAX);
        percentiles
    };
    let (read, [mut baseline, mut disturbance]) = tokio::join!(uploading, measuring);

    let ratio = median_ratio(&baseline, &disturbance);
    println!(
        "{:?}, beside an upload {:?}, {ratio:.2} times",
        median(&mut baseline),
        median(&mut disturbance)
    );
    assert!(read >= total, "{read} bytes have arrived");
    for node in nodes {
        node.shutdown().await;
    }
}

/// The size of each piece of a [`gated_body`], in bytes.
const PIECE: u64 = 64 << 10;

/// Returns a body of `total` bytes that counts its bytes in `sent`, and waits whenever it reaches `allowed`.
fn gated_body(
    total: u64,
    allowed: watch::Receiver<u64>,
    sent: Arc<AtomicU64>,
) -> impl Stream<Item = io::Result<Bytes>> {
    let piece = Bytes::from(vec![5; PIECE as usize]);
    futures_util::stream::unfold(allowed, move |mut allowed| {
        let sent = sent.clone();
        let piece = piece.clone();
        async move {
            let offset = sent.load(Relaxed);
            if offset >= total {
                return None;
            }
            allowed.wait_for(|allowed| *allowed > offset).await.ok()?;
            sent.store(offset + PIECE, Relaxed);
            Some((Ok(piece), allowed))
        }
    })
}

/// Compares each disturbed round with the preceding round, which ran under similar background load.
fn median_ratio(baseline: &[Duration], disturbed: &[Duration]) -> f64 {
    let mut ratios: Vec<_> = baseline
        .iter()
        .zip(disturbed)
        .map(|(baseline, disturbed)| disturbed.as_secs_f64() / baseline.as_secs_f64())
        .collect();
    ratios.sort_by(f64::total_cmp);
    ratios[ratios.len() / 2]
}
