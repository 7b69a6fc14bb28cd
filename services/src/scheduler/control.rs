//! The state through which other threads and peers see and steer the scheduled jobs of this replica.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::{Duration, SystemTime};

use actix::Message;
use actix_memberlist::internal::{LibraryHandlers, SortedMap, lock};
use actix_memberlist::{Cluster, Json, PeerMessage, concurrent_handler_fn};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::obstacles::Obstacles;
use super::status::JobStatus;
use crate::registry::extension::Extension;
use crate::registry::inner::Inner;
use crate::singleton::node_jobs::NodeJobs;

/// How long the owner of a job has to execute a command.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of commands that a replica handles concurrently. Further commands wait in the node's queue.
const MAX_COMMANDS: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Command {
    Run,
    Pause(Option<Duration>),
    Resume,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Reply {
    Done(JobStatus),
    NotScheduled,
    NotOwner,
    /// A manual run was refused, because another run is in progress.
    Running,
    /// The owner was blocked, or could not use the job's record. No run has started, but a pause may take effect.
    TimedOut,
    /// The pause or its end is in effect, but not every copy of the record has it.
    Unconfirmed(String),
}

#[derive(Serialize, Deserialize)]
pub(super) struct JobCommand {
    pub(super) job: String,
    pub(super) command: Json<Command>,
}

impl Message for JobCommand {
    type Result = Json<Reply>;
}

impl PeerMessage for JobCommand {
    const KIND: &'static str = "memberlist.job-command/1";
}

/// A command on its way to the job's thread.
pub(super) struct Order {
    pub(super) command: Command,
    pub(super) reply: oneshot::Sender<Reply>,
}

/// The part of a job that other threads use.
pub(super) struct JobControl {
    node: String,
    /// The status when the record was last read, and the time at which the job becomes overdue.
    status: Mutex<(JobStatus, Option<SystemTime>)>,
    /// The queue of the latest turn. It closes when this replica stops owning the job.
    orders: Mutex<Option<mpsc::Sender<Order>>>,
    obstacles: Mutex<Obstacles>,
}

impl JobControl {
    pub(super) fn new(node: &str, obstacles: Obstacles) -> Self {
        Self {
            node: node.to_owned(),
            status: Mutex::default(),
            orders: Mutex::default(),
            obstacles: Mutex::new(obstacles),
        }
    }

    pub(super) fn obstacles(&self) -> MutexGuard<'_, Obstacles> {
        lock(&self.obstacles)
    }

    pub(super) fn publish(&self, status: JobStatus, overdue_at: Option<SystemTime>) {
        *lock(&self.status) = (status, overdue_at);
    }

    pub(super) fn status(&self, now: SystemTime) -> JobStatus {
        let (mut status, overdue_at) = lock(&self.status).clone();
        status.owner = self.orders().map(|_| self.node.clone());
        status.overdue = overdue_at.and_then(|at| now.duration_since(at).ok()).unwrap_or_default();
        if status.paused_until.take_if(|end| *end <= now).is_some() {
            status.is_paused = false;
        }
        status
    }

    /// Accepts commands until the result is dropped.
    pub(super) fn take_orders(&self) -> mpsc::Receiver<Order> {
        let (sender, receiver) = mpsc::channel(MAX_COMMANDS);
        *lock(&self.orders) = Some(sender);
        receiver
    }

    fn orders(&self) -> Option<mpsc::Sender<Order>> {
        lock(&self.orders).clone().filter(|orders| !orders.is_closed())
    }

    async fn execute(&self, command: Command) -> Reply {
        let Some(orders) = self.orders() else { return Reply::NotOwner };
        let (reply, mut response) = oneshot::channel();
        if orders.try_send(Order { command, reply }).is_err() {
            return Reply::TimedOut;
        }
        match timeout(COMMAND_TIMEOUT, &mut response).await {
            // The turn or the run has ended in the meantime, so the sender tries again.
            Ok(response) => response.unwrap_or(Reply::NotOwner),
            Err(_) => {
                // A manual run starts only if its reply was accepted.
                response.close();
                response.try_recv().unwrap_or(Reply::TimedOut)
            }
        }
    }
}

/// The scheduled jobs of a node, by name.
#[derive(Default)]
pub(crate) struct JobControls {
    jobs: Mutex<SortedMap<Arc<str>, Weak<JobControl>>>,
    /// Set when the first job is scheduled.
    inner: OnceLock<Weak<Inner>>,
}

impl Extension for JobControls {
    fn on_tick(&self, _: &Cluster) {
        let Some(inner) = self.inner.get().and_then(Weak::upgrade) else { return };
        let blocked = NodeJobs::of(&inner).blocked();
        for job in self.all() {
            job.obstacles().update(&inner, &blocked);
        }
    }

    fn forget_unused(&self) {
        lock(&self.jobs).retain(|_, job| job.strong_count() > 0);
    }
}

impl JobControls {
    pub(super) fn of(inner: &Inner) -> &Self {
        inner.extensions.get()
    }

    /// Lists a job for as long as `control` lives.
    pub(super) fn add(inner: &Arc<Inner>, node: &Cluster, name: Arc<str>, control: &Arc<JobControl>) {
        let controls = Self::of(inner);
        lock(&controls.jobs).insert(name, Arc::downgrade(control));
        if controls.inner.set(Arc::downgrade(inner)).is_ok() {
            serve(Arc::downgrade(inner), node);
        }
    }

    pub(super) fn get(&self, name: &str) -> Option<Arc<JobControl>> {
        lock(&self.jobs).get(name)?.upgrade()
    }

    pub(super) fn all(&self) -> Vec<Arc<JobControl>> {
        lock(&self.jobs).values().filter_map(Weak::upgrade).collect()
    }
}

/// Receives the commands on the node's thread, so that a job that blocks its thread cannot delay those of other jobs.
fn serve(inner: Weak<Inner>, node: &Cluster) {
    let handle = async move |JobCommand { job, command }| {
        let control = inner.upgrade().and_then(|inner| JobControls::of(&inner).get(&job));
        let Some(control) = control else { return Json(Reply::NotScheduled) };
        Json(control.execute(command.0).await)
    };
    let weak = node.downgrade();
    // Both calls fail only if the node has stopped.
    let _ = node.spawn(async move {
        if let Some(Ok(serving)) = weak
            .upgrade()
            .map(|node| LibraryHandlers(&node).serve(concurrent_handler_fn(MAX_COMMANDS, handle)))
        {
            serving.detach();
        }
    });
}
