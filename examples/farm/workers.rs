//! The actors that run builds. Builds wait at their worker, so its limit holds for all dispatchers together.

use std::rc::Rc;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::prelude::*;
use actix_memberlist::{Address, Remote};
use actix_memberlist_services::prelude::*;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

const STEP_DURATION: Duration = Duration::from_millis(100);
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);

/// An artifact must fit into a message.
const MAX_ARTIFACT_SIZE: usize = 16 << 20;

/// The number of builds that the async worker runs concurrently.
const ASYNC_SLOTS: usize = 4;

/// The number of threads of the blocking worker. Each runs one build at a time.
const SYNC_THREADS: usize = 2;

/// Describes a simulated build, which takes `steps` steps and produces an artifact of `size` bytes.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Spec {
    pub(crate) id: u64,
    pub(crate) platform: String,
    steps: u32,
    size: usize,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Artifact(pub(crate) Vec<u8>);

#[derive(Serialize, Deserialize)]
pub(crate) enum BuildError {
    Cancelled,
    Compile(String),
}

/// This message uses bincode, because its result is binary.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Result<Artifact, BuildError>")]
pub(crate) struct Build {
    pub(crate) spec: Spec,
    pub(crate) progress: Address<Progress>,
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(json)]
pub(crate) struct Progress(pub(crate) String);

/// Starts this replica's workers, and registers each under the name of its platform.
pub(crate) fn start(node: &Cluster, services: &Services) -> Result<(), ServicesError> {
    let worker = Worker { node: node.clone(), slots: Rc::new(Semaphore::new(ASYNC_SLOTS)) };
    services.register::<Build>("linux", worker.start())?.detach();

    let worker = SyncWorker { node: node.clone(), runtime: Handle::current() };
    services.register::<Build>("arm", SyncArbiter::start(SYNC_THREADS, move || worker.clone()))?.detach();
    Ok(())
}

/// A worker whose steps are asynchronous. The dispatcher cancels a build by ending its `progress` address.
struct Worker {
    node: Cluster,
    slots: Rc<Semaphore>,
}

impl Actor for Worker {
    type Context = Context<Self>;
}

impl Handler<Build> for Worker {
    type Result = ResponseFuture<Result<Artifact, BuildError>>;

    fn handle(&mut self, Build { spec, progress }: Build, _: &mut Context<Self>) -> Self::Result {
        let progress = self.node.resolve(&progress);
        let cancelled = progress.ended();
        let slots = self.slots.clone();

        let build = async move {
            let _slot = slots.acquire().await;
            for step in 0..spec.steps {
                actix::clock::sleep(STEP_DURATION).await;
                report(&progress, &spec, step).await?;
            }
            finish(&spec)
        };
        Box::pin(async {
            tokio::select! {
                result = build => result,
                () = cancelled => Err(BuildError::Cancelled),
            }
        })
    }
}

/// A worker whose steps block its thread. It notices a cancellation when its next report fails.
#[derive(Clone)]
struct SyncWorker {
    node: Cluster,
    runtime: Handle,
}

impl Actor for SyncWorker {
    type Context = SyncContext<Self>;
}

impl Handler<Build> for SyncWorker {
    type Result = Result<Artifact, BuildError>;

    fn handle(&mut self, Build { spec, progress }: Build, _: &mut SyncContext<Self>) -> Self::Result {
        let progress = self.node.resolve(&progress);
        for step in 0..spec.steps {
            std::thread::sleep(STEP_DURATION);
            self.runtime.block_on(report(&progress, &spec, step))?;
        }
        finish(&spec)
    }
}

/// Waits until the line has been handled, so that the result of the build cannot overtake it.
async fn report(progress: &Remote<Progress>, spec: &Spec, step: u32) -> Result<(), BuildError> {
    println!("build {}: step {step}", spec.id);
    let line = Progress(format!("step {step}"));
    progress.ask(&line, PROGRESS_TIMEOUT).await.map_err(|_| BuildError::Cancelled)
}

fn finish(spec: &Spec) -> Result<Artifact, BuildError> {
    match spec.size {
        1..=MAX_ARTIFACT_SIZE => Ok(Artifact(vec![200; spec.size])),
        size => {
            Err(BuildError::Compile(format!("the output has {size} bytes (min 1, max {MAX_ARTIFACT_SIZE})")))
        }
    }
}
