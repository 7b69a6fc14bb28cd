//! Every kind of handler, all doing the same work.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::{Arc, Mutex, MutexGuard};

use actix::dev::{MessageResponse, OneshotSender};
use actix::prelude::*;
use actix_memberlist::{PeerMessage, channel, concurrent_handler_fn, handler_fn};
use bytes::Bytes;
use memberlist_tests::campaign::{Part, spawn};
use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until};

use super::plan::Step;
use super::site::Target;

/// The number of unfinished one-way messages at which a handler is far behind, and the size of all its messages.
pub const FAR_BEHIND: usize = 1024;
pub const FAR_BEHIND_BYTES: usize = 32 << 20;

/// The concurrency from which the rates of the loads are computed, for a handler that has no limit.
const NOMINAL_CONCURRENCY: usize = 100;

/// An upper bound for the fields of a [`Job`] other than its payload.
const HEADER_BYTES: usize = 32;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Bytes")]
#[peer_message(kind = "handlers.Job/1")]
pub struct Job {
    pub number: usize,
    pub payload: Bytes,
    /// Whether the handler passes the job on to itself, as a shard does for a key that another shard owns.
    pub must_forward: bool,
}

impl Job {
    pub fn new(number: usize, step: &Step) -> Self {
        let payload = Part::Message.contents(number, step.size_of(number));
        Self { number, payload, must_forward: step.forwards }
    }
}

/// Asks an actor for the numbers of the jobs that it has started.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Vec<usize>")]
pub struct ListStarted;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandlerKind {
    /// Virtual time cannot pass in such a handler, so it only stalls.
    Synchronous,
    Future,
    ActorFuture,
    Atomic,
    Function,
    ConcurrentFunction(usize),
    Channel,
}

impl HandlerKind {
    pub const ALL: [Self; 8] = [
        Self::Synchronous,
        Self::Future,
        Self::ActorFuture,
        Self::Atomic,
        Self::Function,
        Self::ConcurrentFunction(8),
        Self::ConcurrentFunction(NOMINAL_CONCURRENCY),
        Self::Channel,
    ];

    pub fn is_actor(self) -> bool {
        matches!(self, Self::Synchronous | Self::Future | Self::ActorFuture | Self::Atomic)
    }

    /// Returns the number of local messages on which the handler works at a time.
    pub fn concurrency(self) -> usize {
        match self {
            Self::Future | Self::ActorFuture => usize::MAX,
            Self::ConcurrentFunction(limit) => limit,
            Self::Synchronous | Self::Atomic | Self::Function | Self::Channel => 1,
        }
    }

    pub fn is_unlimited(self) -> bool {
        self.concurrency() == usize::MAX
    }

    pub fn nominal_concurrency(self) -> usize {
        self.concurrency().min(NOMINAL_CONCURRENCY)
    }

    /// Returns the number of messages on which the handler works at a time, if their total size is at most `max_bytes`.
    pub fn concurrency_within(self, max_bytes: usize, payload_size: usize) -> usize {
        (max_bytes / (payload_size + HEADER_BYTES)).clamp(1, self.concurrency())
    }
}

/// The settings of the current step, and the work that the handlers have done in it.
#[derive(Clone, Default)]
pub struct Work {
    pub step: Step,
    /// The handler's own address, to which it forwards jobs.
    pub own_address: Option<Arc<Target>>,
    pub stalled_until: Option<Instant>,
    pub started: Vec<usize>,
    pub start_times: BTreeMap<usize, Instant>,
    pub finished: BTreeSet<usize>,
    pub max_running: usize,
    /// The differences between the jobs that were sent and those that have arrived.
    pub corruptions: Vec<String>,
}

/// A running handler.
pub struct Handlers {
    pub jobs: Recipient<Job>,
    /// Only an actor handles a second type.
    pub lists: Option<Recipient<ListStarted>>,
    /// The task that owns the receiver of a channel.
    pub receiver: Option<JoinHandle<()>>,
}

#[derive(Clone)]
pub struct Worker {
    kind: HandlerKind,
    work: Arc<Mutex<Work>>,
}

impl Worker {
    pub fn new(kind: HandlerKind) -> Self {
        Self { kind, work: Arc::default() }
    }

    pub fn work(&self) -> MutexGuard<'_, Work> {
        self.work.lock().expect("no handler should panic")
    }

    pub fn start_handler(self) -> Handlers {
        let function = |jobs| Handlers { jobs, lists: None, receiver: None };
        match self.kind {
            HandlerKind::Function => function(handler_fn(async move |job| self.begin(&job).await)),
            HandlerKind::ConcurrentFunction(limit) => {
                function(concurrent_handler_fn(limit, async move |job| self.begin(&job).await))
            }
            HandlerKind::Channel => {
                let (recipient, mut jobs) = channel::<Job>();
                let receiver = spawn(async move {
                    while let Some((job, responder)) = jobs.recv().await {
                        responder.send(self.begin(&job).await);
                    }
                });
                Handlers { receiver: Some(receiver), ..function(recipient) }
            }
            _ => {
                let actor = self.start();
                Handlers { lists: Some(actor.clone().recipient()), ..function(actor.recipient()) }
            }
        }
    }

    /// Passes a job on to the handler's own address. If that fails, the job's caller times out.
    fn forward(&self, job: Job) -> impl Future<Output = Bytes> + use<> {
        let work = self.work();
        let target = work.own_address.clone().expect("the step should forward");
        let timeout = work.step.timeout;
        async move {
            match target.ask(Job { must_forward: false, ..job }, timeout).await {
                Ok(response) => response,
                Err(_) => pending().await,
            }
        }
    }

    fn begin(&self, job: &Job) -> impl Future<Output = Bytes> + Send + use<> {
        let mut work = self.work();
        if let Err(difference) = Part::Message.check(job.number, work.step.size_of(job.number), &job.payload)
        {
            work.corruptions.push(difference);
        }
        work.started.push(job.number);
        work.start_times.insert(job.number, Instant::now());
        work.max_running = work.max_running.max(work.started.len() - work.finished.len());

        let stalled_until = work.stalled_until.filter(|until| *until > Instant::now());
        let is_instant = self.kind == HandlerKind::Synchronous || work.step.service_time.is_zero();
        let service_time = work.step.service_time;
        let number = job.number;
        let worker = self.clone();
        async move {
            if let Some(until) = stalled_until {
                sleep_until(until).await;
            }
            if !is_instant {
                sleep(service_time).await;
            }
            worker.finish(number)
        }
    }

    fn finish(&self, number: usize) -> Bytes {
        let mut work = self.work();
        work.finished.insert(number);
        Part::Response.contents(number, work.step.response_size)
    }
}

impl Actor for Worker {
    type Context = Context<Self>;
}

impl Handler<Job> for Worker {
    type Result = AnyResponse;

    fn handle(&mut self, job: Job, _: &mut Context<Self>) -> AnyResponse {
        if job.must_forward {
            return AnyResponse::new(Box::pin(self.forward(job)) as ResponseFuture<_>);
        }

        let work = self.begin(&job);
        let is_stalled = self.work().stalled_until > Some(Instant::now());
        match self.kind {
            HandlerKind::Synchronous if !is_stalled => {
                AnyResponse::new(MessageResult(self.finish(job.number)))
            }
            HandlerKind::Future => AnyResponse::new(Box::pin(work) as ResponseFuture<_>),
            HandlerKind::ActorFuture => AnyResponse::new(work.into_actor(self).boxed_local()),
            _ => AnyResponse::new(AtomicResponse::new(work.into_actor(self).boxed_local())),
        }
    }
}

impl Handler<ListStarted> for Worker {
    type Result = Vec<usize>;

    fn handle(&mut self, _: ListStarted, _: &mut Context<Self>) -> Vec<usize> {
        self.work().started.clone()
    }
}

/// One of actix's response types, chosen at run time.
pub struct AnyResponse(Box<Respond>);

type Respond = dyn FnOnce(&mut Context<Worker>, Option<OneshotSender<Bytes>>);

impl AnyResponse {
    fn new(response: impl MessageResponse<Worker, Job> + 'static) -> Self {
        Self(Box::new(|ctx, caller| response.handle(ctx, caller)))
    }
}

impl MessageResponse<Worker, Job> for AnyResponse {
    fn handle(self, ctx: &mut Context<Worker>, caller: Option<OneshotSender<Bytes>>) {
        self.0(ctx, caller);
    }
}
