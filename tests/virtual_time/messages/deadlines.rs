//! Request deadlines. A handler never starts a request after the caller's deadline, regardless of the cause
//! of the delay, and the caller gets an accurate outcome.

use std::time::Duration;

use actix::{Actor, ActorFutureExt, AsyncContext, AtomicResponse, Context, Handler, Message, WrapFuture};
use actix::{ResponseActFuture, ResponseFuture};
use actix_memberlist::network::memory::Link;
use actix_memberlist::{AskError, Cluster, Config, NodeId, NotSent, Peer, PeerMessage, Request, TracedAddr};
use bytes::Bytes;
use futures_util::future::join_all;
use memberlist_tests::campaign::{seeds, spawn};
use memberlist_tests::members::with_cluster;
use memberlist_tests::recorder::{Recorder, Records};
use memberlist_tests::{World, addr, ms, paused, secs};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// A request that takes `takes` milliseconds. `HOW` selects the handler's response type, and is one of the
/// four constants below.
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

/// The moment at which a handler started a request.
struct Start {
    number: usize,
    time: Instant,
}

#[derive(Clone, Default)]
struct Worker {
    starts: Records<Start>,
}

impl Actor for Worker {
    type Context = Context<Self>;
}

impl Worker {
    /// Records the start of a request, and returns the future that simulates its work.
    fn begin<const HOW: usize>(&self, job: &Job<HOW>) -> impl Future<Output = usize> + 'static {
        let Job { number, takes, .. } = *job;
        self.starts.borrow_mut().push(Start { number, time: Instant::now() });
        async move {
            sleep(ms(takes)).await;
            number
        }
    }

    /// Starts an actor for each response type.
    fn serve(&self, node: &Cluster) {
        self.serve_one::<IMMEDIATE>(node);
        self.serve_one::<ATOMIC>(node);
        self.serve_one::<CONCURRENT>(node);
        self.serve_one::<DETACHED>(node);
    }

    fn serve_one<const HOW: usize>(&self, node: &Cluster)
    where
        Self: Actor<Context = Context<Self>> + Handler<Job<HOW>>,
    {
        let worker = self.clone().start();
        node.serve::<Job<HOW>>(worker.recipient()).expect("the node is running").detach();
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
struct Outcome {
    number: usize,
    deadline: Instant,
    result: Result<usize, AskError>,
}

impl Outcome {
    /// Returns a description if the request started after its deadline, or if its result contradicts the
    /// number of its starts.
    fn violation(&self, all_starts: &[Start]) -> Option<String> {
        let Self { number, deadline, result } = self;
        let starts: Vec<_> = all_starts.iter().filter(|start| start.number == *number).collect();
        if let Some(late_start) = starts.iter().find(|start| start.time > *deadline) {
            return Some(format!("{number} began {:?} late", late_start.time - *deadline));
        }

        let start_count = starts.len();
        let is_accurate = match result {
            Ok(response) => start_count == 1 && response == number,
            Err(AskError::Timeout | AskError::NotSent(NotSent::Unknown(_))) => start_count <= 1,
            Err(AskError::Send(_) | AskError::NotSent(NotSent::Never(_))) => start_count == 0,
            Err(_) => false,
        };
        if is_accurate { None } else { Some(format!("{number} began {start_count} times: {result:?}")) }
    }
}

async fn ask<const HOW: usize>(peer: &Peer, job: Job<HOW>, timeout: Duration) -> Outcome {
    let deadline = Instant::now() + timeout;
    let result = peer.ask(&job, timeout).await;
    Outcome { number: job.number, deadline, result }
}

/// Describes the first five violations.
fn violations(outcomes: &[Outcome], starts: &[Start]) -> Vec<String> {
    outcomes.iter().filter_map(|outcome| outcome.violation(starts)).take(5).collect()
}

#[test]
fn payments_never_begin_after_their_payer_has_stopped_waiting() {
    with_cluster(1, Config::local(), 2, async |world| {
        let worker = Worker::default();
        worker.serve(&world.nodes[0]);
        let peer = world.nodes[1].peers()[0].clone();
        let pay = |number| ask(&peer, Job::<ATOMIC> { number, takes: 300, body: Bytes::new() }, ms(400));
        let outcomes = join_all((1..=6).map(pay)).await;
        sleep(secs(3)).await;
        let starts = worker.starts.borrow();
        assert_eq!(violations(&outcomes, &starts), [""; 0]);
        assert_eq!(starts.len(), 2, "the second request starts before its deadline");
        assert_eq!(outcomes.iter().filter(|outcome| outcome.result.is_ok()).count(), 1);
        let dropped = world.nodes[0].metrics().dropped["expired"];
        assert_eq!(dropped, 5, "four requests expire before they start, and one finishes late");
    });
}

/// Cuts the network, breaks its streams or pauses a node for up to 6 s.
async fn inject_fault(world: &World, rng: &mut Xoshiro256PlusPlus) {
    let network = &world.network;
    let duration = ms(rng.random_range(1..6000));
    match rng.random_range(0..5) {
        0 => {
            let node = rng.random_range(0..2);
            network.pause(addr(node));
        }
        1 => network.reset_streams(addr(0), addr(1)),
        2 => network.cut(addr(0), addr(1)),
        3 => network.cut(addr(1), addr(0)),
        _ => {
            network.cut(addr(0), addr(1));
            network.cut(addr(1), addr(0));
        }
    }
    sleep(duration).await;

    network.heal_link(addr(0), addr(1));
    network.heal_link(addr(1), addr(0));
    network.resume(addr(0));
    network.resume(addr(1));
}

/// Sends random requests to one peer.
struct Caller {
    peer: Peer,
    /// A handler needs less than this many milliseconds for a request.
    max_work: u64,
    requests: Vec<JoinHandle<Outcome>>,
}

impl Caller {
    /// Sends a burst of requests that have the same response type.
    fn send_burst(&mut self, rng: &mut Xoshiro256PlusPlus) {
        let response_type = rng.random_range(0..4);
        let max_count = [4, 100, 300][rng.random_range(0..3)];
        let count = rng.random_range(1..max_count);
        for _ in 0..count {
            match response_type {
                IMMEDIATE => self.send::<IMMEDIATE>(rng),
                ATOMIC => self.send::<ATOMIC>(rng),
                CONCURRENT => self.send::<CONCURRENT>(rng),
                _ => self.send::<DETACHED>(rng),
            }
        }
    }

    fn send<const HOW: usize>(&mut self, rng: &mut Xoshiro256PlusPlus) {
        let takes = rng.random_range(0..self.max_work);
        let timeout = ms(rng.random_range(1..3000));
        let is_large = rng.random_range(0..40) == 0;
        let size = if is_large { 100_000 } else { rng.random_range(0..100) };
        let job = Job::<HOW> { number: self.requests.len() + 1, takes, body: Bytes::from(vec![0; size]) };

        // Spawn each request so that it is queued immediately.
        let peer = self.peer.clone();
        let request = spawn(async move { ask(&peer, job, timeout).await });
        self.requests.push(request);
    }
}

/// Sends requests of all kinds during random network faults. Returns the number of answered requests.
async fn campaign(seed: u64) -> Result<usize, String> {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let world = World::cluster(seed, Config::lan(), 2).await;
    let worker = Worker::default();
    worker.serve(&world.nodes[1]);
    let max_latency = ms([2, 50, 400][rng.random_range(0..3)]);
    world.network.set_default(Link { latency: ms(1)..max_latency, ..Link::default() });

    // In one of four runs, the node sends the requests to itself.
    let peer = match rng.random_range(0..4) {
        0 => world.nodes[1].loopback(),
        _ => world.nodes[0].peers()[0].clone(),
    };
    let max_work = [20, 400, 5000][rng.random_range(0..3)];
    let mut caller = Caller { peer, max_work, requests: Vec::new() };

    let burst_count = rng.random_range(1..12);
    for _ in 0..burst_count {
        caller.send_burst(&mut rng);
        match rng.random_range(0..3) {
            0 => inject_fault(&world, &mut rng).await,
            _ => sleep(ms(rng.random_range(0..1000))).await,
        }
    }
    let task_results = join_all(caller.requests).await;
    let outcomes: Vec<_> = task_results.into_iter().map(|result| result.expect("no panic")).collect();

    // Allow time for running requests to finish, and for queued requests to start incorrectly.
    sleep(secs(60)).await;
    let violations = violations(&outcomes, &worker.starts.borrow());
    if !violations.is_empty() {
        return Err(format!("{violations:?}"));
    }
    Ok(outcomes.iter().filter(|outcome| outcome.result.is_ok()).count())
}

/// A request can still begin late if the receiver's process or machine was paused.
#[test]
fn requests_never_begin_after_their_deadline_whatever_delays_them() {
    let answered = seeds(0..60).run(|seed| paused(campaign(seed)).unwrap());
    assert!(answered.len() < 60 || answered.iter().any(|count| *count > 0), "no request was answered");
}

/// The caller and the deadline that a handler sees.
type Seen = (NodeId, Option<std::time::Instant>);

/// Starts a handler that records the sender and deadline of each request.
fn record_deadlines(seen: Records<Seen>) -> actix::Recipient<Request<Job<IMMEDIATE>>> {
    let recorder = Recorder::spawn(move |request: Request<Job<IMMEDIATE>>| {
        seen.borrow_mut().push((request.from, request.deadline));
        request.msg.number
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

#[test]
fn traced_actor_starts_no_request_after_its_deadline() {
    with_cluster(1, Config::lan(), 2, async |world| {
        let worker = Worker::default();
        let traced = TracedAddr::start(worker.clone());
        world.nodes[1].serve(traced.recipient::<Job<ATOMIC>>()).unwrap().detach();
        let peer = world.peer(0, 1);
        let job = |number, takes| Job::<ATOMIC> { number, takes, body: Bytes::new() };

        // A local request keeps the actor busy, so the peer's requests wait in the actor's mailbox.
        traced.recipient().do_send(job(0, 5000));
        let late = job(1, 0);
        let patient = job(2, 0);
        let results = tokio::join!(peer.ask(&late, secs(1)), peer.ask(&patient, secs(60)));

        assert_eq!(results, (Err(AskError::Timeout), Ok(2)));
        let started: Vec<_> = worker.starts.borrow().iter().map(|start| start.number).collect();
        assert_eq!(started, [0, 2]);
    });
}
