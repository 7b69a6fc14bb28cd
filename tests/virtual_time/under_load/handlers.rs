//! Every kind of handler, all doing the same work.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use actix::dev::{MessageResponse, OneshotSender};
use actix::prelude::*;
use actix_memberlist::{PeerMessage, channel, concurrent_handler_fn, handler_fn};
use bytes::Bytes;
use memberlist_tests::campaign::{Part, spawn};
use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until};

/// The number of messages that a node passes to a handler at a time, and their size.
pub const WINDOW: usize = 64;
const WINDOW_BYTES: usize = 4 << 20;

/// An upper bound for the fields of a [`Job`] other than its payload.
const HEADER_BYTES: usize = 32;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Bytes")]
pub struct Job {
    pub number: usize,
    pub payload: Bytes,
}

impl Job {
    pub fn new(number: usize, size: usize) -> Self {
        Self { number, payload: Part::Message.contents(number, size) }
    }
}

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
        Self::ConcurrentFunction(1000),
        Self::Channel,
    ];

    pub fn is_actor(self) -> bool {
        matches!(self, Self::Synchronous | Self::Future | Self::ActorFuture | Self::Atomic)
    }

    /// Returns the number of small messages from peers on which the handler works at a time.
    pub fn concurrency(self) -> usize {
        match self {
            Self::Future | Self::ActorFuture => WINDOW,
            Self::ConcurrentFunction(limit) => limit.min(WINDOW),
            Self::Synchronous | Self::Atomic | Self::Function | Self::Channel => 1,
        }
    }

    pub fn concurrency_for(self, payload_size: usize) -> usize {
        (WINDOW_BYTES / (payload_size + HEADER_BYTES)).clamp(1, self.concurrency())
    }
}

/// The settings of the current step, and the work that the handlers have done in it.
#[derive(Clone, Default)]
pub struct Work {
    pub service_time: Duration,
    pub request_size: usize,
    pub response_size: usize,
    pub stalled_until: Option<Instant>,
    pub started: Vec<usize>,
    pub finished: BTreeSet<usize>,
    pub max_running: usize,
    /// The differences between the jobs that were sent and those that have arrived.
    pub corruptions: Vec<String>,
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

    /// Starts a handler. For a channel, also returns the task that owns the receiver.
    pub fn start_handler(self) -> (Recipient<Job>, Option<JoinHandle<()>>) {
        match self.kind {
            HandlerKind::Function => (handler_fn(async move |job| self.begin(&job).await), None),
            HandlerKind::ConcurrentFunction(limit) => {
                (concurrent_handler_fn(limit, async move |job| self.begin(&job).await), None)
            }
            HandlerKind::Channel => {
                let (recipient, mut jobs) = channel::<Job>();
                let receiver = spawn(async move {
                    while let Some((job, responder)) = jobs.recv().await {
                        responder.send(self.begin(&job).await);
                    }
                });
                (recipient, Some(receiver))
            }
            _ => (self.start().recipient(), None),
        }
    }

    fn begin(&self, job: &Job) -> impl Future<Output = Bytes> + Send + use<> {
        let mut work = self.work();
        if let Err(difference) = Part::Message.check(job.number, work.request_size, &job.payload) {
            work.corruptions.push(difference);
        }
        work.started.push(job.number);
        work.max_running = work.max_running.max(work.started.len() - work.finished.len());

        let stalled_until = work.stalled_until.filter(|until| *until > Instant::now());
        let is_instant = self.kind == HandlerKind::Synchronous || work.service_time.is_zero();
        let service_time = work.service_time;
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
        Part::Response.contents(number, work.response_size)
    }
}

impl Actor for Worker {
    type Context = Context<Self>;
}

impl Handler<Job> for Worker {
    type Result = AnyResponse;

    fn handle(&mut self, job: Job, _: &mut Context<Self>) -> AnyResponse {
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
