//! Request deadlines. A handler never starts a request after the caller's deadline, regardless of the cause
//! of the delay, and the caller gets an accurate outcome.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use actix::{Actor, ActorFutureExt, AsyncContext, AtomicResponse, Context, Handler, Message, WrapFuture};
use actix::{ResponseActFuture, ResponseFuture};
use actix_memberlist::network::memory::Link;
use actix_memberlist::{AskError, Cluster, Config, NodeId, NotSent, Peer, PeerMessage, Request};
use bytes::Bytes;
use futures_util::future::join_all;
use memberlist_tests::campaign::{seeds, spawn};
use memberlist_tests::members::with_cluster;
use memberlist_tests::recorder::{Recorder, Records};
use memberlist_tests::{World, addr, ms, paused, secs};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

/// A request that takes `takes` milliseconds. `HOW` selects the handler's response type.
#[derive(Message, Serialize, Deserialize, Clone)]
#[rtype(result = "usize")]
struct Job<const HOW: usize> {
    number: usize,
    takes: u64,
    body: Bytes,
}

const IMMEDIATE: usize = 0;
const ATOMIC: usize = 1;
const CONCURRENT: usize = 2;
const DETACHED: usize = 3;

impl<const HOW: usize> PeerMessage for Job<HOW> {
    const KIND: &'static str = ["at once/1", "atomic/1", "concurrent/1", "apart/1"][HOW];
}

/// The activity of the handlers.
#[derive(Default)]
struct Record {
    /// The number and start time of each request.
    begun: Vec<(usize, Instant)>,
}

#[derive(Clone, Default)]
struct Worker(Rc<RefCell<Record>>);

impl Actor for Worker {
    type Context = Context<Self>;
}

impl Worker {
    /// Records the start of a request, and returns the future that simulates its work.
    fn begin<const HOW: usize>(&self, job: &Job<HOW>) -> impl Future<Output = usize> + 'static {
        let Job { number, takes, .. } = *job;
        self.0.borrow_mut().begun.push((number, Instant::now()));
        async move {
            sleep(ms(takes)).await;
            number
        }
    }

    /// Starts an actor for each response type.
    fn serve(&self, node: &Cluster) {
        node.serve::<Job<IMMEDIATE>>(self.clone().start().recipient()).expect("the node is running").detach();
        node.serve::<Job<ATOMIC>>(self.clone().start().recipient()).expect("the node is running").detach();
        node.serve::<Job<CONCURRENT>>(self.clone().start().recipient())
            .expect("the node is running")
            .detach();
        node.serve::<Job<DETACHED>>(self.clone().start().recipient()).expect("the node is running").detach();
    }
}

impl Handler<Job<IMMEDIATE>> for Worker {
    type Result = usize;
    fn handle(&mut self, job: Job<IMMEDIATE>, ctx: &mut Context<Self>) -> usize {
        let work = self.begin(&job).into_actor(self);
        ctx.wait(work.map(|_, _, _| ()));
        job.number
    }
}

impl Handler<Job<ATOMIC>> for Worker {
    type Result = AtomicResponse<Self, usize>;
    fn handle(&mut self, job: Job<ATOMIC>, _: &mut Context<Self>) -> Self::Result {
        AtomicResponse::new(Box::pin(self.begin(&job).into_actor(self)))
    }
}

impl Handler<Job<CONCURRENT>> for Worker {
    type Result = ResponseActFuture<Self, usize>;
    fn handle(&mut self, job: Job<CONCURRENT>, _: &mut Context<Self>) -> Self::Result {
        Box::pin(self.begin(&job).into_actor(self))
    }
}

impl Handler<Job<DETACHED>> for Worker {
    type Result = ResponseFuture<usize>;
    fn handle(&mut self, job: Job<DETACHED>, _: &mut Context<Self>) -> Self::Result {
        Box::pin(self.begin(&job))
    }
}

/// A request with its deadline and the caller's result.
struct Asked {
    number: usize,
    until: Instant,
    told: Result<usize, AskError>,
}

async fn ask<const HOW: usize>(peer: &Peer, job: Job<HOW>, within: Duration) -> Asked {
    let until = Instant::now() + within;
    Asked { number: job.number, until, told: peer.ask(&job, within).await }
}

/// Describes up to five requests that started after their deadline, or whose result contradicts the handler's
/// record.
fn faults(all: &[Asked], record: &Record) -> Vec<String> {
    let fault = |asked: &Asked| {
        let begun: Vec<_> = record.begun.iter().filter(|(number, _)| *number == asked.number).collect();
        if let Some((_, at)) = begun.iter().find(|(_, at)| *at > asked.until) {
            return Some(format!("{} began {:?} late", asked.number, *at - asked.until));
        }
        let fits = match (&asked.told, begun.len()) {
            (Ok(number), 1) => *number == asked.number,
            (Err(AskError::Timeout | AskError::NotSent(NotSent::Unknown(_))), 0 | 1)
            | (Err(AskError::Send(_) | AskError::NotSent(NotSent::Never(_))), 0) => true,
            _ => false,
        };
        (!fits).then(|| format!("{} began {} times: {:?}", asked.number, begun.len(), asked.told))
    };
    all.iter().filter_map(fault).take(5).collect()
}

#[test]
fn payments_never_begin_after_their_payer_has_stopped_waiting() {
    with_cluster(1, Config::local(), 2, async |world| {
        let worker = Worker::default();
        worker.serve(&world.nodes[0]);
        let peer = world.nodes[1].peers()[0].clone();
        let pay = |number| ask(&peer, Job::<ATOMIC> { number, takes: 300, body: Bytes::new() }, ms(400));
        let asked = join_all((1..=6).map(pay)).await;
        sleep(secs(3)).await;
        let record = worker.0.borrow();
        assert_eq!(faults(&asked, &record), [""; 0]);
        assert_eq!(record.begun.len(), 2, "the second request starts before its deadline");
        assert_eq!(asked.iter().filter(|asked| asked.told.is_ok()).count(), 1);
        let dropped = world.nodes[0].metrics().dropped["expired"];
        assert_eq!(dropped, 5, "four requests expire before they start, and one finishes late");
    });
}

/// Cuts the network, breaks its streams or pauses a node for up to 6 s.
async fn inject_fault(world: &World, rng: &mut Xoshiro256PlusPlus) {
    let both = [(addr(0), addr(1)), (addr(1), addr(0))];
    let span = ms(rng.random_range(1..6000));
    match rng.random_range(0..5) {
        0 => world.network.pause(addr(rng.random_range(0..2))),
        1 => world.network.reset_streams(addr(0), addr(1)),
        2 => world.network.cut(both[0].0, both[0].1),
        3 => world.network.cut(both[1].0, both[1].1),
        _ => both.iter().for_each(|(from, to)| world.network.cut(*from, *to)),
    }
    sleep(span).await;
    both.iter().for_each(|(from, to)| world.network.heal_link(*from, *to));
    (0..2).for_each(|i| world.network.resume(addr(i)));
}

/// Sends requests of all kinds during random network faults. Returns the number of answered requests.
async fn campaign(seed: u64) -> Result<usize, String> {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let world = World::cluster(seed, Config::lan(), 2).await;
    let worker = Worker::default();
    worker.serve(&world.nodes[1]);
    let slowest = [2, 50, 400][rng.random_range(0..3)];
    let latency = ms(1)..ms(slowest);
    world.network.set_default(Link { latency, ..Link::default() });
    // In one of four runs, the node sends the requests to itself.
    let peer = match rng.random_range(0..4) {
        0 => world.nodes[1].loopback(),
        _ => world.nodes[0].peers()[0].clone(),
    };
    let (mut asks, mut number) = (Vec::new(), 0);
    let longest = [20, 400, 5000][rng.random_range(0..3)];
    for _ in 0..rng.random_range(1..12) {
        let how = rng.random_range(0..4);
        let most = [4, 100, 300][rng.random_range(0..3)];
        for _ in 0..rng.random_range(1..most) {
            number += 1;
            let (takes, within) = (rng.random_range(0..longest), ms(rng.random_range(1..3000)));
            let large = rng.random_range(0..40) == 0;
            let body = Bytes::from(vec![0; if large { 100_000 } else { rng.random_range(0..100) }]);
            let peer = peer.clone();
            // Spawn each request so that it is queued immediately.
            macro_rules! ask_for {
                ($how:ident) => {
                    spawn(async move { ask(&peer, Job::<$how> { number, takes, body }, within).await })
                };
            }
            asks.push(match how {
                IMMEDIATE => ask_for!(IMMEDIATE),
                ATOMIC => ask_for!(ATOMIC),
                CONCURRENT => ask_for!(CONCURRENT),
                _ => ask_for!(DETACHED),
            });
        }
        match rng.random_range(0..3) {
            0 => inject_fault(&world, &mut rng).await,
            _ => sleep(ms(rng.random_range(0..1000))).await,
        }
    }
    let asked: Vec<_> = join_all(asks).await.into_iter().map(|asked| asked.expect("no panic")).collect();
    // Allow time for running requests to finish, and for queued requests to start incorrectly.
    sleep(secs(60)).await;
    let record = worker.0.borrow();
    let faults = faults(&asked, &record);
    if !faults.is_empty() {
        return Err(format!("{faults:?}"));
    }
    Ok(asked.iter().filter(|asked| asked.told.is_ok()).count())
}

#[test]
fn requests_never_begin_after_their_deadline_whatever_delays_them() {
    let answered = seeds(0..60).run(|seed| paused(campaign(seed)).unwrap());
    assert!(answered.len() < 60 || answered.iter().any(|count| *count > 0), "no request was answered");
}

/// The caller and the deadline that a handler sees.
type Seen = (NodeId, Option<std::time::Instant>);

/// Starts a handler that records the sender and deadline of each request.
fn record_deadlines(seen: Records<Seen>) -> actix::Recipient<Request<Job<IMMEDIATE>>> {
    let recorder = Recorder::spawn(move |m: Request<Job<IMMEDIATE>>| {
        seen.borrow_mut().push((m.from, m.deadline));
        m.msg.number
    });
    recorder.recipient()
}

#[test]
fn request_handler_sees_the_deadline_and_none_for_a_sent_message() {
    const LATENCY: Duration = ms(50);
    paused(async {
        let mut world = World::new(2, Config::lan());
        world.network.set_default(Link { latency: LATENCY..LATENCY + ms(1), ..Link::default() });
        let clerks = [Records::default(), Records::default()];
        let served = world.builder(0).serve_requests(record_deadlines(clerks[0].clone()));
        world.nodes.push(served.start().await.expect("the node starts"));
        world.start(1).await;
        world.join([1]).await;
        world.nodes[1]
            .serve_requests(record_deadlines(clerks[1].clone()))
            .expect("the node is running")
            .detach();
        let asker = world.id(1);
        let job = Job::<IMMEDIATE> { number: 7, takes: 0, body: Bytes::new() };
        for (peer, clerk) in [world.peer(1, 0), world.nodes[1].loopback()].iter().zip(&clerks) {
            let until = (Instant::now() + secs(3)).into_std();
            assert_eq!(peer.ask(&job, secs(3)).await, Ok(7));
            peer.send(&job).expect("the queue has capacity").await.expect("the message arrives");
            sleep(secs(1)).await;
            let heard = clerk.borrow();
            let [(by, Some(deadline)), (also_by, None)] = &heard[..] else { panic!("{heard:?}") };
            assert_eq!((by, also_by), (&asker, &asker));
            // The deadline is never late. It may be early by the network latency, plus rounding to
            // milliseconds.
            assert!(*deadline <= until, "{:?} late", *deadline - until);
            assert!(until - *deadline <= LATENCY + ms(5), "{:?} early", until - *deadline);
        }
    });
}
