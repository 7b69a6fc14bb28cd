//! No head-of-line blocking: peers that are dead or stuck, large uploads and slow handlers do not
//! delay other messages.
//!
//! The rules are tested in virtual time, where each run has the same figures. The cost of threads and
//! sockets is measured over loopback, in rounds with and without the disturbance in turns, and
//! compared by the medians of the rounds. Limits of time hold for the release build:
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
use actix_memberlist::{
    Cause, Cluster, Config, MemberEvent, NodeId, NotSent, Peer, PeerMessage, Replay, SendError, Until, Upload,
};
use allocation_counter::measure;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::join_all;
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
use tokio::time::{Instant, sleep, timeout};

/// A short message whose acknowledgement is timed, or a longer one that fills a queue.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Small(Bytes);

/// A message that takes its handler ten seconds.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Slow(Bytes);

/// The head of an upload. The result is the number of bytes in its body.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u64")]
struct Store;

#[derive(Default)]
struct Desk {
    small: Rc<RefCell<u64>>,
}

impl Actor for Desk {
    type Context = Context<Self>;
    fn started(&mut self, ctx: &mut Context<Self>) {
        ctx.set_mailbox_capacity(1024);
    }
}

impl Handler<Small> for Desk {
    type Result = ();
    fn handle(&mut self, _: Small, _: &mut Context<Self>) {
        *self.small.borrow_mut() += 1;
    }
}

impl Handler<Slow> for Desk {
    type Result = ResponseFuture<()>;
    fn handle(&mut self, _: Slow, _: &mut Context<Self>) -> Self::Result {
        Box::pin(sleep(secs(10)))
    }
}

impl Handler<Upload<Store>> for Desk {
    type Result = ResponseFuture<u64>;
    fn handle(&mut self, mut m: Upload<Store>, _: &mut Context<Self>) -> Self::Result {
        Box::pin(async move {
            let mut read = 0;
            while let Some(Ok(piece)) = m.body.next().await {
                read += piece.len() as u64;
            }
            read
        })
    }
}

fn serve(node: &Cluster) {
    let desk = Desk::default().start();
    node.serve::<Small>(desk.clone().recipient()).unwrap().detach();
    node.serve_upload::<Store>(desk.recipient()).unwrap().detach();
}

fn peer(from: &Cluster, to: &Cluster) -> Peer {
    from.peer(&to.view().local().id).expect("it is there")
}

/// The 99th percentile.
fn p99(times: &mut [Duration]) -> Duration {
    times.sort_unstable();
    times[(times.len() * 99).div_ceil(100) - 1]
}

fn median(times: &mut [Duration]) -> Duration {
    times.sort_unstable();
    times[times.len() / 2]
}

/// How long the acknowledgement of a short message takes.
async fn acknowledged(peer: &Peer) -> Duration {
    let start = Instant::now();
    let sent = peer.send(&Small(Bytes::from_static(&[1; 64]))).expect("there is room");
    assert_eq!(timeout(secs(60), sent).await.expect("in time"), Ok(()));
    start.elapsed()
}

/// Sends messages until the queue is full or has accepted `most`, and ignores their outcomes. Returns
/// how many it has accepted.
fn stuff(peer: &Peer, len: usize, most: usize) -> usize {
    let large = Small(Bytes::from(vec![2; len]));
    (0..most).take_while(|_| peer.send(&large).is_ok()).count()
}

/// Settings without probes, with which a node that does not answer stays a member.
fn unwatched() -> Config {
    Config { probe_interval: Duration::ZERO, push_pull_interval: secs(5), ..Config::lan() }
}

#[test]
fn dead_and_stalled_peers_among_fifty_delay_no_other() {
    let mut all: BTreeMap<bool, Vec<Duration>> = BTreeMap::new();
    with_cluster(1, unwatched(), 51, async |world| {
        world.nodes.iter().for_each(serve);
        let peers: Vec<_> = world.nodes[1..].iter().map(|node| peer(&world.nodes[0], node)).collect();
        let (others, bad) = peers.split_at(48);
        for round in 0..10 {
            let trouble = round % 2 == 1;
            if trouble {
                // No packet reaches the first one. The second one is paused: it accepts connections,
                // and never reads.
                world.network.partition(&[addr(0)], &[addr(49)]);
                world.network.pause(addr(50));
            }
            let mut times = Vec::new();
            for _ in 0..20 {
                for peer in bad {
                    let taken = stuff(peer, 50_000, 50);
                    assert!(taken == 50 || trouble, "a healthy one takes what it is sent");
                }
                times.extend(join_all(others.iter().map(acknowledged)).await);
                sleep(ms(100)).await;
            }
            if trouble {
                assert!(bad.iter().all(|peer| peer.status().queued_bytes > 30 << 20), "both are full");
                world.network.heal();
                world.network.resume(addr(50));
                // Until all messages that wait for them have arrived.
                let settled = |_: &World| bad.iter().all(|peer| peer.status().queued == 0);
                world.wait_until(secs(120), settled).await.expect("they are back");
            }
            all.entry(trouble).or_default().push(p99(&mut times));
        }
    });
    let [calm, trouble] = [false, true].map(|trouble| median(all.get_mut(&trouble).unwrap()));
    println!("p99: {calm:?}, with a dead and a stalled peer {trouble:?}");
    // The figures differ only by the latencies of 1 to 2 ms in the network. A message that is blocked
    // would take seconds.
    assert!(trouble.as_secs_f64() <= calm.as_secs_f64() * 1.1, "{calm:?}, {trouble:?}");
}

#[test]
fn dead_peers_beyond_the_limit_of_dials_do_not_block_the_others() {
    with_cluster(2, Config { tcp_timeout: secs(10), ..unwatched() }, 60, async |world| {
        world.nodes.iter().for_each(serve);
        // Forty nodes do not answer a dial, and are dialled first.
        let dead: Vec<_> = (20..60).map(addr).collect();
        world.network.partition(&[addr(0)], &dead);
        for node in &world.nodes[20..] {
            assert_eq!(stuff(&peer(&world.nodes[0], node), 100, 1), 1);
        }
        sleep(ms(100)).await;
        let times = join_all(
            world.nodes[1..20].iter().map(async |node| acknowledged(&peer(&world.nodes[0], node)).await),
        );
        let longest = times.await.into_iter().max().unwrap();
        println!("the slowest first message took {longest:?}");
        // A dial without an answer keeps its turn for half a second, and 32 run at once.
        assert!(longest <= ms(600), "{longest:?}");
    });
}

#[test]
fn slow_handler_delays_its_own_kind_alone_and_nobody_is_suspected() {
    let minutes = 10;
    let memory = measure(|| {
        with_cluster(3, Config::lan(), 4, async |world| {
            let desk = Desk::default();
            let small = desk.small.clone();
            let desk = desk.start();
            world.nodes[0].serve::<Small>(desk.clone().recipient()).unwrap().detach();
            world.nodes[0].serve::<Slow>(desk.recipient()).unwrap().detach();
            let mut told: Vec<_> = world.nodes.iter().map(|node| events(node, Replay::None)).collect();
            let peers: Vec<_> = world.nodes[1..].iter().map(|node| peer(node, &world.nodes[0])).collect();
            let (mut busy, mut full, mut sent) = (0, 0, 0);
            let mut waiting = Vec::new();
            for _ in 0..minutes * 60 {
                for peer in &peers {
                    for _ in 0..20 {
                        match peer.send(&Slow(Bytes::from_static(&[3; 10_000]))) {
                            Ok(outcome) => waiting.push(outcome),
                            Err(SendError::Full) => full += 1,
                            Err(error) => panic!("{error}"),
                        }
                    }
                    assert!(acknowledged(peer).await < ms(20), "another kind flows");
                    sent += 1;
                }
                sleep(ms(900)).await;
                for outcome in waiting.drain(..) {
                    match outcome.await {
                        Ok(()) => {}
                        Err(NotSent::Never(Cause::Busy)) => busy += 1,
                        Err(other) => panic!("{other}"),
                    }
                }
            }
            assert_eq!(*small.borrow(), sent);
            assert!(busy > sent, "{busy} were refused, {full} not even sent");
            for events in &mut told {
                let mut told = drain(events).await;
                told.retain(|e| matches!(e, MemberEvent::Suspected { .. } | MemberEvent::Dead { .. }));
                assert!(told.is_empty(), "{told:?}");
            }
        });
    });
    // The queue and the mailbox of the handler, and four nodes.
    assert!(memory.bytes_max <= 40 << 20, "{memory:?}");
}

#[test]
fn upload_has_64_kib_a_millisecond_beside_small_messages() {
    const MIB: u64 = 16;
    with_cluster(4, unwatched(), 2, async |world| {
        // Without latency only the pauses between pieces take time.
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

// Over loopback.

/// Makes a node take in a member at this address, whatever is there.
async fn introduce(node: &Cluster, name: &str, at: std::net::SocketAddr) -> Peer {
    let id = NodeId::new(name, 7);
    let header = StateHeader {
        from: id.clone(),
        versions: Versions::CURRENT,
        join: true,
        tentative: false,
        members: 0,
        user_len: 0,
    };
    let alive = Alive::of(&Member::new(id.clone(), at, 1, std::time::Instant::now()));
    let me = Remembered { alive, state: actix_memberlist::MemberState::Alive };
    let body = State::encode(header, [me].into_iter(), &[]);
    let head = Envelope::new("").unwrap().open_stream(StreamKind::PushPull);
    let mut stream = tokio::net::TcpStream::connect(node.view().local().addr).await.unwrap();
    stream.write_all(&[&head[..], &(body.len() as u32).to_le_bytes(), &body].concat()).await.unwrap();
    stream.read_u32_le().await.unwrap();
    wait_until("the member is taken in", || node.peer(&id).is_some()).await;
    node.peer(&id).expect("it is there")
}

/// Nodes on loopback. The first one has a thread of its own, and all others share one.
async fn loopback(n: usize) -> Vec<Cluster> {
    let shared = Arbiter::new();
    let mut nodes: Vec<Cluster> = Vec::new();
    for i in 0..n {
        let builder = local(&format!("n{i}")).config(unwatched());
        let node = started(if i == 0 { builder } else { builder.arbiter(shared.handle()) }).await;
        if i > 0 {
            node.join(&[&nodes[0].view().local().addr.to_string()]).await.unwrap();
        }
        nodes.push(node);
    }
    for node in &nodes {
        assert_eq!(node.ready(Until::Members(n), secs(60)).await, Ok(true));
    }
    nodes
}

/// Measures with and without disturbances in turns. Returns the 99th percentile of each round, for
/// each disturbance.
async fn in_turns<const N: usize>(
    rounds: usize,
    under: [Trouble; N],
    round: impl AsyncFn(Trouble) -> Vec<Duration>,
) -> [Vec<Duration>; N] {
    let mut all = [const { Vec::new() }; N];
    // The first round is for warming up.
    for n in 0..=rounds {
        for (trouble, all) in under.iter().zip(&mut all) {
            let mut times = round(*trouble).await;
            if n > 0 {
                all.push(p99(&mut times));
            }
        }
    }
    for (trouble, all) in under.iter().zip(&all) {
        println!("{trouble:?}: {all:?}");
    }
    all
}

/// What may delay messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trouble {
    None,
    /// Peers that do not read what they are sent.
    Peers,
    Upload,
}

#[actix::test]
async fn dead_and_stalled_peers_delay_no_other_over_sockets_either() {
    let nodes = loopback(51).await;
    nodes.iter().for_each(serve);
    let closed = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let bad = [
        introduce(&nodes[0], "dead", closed).await,
        introduce(&nodes[0], "stalled", silent.local_addr().unwrap()).await,
    ];
    let good = [peer(&nodes[0], &nodes[49]), peer(&nodes[0], &nodes[50])];
    let others: Vec<_> = nodes[1..49].iter().map(|node| peer(&nodes[0], node)).collect();
    let rounds = if cfg!(debug_assertions) { 2 } else { 15 };
    let times = in_turns(rounds, [Trouble::None, Trouble::Peers], async |trouble| {
        let mut times = Vec::new();
        for _ in 0..if cfg!(debug_assertions) { 3 } else { 30 } {
            for peer in if trouble == Trouble::Peers { &bad } else { &good } {
                stuff(peer, 10_000, 20);
            }
            times.extend(join_all(others.iter().map(acknowledged)).await);
        }
        times
    })
    .await;
    let [calm, trouble] = times.map(|mut times| median(&mut times));
    println!("{calm:?}, with a dead and a stalled peer {trouble:?}");
    for node in nodes {
        node.shutdown().await;
    }
    // These are medians of fifteen rounds each, in turns, so that other load on the machine affects
    // both. A message that is blocked by one of the two peers would take seconds.
    assert!(cfg!(debug_assertions) || trouble <= calm * 2, "{calm:?}, {trouble:?}");
}

/// The delay of small messages beside an upload is printed here and has no limit, since it depends on
/// the free cores of the machine. The pace of uploads, which keeps it low, is tested in virtual time.
#[actix::test]
async fn upload_of_half_a_gib_arrives_whole_beside_small_messages() {
    const PIECE: u64 = 64 << 10;
    let rounds: u64 = if cfg!(debug_assertions) { 1 } else { 31 };
    let all: u64 = if cfg!(debug_assertions) { 32 << 20 } else { 512 << 20 };
    // Each round sends an equal part, the first one included. In between the body waits.
    let part = all.div_ceil(rounds + 1).next_multiple_of(PIECE);
    let nodes = loopback(2).await;
    serve(&nodes[1]);
    let to = peer(&nodes[0], &nodes[1]);
    let (allowed, sent) = (tokio::sync::watch::Sender::new(0_u64), Arc::new(AtomicU64::new(0)));
    let over = Arc::new(AtomicBool::new(false));
    let body = {
        let (sent, piece) = (sent.clone(), Bytes::from(vec![5; PIECE as usize]));
        futures_util::stream::unfold(allowed.subscribe(), move |mut allowed| {
            let (sent, piece) = (sent.clone(), piece.clone());
            async move {
                let now = sent.load(Relaxed);
                if now >= all {
                    return None;
                }
                allowed.wait_for(|allowed| *allowed > now).await.ok()?;
                sent.store(now + PIECE, Relaxed);
                Some((io::Result::Ok(piece), allowed))
            }
        })
    };
    let uploading = async {
        let read = timeout(secs(600), to.upload(&Store, Box::pin(body))).await;
        over.store(true, Relaxed);
        read.expect("in time").unwrap()
    };
    let measuring = async {
        let medians = in_turns(rounds as usize, [Trouble::None, Trouble::Upload], async |trouble| {
            let mut times = Vec::new();
            let (until, begun) = (*allowed.borrow() + part, Instant::now());
            if trouble == Trouble::Upload {
                allowed.send_replace(until);
            }
            let going = |asked: usize| match trouble {
                Trouble::Upload => sent.load(Relaxed) < until.min(all) && !over.load(Relaxed),
                // About as long as a part of the upload takes, so that other load on the machine
                // affects both equally.
                _ => asked < 300 || !cfg!(debug_assertions) && begun.elapsed() < ms(250),
            };
            while going(times.len()) {
                times.push(acknowledged(&to).await);
            }
            times
        })
        .await;
        allowed.send_replace(u64::MAX);
        medians
    };
    let (read, [mut calm, mut trouble]) = tokio::join!(uploading, measuring);
    // Each round is compared with the one right before it, when the machine had the same load.
    let ratios = calm.iter().zip(&trouble).map(|(calm, trouble)| trouble.as_secs_f64() / calm.as_secs_f64());
    let mut ratios: Vec<_> = ratios.collect();
    ratios.sort_by(f64::total_cmp);
    let ratio = ratios[ratios.len() / 2];
    println!("{:?}, beside an upload {:?}, {ratio:.2} times", median(&mut calm), median(&mut trouble));
    assert!(read >= all, "{read} bytes have arrived");
    for node in nodes {
        node.shutdown().await;
    }
}
